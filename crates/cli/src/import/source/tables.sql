-- The tables, sequences and materialized views whose contents pg_dump would copy. $1 lists the excluded schemas.
SELECT format('"%s"."%s"', replace(n.nspname, '"', '""'), replace(c.relname, '"', '""')) AS name,
       c.oid::bigint, c.relkind AS kind, c.relreplident AS identity, c.relispopulated AS is_populated,
       c.relpersistence = 'u' AS is_unlogged, pg_table_size(c.oid) AS size,
       pg_has_role(c.relowner, 'USAGE') AS is_owned,
       has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT') AS is_readable,
       has_table_privilege(c.oid, 'UPDATE, DELETE, TRUNCATE') AS is_lockable,
       row_security_active(c.oid) AS has_hidden_rows,
       EXISTS (SELECT FROM (SELECT c.tableoid, indexrelid FROM pg_index WHERE indrelid = c.oid
                            UNION ALL SELECT tableoid, oid FROM pg_statistic_ext WHERE stxrelid = c.oid) AS part (class, object)
                 JOIN pg_depend ON (classid, objid) = (class, object)
                WHERE refclassid <> ALL ('{pg_class, pg_constraint, pg_namespace, pg_collation, pg_opclass, pg_am, pg_ts_config,
                                           pg_extension}'::regclass[])) AS has_planned_code,
       configuration.condition, key.indkey IS NOT NULL AS has_key,
       a.columns, a.stored_columns, a.types, a.has_generated_identity,
       EXISTS (SELECT FROM pg_index WHERE indrelid = c.oid AND indisprimary AND NOT indimmediate) AS has_deferrable_key,
       json_build_object('table', c.relfilenode::bigint, 'sequences', ARRAY(
           SELECT s.relfilenode::bigint FROM pg_depend JOIN pg_class s ON (classid, objid) = (s.tableoid, s.oid)
            WHERE (refclassid, refobjid) = (c.tableoid, c.oid) AND deptype IN ('a', 'i') AND s.relkind = 'S' ORDER BY 1)) AS files,
       -- A rewrite by ALTER COLUMN TYPE is not replicated, and need not show in a dump. It does write the column's row.
       concat_ws(' ', c.oid, a.versions) AS signature
  FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace
  LEFT JOIN (SELECT relation, coalesce(condition, '') AS condition
               FROM pg_extension, unnest(extconfig, extcondition) AS listed (relation, condition)) configuration
         ON configuration.relation = c.oid
  LEFT JOIN pg_index key ON key.indrelid = c.oid AND key.indimmediate AND key.indisvalid
        AND CASE WHEN c.relreplident IN ('d', 'f') THEN key.indisprimary ELSE key.indisreplident END,
       LATERAL (SELECT coalesce(string_agg(quoted, ', ' ORDER BY attnum), '') AS columns,
                       coalesce(string_agg(quoted, ', ' ORDER BY attnum) FILTER (WHERE attgenerated = ''), '') AS stored_columns,
                       coalesce(array_agg(DISTINCT atttypid::regtype::text), '{}') AS types,
                       coalesce(bool_or(attgenerated <> '' AND (coalesce(attnum = ANY (key.indkey), true)
                                    -- From PostgreSQL 18 on, such a table refuses updates while it is published.
                                    OR c.relreplident = 'f' AND current_setting('server_version_num')::int >= 180000)), false)
                           AS has_generated_identity,
                       md5(string_agg(concat(attnum, ':', pg_attribute.xmin), ' ' ORDER BY attnum)) AS versions
                  FROM pg_attribute, format('"%s"', replace(attname, '"', '""')) AS quoted
                 WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped) a
 WHERE c.relkind IN ('r', 'S', 'm') AND c.relpersistence <> 't'
   AND n.nspname !~ '^pg_' AND n.nspname <> 'information_schema'
   AND n.nspname NOT IN (SELECT json_array_elements_text($1))
   AND (configuration.relation IS NOT NULL
        OR NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = ('pg_class'::regclass, c.oid, 'e')))
 ORDER BY n.nspname, c.relname
