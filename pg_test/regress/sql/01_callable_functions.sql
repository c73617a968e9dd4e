-- The functions that PUBLIC or pg_monitor may execute, each with the reason why its caller cannot lend code to work with
-- other rights. A new one must fit one of these reasons. See docs/internals/raised-rights.md.
CREATE EXTENSION pg_ha;
CREATE TEMP TABLE listed (grantee name, reason text, functions name[]);
INSERT INTO listed VALUES
    ('public', 'runs with the caller''s rights throughout',
     '{advisory_call, advisory_test, commit_position, compare_pace, consistency, filter_accepts, mask_dsn, notify,
       snowflake_nextval, snowflake_node, snowflake_timestamp, visible_error, visible_statement, wait_for_position}'),
    ('public', 'reads only catalogs about its argument',
     '{extension_is_local, residency_of, write_set_of}'),
    ('public', 'is the trigger of a table that the caller writes',
     '{merge_columns, remember_delete}'),
    ('public', 'demands a privilege on its argument, and reads each table as its owner',
     '{schema_set_residency, setval, table_set_consistency, table_set_residency}'),
    ('public', 'demands the privilege to read the tables, and reads them in another session',
     '{orphan_keys}'),
    ('pg_monitor', 'runs with the caller''s rights throughout',
     '{access_read, apply_states, archive_read, backup_wait, backups_read, cluster_state, compare_progress, config_read, copy_states,
       database_states, ddl_position, explain_failover, explain_promotion, explain_standbys, explain_switchover, failover_is_paused, foreign_keys, has_read_lease, history_read,
       is_restart_pending, lost_commits_read, member_place, member_progress, move_state, node_states, orphans,
       orphans_query, parameters_read, region_states, restart_states, router_clients, router_pools, router_stalls, schema_mode,
       slot_outlooks, slot_states, slot_subscriber, subscription_states, table_states, tls_read, write_set_states}'),
    ('pg_monitor', 'takes no relation, and reads no user''s table',
     '{config_document, config_in_effect, events_read, explain_join, node_info, rebalance_read, recent_findings, schema_diff, shard_groups_read, sub_show_status,
       report, wait_for_join, wait_for_rebalance}'),
    ('pg_monitor', 'reads only catalogs about its argument',
     '{sub_show_table}'),
    ('pg_monitor', 'takes no relation, and reads users'' tables in another session',
     '{doctor}'),
    ('pg_monitor', 'demands the privilege to read the tables, and reads them in another session',
     '{check_foreign_keys, table_diff}');
CREATE TEMP VIEW callable AS
    SELECT proname, prosecdef, proargtypes::regtype[] AS arguments,
           CASE WHEN has_function_privilege('public', oid, 'EXECUTE') THEN 'public' ELSE 'pg_monitor' END::name AS grantee
      FROM pg_proc WHERE pronamespace = 'ha'::regnamespace AND has_function_privilege('pg_monitor', oid, 'EXECUTE');
CREATE TEMP VIEW reasons AS SELECT grantee, reason, unnest(functions) AS proname FROM listed;
-- granted but not listed, or listed but not granted
SELECT grantee, proname, reason FROM callable FULL JOIN reasons USING (grantee, proname)
 WHERE reason IS NULL OR prosecdef IS NULL ORDER BY 1, 2;
-- the declaration contradicts the reason
SELECT proname, reason FROM callable JOIN reasons USING (grantee, proname)
 WHERE reason ~ 'caller''s rights' AND prosecdef OR reason ~ 'no relation' AND arguments && '{regclass, oid, text}';
