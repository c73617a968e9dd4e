-- pg_ha_join::roles::Access
SELECT jsonb_build_object(
    'database', d.datname,
    'owner', pg_get_userbyid(d.datdba),
    'roles', ARRAY(
        SELECT jsonb_build_object(
                   'name', rolname, 'connection_limit', rolconnlimit, 'valid_until', rolvaliduntil, 'verifier', rolpassword,
                   'attributes', ARRAY[rolsuper, rolinherit, rolcreaterole, rolcreatedb, rolcanlogin, rolreplication,
                                       rolbypassrls])
          FROM pg_authid WHERE rolname !~ '^pg_' ORDER BY oid),
    'memberships', ARRAY(
        SELECT jsonb_build_object(
                   'role', pg_get_userbyid(roleid), 'member', pg_get_userbyid(member), 'admin', bool_or(admin_option),
                   'inherit', bool_or((to_jsonb(m) ->> 'inherit_option')::boolean),
                   'set', bool_or((to_jsonb(m) ->> 'set_option')::boolean))
          FROM pg_auth_members m WHERE pg_get_userbyid(member) !~ '^pg_' GROUP BY roleid, member ORDER BY roleid, member),
    'grants', ARRAY(
        SELECT DISTINCT jsonb_build_object('grantee', pg_get_userbyid(nullif(a.grantee, 0)), 'privilege', a.privilege_type)
          FROM aclexplode(coalesce(d.datacl, acldefault('d', d.datdba))) a WHERE a.grantee <> d.datdba),
    'settings', ARRAY(
        SELECT jsonb_build_object('role', pg_get_userbyid(nullif(s.setrole, 0)), 'in_database', s.setdatabase <> 0,
                                  'name', split_part(item, '=', 1), 'value', substr(item, strpos(item, '=') + 1))
          FROM pg_db_role_setting s, unnest(s.setconfig) item WHERE s.setdatabase IN (0, d.oid)))
  FROM pg_database d WHERE d.datname = current_database()
