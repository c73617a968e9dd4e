-- What each role has and may do, in words that do not depend on the server's version.
WITH roles AS (
    SELECT * FROM pg_roles r WHERE rolname !~ '^pg_'
       AND NOT EXISTS (SELECT FROM pg_auth_members WHERE member = r.oid AND roleid = 'ha_replication'::regrole))
SELECT rolname AS role, NULL AS setting, fact
  FROM roles, LATERAL (VALUES (true, 'exists'), (rolsuper, 'has SUPERUSER'), (rolcreaterole, 'has CREATEROLE'),
                              (rolcreatedb, 'has CREATEDB'), (rolreplication, 'has REPLICATION'), (rolcanlogin, 'has LOGIN'),
                              (rolbypassrls, 'has BYPASSRLS'), (rolconnlimit >= 0, 'has CONNECTION LIMIT ' || rolconnlimit))
                      facts (holds, fact)
 WHERE holds
UNION ALL
SELECT rolname, NULL, words || pg_get_userbyid(roleid)
  FROM roles r JOIN pg_auth_members m ON m.member = r.oid,
       LATERAL (VALUES ('USAGE', 'has the privileges of '),
                       (CASE WHEN to_jsonb(m) ? 'set_option' THEN 'SET' ELSE 'MEMBER' END, 'may SET ROLE ')) ways (mode, words)
 WHERE NOT rolsuper AND pg_has_role(r.oid, roleid, mode)
   AND NOT to_jsonb(m) @> '{"inherit_option": false, "set_option": false}'
UNION ALL
SELECT rolname, lower(option_name), option_value
  FROM roles r JOIN pg_db_role_setting ON (setrole, setdatabase) = (r.oid, 0), pg_options_to_table(setconfig)
UNION ALL
SELECT 'every role', NULL, 'exists'
UNION ALL
SELECT 'every role', lower(option_name), option_value
  FROM pg_db_role_setting, pg_options_to_table(setconfig) WHERE (setrole, setdatabase) = (0, 0)
