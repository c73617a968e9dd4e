-- The objects of schema ha as one JSON array, in the order of the SQL reference.
WITH objects AS (
    SELECT 'function' AS kind, p.proname AS name, pg_get_function_identity_arguments(p.oid) AS overload,
           obj_description(p.oid, 'pg_proc') AS comment,
           coalesce(p.proacl, acldefault('f', p.proowner)) AS acl, p.proowner AS owner,
           CASE WHEN p.proretset THEN 'SETOF ' ELSE '' END || format_type(p.prorettype, NULL) AS result,
           a.arguments, a.columns
    FROM pg_proc AS p,
    LATERAL (
        SELECT json_agg(concat_ws(' ', CASE mode WHEN 'v' THEN 'VARIADIC' END, nullif(name, ''), format_type(type, NULL),
                                  'DEFAULT ' || pg_get_function_arg_default(p.oid, position::int)) ORDER BY position)
                   FILTER (WHERE coalesce(mode, 'i') IN ('i', 'b', 'v')) AS arguments,
               json_agg(json_build_object('name', name, 'type', format_type(type, NULL)) ORDER BY position)
                   FILTER (WHERE mode IN ('o', 'b', 't')) AS columns
        FROM unnest(coalesce(p.proallargtypes, p.proargtypes::oid[]), p.proargmodes, p.proargnames)
             WITH ORDINALITY AS argument (type, mode, name, position)
    ) AS a
    WHERE p.pronamespace = 'ha'::regnamespace
  UNION ALL
    SELECT CASE c.relkind WHEN 'v' THEN 'view' ELSE 'table' END, c.relname, '',
           obj_description(c.oid, 'pg_class'), c.relacl, c.relowner, NULL, NULL,
           (SELECT json_agg(json_build_object('name', attname, 'type', format_type(atttypid, atttypmod),
                                              'comment', col_description(c.oid, attnum)) ORDER BY attnum)
            FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped)
    FROM pg_class AS c
    WHERE c.relnamespace = 'ha'::regnamespace AND c.relkind IN ('v', 'r', 'p')
)
SELECT json_agg(json_build_object(
           'kind', kind, 'name', name, 'comment', comment, 'result', result, 'arguments', arguments, 'columns', columns,
           'grantees', (SELECT json_agg(DISTINCT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END COLLATE "C")
                        FROM aclexplode(acl) WHERE grantee <> owner))
       ORDER BY name COLLATE "C", overload COLLATE "C")
FROM objects;
