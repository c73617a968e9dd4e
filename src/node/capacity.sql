-- pg_ha_join::request::Capacity
WITH subscriptions AS (SELECT count(*) AS n FROM ha.subscription_catalog)
SELECT jsonb_object_agg(resource, jsonb_build_object('setting', setting, 'value', current_setting(setting)::integer,
                                                     'used', used))
  FROM (VALUES
    ('slots', 'max_replication_slots', (SELECT count(*) FROM pg_replication_slots WHERE NOT temporary)),
    ('senders', 'max_wal_senders', (SELECT count(*) FROM pg_stat_replication)),
    -- The controller, the supervisor and PostgreSQL's launcher; two for each subscription; those of other extensions.
    -- $1: those of the server's other databases.
    ('workers', 'max_worker_processes',
     3 + 2 * (SELECT n FROM subscriptions) + $1
       + (SELECT count(*) FROM pg_stat_activity
           WHERE backend_type <> ALL ('{archiver, autovacuum launcher, autovacuum worker, background writer, checkpointer,
                                        client backend, io worker, logical replication launcher, parallel worker,
                                        slotsync worker, startup, walreceiver, walsender, walsummarizer, walwriter,
                                        pg_ha controller, pg_ha supervisor, pg_ha receiver, pg_ha applier, pg_ha copier,
                                        pg_ha early applier, pg_ha cleaner, pg_ha returner, pg_ha retrier, pg_ha joiner,
                                        pg_ha DDL job, pg_ha DDL trial, pg_ha apply writer}'))),
    ('origins',
     CASE WHEN current_setting('max_active_replication_origins', true) IS NULL THEN 'max_replication_slots'
          ELSE 'max_active_replication_origins' END,
     (SELECT count(*) FROM pg_replication_origin_status)),
    ('subscriptions', 'ha.max_subscriptions', (SELECT n FROM subscriptions)),
    ('nodes', 'ha.max_nodes', (SELECT count(*) FROM ha.node_catalog))) AS limits (resource, setting, used)
