-- One row per object: its name, the object that contains it, what it is, with $1 its definition, and its properties as
-- lists of texts. Only the definition is deparsed text. $2 says that both servers have the same major version.
-- An object that is nothing (NULL) exists on every server, and has a row only for its properties.
-- Runs under the pinned search_path, and needs no privileges.
WITH schemas AS (
    SELECT oid, nspname, nspowner, nspacl FROM pg_namespace
     WHERE nspname !~ '^pg_' AND nspname NOT IN ('information_schema', 'ha')
), foreign_objects AS MATERIALIZED (
    -- Members of extensions, and the functions and types that come with a type.
    SELECT classid, objid FROM pg_depend
     WHERE deptype = 'e' OR deptype = 'i' AND refclassid = 'pg_type'::regclass AND classid <> 'pg_class'::regclass
), links AS (
    -- How nodes reach each other is each node's own business.
    SELECT member AS oid FROM pg_auth_members WHERE roleid = 'ha_replication'::regrole
    UNION SELECT 'ha_replication'::regrole::oid
), storage AS NOT MATERIALIZED (
    SELECT c.oid,
           c.reloptions || ARRAY(SELECT 'toast.' || unnest(t.reloptions) FROM pg_class t WHERE t.oid = c.reltoastrelid)
               || ARRAY[(SELECT 'tablespace ' || spcname FROM pg_tablespace WHERE oid = c.reltablespace)] AS options
      FROM pg_class c
), relations AS MATERIALIZED (
    SELECT c.oid, c.relkind, c.relpersistence, c.relispartition, c.relrowsecurity, c.relforcerowsecurity, c.relpartbound,
           c.relowner, c.relacl, c.reltype, c.reloftype, c.relam, c.relreplident,
           format('schema %I', n.nspname) AS schema, format('%I.%I', n.nspname, c.relname) AS name,
           format('%s %I.%I', CASE c.relkind WHEN 'S' THEN 'sequence' WHEN 'v' THEN 'view' WHEN 'c' THEN 'type'
                                             WHEN 'm' THEN 'materialized view' ELSE 'table' END,
                  n.nspname, c.relname) AS object
      FROM pg_class c JOIN schemas n ON n.oid = c.relnamespace
     WHERE c.relkind IN ('r', 'p', 'f', 'v', 'm', 'S', 'c')
       AND ('pg_class'::regclass::oid, c.oid) NOT IN (SELECT * FROM foreign_objects)
       AND ('pg_type'::regclass::oid, c.reltype) NOT IN (SELECT * FROM foreign_objects)
), index_options AS NOT MATERIALIZED (
    SELECT i.indexrelid AS oid,
           s.options || ARRAY[CASE WHEN i.indisclustered THEN 'clustered' END,
                              CASE WHEN i.indisreplident THEN 'replica identity' END] AS options
      FROM pg_index i JOIN storage s ON s.oid = i.indexrelid
), rare_objects (class, oid, owner, acl, acl_type, options, definition) AS (
    SELECT tableoid, oid, NULL::oid, NULL::aclitem[], NULL::text,
           ARRAY['context ' || castcontext::text, 'method ' || castmethod::text, nullif(castfunc, 0)::regprocedure::text], NULL::text
      FROM pg_cast
    UNION ALL
    SELECT tableoid, oid, collowner, NULL, NULL,
           ARRAY['provider ' || collprovider::text, CASE WHEN NOT collisdeterministic THEN 'nondeterministic' END],
           -- From 16 on, the server rewrites the name of an ICU locale.
           concat_ws(', ', 'lc_collate ' || collcollate, 'lc_ctype ' || collctype, 'rules ' || (j ->> 'collicurules'),
                     CASE WHEN $2::boolean THEN 'locale ' || coalesce(j ->> 'colllocale', j ->> 'colliculocale') END)
      FROM pg_collation c, to_jsonb(c) j WHERE oid >= 16384 AND collnamespace <> 'pg_catalog'::regnamespace
    UNION ALL
    SELECT tableoid, oid, conowner, NULL, NULL,
           ARRAY[format('%s to %s', pg_encoding_to_char(conforencoding), pg_encoding_to_char(contoencoding)), conproc::text,
                 CASE WHEN condefault THEN 'default' END], NULL
      FROM pg_conversion
    UNION ALL
    SELECT tableoid, oid, oprowner, NULL, NULL,
           ARRAY[oprcode::regprocedure::text, 'commutator ' || nullif(oprcom, 0)::regoperator,
                 'negator ' || nullif(oprnegate, 0)::regoperator, 'restrict ' || oprrest, 'join ' || oprjoin,
                 CASE WHEN oprcanhash THEN 'hashes' END, CASE WHEN oprcanmerge THEN 'merges' END], NULL
      FROM pg_operator WHERE oprcode <> 0
    UNION ALL
    SELECT tableoid, oid, opcowner, NULL, NULL,
           ARRAY['for ' || opcintype::regtype, 'storage ' || nullif(opckeytype, 0)::regtype,
                 CASE WHEN opcdefault THEN 'default' END, pg_describe_object('pg_opfamily'::regclass, opcfamily, 0)], NULL
      FROM pg_opclass
    UNION ALL
    SELECT tableoid, oid, opfowner, NULL, NULL,
           ARRAY(SELECT format('operator %s %s', amopstrategy, amopopr::regoperator) FROM pg_amop WHERE amopfamily = f.oid
                 UNION ALL
                 SELECT format('function %s %s', amprocnum, amproc::regprocedure) FROM pg_amproc WHERE amprocfamily = f.oid), NULL
      FROM pg_opfamily f
    UNION ALL
    SELECT tableoid, oid, NULL, NULL, NULL, ARRAY[amhandler::text], NULL FROM pg_am
    UNION ALL
    SELECT tableoid, oid, lanowner, lanacl, 'l', ARRAY[lanplcallfoid::regproc::text, CASE WHEN lanpltrusted THEN 'trusted' END], NULL
      FROM pg_language
    UNION ALL
    SELECT tableoid, oid, NULL, NULL, NULL, ARRAY['from ' || trffromsql, 'to ' || trftosql], NULL FROM pg_transform
    UNION ALL
    SELECT tableoid, oid, cfgowner, NULL, NULL,
           ARRAY(SELECT format('token %s by %s', maptokentype, array_agg(mapdict::regdictionary ORDER BY mapseqno))
                   FROM pg_ts_config_map WHERE mapcfg = c.oid GROUP BY maptokentype)
               || (pg_identify_object('pg_ts_parser'::regclass, cfgparser, 0)).identity, NULL
      FROM pg_ts_config c
    UNION ALL
    SELECT tableoid, oid, dictowner, NULL, NULL,
           ARRAY[(pg_identify_object('pg_ts_template'::regclass, dicttemplate, 0)).identity, dictinitoption], NULL
      FROM pg_ts_dict
    UNION ALL
    SELECT tableoid, oid, NULL, NULL, NULL, ARRAY[prsstart, prstoken, prsend, prsheadline, prslextype]::text[], NULL FROM pg_ts_parser
    UNION ALL
    SELECT tableoid, oid, NULL, NULL, NULL, ARRAY[tmplinit, tmpllexize]::text[], NULL FROM pg_ts_template
    UNION ALL
    SELECT tableoid, oid, stxowner, NULL, NULL, ARRAY['on ' || stxrelid::regclass, 'statistics ' || nullif(stxstattarget, -1)],
           CASE WHEN $1::boolean THEN pg_get_statisticsobjdef(oid) END
      FROM pg_statistic_ext WHERE stxrelid IN (SELECT oid FROM relations)
    UNION ALL
    SELECT tableoid, oid, fdwowner, fdwacl, 'F',
           fdwoptions || ARRAY['handler ' || fdwhandler::regproc, 'validator ' || fdwvalidator::regproc], NULL
      FROM pg_foreign_data_wrapper
    UNION ALL
    SELECT tableoid, oid, srvowner, srvacl, 'S',
           srvoptions || ARRAY['type ' || srvtype, 'version ' || srvversion,
                               (SELECT 'wrapper ' || fdwname FROM pg_foreign_data_wrapper WHERE oid = srvfdw)], NULL
      FROM pg_foreign_server
    UNION ALL
    SELECT 'pg_user_mapping'::regclass, umid, NULL, NULL, NULL, NULL, NULL FROM pg_user_mappings
    UNION ALL
    SELECT tableoid, oid, evtowner, NULL, NULL,
           evttags || ARRAY['on ' || evtevent, evtfoid::regproc::text,
                            CASE evtenabled WHEN 'D' THEN 'disabled' WHEN 'R' THEN 'replica' WHEN 'A' THEN 'always' END], NULL
      FROM pg_event_trigger
), changed_privileges (class, oid, part, owner, acl, initial) AS (
    -- Of PostgreSQL's and extensions' objects, pg_dump shows only how the privileges differ from the initial ones.
    SELECT o.class, o.oid, o.part, o.owner, o.acl, coalesce(i.initprivs, acldefault(o.acl_type::"char", o.owner))
      FROM (SELECT tableoid, oid, 0, relacl, CASE relkind WHEN 'S' THEN 's' ELSE 'r' END, relowner FROM pg_class
            UNION ALL SELECT c.tableoid, c.oid, attnum, attacl, NULL, relowner FROM pg_attribute JOIN pg_class c ON c.oid = attrelid
            UNION ALL SELECT tableoid, oid, 0, proacl, 'f', proowner FROM pg_proc
            UNION ALL SELECT tableoid, oid, 0, typacl, 'T', typowner FROM pg_type
            UNION ALL SELECT tableoid, oid, 0, lanacl, 'l', lanowner FROM pg_language
            UNION ALL SELECT tableoid, oid, 0, fdwacl, 'F', fdwowner FROM pg_foreign_data_wrapper
            UNION ALL SELECT tableoid, oid, 0, nspacl, 'n', nspowner FROM pg_namespace
                       WHERE nspname NOT IN ('public', 'information_schema', 'ha')) o (class, oid, part, acl, acl_type, owner)
      LEFT JOIN pg_init_privs i ON (i.classoid, i.objoid, i.objsubid) = (o.class, o.oid, o.part)
     WHERE o.acl IS NOT NULL AND o.acl IS DISTINCT FROM i.initprivs
       AND (o.oid < 16384 OR (o.class, o.oid) IN (SELECT * FROM foreign_objects))
), objects (name, parent, summary, definition, class, oid, part, owner, acl, initial, options, more) AS (
    SELECT 'database', NULL::text, 'a database', NULL::text, tableoid, oid, 0, datdba,
           ARRAY(SELECT item FROM unnest(coalesce(datacl, acldefault('d', datdba))) item
                  WHERE NOT EXISTS (SELECT FROM aclexplode(ARRAY[item]) a JOIN links l ON l.oid = a.grantee AND l.oid <> datdba)),
           acldefault('d', datdba), ARRAY['connection limit ' || nullif(datconnlimit, -1)],
           jsonb_build_object(
               'settings', (SELECT setconfig FROM pg_db_role_setting WHERE setdatabase = d.oid AND setrole = 0))
      FROM pg_database d WHERE datname = current_database()
    UNION ALL
    SELECT format('role %I', rolname), NULL, 'a role', NULL, NULL, NULL, 0, NULL, NULL, NULL, NULL,
           jsonb_build_object(
               'settings', (SELECT setconfig FROM pg_db_role_setting s JOIN pg_database d ON d.oid = s.setdatabase
                             WHERE d.datname = current_database() AND s.setrole = r.oid),
               'memberships', ARRAY(
                   SELECT concat_ws(' ', m.roleid::regrole,
                                    CASE WHEN m.admin_option AND ($2::boolean OR NOT r.rolcreaterole) THEN 'with admin option' END,
                                    CASE WHEN $2::boolean THEN nullif(concat_ws(' ',
                                        CASE WHEN to_jsonb(m) ->> 'inherit_option' = 'false' THEN 'without inherit' END,
                                        CASE WHEN to_jsonb(m) ->> 'set_option' = 'false' THEN 'without set' END,
                                        (SELECT 'granted by ' || g.oid::regrole FROM pg_roles g
                                          WHERE g.oid = m.grantor AND NOT g.rolsuper)), '') END)
                     FROM pg_auth_members m WHERE m.member = r.oid
                      -- From 16 on, CREATEROLE needs such a membership in each role that it manages.
                      AND ($2::boolean OR NOT to_jsonb(m) @> '{"inherit_option": false, "set_option": false}')))
      FROM pg_roles r WHERE rolname !~ '^pg_' AND oid NOT IN (TABLE links)
    UNION ALL
    SELECT 'parameter ' || parname, NULL, NULL, NULL, NULL, NULL, 0, NULL, paracl, acldefault('p', 10), NULL, NULL
      FROM pg_parameter_acl
    UNION ALL
    SELECT 'default privileges ' || (pg_identify_object(tableoid, oid, 0)).identity, NULL, NULL, NULL, NULL, NULL, 0,
           defaclrole, defaclacl,
           CASE defaclnamespace WHEN 0 THEN acldefault(CASE defaclobjtype WHEN 'S' THEN 's' ELSE defaclobjtype END, defaclrole) END,
           NULL, NULL
      FROM pg_default_acl
    UNION ALL
    SELECT o.type || ' ' || o.identity, NULL, NULL, NULL, NULL, NULL, 0, c.owner, c.acl, c.initial, NULL, NULL
      FROM changed_privileges c, pg_identify_object(c.class, c.oid, c.part) o
     WHERE coalesce(o.schema, '') NOT IN ('ha', 'information_schema')
    UNION ALL
    SELECT o.type || ' ' || replace(o.identity, ' on language ', ' language '),
           'schema ' || o.schema, 'present', CASE WHEN $1::boolean THEN r.definition END, r.class,
           r.oid, 0, r.owner, r.acl, acldefault(r.acl_type::"char", r.owner), r.options, NULL
      FROM rare_objects r, pg_identify_object(r.class, r.oid, 0) o
     WHERE r.oid >= 16384 AND (r.class, r.oid) NOT IN (SELECT * FROM foreign_objects) AND coalesce(o.schema, '') !~ '^pg_temp'
    UNION ALL
    SELECT format('schema %I', nspname), NULL, 'a schema', NULL, 'pg_namespace'::regclass, oid, 0, nspowner, nspacl,
           acldefault('n', nspowner), NULL, NULL
      FROM schemas WHERE ('pg_namespace'::regclass::oid, oid) NOT IN (SELECT * FROM foreign_objects)
    UNION ALL
    -- Nodes update pg_ha one at a time, and any superuser may have created an extension on each.
    SELECT format('extension %I', extname), NULL, 'an extension', NULL,
           CASE WHEN $2::boolean AND extname <> 'pg_ha' THEN e.tableoid END, e.oid, 0, NULL, NULL, NULL,
           ARRAY['schema ' || extnamespace::regnamespace,
                 CASE WHEN $2::boolean AND extname <> 'pg_ha' THEN 'version ' || extversion END],
           jsonb_build_object('owner', ARRAY[CASE WHEN r.rolsuper THEN 'a superuser' ELSE r.oid::regrole::text END])
      FROM pg_extension e JOIN pg_roles r ON r.oid = e.extowner
    UNION ALL
    SELECT r.object, r.schema,
           concat_ws(', ', CASE r.relkind WHEN 'p' THEN 'partitioned' WHEN 'f' THEN 'foreign' END,
                     -- It has no effect on a partitioned table, and the pg_dump of 18 leaves it out.
                     CASE WHEN r.relpersistence = 'u' AND (r.relkind <> 'p' OR $2::boolean) THEN 'unlogged' ELSE 'logged' END,
                     CASE WHEN r.relrowsecurity THEN 'with row security' END,
                     CASE WHEN r.relforcerowsecurity THEN 'with row security forced' END,
                     (SELECT 'child of ' || string_agg(i.inhparent::regclass::text, ' and ' ORDER BY i.inhseqno)
                        FROM pg_inherits i WHERE i.inhrelid = r.oid),
                     (SELECT format('%s from %s to %s by %s%s', s.seqtypid::regtype, s.seqmin, s.seqmax, s.seqincrement,
                                    CASE WHEN s.seqcycle THEN ', cycling' END)
                        FROM pg_sequence s WHERE s.seqrelid = r.oid)),
           CASE WHEN NOT $1::boolean THEN NULL WHEN r.relkind IN ('v', 'm') THEN pg_get_viewdef(r.oid)
                ELSE nullif(concat_ws(' ', pg_get_expr(r.relpartbound, r.oid),
                                      CASE r.relkind WHEN 'p' THEN pg_get_partkeydef(r.oid) END), '') END,
           CASE r.relkind WHEN 'c' THEN 'pg_type' ELSE 'pg_class' END::regclass,
           CASE r.relkind WHEN 'c' THEN r.reltype ELSE r.oid END, 0, r.relowner,
           CASE r.relkind WHEN 'c' THEN (SELECT typacl FROM pg_type WHERE oid = r.reltype) ELSE r.relacl END,
           acldefault(CASE r.relkind WHEN 'c' THEN 'T' WHEN 'S' THEN 's' ELSE 'r' END::"char", r.relowner),
           (SELECT options FROM storage WHERE oid = r.oid)
               || (SELECT ftoptions || ('server ' || srvname) FROM pg_foreign_table JOIN pg_foreign_server s ON s.oid = ftserver
                    WHERE ftrelid = r.oid)
               || (SELECT ARRAY['start ' || seqstart, 'cache ' || seqcache,
                                (SELECT 'owned by ' || (pg_identify_object(refclassid, refobjid, refobjsubid)).identity
                                   FROM pg_depend WHERE (classid, objid) = ('pg_class'::regclass, r.oid) AND refobjsubid > 0)]
                     FROM pg_sequence WHERE seqrelid = r.oid)
               || ARRAY['of ' || nullif(r.reloftype, 0)::regtype,
                        (SELECT 'using ' || amname FROM pg_am WHERE oid = r.relam AND amname <> 'heap'),
                        CASE WHEN r.relkind IN ('r', 'p') THEN
                            'replica identity ' || CASE r.relreplident WHEN 'f' THEN 'full' WHEN 'n' THEN 'nothing' END END],
           -- A restore moves inherited columns to the front, as did the joins of earlier releases. An upgrade must know.
           CASE WHEN r.relispartition OR NOT $2::boolean OR NOT EXISTS (SELECT FROM pg_inherits WHERE inhrelid = r.oid) THEN
               jsonb_build_object('column order', ARRAY(SELECT quote_ident(attname) FROM pg_attribute
                                                         WHERE attrelid = r.oid AND attnum > 0 AND NOT attisdropped
                                                         ORDER BY attnum)) END
      FROM relations r
    UNION ALL
    SELECT format('column %s.%I', r.name, a.attname), r.object,
           concat_ws(' ', format_type(a.atttypid, a.atttypmod),
                     CASE WHEN a.attcollation <> t.typcollation THEN 'collate ' || a.attcollation::regcollation END,
                     CASE WHEN a.attnotnull THEN 'not null' END,
                     -- From 17 on, a partition shares the identity of its parent.
                     CASE WHEN a.attidentity <> '' AND r.relispartition AND NOT $2::boolean THEN NULL
                          WHEN a.attidentity = 'a' THEN 'generated always as identity'
                          WHEN a.attidentity = 'd' THEN 'generated by default as identity'
                          WHEN a.attgenerated <> '' THEN 'generated' WHEN a.atthasdef THEN 'with a default' END),
           (SELECT pg_get_expr(d.adbin, d.adrelid) FROM pg_attrdef d
             WHERE $1::boolean AND d.adrelid = r.oid AND d.adnum = a.attnum),
           'pg_class'::regclass, r.oid, a.attnum, NULL, a.attacl, NULL,
           ARRAY(SELECT option FROM unnest(a.attoptions) option WHERE option !~ '^pg_attver=') || a.attfdwoptions
               || ARRAY['statistics ' || nullif(a.attstattarget, -1),
                        CASE WHEN r.relkind IN ('r', 'p', 'f', 'm') THEN 'storage ' || nullif(a.attstorage, t.typstorage)::text END,
                        CASE a.attcompression WHEN 'p' THEN 'compression pglz' WHEN 'l' THEN 'compression lz4' END], NULL
      FROM relations r JOIN pg_attribute a ON a.attrelid = r.oid JOIN pg_type t ON t.oid = a.atttypid
     WHERE r.relkind <> 'S' AND a.attnum > 0 AND NOT a.attisdropped
    UNION ALL
    -- NOT NULL has a row here only from 18 on, and the names of inherited constraints are the server's choice.
    SELECT format('constraint %I on %s', c.conname, r.name), r.object,
           concat_ws(' ', CASE c.contype WHEN 'p' THEN 'primary key' WHEN 'u' THEN 'unique' WHEN 'f' THEN 'foreign key'
                                         WHEN 'x' THEN 'exclusion' ELSE 'check' END,
                     (SELECT '(' || string_agg(quote_ident(a.attname), ', '
                                               ORDER BY CASE WHEN c.contype <> 'c' THEN k.n END, a.attname) || ')'
                        FROM unnest(c.conkey) WITH ORDINALITY k (attnum, n)
                        JOIN pg_attribute a ON a.attrelid = r.oid AND a.attnum = k.attnum),
                     'references ' || nullif(c.confrelid, 0)::regclass,
                     CASE WHEN c.condeferrable THEN 'deferrable' END, CASE WHEN NOT c.convalidated THEN 'not valid' END),
           CASE WHEN $1::boolean THEN pg_get_constraintdef(c.oid) END, c.tableoid, c.oid, 0, NULL, NULL, NULL,
           (SELECT options FROM index_options WHERE oid = c.conindid AND c.contype <> 'f'), NULL
      FROM relations r JOIN pg_constraint c ON c.conrelid = r.oid
     WHERE c.contype IN ('p', 'u', 'f', 'x', 'c') AND c.conparentid = 0
    UNION ALL
    SELECT format('index %I on %s', c.relname, r.name), r.object,
           concat_ws(' ', CASE WHEN NOT i.indisvalid THEN 'invalid' END, CASE WHEN i.indisunique THEN 'unique' END,
                     CASE WHEN i.indpred IS NOT NULL THEN 'partial' END, m.amname,
                     (SELECT '(' || string_agg(coalesce(quote_ident(a.attname), 'an expression'), ', ' ORDER BY k.n) || ')'
                        FROM unnest(i.indkey::smallint[]) WITH ORDINALITY k (attnum, n)
                        LEFT JOIN pg_attribute a ON a.attrelid = r.oid AND a.attnum = k.attnum)),
           CASE WHEN $1::boolean THEN pg_get_indexdef(c.oid) END, c.tableoid, c.oid, 0, NULL, NULL, NULL,
           (SELECT options FROM index_options WHERE oid = c.oid), NULL
      FROM relations r JOIN pg_index i ON i.indrelid = r.oid JOIN pg_class c ON c.oid = i.indexrelid
      JOIN pg_am m ON m.oid = c.relam
     WHERE NOT c.relispartition
       AND NOT EXISTS (SELECT FROM pg_constraint k WHERE k.conrelid = r.oid AND k.conindid = c.oid AND k.contype <> 'f')
    UNION ALL
    SELECT format('trigger %I on %s', t.tgname, r.name), r.object,
           format('%s trigger calling %s', CASE t.tgenabled WHEN 'D' THEN 'a disabled' WHEN 'R' THEN 'a replica'
                                                            WHEN 'A' THEN 'an always' ELSE 'a' END, t.tgfoid::regproc),
           CASE WHEN $1::boolean THEN pg_get_triggerdef(t.oid) END, t.tableoid, t.oid, 0, NULL, NULL, NULL, NULL, NULL
      FROM relations r JOIN pg_trigger t ON t.tgrelid = r.oid JOIN pg_proc p ON p.oid = t.tgfoid
     WHERE NOT t.tgisinternal AND p.pronamespace <> 'ha'::regnamespace
       AND (t.tgparentid = 0 OR t.tgenabled <> (SELECT tgenabled FROM pg_trigger WHERE oid = t.tgparentid))
    UNION ALL
    SELECT format('policy %I on %s', p.polname, r.name), r.object,
           CASE WHEN p.polpermissive THEN 'permissive' ELSE 'restrictive' END || ' for ' ||
           CASE p.polcmd WHEN 'r' THEN 'select' WHEN 'a' THEN 'insert' WHEN 'w' THEN 'update' WHEN 'd' THEN 'delete'
                         ELSE 'all' END,
           CASE WHEN $1::boolean THEN concat_ws(' with check ', pg_get_expr(p.polqual, r.oid),
                                                pg_get_expr(p.polwithcheck, r.oid)) END,
           p.tableoid, p.oid, 0, NULL, NULL, NULL, NULL,
           jsonb_build_object('roles', ARRAY(SELECT coalesce(nullif(role, 0)::regrole::text, 'PUBLIC') FROM unnest(p.polroles) role))
      FROM relations r JOIN pg_policy p ON p.polrelid = r.oid
    UNION ALL
    SELECT format('rule %I on %s', w.rulename, r.name), r.object,
           CASE w.ev_enabled WHEN 'D' THEN 'a disabled' WHEN 'R' THEN 'a replica' WHEN 'A' THEN 'an always' ELSE 'a' END || ' rule',
           CASE WHEN $1::boolean THEN pg_get_ruledef(w.oid) END, w.tableoid, w.oid, 0, NULL, NULL, NULL, NULL, NULL
      FROM relations r JOIN pg_rewrite w ON w.ev_class = r.oid WHERE w.rulename <> '_RETURN'
    UNION ALL
    SELECT format('type %I.%I', n.nspname, t.typname), format('schema %I', n.nspname),
           CASE t.typtype
               WHEN 'e' THEN format('enum (%s)', (SELECT string_agg(quote_literal(e.enumlabel), ', ' ORDER BY e.enumsortorder)
                                                    FROM pg_enum e WHERE e.enumtypid = t.oid))
               WHEN 'd' THEN concat_ws(' ', 'a domain over', format_type(t.typbasetype, t.typtypmod),
                                       CASE WHEN t.typnotnull THEN 'not null' END)
               WHEN 'r' THEN (SELECT 'a range of ' || g.rngsubtype::regtype FROM pg_range g WHERE g.rngtypid = t.oid)
               ELSE 'a base type' END,
           CASE WHEN $1::boolean THEN nullif(concat_ws(' ', 'DEFAULT ' || coalesce(pg_get_expr(t.typdefaultbin, 0), t.typdefault),
               (SELECT string_agg(pg_get_constraintdef(c.oid), ' ' ORDER BY c.conname) FROM pg_constraint c
                 WHERE c.conrelid = 0 AND c.contypid = t.oid AND c.contype <> 'n')), '') END,
           t.tableoid, t.oid, 0, t.typowner, t.typacl, acldefault('T', t.typowner),
           CASE t.typtype
               WHEN 'b' THEN ARRAY['input ' || t.typinput, 'output ' || t.typoutput, 'receive ' || t.typreceive,
                                   'send ' || t.typsend, 'length ' || t.typlen, 'storage ' || t.typstorage::text]
               WHEN 'r' THEN (SELECT ARRAY['canonical ' || g.rngcanonical, 'difference ' || g.rngsubdiff,
                                           'multirange ' || g.rngmultitypid::regtype]
                                FROM pg_range g WHERE g.rngtypid = t.oid)
               WHEN 'd' THEN ARRAY['collate ' || nullif(t.typcollation, 0)::regcollation] END, NULL
      FROM pg_type t JOIN schemas n ON n.oid = t.typnamespace
     WHERE t.typtype <> 'c' AND ('pg_type'::regclass::oid, t.oid) NOT IN (SELECT * FROM foreign_objects)
    UNION ALL
    SELECT format('function %I.%I(%s)', n.nspname, p.proname, oidvectortypes(p.proargtypes)), format('schema %I', n.nspname),
           format('%s returning %s%s, source %s', l.lanname, CASE WHEN p.proretset THEN 'setof ' END,
                  p.prorettype::regtype, left(encode(sha256(convert_to(p.prosrc, 'UTF8')), 'hex'), 8)),
           CASE WHEN NOT $1::boolean THEN NULL WHEN p.prokind <> 'a' THEN pg_get_functiondef(p.oid)
                ELSE (SELECT (to_jsonb(g) - '{aggfnoid, aggsortop, aggtranstype, aggmtranstype}'::text[])::text
                        FROM pg_aggregate g WHERE g.aggfnoid = p.oid) END,
           p.tableoid, p.oid, 0, p.proowner, p.proacl, acldefault('f', p.proowner), NULL, NULL
      FROM pg_proc p JOIN schemas n ON n.oid = p.pronamespace JOIN pg_language l ON l.oid = p.prolang
     WHERE ('pg_proc'::regclass::oid, p.oid) NOT IN (SELECT * FROM foreign_objects)
)
-- From 17 on, the identity of a cast or an operator has the type json without its schema.
SELECT CASE WHEN $2::boolean THEN o.name ELSE regexp_replace(o.name, 'pg_catalog[.]json(?![a-z_])', 'json', 'g') END,
       o.parent, o.summary, o.definition, jsonb_strip_nulls(jsonb_build_object(
           'owner', CASE WHEN o.owner IS NOT NULL AND o.summary IS NOT NULL THEN ARRAY[o.owner::regrole::text] END,
           'privileges', CASE WHEN o.acl IS NOT NULL THEN ARRAY(
               SELECT concat_ws(' ', verb, privilege_type, CASE verb WHEN 'GRANT' THEN 'TO' ELSE 'FROM' END,
                                CASE grantee WHEN 0 THEN 'PUBLIC' WHEN o.owner THEN 'the owner' ELSE grantee::regrole::text END,
                                CASE WHEN is_grantable THEN 'WITH GRANT OPTION' END,
                                CASE WHEN grantor <> coalesce(o.owner, c.relowner, 10) THEN 'GRANTED BY ' || grantor::regrole END)
                 FROM (SELECT CASE WHEN cardinality(o.acl) > 0 THEN o.acl END,
                              CASE WHEN cardinality(o.initial) > 0 THEN o.initial END) lists (acl, initial)
                      CROSS JOIN LATERAL
                      ((SELECT 'GRANT', * FROM aclexplode(lists.acl) EXCEPT SELECT 'GRANT', * FROM aclexplode(lists.initial))
                       UNION ALL
                       (SELECT 'REVOKE', * FROM aclexplode(lists.initial) EXCEPT SELECT 'REVOKE', * FROM aclexplode(lists.acl)))
                      changes (verb)
                 LEFT JOIN pg_class c ON o.part > 0 AND c.oid = o.oid
                WHERE $2::boolean OR privilege_type <> 'MAINTAIN') END,
           'options', nullif(ARRAY(SELECT regexp_replace(option, '^(\w*(password|secret)\w*)=.*', '\1=********', 'i')
                                     FROM unnest(o.options) option WHERE option IS NOT NULL), '{}'),
           'comment', CASE WHEN d.description IS NOT NULL THEN ARRAY[quote_literal(d.description)] END,
           'security labels', l.labels) || coalesce(o.more, '{}'))::text
  FROM objects o
  LEFT JOIN (SELECT classoid, objoid, objsubid, description FROM pg_description
             UNION ALL SELECT classoid, objoid, 0, description FROM pg_shdescription) d
         ON (d.classoid, d.objoid, d.objsubid) = (o.class, o.oid, o.part)
  LEFT JOIN (SELECT classoid, objoid, objsubid, array_agg(format('%L for %s', label, provider)) AS labels
               FROM (TABLE pg_seclabel UNION ALL SELECT objoid, classoid, 0, provider, label FROM pg_shseclabel) labels
              -- Residency is compared by its rules.
              WHERE provider <> 'pg_ha' GROUP BY 1, 2, 3) l ON (l.classoid, l.objoid, l.objsubid) = (o.class, o.oid, o.part)
