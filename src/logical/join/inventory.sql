-- pg_ha_join::request::Inventory, without its access, large objects and locale. The reader is the role of the connection.
-- The caller names the relation that has the members of the sets.
WITH relations AS (
    SELECT c.oid, c.oid::regclass::text AS name, c.relkind, c.relispopulated, c.relrowsecurity, c.relforcerowsecurity,
           c.relowner, c.relnamespace, config.filter,
           c.relkind = 'r' AND c.relnamespace <> 'ha'::regnamespace
               AND (config.filter IS NOT NULL OR c.relpersistence = 'u' AND ha.schema_mode() = 'automatic') AS is_dumped,
           EXISTS (SELECT FROM pg_depend d WHERE d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'e')
               AS of_extension,
           ARRAY(SELECT DISTINCT s.set_name
                   FROM (SELECT c.oid UNION ALL SELECT pg_partition_ancestors(c.oid) WHERE c.relispartition) a (holder),
                        LATERAL (SELECT * FROM ha.set_members WHERE relation = a.holder OFFSET 0) m
                   JOIN ha.replication_sets s USING (set_id)
                  WHERE s.replicate_insert
                    AND (m.include_partitions OR m.relation = c.oid)) AS sets
      FROM pg_class c
      LEFT JOIN (SELECT relation, filter FROM pg_extension, unnest(extconfig, extcondition) x (relation, filter)) config
             ON config.relation = c.oid
     WHERE c.oid >= 16384 AND c.relkind IN ('r', 'p', 'm') AND c.relpersistence <> 't'
       AND c.relnamespace <> 'ha'::regnamespace OR c.oid = 'ha.large_object_chunks'::regclass
), dumped AS (
    SELECT oid, name, sets, jsonb_build_object('name', name, 'filter', filter, 'columns',
                                ARRAY(SELECT quote_ident(attname) FROM pg_attribute
                                       WHERE attrelid = t.oid AND attnum > 0 AND NOT attisdropped AND attgenerated = ''
                                       ORDER BY attnum)) AS description
      FROM relations t WHERE is_dumped AND (filter IS NOT NULL OR sets = '{}' AND NOT of_extension))
SELECT jsonb_build_object(
    'extensions', ARRAY(SELECT extname FROM pg_extension ORDER BY 1),
    'tablespaces', ARRAY(SELECT spcname FROM pg_tablespace WHERE oid IN (SELECT reltablespace FROM pg_class) ORDER BY 1),
    'reader', quote_ident(session_user),
    'unreadable', ARRAY(SELECT name FROM relations
                         WHERE relkind <> 'm' AND (NOT of_extension OR sets <> '{}' OR filter IS NOT NULL)
                           AND NOT (has_table_privilege(session_user, oid, 'SELECT')
                                    AND has_schema_privilege(session_user, relnamespace, 'USAGE')) ORDER BY 1),
    'row_security', ARRAY(SELECT name FROM relations t, pg_roles r
                           WHERE r.rolname = session_user AND NOT (r.rolsuper OR r.rolbypassrls)
                             AND (sets <> '{}' OR t.oid IN (SELECT oid FROM dumped))
                             AND relrowsecurity AND (relforcerowsecurity OR NOT pg_has_role(r.oid, relowner, 'USAGE'))
                           ORDER BY 1),
    'tables', ARRAY(SELECT jsonb_build_object('name', name, 'sets', sets) FROM relations
                     WHERE relkind = 'r' AND (NOT of_extension OR relnamespace = 'ha'::regnamespace AND sets <> '{}')
                     ORDER BY name),
    'unreplicated', ARRAY(SELECT description FROM dumped WHERE sets = '{}' ORDER BY name),
    'replicated_configuration', ARRAY(SELECT description FROM dumped WHERE sets <> '{}' ORDER BY name),
    'extension_members', ARRAY(
        SELECT jsonb_build_object('name', extname, 'version', extversion, 'schema', n.nspname, 'relations',
                   jsonb_agg(ARRAY[CASE relkind WHEN 'S' THEN 'SEQUENCE' ELSE 'TABLE' END, c.oid::regclass::text] ORDER BY c.oid))
          FROM pg_extension e JOIN pg_namespace n ON n.oid = extnamespace
          JOIN pg_depend d ON (refclassid, refobjid, deptype) = (e.tableoid, e.oid, 'e')
          JOIN pg_class c ON (c.tableoid, c.oid) = (classid, objid) AND relkind IN ('r', 'p', 'S')
         WHERE extname <> 'pg_ha' GROUP BY e.oid, extname, extversion, n.nspname ORDER BY e.oid),
    'native_subscriptions', ARRAY(SELECT DISTINCT quote_ident(subname) FROM pg_subscription s
                                    JOIN pg_subscription_rel ON srsubid = s.oid JOIN relations t ON t.oid = srrelid
                                   WHERE sets <> '{}' AND ha.residency_of(srrelid) <> 'local' ORDER BY 1),
    'cycling_sequences', ARRAY(
        SELECT seqrelid::regclass::text FROM pg_sequence JOIN pg_class c ON c.oid = seqrelid
         WHERE seqcycle AND relpersistence <> 't' AND relnamespace <> 'ha'::regnamespace AND ha.schema_mode() = 'automatic'
           AND seqrelid NOT IN (SELECT relation FROM ha.sequence_kinds WHERE kind = 'local')
           AND NOT EXISTS (SELECT FROM pg_depend WHERE (classid, objid, deptype) = (c.tableoid, c.oid, 'e'))
           AND coalesce((SELECT max(stride) FROM ha.sequence_slots), current_setting('ha.sequence_stride')::int) > 1
         ORDER BY 1),
    'user_mappings', ARRAY(SELECT jsonb_build_object(
                                      'name', format('FOR %s SERVER %I', coalesce(nullif(umuser, 0)::regrole::text, 'PUBLIC'), srvname),
                                      'options', (SELECT string_agg(format('%I %L', option_name, option_value), ', ')
                                                    FROM pg_options_to_table(umoptions)))
                             FROM pg_user_mapping m JOIN pg_foreign_server s ON s.oid = umserver WHERE umoptions <> '{}'),
    'populated_views', ARRAY(SELECT name FROM relations WHERE relkind = 'm' AND relispopulated),
    'sets', ARRAY(SELECT jsonb_build_object('name', set_name, 'actions',
                             ARRAY[replicate_insert, replicate_update, replicate_delete, replicate_truncate])
                    FROM ha.replication_sets ORDER BY set_id),
    'set_tables', ARRAY(SELECT jsonb_build_object('set', set_name, 'relation', relation::text, 'columns', columns,
                                                  'row_filter', row_filter, 'include_partitions', include_partitions)
                          FROM ha.replication_set_tables JOIN ha.replication_sets USING (set_id)
                         ORDER BY relation, set_id),
    'set_sequences', ARRAY(SELECT jsonb_build_object('set', set_name, 'relation', relation::text)
                             FROM ha.replication_set_sequences JOIN ha.replication_sets USING (set_id)))
