-- The indexes and constraints that can be built after their tables' rows. Those of a partitioned table's partitions go
-- with its own, their root. With $1, changes will arrive, and need each table's key.
-- The primary keys of the tables in $2 are built before those.
WITH indexes AS (
    SELECT indexrelid, indrelid, c.oid AS constraint_oid, conname,
           $1 AND CASE t.relreplident WHEN 'i' THEN indisreplident ELSE indisprimary END AS is_key,
           t.relreplident <> 'i' AND indisprimary AND pg_partition_root(indexrelid) IS NULL
               AND indrelid IN (SELECT to_regclass(json_array_elements_text($2))) AS is_late_key,
           coalesce(pg_partition_root(indexrelid), indexrelid::regclass)::oid AS root
      FROM pg_index JOIN pg_class t ON t.oid = indrelid
      LEFT JOIN pg_constraint c ON conindid = indexrelid AND contype IN ('p', 'u', 'x')
     WHERE indrelid >= 16384 AND t.relkind IN ('r', 'p') AND t.relpersistence <> 't'
       AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (t.tableoid, t.oid, 'e'))),
-- A foreign key or a view may depend on one.
needed AS (
    SELECT root FROM indexes
     WHERE is_key AND is_late_key IS NOT TRUE
        OR EXISTS (SELECT FROM pg_depend WHERE (refclassid, refobjid, deptype) = ('pg_class'::regclass, indexrelid, 'n'))
        OR EXISTS (SELECT FROM pg_depend WHERE (refclassid, refobjid, deptype) = ('pg_constraint'::regclass, constraint_oid, 'n'))),
objects (class, oid, relation, root, conname, index, is_key) AS (
    SELECT CASE WHEN constraint_oid IS NULL THEN 'pg_class' ELSE 'pg_constraint' END::regclass::oid,
           coalesce(constraint_oid, indexrelid), indrelid, root, conname, indexrelid, is_key
      FROM indexes WHERE root NOT IN (TABLE needed)
    UNION ALL
    SELECT tableoid, oid, conrelid, NULL, conname, NULL, false FROM pg_constraint WHERE contype = 'f' AND conparentid = 0)
SELECT ARRAY[o.class, o.oid]::bigint[] AS object, (pg_identify_object(o.class, o.oid, 0)).identity AS name,
       t.relowner::regrole AS owner, root::bigint, CASE WHEN is_key THEN relation::bigint END AS key_of,
       (SELECT format('"%s"."%s"', replace(nspname, '"', '""'), replace(relname, '"', '""'))
          FROM pg_class i JOIN pg_namespace n ON n.oid = relnamespace WHERE i.oid = index) AS index,
       (SELECT format('"%s"."%s"', replace(nspname, '"', '""'), replace(t.relname, '"', '""'))
          FROM pg_index JOIN pg_namespace n ON n.oid = t.relnamespace
         WHERE indexrelid = index AND indexprs IS NULL AND indpred IS NULL AND pg_partition_root(index) IS NULL) AS plain_on,
       root IS NULL AND NOT EXISTS (SELECT FROM pg_subscription_rel WHERE (srrelid, srsubstate) = (relation, 'r')) AS blocks_truncate,
       CASE WHEN root <> index THEN NULL
            WHEN conname IS NULL THEN format('DROP INDEX %s', o.oid::regclass)
            ELSE format('ALTER TABLE %s DROP CONSTRAINT %I', relation::regclass, conname) END AS removal
  FROM objects o JOIN pg_class t ON t.oid = relation
