-- The consequences of a join that the catalogs tell: effect, description and object.
WITH tables AS MATERIALIZED (
    SELECT t.relation::text AS name, bool_or(t.replicated) AS replicated, min(t.reason) AS reason,
           min(t.residency) AS residency, ha.residency_text(t.relation) AS rule,
           min(t.replica_identity) = 'nothing' AS lacks_key,
           coalesce(pg_partition_root(t.relation), t.relation) IN (SELECT relation FROM ha.due_tables) AS is_due
      FROM ha.tables t JOIN pg_class c ON c.oid = t.relation AND c.relkind = 'r' GROUP BY t.relation),
items (position, effect, description, object) AS (
    SELECT 1, 'changes', 'Tables get a trigger, and their deletes write more WAL', relation::text FROM ha.due_tables
     UNION ALL
    SELECT 2, 'changes', 'Tables without a key write whole rows to the WAL for each update and delete', name
      FROM tables WHERE is_due AND replicated AND lacks_key
     UNION ALL
    SELECT 2, 'leaves', 'All rows of these tables', name FROM tables WHERE residency = 'shared' OR reason = 'unlogged' AND rule = 'shared'
     UNION ALL
    SELECT 2, 'leaves', 'Parts of these tables', name || substr(rule, length('shared') + 1) FROM tables WHERE residency = 'partial'
     UNION ALL
    SELECT 2, 'leaves', 'Large objects', count(*) || ' in all' FROM pg_largeobject_metadata HAVING count(*) > 0
     UNION ALL
    SELECT 3, 'stays local', 'Local tables are created empty', name FROM tables WHERE reason = 'its residency is local'
     UNION ALL
    SELECT 3, 'stays local', 'Tables in no replication set are created empty', name
      FROM tables WHERE NOT replicated AND reason = 'in no replication set'
     UNION ALL
    SELECT DISTINCT 4, 'stays local', 'A replication set filters rows or columns', relation::text
      FROM ha.replication_set_tables WHERE row_filter IS NOT NULL OR columns IS NOT NULL
     UNION ALL
    SELECT 5, 'stays local', 'Changes of unlogged tables are not sent, unless the first join makes them logged', name FROM tables WHERE reason = 'unlogged'
     UNION ALL
    SELECT 6, 'stays local', 'Changes of tables that belong to extensions are not sent', name
      FROM tables WHERE NOT replicated AND reason = 'belongs to an extension'
     UNION ALL
    SELECT 7, 'stays local', 'Sequences that cycle or were declared local give the same values on each group', seqrelid::regclass::text
      FROM pg_sequence JOIN pg_class c ON c.oid = seqrelid
     WHERE c.relpersistence <> 't' AND (seqcycle OR seqrelid IN (SELECT relation FROM ha.sequence_kinds WHERE kind = 'local'))
     UNION ALL
    SELECT 8, 'stays local', 'Publications are not copied', quote_ident(pubname) FROM pg_publication
     UNION ALL
    SELECT 9, 'stays local', 'Rows that native subscriptions bring are not sent on', quote_ident(subname) FROM pg_subscription
     WHERE subdbid = (SELECT oid FROM pg_database WHERE datname = current_database())
     UNION ALL
    SELECT 9, 'stays local', 'Jobs of pg_cron are copied as inactive', job FROM ha.scheduled_jobs()
     UNION ALL
    SELECT 10, 'stays local', 'Databases are not copied unless you run "pg_ha database add"', quote_ident(database)
      FROM ha.status_databases WHERE NOT replicated AND database <> 'postgres'
       AND EXISTS (SELECT FROM ha.status_databases WHERE is_first AND database = current_database()))
SELECT effect, description, object FROM items ORDER BY position, description, object
