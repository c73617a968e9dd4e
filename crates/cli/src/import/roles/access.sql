-- pg_ha_join::roles::Access of database $1, as far as any role can read it on PostgreSQL 13 or later.
SELECT datname AS database, datconnlimit AS connection_limit,
       current_setting('server_version_num')::integer AS server_version,
       ARRAY(SELECT jsonb_build_object(
                        'name', rolname, 'connection_limit', rolconnlimit, 'valid_until', rolvaliduntil,
                        'attributes', ARRAY[rolsuper, rolinherit, rolcreaterole, rolcreatedb, rolcanlogin, rolreplication,
                                            rolbypassrls])
               FROM pg_roles WHERE rolname !~ '^pg_' ORDER BY oid) AS roles,
       ARRAY(SELECT jsonb_build_object(
                        'role', pg_get_userbyid(roleid), 'member', pg_get_userbyid(member), 'admin', admin_option,
                        'inherit', to_jsonb(m) -> 'inherit_option', 'set', to_jsonb(m) -> 'set_option',
                        'grantor', (SELECT rolname FROM pg_roles r WHERE r.oid = grantor AND r.oid <> 10))
               FROM pg_auth_members m WHERE roleid >= 16384 OR member >= 16384 OR 10 IN (roleid, member)
              ORDER BY roleid, member, grantor) AS memberships_by_grantor,
       ARRAY(SELECT jsonb_build_object(
                        'kind', kind, 'name', name, 'owner', pg_get_userbyid(owner),
                        'privileges', ARRAY(
                            SELECT jsonb_build_object(
                                       'grantee', pg_get_userbyid(nullif(a.grantee, 0)), 'privilege', a.privilege_type,
                                       'grantor', pg_get_userbyid(nullif(a.grantor, owner)), 'grantable', a.is_grantable)
                              FROM aclexplode(acl) a),
                        'comment', (SELECT description FROM pg_shdescription WHERE (classoid, objoid) = (o.class, o.oid)),
                        'labels', ARRAY(SELECT jsonb_build_array(provider, label) FROM pg_shseclabel
                                         WHERE (classoid, objoid) = (o.class, o.oid)))
               FROM (SELECT 'DATABASE', d.datname::text, d.tableoid, d.oid, d.datdba, coalesce(d.datacl, acldefault('d', d.datdba))
                     UNION ALL
                     SELECT 'ROLE', rolname, 'pg_authid'::regclass, oid, NULL, NULL FROM pg_roles
                      WHERE oid IN (SELECT objoid FROM pg_shdescription WHERE classoid = 'pg_authid'::regclass
                                    UNION SELECT objoid FROM pg_shseclabel WHERE classoid = 'pg_authid'::regclass))
                    o (kind, name, class, oid, owner, acl)) AS objects,
       ARRAY(SELECT jsonb_build_object('role', pg_get_userbyid(nullif(s.setrole, 0)), 'in_database', s.setdatabase <> 0,
                                       'name', split_part(item, '=', 1), 'value', substr(item, strpos(item, '=') + 1))
               FROM pg_db_role_setting s, unnest(s.setconfig) item WHERE s.setdatabase IN (0, d.oid)) AS settings
  FROM pg_database d WHERE datname = $1
