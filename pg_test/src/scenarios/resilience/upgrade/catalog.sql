-- Two descriptions of the extension in the current database, as one line of text per fact and without OIDs.

CREATE TEMP VIEW relations AS
    SELECT c.*, c.oid::regclass::text AS name FROM pg_class c WHERE relnamespace = 'ha'::regnamespace;
CREATE TEMP VIEW functions AS
    SELECT p.*, 'ha.' || proname AS name FROM pg_proc p WHERE pronamespace = 'ha'::regnamespace;
CREATE TEMP VIEW columns AS
    SELECT r.name, r.relkind, attrelid, attnum, attname, attnotnull, attstorage, attidentity, attacl,
           format_type(atttypid, atttypmod) AS type,
           row_number() OVER (PARTITION BY attrelid ORDER BY attnum) AS position
      FROM relations r JOIN pg_attribute a ON attrelid = r.oid AND attnum > 0 AND NOT attisdropped;
CREATE TEMP VIEW members AS
    SELECT classid, objid, pg_describe_object(classid, objid, 0) AS name
      FROM pg_depend
     WHERE deptype = 'e' AND refobjid = (SELECT oid FROM pg_extension WHERE extname = 'pg_ha');
CREATE TEMP VIEW grants AS
    SELECT format('%s on %s to %s', privilege_type, object,
                  CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END) AS line, object, bare, privilege_type, grantee
      FROM (SELECT name, name, relacl FROM relations
            UNION ALL SELECT name || '.' || attname, name || '.' || attname, attacl FROM columns
            UNION ALL SELECT 'schema ha', 'schema ha', nspacl FROM pg_namespace WHERE nspname = 'ha'
            UNION ALL SELECT oid::regprocedure::text, proname::text, coalesce(proacl, acldefault('f', proowner)) FROM pg_proc
                       WHERE pronamespace = 'ha'::regnamespace OR proacl IS NOT NULL) acl (object, bare, acl),
           aclexplode(acl)
     WHERE pg_get_userbyid(grantee) <> 'postgres';

-- Everything that the scripts define.
CREATE TEMP VIEW definitions (line) AS
    SELECT format('member %s: %s', m.name, d.description)
      FROM members m LEFT JOIN pg_description d ON classoid = classid AND objoid = objid AND objsubid = 0
    UNION ALL SELECT line FROM grants
    UNION ALL SELECT pg_get_functiondef(oid) FROM functions WHERE prokind IN ('f', 'p')
    UNION ALL SELECT format('relation %s %s %s %s %s', name, relkind, relreplident, reloptions,
                            CASE relkind WHEN 'v' THEN pg_get_viewdef(oid) WHEN 'i' THEN pg_get_indexdef(oid) END)
                FROM relations
    UNION ALL SELECT format('column %s %s %s %s %s %s %s %s %s', name, position, attname, type, attnotnull, attstorage,
                            attidentity, pg_get_expr(adbin, adrelid), col_description(attrelid, attnum))
                FROM columns LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
    UNION ALL SELECT format('constraint %s %s %s', conrelid::regclass, conname, pg_get_constraintdef(oid))
                FROM pg_constraint WHERE connamespace = 'ha'::regnamespace
    UNION ALL SELECT format('%s %s', pg_get_triggerdef(oid), tgenabled)
                FROM pg_trigger WHERE NOT tgisinternal AND tgrelid IN (SELECT oid FROM relations)
    UNION ALL SELECT format('event trigger %s %s %s %s %s', evtname, evtevent, evtfoid::regproc, evtenabled, evttags)
                FROM pg_event_trigger
    UNION ALL SELECT format('dumped %s %s', relation::regclass, condition)
                FROM pg_extension, unnest(extconfig, extcondition) c (relation, condition) WHERE extname = 'pg_ha'
    UNION ALL SELECT 'set ' || s::text FROM ha.replication_sets s WHERE set_id <= 100;

-- What a program can rely on. A later version may add columns and optional arguments at the end.
CREATE TEMP VIEW contract (line) AS
    SELECT format('column %s of %s is %s %s', position, name, attname, type) FROM columns WHERE relkind IN ('r', 'v')
    UNION ALL SELECT format('%s needs %s arguments and returns %s%s', name, pronargs - pronargdefaults,
                            CASE WHEN proretset THEN 'setof ' END, prorettype::regtype)
                -- No program can call an event trigger's function.
                FROM functions WHERE prorettype <> 'event_trigger'::regtype
    UNION ALL SELECT format('%s %s of %s is %s %s %s', direction,
                            row_number() OVER (PARTITION BY f.oid, direction ORDER BY number), f.name, argument, type::regtype,
                            pg_get_function_arg_default(f.oid, number::integer))
                FROM functions f,
                     unnest(coalesce(proallargtypes, proargtypes::oid[]), proargmodes, proargnames)
                         WITH ORDINALITY a (type, mode, argument, number)
                     JOIN (VALUES ('argument', '{i,b,v}'::"char"[]), ('result', '{o,b,t}')) d (direction, modes)
                       ON coalesce(mode, 'i') = ANY (modes)
    UNION ALL SELECT format('%s on %s to %s', privilege_type, bare, grantee::regrole) FROM grants;
