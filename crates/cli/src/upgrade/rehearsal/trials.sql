-- What the scratch server evaluates, in order. A row without a statement is a table that gets rows. $1: the tables and
-- materialized views that a join fills, $2: the tables with a filter, both as JSON arrays. The restore has created each
-- view after those that it reads.
WITH relations AS (
    SELECT c.oid, c.oid::regclass::text AS name, relkind, pg_get_userbyid(relowner) AS owner,
           (SELECT rolsuper FROM pg_roles r WHERE r.oid = relowner) AS is_superuser,
           c.oid IN (SELECT to_regclass(jsonb_array_elements_text($1::jsonb))) AS is_copied
      FROM pg_class c
     WHERE c.oid >= 16384 AND relnamespace <> 'ha'::regnamespace AND pg_get_userbyid(relowner) !~ '^pg_'
       AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (c.tableoid, c.oid, 'e'))
), filtered AS (
    SELECT coalesce(relid, root) AS oid
      FROM (SELECT to_regclass(jsonb_array_elements_text($2::jsonb))) q (root) LEFT JOIN pg_partition_tree(root) ON true
     WHERE root IS NOT NULL)
SELECT 1 AS phase, r.oid, name, owner, is_superuser, 'A row of table' AS kind, NULL AS statement, false AS is_maintenance,
       string_agg(quote_ident(attname), ', ' ORDER BY attnum) AS columns
  FROM relations r JOIN pg_attribute ON attrelid = r.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = ''
 WHERE relkind = 'r' AND is_copied AND r.oid NOT IN (TABLE filtered) GROUP BY r.oid, name, owner, is_superuser
UNION ALL
SELECT 2, oid, name, owner, is_superuser, 'Materialized view', 'REFRESH MATERIALIZED VIEW ' || name, true, NULL
  FROM relations WHERE relkind = 'm' AND is_copied
UNION ALL
SELECT 3, oid, name, owner, is_superuser, 'Index', 'REINDEX INDEX ' || name, true, NULL
  FROM relations JOIN pg_index ON indexrelid = oid WHERE relkind = 'i' AND (indexprs IS NOT NULL OR indpred IS NOT NULL)
UNION ALL
SELECT 4, oid, name, owner, is_superuser, 'ANALYZE', 'ANALYZE ' || name, true, NULL
  FROM relations WHERE relkind <> 'f' AND oid IN (SELECT stxrelid FROM pg_statistic_ext WHERE stxexprs IS NOT NULL)
UNION ALL
SELECT 5, oid, name, owner, is_superuser, 'View', format('SELECT * FROM %s LIMIT 10', name), false, NULL
  FROM relations WHERE relkind = 'v'
 ORDER BY phase, oid
