-- The ordinary roles whose code pg_upgrade or the ANALYZE after it may run in a superuser's session, each with an example.
WITH routines (class, oid, owner) AS (
    SELECT tableoid, oid, proowner FROM pg_proc WHERE oid >= 16384
    UNION ALL SELECT tableoid, oid, oprowner FROM pg_operator WHERE oid >= 16384),
code (owner, class, oid) AS (
    -- The restore folds the constants of generated columns, indexes, checks and partition keys. It is known to evaluate
    -- nothing of a trigger, a view, a policy or a column's default.
    SELECT owner, class, r.oid FROM routines r JOIN pg_depend ON (refclassid, refobjid) = (class, r.oid)
     WHERE classid <> ALL ('{pg_trigger, pg_rewrite, pg_policy}'::regclass[])
       AND NOT EXISTS (SELECT FROM pg_attrdef d JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum)
                        WHERE (d.tableoid, d.oid) = (classid, objid) AND attgenerated = '')
    UNION ALL
    -- The parser checks a domain within any constant of an array or a row.
    SELECT typowner, t.tableoid, t.oid FROM pg_type t JOIN pg_constraint ON contypid = t.oid AND contype = 'c'
    UNION ALL
    SELECT stxowner, tableoid, oid FROM pg_statistic_ext WHERE stxexprs IS NOT NULL)
SELECT DISTINCT ON (rolname) rolname, pg_describe_object(class, code.oid, 0) AS example
  FROM code JOIN pg_roles r ON r.oid = owner
 WHERE NOT rolsuper
 ORDER BY rolname, example
