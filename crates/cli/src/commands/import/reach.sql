-- The roles whose code role $1 might run, each with an object that this opens to it. $2 lists the trusted roles.
WITH schemas AS (
    SELECT oid FROM pg_namespace WHERE nspname !~ '^pg_' AND nspname NOT IN ('information_schema', 'ha')),
tables AS (
    SELECT oid, relowner FROM pg_class WHERE relnamespace IN (TABLE schemas) AND relkind IN ('r', 'p')),
-- What the server evaluates to write or read a row.
expressions (owner, class, object, tree) AS (
    SELECT relowner, e.class, e.object, e.tree
      FROM (SELECT conrelid, tableoid, oid, conbin::text FROM pg_constraint
            UNION ALL SELECT indrelid, 'pg_class'::regclass, indexrelid, concat(indexprs, indpred) FROM pg_index
            UNION ALL SELECT partrelid, 'pg_class'::regclass, partrelid, partexprs::text FROM pg_partitioned_table
            UNION ALL SELECT stxrelid, tableoid, oid, stxexprs::text FROM pg_statistic_ext
            UNION ALL SELECT adrelid, d.tableoid, d.oid, adbin::text
                        FROM pg_attrdef d JOIN pg_attribute ON (attrelid, attnum) = (adrelid, adnum) WHERE attgenerated <> '')
           AS e (relation, class, object, tree)
      JOIN tables ON oid = relation
    UNION ALL
    SELECT typowner, t.tableoid, t.oid, e.tree
      FROM (SELECT contypid, conbin::text FROM pg_constraint
            UNION ALL SELECT rngtypid, ':funcid ' || rngsubdiff::oid FROM pg_range) AS e (type, tree)
      JOIN pg_type t ON t.oid = e.type WHERE typnamespace IN (TABLE schemas)),
code (author, description) AS (
    -- Casts, operators, domains and built-in functions can all lead to a function, so any function counts.
    SELECT proowner, format('function %s()', oid::regproc) FROM pg_proc WHERE pronamespace IN (TABLE schemas)
    UNION ALL
    -- A role without one can still call query_to_xml(), or another's function. Only these calls are known to be safe.
    SELECT owner, format('the call of %s() in %s', p.oid::regproc, pg_describe_object(class, object, 0))
      FROM expressions CROSS JOIN regexp_matches(tree, ':(?:op)?funcid (\d+)', 'g') AS found
      JOIN pg_proc p ON p.oid = found[1]::oid JOIN pg_language l ON l.oid = prolang
     WHERE NOT (provolatile = 'i' AND (p.oid < 16384 OR lanname IN ('c', 'internal'))
                OR p.oid < 16384 AND proname ~ '^(now|clock_timestamp|random|gen_random_uuid|age|extract|to_char'
                                               '|date(_.*)?|timestamp.*|concat(_ws)?|array_to_string)$')),
authors AS (
    SELECT DISTINCT ON (r.oid) r.oid, rolname, description FROM code JOIN pg_roles r ON r.oid = author
     WHERE NOT rolsuper AND rolname NOT IN (SELECT json_array_elements_text($2))
     ORDER BY r.oid, description)
SELECT format('%s: %s could reach %s', rolname, description, reached)
  FROM authors a,
       LATERAL (SELECT format('table %s of %s', oid::regclass, relowner::regrole) FROM tables
                 WHERE NOT pg_has_role(a.oid, relowner, 'USAGE')
                UNION ALL SELECT 'schema ' || oid::regnamespace FROM schemas WHERE NOT has_schema_privilege(a.oid, oid, 'USAGE')
                UNION ALL SELECT format('function %s()', p.oid::regproc) FROM pg_proc p JOIN pg_language l ON l.oid = prolang
                           WHERE proacl IS NOT NULL AND (prosecdef OR NOT lanpltrusted)
                             AND has_function_privilege($1, p.oid, 'EXECUTE') AND NOT has_function_privilege(a.oid, p.oid, 'EXECUTE')
                LIMIT 1) AS closed (reached)
 ORDER BY rolname
