-- Each object's privileges: the statement that revokes them all, and those that grant them in their order.
WITH objects (object, relation, owner, acl) AS (
    SELECT format('%s %s', CASE relkind WHEN 'S' THEN 'SEQUENCE' ELSE 'TABLE' END, oid::regclass), oid, relowner,
           coalesce(relacl, acldefault(CASE relkind WHEN 'S' THEN 's' ELSE 'r' END::"char", relowner))
      FROM pg_class WHERE oid >= 16384 AND relkind IN ('r', 'p', 'v', 'm', 'f', 'S') AND relpersistence <> 't' AND relnamespace <> 'ha'::regnamespace
    UNION ALL
    SELECT 'ROUTINE ' || oid::regprocedure, NULL, proowner, coalesce(proacl, acldefault('f', proowner))
      FROM pg_proc WHERE oid >= 16384 AND pronamespace <> 'ha'::regnamespace
    UNION ALL
    SELECT 'TYPE ' || oid::regtype, NULL, typowner, coalesce(typacl, acldefault('T', typowner))
      FROM pg_type WHERE oid >= 16384 AND typnamespace <> 'ha'::regnamespace AND (typtype IN ('d', 'e', 'r') OR typacl IS NOT NULL)
    UNION ALL
    SELECT 'SCHEMA ' || oid::regnamespace, NULL, nspowner, coalesce(nspacl, acldefault('n', nspowner))
      FROM pg_namespace WHERE nspname !~ '^pg_' AND nspname NOT IN ('information_schema', 'ha')
    UNION ALL
    SELECT format('FOREIGN SERVER %I', srvname), NULL, srvowner, coalesce(srvacl, acldefault('S', srvowner)) FROM pg_foreign_server)
SELECT object, format('REVOKE ALL ON %s FROM %s CASCADE', object, concat_ws(', ', 'PUBLIC', string_agg(DISTINCT role, ', '))) AS revocation,
       coalesce(json_agg(json_build_array(
           nullif(grantor, owner)::regrole,
           format('GRANT %s %s ON %s TO %s%s', privilege_type, columns, object, coalesce(role, 'PUBLIC'),
                  CASE WHEN is_grantable THEN ' WITH GRANT OPTION' END)) ORDER BY attnum, ordinality) FILTER (WHERE grantor IS NOT NULL), '[]') AS grants
  FROM objects
 CROSS JOIN LATERAL (SELECT 0, '', acl
                     UNION ALL
                     SELECT attnum, format('(%I)', attname), attacl FROM pg_attribute
                      WHERE attrelid = relation AND attacl IS NOT NULL AND NOT attisdropped) AS lists (attnum, columns, list)
  LEFT JOIN LATERAL aclexplode(nullif(list, '{}')) WITH ORDINALITY ON true,
       CAST(nullif(grantee, 0)::regrole AS text) AS role
 GROUP BY object
