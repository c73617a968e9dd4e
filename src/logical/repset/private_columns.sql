-- Builds a query that says why table $1 might not take a row with only the columns $2. No row if those are all.
WITH private AS (
    SELECT attnum, attname, attnotnull, attidentity,
           format('(%s)::%s', CASE WHEN attidentity <> '' THEN '1'
                                   ELSE coalesce(pg_get_expr(adbin, adrelid), pg_get_expr(typdefaultbin, 0), 'NULL') END,
                  format_type(atttypid, atttypmod)) AS value
      FROM pg_attribute JOIN pg_type t ON t.oid = atttypid LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
     WHERE attrelid = $1 AND attnum > 0 AND NOT attisdropped AND attgenerated = '' AND attname::text <> ALL ($2)),
derived AS (
    SELECT attnum, attname, attnotnull
      FROM pg_attribute JOIN pg_attrdef e ON (adrelid, adnum) = (attrelid, attnum)
      JOIN pg_depend ON (classid, objid, refobjid) = (e.tableoid, e.oid, attrelid)
     WHERE attrelid = $1 AND attgenerated <> '' AND refobjsubid IN (SELECT attnum FROM private)),
tests (reason, test) AS (
    SELECT format('Column "%s" is NOT NULL and has no default.', attname),
           format('pg_catalog.num_nulls(%I) <= %s', attname, (NOT attnotnull)::integer) FROM private
     UNION ALL
    SELECT format('Column "%s" is NOT NULL and is generated from a private column.', attname), 'false' FROM derived WHERE attnotnull
     UNION ALL
    SELECT format('Constraint "%s" may not hold for the defaults.', conname),
           CASE WHEN conkey <@ ARRAY(SELECT attnum FROM private) THEN pg_get_expr(conbin, conrelid) ELSE 'false' END
      FROM pg_constraint
     WHERE conrelid = $1 AND contype = 'c' AND conkey && ARRAY(SELECT attnum FROM private UNION SELECT attnum FROM derived)
     UNION ALL
    SELECT format('Column "%s" is in a unique index, and all rows would get the same default.', attname),
           format('%1$s::text %2$s %1$s::text', value, CASE WHEN indnullsnotdistinct THEN 'IS DISTINCT FROM' ELSE '<>' END)
      FROM pg_index JOIN private ON attnum = ANY ((indkey::int2[])[:indnkeyatts - 1])
     WHERE indrelid = $1 AND (indisunique OR indisexclusion) AND indpred IS NULL AND attidentity = '')
SELECT format('SELECT v.reason FROM (SELECT %s OFFSET 0) t, LATERAL (VALUES %s) v (reason, holds) WHERE NOT v.holds LIMIT 1',
              string_agg(format('%s AS %I', value, attname), ', '),
              (SELECT string_agg(format('(%L, %s)', reason, test), ', ') FROM tests))
  FROM private HAVING count(*) > 0
