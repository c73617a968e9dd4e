-- What the roles in $1 may do with each object. PUBLIC has a row for every object.
WITH objects (kind, oid, name, owner, privileges) AS (
    SELECT CASE relkind WHEN 'S' THEN 'sequence' ELSE 'table' END, oid, oid::regclass::text, relowner,
           CASE relkind WHEN 'S' THEN '{SELECT, USAGE, UPDATE}'::text[] ELSE '{SELECT, INSERT, UPDATE, DELETE, TRUNCATE}' END
      FROM pg_class WHERE oid >= 16384 AND relkind IN ('r', 'p', 'v', 'm', 'f', 'S') AND relpersistence <> 't'
    UNION ALL
    SELECT 'schema', oid, oid::regnamespace::text, nspowner, '{USAGE, CREATE}' FROM pg_namespace WHERE nspname !~ '^pg_'
    UNION ALL
    SELECT 'policy', oid, format('%I on %s', polname, polrelid::regclass), NULL, '{use}' FROM pg_policy
    UNION ALL
    SELECT 'database', oid, quote_ident(datname), datdba, '{CREATE, TEMPORARY}' FROM pg_database WHERE datname = current_database()
    UNION ALL
    SELECT 'function', oid, oid::regprocedure::text, proowner, '{EXECUTE}' FROM pg_proc WHERE oid >= 16384 AND proacl IS NOT NULL)
SELECT role, kind || ' ' || name AS object, held AS privileges,
       kind NOT IN ('database', 'function') AND NOT EXISTS (SELECT FROM pg_depend WHERE (objid, deptype) = (o.oid, 'e')
                                             AND classid IN ('pg_class'::regclass, 'pg_namespace'::regclass)) AS is_applications
  FROM objects o,
       (SELECT rolname FROM pg_roles WHERE rolname IN (SELECT json_array_elements_text($1)) UNION ALL SELECT 'public') AS r (role),
       LATERAL (SELECT ARRAY(SELECT privilege FROM unnest(privileges) privilege
                              WHERE CASE kind WHEN 'schema' THEN has_schema_privilege(role, o.oid, privilege)
                                              WHEN 'database' THEN has_database_privilege(role, o.oid, privilege)
                                              WHEN 'policy' THEN EXISTS (
                                                  SELECT FROM pg_policy p, unnest(polroles) named
                                                   WHERE p.oid = o.oid AND pg_has_role(nullif(role, 'public'), nullif(named, 0), 'USAGE'))
                                              WHEN 'function' THEN has_function_privilege(role, o.oid, privilege)
                                              WHEN 'sequence' THEN has_sequence_privilege(role, o.oid, privilege)
                                              ELSE has_table_privilege(role, o.oid, privilege) END
                             UNION ALL
                             SELECT 'ownership' WHERE CASE WHEN role <> 'public' AND kind = 'table' THEN pg_has_role(role, owner, 'MEMBER') END
                             UNION ALL
                             SELECT format('%s (%I)', privilege, attname) FROM pg_attribute, unnest('{SELECT, INSERT, UPDATE}'::text[]) privilege
                              WHERE attrelid = o.oid AND CASE WHEN kind = 'table' AND attacl IS NOT NULL AND NOT attisdropped
                                                              THEN has_column_privilege(role, o.oid, attnum, privilege) END)
                OFFSET 0) AS h (held)
 WHERE role = 'public' OR held <> '{}'
