-- The roles whose code role $1 might run, each with an object that this opens to it. $2 lists the trusted roles, and
-- $3 the source's superusers. $4 has the source's administrator and the roles beyond its control, which are a provider's.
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
            UNION ALL SELECT adrelid, d.tableoid, d.oid, adbin::text FROM pg_attrdef d)
           AS e (relation, class, object, tree)
      JOIN tables ON oid = relation
    UNION ALL
    SELECT typowner, t.tableoid, t.oid, e.tree
      FROM (SELECT contypid, conbin::text FROM pg_constraint
            UNION ALL SELECT oid, typdefaultbin::text FROM pg_type WHERE typdefaultbin IS NOT NULL
            UNION ALL SELECT rngtypid, ':funcid ' || rngsubdiff::oid FROM pg_range) AS e (type, tree)
      JOIN pg_type t ON t.oid = e.type WHERE typnamespace IN (TABLE schemas)),
-- A role without a function can still call query_to_xml(), or another's function.
calls (owner, function, description) AS (
    SELECT owner, found[1]::oid, format('the call of %s() in %s', found[1]::oid::regproc, pg_describe_object(class, object, 0))
      FROM expressions CROSS JOIN regexp_matches(tree, ':(?:op)?funcid (\d+)', 'g') AS found
     WHERE found[1]::oid NOT IN (TABLE harmless)),
superusers AS (
    SELECT oid FROM pg_roles WHERE rolsuper OR rolname IN (SELECT json_array_elements_text($3))),
-- The ways from a row to an ordinary role's code. No expression need name the function of a cast or an operator class.
ways AS (
    SELECT FROM (SELECT owner, function FROM calls
                 UNION ALL SELECT NULL, castfunc FROM pg_cast
                 UNION ALL SELECT NULL, amproc::oid FROM pg_amproc
                 UNION ALL SELECT NULL, oprcode::oid FROM pg_amop JOIN pg_operator o ON o.oid = amopopr) called
      JOIN pg_proc p ON p.oid = function
     WHERE coalesce(owner, proowner) NOT IN (TABLE superusers) OR proowner NOT IN (TABLE superusers)),
code (author, description) AS (
    -- Casts, operators, domains and built-in functions can all lead to a function, so any function counts. Those of the
    -- roles in $4 count once there is a way, since one function can call any other.
    SELECT proowner, format('function %s()', oid::regproc) FROM pg_proc WHERE pronamespace IN (TABLE schemas)
       AND (pg_get_userbyid(proowner) NOT IN (SELECT json_array_elements_text($4)) OR EXISTS (TABLE ways))
    UNION ALL
    SELECT owner, description FROM calls),
authors AS (
    SELECT DISTINCT ON (r.oid) r.oid, rolname, description FROM code JOIN pg_roles r ON r.oid = author
     WHERE r.oid NOT IN (TABLE superusers) AND rolname NOT IN (SELECT json_array_elements_text($2))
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
