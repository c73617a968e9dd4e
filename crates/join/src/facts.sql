-- The `Facts` of a join's source, as JSON. It needs no privilege.
WITH relations AS (
    SELECT c.oid, c.relkind, c.relpersistence, c.relreplident, pg_catalog.format('%I.%I', n.nspname, c.relname) AS name
      FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
     WHERE c.oid >= 16384 AND c.relkind IN ('r', 'S') AND n.nspname <> 'ha'
       -- Neither a member of an extension, nor the sequence of a column.
       AND NOT EXISTS (SELECT FROM pg_catalog.pg_depend d
                        WHERE d.classid = c.tableoid AND d.objid = c.oid
                          AND (d.deptype = 'e' OR c.relkind = 'S' AND d.deptype IN ('a', 'i'))))
SELECT pg_catalog.json_build_object(
    'level', ha.consistency(),
    'is_automatic', ha.schema_mode() = 'automatic',
    'keyless', ARRAY(SELECT name FROM relations r
                      WHERE relkind = 'r' AND relpersistence <> 't'
                        AND NOT EXISTS (SELECT FROM pg_catalog.pg_index i
                                         WHERE i.indrelid = r.oid AND i.indimmediate
                                           AND (i.indisreplident OR i.indisprimary AND r.relreplident <> 'n'))
                      ORDER BY 1),
    'unlogged', ARRAY(SELECT name FROM relations WHERE relpersistence = 'u' ORDER BY 1))::pg_catalog.text
