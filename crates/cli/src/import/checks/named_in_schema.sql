-- The objects that refer to a role by a text that the import cannot change. $1 lists the roles, and $2 the excluded schemas.
WITH roles AS (
    SELECT name, new_name, regexp_replace(name, '\W', '\\\&', 'g') AS word
      FROM json_to_recordset($1) AS roles (name text, new_name text)),
-- A function's own SET ROLE is renamed.
definitions (classid, objid, schema, body) AS (
    SELECT tableoid, oid, pronamespace,
           regexp_replace(pg_get_functiondef(oid), '^ SET (role|session_authorization|"pgaudit.role") TO .*$', '', 'gn')
      FROM pg_proc WHERE oid >= 16384 AND prokind <> 'a'
    UNION ALL
    SELECT part.classid, part.objid, relnamespace, body
      FROM (SELECT tableoid, oid, polrelid, concat(pg_get_expr(polqual, polrelid), pg_get_expr(polwithcheck, polrelid)) FROM pg_policy
            UNION ALL SELECT tableoid, oid, ev_class, pg_get_ruledef(oid) FROM pg_rewrite WHERE oid >= 16384
            UNION ALL SELECT tableoid, oid, adrelid, pg_get_expr(adbin, adrelid) FROM pg_attrdef
            UNION ALL SELECT tableoid, oid, tgrelid, pg_get_triggerdef(oid) FROM pg_trigger WHERE NOT tgisinternal)
           AS part (classid, objid, relation, body)
      JOIN pg_class c ON c.oid = relation
     WHERE NOT EXISTS (SELECT FROM pg_depend d WHERE (d.classid, d.objid, deptype) = (c.tableoid, c.oid, 'e'))
    UNION ALL
    SELECT tableoid, oid, connamespace, pg_get_constraintdef(oid) FROM pg_constraint WHERE oid >= 16384 AND contype = 'c'
    UNION ALL
    SELECT tableoid, oid, typnamespace, typdefault FROM pg_type WHERE oid >= 16384 AND typdefault IS NOT NULL),
objects AS (
    SELECT o.* FROM definitions o JOIN pg_namespace n ON n.oid = schema
     WHERE nspname NOT IN (SELECT json_array_elements_text($2)) AND nspname !~ '^pg_'
       AND NOT EXISTS (SELECT FROM pg_depend d WHERE (d.classid, d.objid, deptype) = (o.classid, o.objid, 'e')))
-- As a string, in an array or an aclitem, or in a statement.
SELECT name AS role, pg_describe_object(classid, objid, 0) AS object FROM roles, objects
 WHERE new_name IS NOT NULL
   AND (strpos(body, quote_literal(name)) > 0
        OR body ~ format('''"?%1$s"?[''=]|''{([^'']*,)?"?%1$s"?[,}=]|=\w*/%1$s\M', word)
        OR body ~* format('\m(role|authorization|owner\s+(to|by)|(grant|revoke|policy)\M[^;]*(\mto|\mfrom|,))\s+"?%s\M(?!"?\.)', word))
UNION
SELECT name, pg_describe_object(p.tableoid, p.oid, 0) FROM roles, pg_proc p JOIN objects ON (classid, objid) = (p.tableoid, p.oid)
 WHERE new_name IS NULL AND proconfig && ARRAY['role=' || name, 'session_authorization=' || name]
UNION
SELECT name, format('schema %I, which "$user" finds on only one side', nspname) FROM roles JOIN pg_namespace ON nspname IN (name, new_name)
 WHERE new_name IS NOT NULL AND nspname NOT IN (SELECT json_array_elements_text($2))
UNION
SELECT name, format('setting %s of %s', split_part(item, '=', 1),
                    coalesce('role ' || nullif(setrole, 0)::regrole, 'the database'))
  FROM roles, pg_db_role_setting, unnest(setconfig) item
 WHERE new_name IS NOT NULL AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database()))
   AND item ~ format('^(?!pgaudit\.role=)[^=]*\.[^=]*(role|user)[^=]*=%s$', word)
UNION
-- Without the option, the remote role has the name of the local one. A server without another host is this one.
SELECT name, format('user mapping for %s on server %s', usename, s.srvname)
  FROM roles, pg_user_mappings m JOIN pg_foreign_server s ON s.oid = srvid,
       LATERAL (SELECT (SELECT option_value FROM pg_options_to_table(umoptions) WHERE option_name IN ('user', 'username') LIMIT 1),
                       NOT EXISTS (SELECT FROM pg_options_to_table(srvoptions)
                                    WHERE option_name IN ('host', 'hostaddr') AND option_value !~ '^(/|@|localhost$|127\.|::1$|$)'))
               AS remote (login, is_local)
 WHERE CASE WHEN is_local THEN login = name OR login IS NULL AND new_name IS NULL AND usename = name
            ELSE login IS NULL AND umoptions IS NOT NULL AND new_name IS NOT NULL AND usename = name END
ORDER BY 1, 2
