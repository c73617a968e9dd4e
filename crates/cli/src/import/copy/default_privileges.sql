-- For each row of default privileges, the statements that remove it. Those that equal the built-in ones are not stored.
SELECT oid, concat_ws('; ', format('%s REVOKE ALL ON %s FROM %s', start, objects, grantees),
                      CASE WHEN defaclnamespace = 0 THEN format('%s GRANT ALL ON %s TO %s%s', start, objects, defaclrole::regrole,
                                                                CASE WHEN defaclobjtype IN ('f', 'T') THEN ', PUBLIC' END) END) AS removal
  FROM pg_default_acl,
       LATERAL (SELECT concat('ALTER DEFAULT PRIVILEGES FOR ROLE ', defaclrole::regrole, ' IN SCHEMA ' || nullif(defaclnamespace, 0)::regnamespace),
                       CASE defaclobjtype WHEN 'r' THEN 'TABLES' WHEN 'S' THEN 'SEQUENCES' WHEN 'f' THEN 'FUNCTIONS'
                                          WHEN 'T' THEN 'TYPES' WHEN 'n' THEN 'SCHEMAS' ELSE 'LARGE OBJECTS' END,
                       concat_ws(', ', 'PUBLIC', (SELECT string_agg(DISTINCT nullif(grantee, 0)::regrole::text, ', ') FROM aclexplode(defaclacl))))
                AS words (start, objects, grantees)
