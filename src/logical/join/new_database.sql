-- The statements that give this database the default privileges and the schema public of a new one.
WITH defaults AS (
    SELECT format('ALTER DEFAULT PRIVILEGES FOR ROLE %s %s', defaclrole::regrole,
                  'IN SCHEMA ' || nullif(defaclnamespace, 0)::regnamespace) AS command,
           objects, defaclacl AS acl, CASE defaclnamespace WHEN 0 THEN acldefault(acl_type::"char", defaclrole) END AS builtin
      FROM pg_default_acl
      JOIN (VALUES ('r', 'r', 'TABLES'), ('S', 's', 'SEQUENCES'), ('f', 'f', 'ROUTINES'), ('T', 'T', 'TYPES'),
                   ('n', 'n', 'SCHEMAS'), ('L', 'L', 'LARGE OBJECTS')) kinds (type, acl_type, objects)
        ON type::"char" = defaclobjtype)
SELECT statement FROM (
    SELECT 1, format('%s REVOKE ALL ON %s FROM %s', command, objects, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
      FROM defaults, aclexplode(acl)
    UNION
    SELECT 2, format('%s GRANT ALL ON %s TO %s', command, objects, coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
      FROM defaults, aclexplode(builtin)
    UNION
    SELECT 3, 'CREATE SCHEMA public' WHERE to_regnamespace('public') IS NULL
    UNION
    SELECT 4, format('REVOKE ALL ON SCHEMA public FROM %s CASCADE', coalesce(nullif(grantee, 0)::regrole::text, 'PUBLIC'))
      FROM pg_namespace, aclexplode(nspacl) WHERE nspname = 'public'
    UNION
    SELECT 5, 'ALTER SCHEMA public OWNER TO pg_database_owner; GRANT ALL ON SCHEMA public TO pg_database_owner; '
              'GRANT USAGE ON SCHEMA public TO PUBLIC; COMMENT ON SCHEMA public IS $$standard public schema$$'
    ) statements (step, statement)
 ORDER BY step
