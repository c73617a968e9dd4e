-- The inheriting tables whose columns a restore reorders. It puts those of each parent first, and then the table's own.
WITH RECURSIVE ancestors (child, oid, path) AS (
    SELECT oid, oid, '{}'::integer[] FROM pg_class
     WHERE oid IN (SELECT inhrelid FROM pg_inherits) AND NOT relispartition AND relpersistence <> 't'
     UNION ALL
    SELECT child, inhparent, path || inhseqno FROM ancestors JOIN pg_inherits ON inhrelid = oid
), columns AS (
    SELECT child, min(attnum) FILTER (WHERE oid = child) AS place, min(path || (attnum + 1000000)) AS restored
      FROM ancestors JOIN pg_attribute ON attrelid = oid AND attnum > 0 AND NOT attisdropped GROUP BY child, attname)
SELECT child::regclass::text FROM columns GROUP BY child
HAVING array_agg(place ORDER BY place) <> array_agg(place ORDER BY restored) ORDER BY 1
