-- What a join does not bring to the new group, or does not keep current there. `blocks`: rows would be missing although
-- they could be replicated. $1: the replicated databases as a JSON array; NULL in a further database.
WITH tables AS (
    SELECT t.relation::text AS name, min(t.reason) FILTER (WHERE NOT t.replicated) AS reason,
           bool_or(s.replicate_insert) AS inserts, bool_or(s.replicate_update AND s.replicate_delete) AS changes,
           min(t.replica_identity) = 'nothing' AS lacks_key
      FROM ha.tables t JOIN pg_class c ON c.oid = t.relation AND c.relkind = 'r'
      LEFT JOIN ha.replication_sets s USING (set_name)
     GROUP BY t.relation),
items (position, blocks, what, name) AS (
    SELECT 1, true, 'Rows of tables in no replication set', name FROM tables
     WHERE reason = 'in no replication set' OR reason IS NULL AND NOT inserts
     UNION ALL
    SELECT 2, false, 'Other databases, whose clients stay on the old group', quote_ident(datname) FROM pg_database
     WHERE NOT datistemplate AND datname <> 'postgres' AND NOT $1::jsonb ? datname
     UNION ALL
    SELECT 3, false, 'Rows of unlogged tables', name FROM tables WHERE reason = 'unlogged'
     UNION ALL
    SELECT 4, false, 'Rows of tables that belong to extensions', name FROM tables WHERE reason = 'belongs to an extension'
     UNION ALL
    SELECT 5, false, CASE WHEN lacks_key THEN 'Updates and deletes in tables without a key'
                          ELSE 'Updates or deletes that the table''s replication set does not send' END, name
      FROM tables WHERE reason IS NULL AND inserts AND NOT changes
     UNION ALL
    SELECT DISTINCT 6, false, 'Rows and columns that a replication set filters out', relation::text
      FROM ha.replication_set_tables WHERE row_filter IS NOT NULL OR columns IS NOT NULL
     UNION ALL
    SELECT 7, false, 'Changes of large objects after the join',
           objects || ' not replicated; run SELECT ha.replicate_large_objects(), best before the join'
      FROM CAST(ha.join_request('{"request": "inventory"}') -> 'large_objects' AS bigint) objects
     WHERE objects > 0 AND (EXISTS (SELECT FROM ha.subscriptions) OR (SELECT has_local_large_objects FROM ha.schema_state))
     UNION ALL
    SELECT 8, false, 'Publications', quote_ident(pubname) FROM pg_publication
     UNION ALL
    SELECT 9, false, 'Native subscriptions', quote_ident(subname) FROM pg_subscription
     WHERE subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())
     UNION ALL
    SELECT 9, false, 'Jobs of pg_cron', 'they are copied as inactive; set cron.job.active on the new group'
      FROM pg_extension WHERE extname = 'pg_cron'
     UNION ALL
    SELECT 10, false, 'Logical slots of other programs', slot_name FROM pg_replication_slots
     WHERE database = current_database() AND plugin <> 'pg_ha' AND NOT temporary
     UNION ALL
    SELECT 10, false, 'Outdated rows of materialized views, which the join refreshes', oid::regclass::text FROM pg_class
     WHERE relkind = 'm' AND relispopulated AND ha.schema_mode() = 'manual'
     UNION ALL
    SELECT 10, false, 'Invalid indexes', oid::regclass::text FROM pg_index JOIN pg_class ON oid = indexrelid
     WHERE NOT indisvalid AND relkind = 'i'
     UNION ALL
    SELECT 10, false, 'Tablespaces, which you create on the new server when the join asks for them', quote_ident(spcname)
      FROM pg_tablespace WHERE oid >= 16384 AND oid IN (SELECT reltablespace FROM pg_class)
     UNION ALL
    SELECT 11, false, 'Backups and the WAL archive', 'configure them on the new group, with a new location'
     WHERE current_setting('archive_mode') <> 'off' AND $1 IS NOT NULL
     UNION ALL
    SELECT 12, false, 'Changes of schema and roles after the join', 'the schema mode is manual'
     WHERE ha.schema_mode() = 'manual')
SELECT blocks, what, array_to_string((array_agg(name ORDER BY name))[:10], ', ') ||
                     CASE WHEN count(*) > 10 THEN ' and ' || count(*) - 10 || ' more' ELSE '' END AS names
  FROM items GROUP BY position, blocks, what ORDER BY position, what
