-- The columns of foreign key $1, as the fields of `Column`.
SELECT quote_ident(c.attname), quote_ident(p.attname),
       CASE WHEN c.atttypid = o.oprright THEN '' ELSE '::' || format_type(o.oprright, -1) END,
       CASE WHEN p.atttypid = o.oprleft THEN '' ELSE '::' || format_type(o.oprleft, -1) END,
       format('OPERATOR(%s.%s)', o.oprnamespace::regnamespace, o.oprname),
       CASE WHEN p.attcollation IN (0, c.attcollation) THEN '' ELSE ' COLLATE ' || p.attcollation::regcollation END,
       format_type(passed.oid, -1), passed.typtype NOT IN ('b', 'e') OR passed.typcategory = 'A'
  FROM pg_constraint k
 CROSS JOIN unnest(k.conkey, k.confkey, k.conpfeqop) u (child_column, parent_column, equality)
  JOIN pg_attribute c ON c.attrelid = k.conrelid AND c.attnum = u.child_column
  JOIN pg_attribute p ON p.attrelid = k.confrelid AND p.attnum = u.parent_column
  JOIN pg_operator o ON o.oid = u.equality
  JOIN pg_type operand ON operand.oid = o.oprright
  -- An operator for types of any name gets the parent's type, without its domains.
  JOIN pg_type passed ON passed.oid = CASE WHEN operand.typtype <> 'p' THEN operand.oid ELSE (
           WITH RECURSIVE below (oid, base) AS (
               SELECT t.oid, t.typbasetype FROM pg_type t WHERE t.oid = p.atttypid
                UNION ALL
               SELECT t.oid, t.typbasetype FROM below JOIN pg_type t ON t.oid = below.base)
           SELECT oid FROM below WHERE base = 0) END
 WHERE k.oid = $1
