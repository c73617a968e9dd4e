-- The columns whose values are names of roles: by their type, by their name in an extension's table, or because a policy
-- compares them with the session's role.
WITH RECURSIVE types (oid) AS (
    SELECT unnest('{regrole, aclitem}'::regtype[])::oid
    UNION SELECT t.oid FROM pg_type t JOIN types part ON t.oid >= 16384 AND part.oid = t.typbasetype OR part.oid = t.typelem),
tables AS (SELECT unnest(extconfig) AS oid FROM pg_extension)
SELECT attrelid::bigint AS relation, format('"%s"', replace(attname, '"', '""')) AS name
  FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
 WHERE attrelid >= 16384 AND attnum > 0 AND NOT attisdropped AND attgenerated = ''
   AND (atttypid IN (SELECT oid FROM types)
        OR typcategory IN ('S', 'A') AND attrelid IN (SELECT oid FROM tables) AND attname ~* 'user|role|owner|login|run_?as|grantee'
        OR typcategory IN ('S', 'A') AND EXISTS (
               SELECT FROM pg_depend JOIN pg_policy p ON (classid, objid) = (p.tableoid, p.oid)
                 JOIN pg_attribute used ON (used.attrelid, used.attnum) = (refobjid, refobjsubid)
                WHERE refclassid = 'pg_class'::regclass AND used.attname = pg_attribute.attname
                  AND refobjid IN (pg_attribute.attrelid, pg_partition_root(pg_attribute.attrelid))
                  AND concat(pg_get_expr(polqual, polrelid), pg_get_expr(polwithcheck, polrelid))
                      ~* '\m(current_user|session_user|current_role|user|pg_has_role)\M'))
