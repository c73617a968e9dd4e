-- The foreign keys that reference one of the tables $1, with the fields of `Referrer`.
SELECT k.conrelid, k.conname::text, k.confdeltype::text, k.confupdtype::text, k.condeferrable,
       array_agg(p.attname::text ORDER BY place), array_agg(c.attname::text ORDER BY place),
       array_agg(c.attname::text) FILTER (WHERE k.confdelsetcols IS NULL OR c.attnum = ANY (k.confdelsetcols)),
       array_agg(format_type(CASE l.typtype WHEN 'p' THEN p.atttypid ELSE l.oid END, -1) ORDER BY place),
       array_agg(format('OPERATOR(%s.%s) %I%s', o.oprnamespace::regnamespace, o.oprname, c.attname,
                        CASE WHEN l.typtype <> 'p' THEN '::' || format_type(o.oprright, -1) END) ORDER BY place)
  FROM pg_constraint k
 CROSS JOIN unnest(k.conkey, k.confkey, k.conpfeqop) WITH ORDINALITY u (child_column, parent_column, equality, place)
  JOIN pg_attribute c ON c.attrelid = k.conrelid AND c.attnum = child_column
  JOIN pg_attribute p ON p.attrelid = k.confrelid AND p.attnum = parent_column
  JOIN pg_operator o ON o.oid = equality
  JOIN pg_type l ON l.oid = o.oprleft
 WHERE k.oid = ANY (ARRAY(SELECT tgconstraint FROM pg_trigger WHERE tgrelid = ANY ($1)))
   AND k.contype = 'f' AND k.conparentid = 0 AND k.confrelid = ANY ($1)
 GROUP BY k.oid ORDER BY k.oid
