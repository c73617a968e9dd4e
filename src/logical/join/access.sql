-- pg_ha_join::roles::Access
SELECT jsonb_build_object(
    'database', d.datname,
    'roles', ARRAY(
        SELECT jsonb_build_object(
                   'name', rolname, 'connection_limit', rolconnlimit, 'valid_until', rolvaliduntil, 'verifier', rolpassword,
                   'attributes', ARRAY[rolsuper, rolinherit, rolcreaterole, rolcreatedb, rolcanlogin, rolreplication,
                                       rolbypassrls])
          FROM pg_authid WHERE rolname !~ '^pg_' ORDER BY oid),
    'memberships_by_grantor', ARRAY(
        SELECT jsonb_build_object(
                   'role', pg_get_userbyid(roleid), 'member', pg_get_userbyid(member), 'admin', admin_option,
                   'inherit', to_jsonb(m) -> 'inherit_option', 'set', to_jsonb(m) -> 'set_option',
                   'grantor', (SELECT rolname FROM pg_authid r WHERE r.oid = grantor AND r.oid <> 10))
          FROM pg_auth_members m WHERE roleid >= 16384 OR member >= 16384 OR 10 IN (roleid, member)
         ORDER BY roleid, member, grantor),
    'server_version', current_setting('server_version_num')::integer,
    'connection_limit', d.datconnlimit,
    'objects', ARRAY(
        SELECT jsonb_build_object(
                   'kind', kind, 'name', name, 'owner', pg_get_userbyid(owner),
                   'privileges', ARRAY(
                       SELECT jsonb_build_object(
                                  'grantee', pg_get_userbyid(nullif(a.grantee, 0)), 'privilege', a.privilege_type,
                                  'grantor', pg_get_userbyid(nullif(a.grantor, coalesce(owner, 10))), 'grantable', a.is_grantable)
                         FROM aclexplode(acl) a WHERE owner IS NOT NULL OR a.grantee <> 10),
                   'comment', (SELECT description FROM pg_shdescription WHERE (classoid, objoid) = (o.class, o.oid)),
                   'labels', ARRAY(SELECT jsonb_build_array(provider, label) FROM pg_shseclabel
                                    WHERE (classoid, objoid) = (o.class, o.oid)))
          FROM (SELECT 'DATABASE', d.datname::text, d.tableoid, d.oid, d.datdba, coalesce(d.datacl, acldefault('d', d.datdba))
                UNION ALL
                SELECT 'TABLESPACE', spcname, tableoid, oid, spcowner, coalesce(spcacl, acldefault('t', spcowner))
                  FROM pg_tablespace WHERE spcname !~ '^pg_'
                UNION ALL
                SELECT 'PARAMETER', parname, tableoid, oid, NULL, paracl FROM pg_parameter_acl
                UNION ALL
                SELECT 'ROLE', rolname, tableoid, oid, NULL, NULL FROM pg_authid
                 WHERE oid IN (SELECT objoid FROM pg_shdescription UNION SELECT objoid FROM pg_shseclabel))
               o (kind, name, class, oid, owner, acl)),
    'settings', ARRAY(
        SELECT jsonb_build_object('role', pg_get_userbyid(nullif(s.setrole, 0)), 'in_database', s.setdatabase <> 0,
                                  'name', split_part(item, '=', 1), 'value', substr(item, strpos(item, '=') + 1))
          FROM pg_db_role_setting s, unnest(s.setconfig) item WHERE s.setdatabase IN (0, d.oid)))
  FROM pg_database d WHERE d.datname = current_database()
