-- pg_ha 0.2.0 to 0.3.0.
--
-- A new installation runs the earlier scripts and then this one, so that it has the same definitions as an upgraded one.
-- The 0.3.0 library also runs on the earlier catalogs, until this script has run.
--
-- A new function is executable by PUBLIC unless it is revoked here: put its REVOKE and GRANT beside it.

\echo Use "ALTER EXTENSION pg_ha UPDATE" to load this file. \quit

-- Default privileges ------------------------------------------------------------------------------------------

-- Keep this section before all grants and new objects.

-- The earlier scripts created their objects under the installing role's default privileges. This takes back what those
-- gave. pg_init_privs tells it from an administrator's later grants, but has only the objects that a script named in a
-- GRANT or REVOKE. The other tables lose what the same role got on any of those.
DO $revoke$
DECLARE
    held record;
    roles text[] := '{}';
BEGIN
    FOR held IN
        WITH objects (kind, name, short_name, class, oid, owner, acl) AS (
            SELECT 'SCHEMA', 'ha', 'ha', tableoid, oid, nspowner, nspacl FROM pg_namespace WHERE nspname = 'ha'
            UNION ALL
            SELECT CASE relkind WHEN 'S' THEN 'SEQUENCE' ELSE 'TABLE' END, oid::regclass::text, relname::text, tableoid, oid,
                   relowner, relacl
              FROM pg_class WHERE relnamespace = 'ha'::regnamespace
            UNION ALL
            SELECT 'ROUTINE', oid::regprocedure::text, proname::text, tableoid, oid, proowner, proacl
              FROM pg_proc WHERE pronamespace = 'ha'::regnamespace
            UNION ALL
            SELECT 'TYPE', oid::regtype::text, typname::text, tableoid, oid, typowner, typacl
              FROM pg_type WHERE typnamespace = 'ha'::regnamespace
        ), released (grantee, kind, privilege, names) AS (VALUES
            (0::oid, 'SCHEMA', 'USAGE', '{ha}'::text[]),
            (0, 'TYPE', 'USAGE', '{large_object_id}'),
            (0, 'ROUTINE', 'EXECUTE',
             '{compare_pace, mask_dsn, merge_columns, remember_delete, setval, snowflake_nextval, snowflake_node,
               snowflake_timestamp}'),
            ('pg_monitor'::regrole, 'TABLE', 'SELECT',
             '{backups, column_merge_rules, comparisons, config, conflict_resolvers, conflicts, copied_progress,
               copied_tables, ddl_history, ddl_vote, dead_rows, events, exceptions, forgotten_deletes, history, nodes,
               parameters, parted_nodes, prepared_transactions, replication_set_sequences, replication_set_tables,
               replication_sets, resolver_catalog, row_versions, schema_state, sequence_columns, sequence_kinds,
               sequence_slots, sequence_states, status, status_archive, status_compare, status_join, status_move,
               status_restart, status_router, status_router_clients, status_sequences, status_slots, status_subscriptions,
               status_tables, subscription_tables, subscriptions, tables, unsent_changes, waiting_rows}'),
            ('pg_monitor'::regrole, 'ROUTINE', 'EXECUTE',
             '{archive_read, backup_wait, backups_read, check_foreign_keys, compare_progress, config_read, copy_states,
               ddl_position, doctor, events_read, explain_failover, foreign_keys, history_read, is_restart_pending,
               move_state, node_info, node_states, orphans, orphans_query, parameters_read, restart_states,
               router_clients, router_pools, schema_diff, schema_mode, slot_states, sub_show_status, sub_show_table,
               subscription_states, table_diff, table_states, wait_for_join}'),
            ('ha_replication'::regrole, 'TABLE', 'SELECT',
             '{column_merge_rules, conflict_resolvers, ddl_vote, dead_row_entries, forgotten_deletes, nodes, origin_ids,
               replication_set_tables, replication_sets, resolver_catalog, row_versions, schema_state, subscriptions,
               waiting_row_entries}'),
            ('ha_replication'::regrole, 'ROUTINE', 'EXECUTE',
             '{applied_after, applied_progress, asked_row, compare_record, compare_rows, control, ddl_catch_up, ddl_forget,
               ddl_position, ddl_request, ddl_resume, ddl_suspend, join_request, node_exchange, node_info,
               pass_sync_event, repair_rows, router_guest, router_topology, rules_of, schema_mode, sequence_exchange,
               sequence_values, sync_event}')
        ), grants AS MATERIALIZED (
            SELECT o.kind, o.name, a.grantee, a.privilege_type, a.is_grantable, i.initprivs IS NOT NULL AS is_recorded,
                   (a.grantee, a.privilege_type) IN (SELECT grantee, privilege_type FROM aclexplode(i.initprivs)) AS is_initial,
                   EXISTS (SELECT FROM released r
                            WHERE (r.grantee, r.kind, r.privilege) = (a.grantee, o.kind, a.privilege_type)
                              AND o.short_name = ANY (r.names)) AS is_released
              FROM objects o
              JOIN pg_depend d ON (d.classid, d.objid, d.deptype) = (o.class, o.oid, 'e')
                               OR o.kind = 'SEQUENCE' AND (d.classid, d.objid, d.deptype) = (o.class, o.oid, 'i')
              LEFT JOIN pg_init_privs i ON (i.classoid, i.objoid, i.objsubid) = (o.class, o.oid, 0),
                   aclexplode(o.acl) a
             WHERE a.grantee <> o.owner AND a.grantor = o.owner
        )
        SELECT kind, is_released, privilege_type, string_agg(DISTINCT name, ', ') AS names,
               CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS grantee
          FROM grants g
         WHERE (is_grantable OR NOT is_released)
           AND CASE WHEN is_recorded THEN is_initial
                    ELSE kind <> 'TABLE' OR grantee IN (SELECT grantee FROM released)
                         OR (grantee, privilege_type) IN (SELECT grantee, privilege_type FROM grants
                                                           WHERE kind = 'TABLE' AND is_initial) END
         GROUP BY kind, is_released, privilege_type, g.grantee
    LOOP
        EXECUTE format('REVOKE %s %s ON %s %s FROM %s CASCADE', CASE WHEN held.is_released THEN 'GRANT OPTION FOR' END,
                       held.privilege_type, held.kind, held.names, held.grantee);
        roles := roles || held.grantee;
    END LOOP;
    IF roles <> '{}' AND EXISTS (SELECT FROM ha.node_catalog) THEN
        RAISE WARNING 'revoked privileges in schema "ha" from %', (SELECT string_agg(DISTINCT r, ', ') FROM unnest(roles) r)
            USING DETAIL = 'They were not meant for these roles, and came from ALTER DEFAULT PRIVILEGES or were on internal objects.',
                  HINT = 'If those roles are not trusted, change the passwords in the nodes'' connection strings.';
    END IF;
END
$revoke$;

-- A REVOKE on a table takes the privileges on its columns along, and default privileges may have left PUBLIC out.
GRANT SELECT (transaction_id, remote_origin, state) ON ha.exception_transactions TO ha_replication;
GRANT SELECT (exception_id, transaction_id, table_digests) ON ha.exception_changes TO ha_replication;
GRANT SELECT (subscription_id, nspname, relname, state) ON ha.subscription_tables TO ha_replication;
GRANT EXECUTE ON FUNCTION ha.setval(regclass, bigint), ha.setval(regclass, bigint, boolean), ha.snowflake_nextval(),
    ha.snowflake_timestamp(bigint), ha.snowflake_node(bigint) TO PUBLIC;
GRANT USAGE ON DOMAIN ha.large_object_id TO PUBLIC;

-- This script creates its objects under PostgreSQL's own defaults. Its last section restores the role's.
DO $suspend$
DECLARE
    entry record;
    restore text := '';
BEGIN
    FOR entry IN
        SELECT CASE WHEN d.defaclnamespace <> 0 THEN 'IN SCHEMA ha' END AS scope, k.objects, a.*,
               CASE a.grantee WHEN 0 THEN 'PUBLIC' ELSE a.grantee::regrole::text END AS role
          FROM pg_default_acl d
          JOIN (VALUES ('r', 'r', 'TABLES'), ('S', 's', 'SEQUENCES'), ('f', 'f', 'ROUTINES'), ('T', 'T', 'TYPES'))
               k (type, acl_type, objects) ON k.type::"char" = d.defaclobjtype,
               LATERAL (SELECT CASE d.defaclnamespace WHEN 0 THEN acldefault(k.acl_type::"char", d.defaclrole) END) b (builtin),
               LATERAL ((SELECT true, * FROM aclexplode(d.defaclacl) EXCEPT SELECT true, * FROM aclexplode(b.builtin))
                        UNION ALL
                        (SELECT false, * FROM aclexplode(b.builtin) EXCEPT SELECT false, * FROM aclexplode(d.defaclacl)))
               a (is_added)
         WHERE pg_get_userbyid(d.defaclrole) = current_user AND d.defaclnamespace IN (0, 'ha'::regnamespace)
           AND a.grantee <> d.defaclrole
    LOOP
        DECLARE
            add text := format('ALTER DEFAULT PRIVILEGES %s GRANT %s ON %s TO %s %s;', entry.scope, entry.privilege_type,
                               entry.objects, entry.role, CASE WHEN entry.is_grantable THEN 'WITH GRANT OPTION' END);
            remove text := format('ALTER DEFAULT PRIVILEGES %s REVOKE %s ON %s FROM %s;', entry.scope,
                                  entry.privilege_type, entry.objects, entry.role);
        BEGIN
            EXECUTE CASE WHEN entry.is_added THEN remove ELSE add END;
            restore := restore || CASE WHEN entry.is_added THEN add ELSE remove END;
        END;
    END LOOP;
    PERFORM set_config('pg_ha_script.default_privileges', restore, true);
END
$suspend$;

-- Replicated DDL ----------------------------------------------------------------------------------------------

CREATE OR REPLACE FUNCTION ha.warn_of_replaced_tables() RETURNS event_trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
DECLARE
    dropped record;
BEGIN
    -- Dumps turn check_function_bodies off.
    IF current_setting('check_function_bodies')::boolean OR NOT EXISTS (SELECT FROM ha.node_catalog) THEN
        RETURN;
    END IF;
    FOR dropped IN
        SELECT d.objid, d.object_identity FROM pg_event_trigger_dropped_objects() d
         WHERE d.object_type = 'table' AND d.objid IN (SELECT relation FROM ha.replication_set_tables)
    LOOP
        IF (ha.schema_mode() = 'automatic' AND current_setting('ha.replicate_ddl', true)::boolean) IS NOT TRUE THEN
            RAISE WARNING 'table % is no longer replicated', dropped.object_identity
                USING DETAIL = 'A dropped table leaves its replication sets and loses its merge rules and resolvers.',
                      HINT = 'If the restore creates it again, add it with ha.repset_add_table() and set its rules.';
        ELSIF dropped.objid IN (
            SELECT t.relation FROM ha.replication_set_tables t JOIN ha.replication_sets s USING (set_id)
             WHERE s.set_name <> 'default' OR t.columns IS NOT NULL OR t.row_filter IS NOT NULL OR NOT t.include_partitions
            UNION ALL SELECT relation FROM ha.column_merge_rules
            UNION ALL SELECT relation FROM ha.resolver_catalog)
        THEN
            RAISE WARNING 'table % loses its replication rules', dropped.object_identity
                USING DETAIL = 'If the restore creates it again, it is in the set "default" only, without a row filter, '
                               'a column list, merge rules or resolvers.',
                      HINT = 'Set them again on each node.';
        END IF;
    END LOOP;
END
$$;

-- The freeze --------------------------------------------------------------------------------------------------

CREATE TABLE ha.ddl_freeze (
    subscription_id integer REFERENCES ha.subscription_catalog ON DELETE CASCADE,
    relation        regclass,
    exclusive       boolean NOT NULL,
    ddl_position    bigint NOT NULL,
    applied_lsn     pg_lsn NOT NULL,
    since           timestamptz NOT NULL DEFAULT pg_catalog.statement_timestamp(),
    PRIMARY KEY (subscription_id, relation)
);
COMMENT ON TABLE ha.ddl_freeze IS
    'the tables that take no writes until a subscription has applied DDL that its provider may have committed';
COMMENT ON COLUMN ha.ddl_freeze.ddl_position IS 'the freeze is over when ha.ddl_position() has reached it';
COMMENT ON COLUMN ha.ddl_freeze.applied_lsn IS
    'the provider''s LSN when the freeze was stored. It is also over when a DDL transaction ends after it';
COMMENT ON COLUMN ha.ddl_freeze.exclusive IS 'whether readers wait too';
GRANT SELECT ON ha.ddl_freeze TO pg_monitor;

CREATE TABLE ha.ddl_skips (ddl_id bigint PRIMARY KEY);
COMMENT ON TABLE ha.ddl_skips IS 'the statements that ha.ddl_skip() has named';
GRANT SELECT ON ha.ddl_skips TO pg_monitor;

CREATE FUNCTION ha.ddl_skip(ddl_id bigint) RETURNS void
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
DECLARE
    applied constant bigint := ha.ddl_position();
BEGIN
    -- A transaction can have many statements, so the one that fails need not be the next.
    IF $1 IS NULL OR $1 <= applied THEN
        RAISE invalid_parameter_value USING
            MESSAGE = format('cannot skip DDL %s', coalesce($1::text, 'NULL')),
            DETAIL = format('This node has applied DDL up to %s.', applied),
            HINT = 'Pass the number that last_error in ha.status_subscriptions names.';
    END IF;
    IF NOT EXISTS (SELECT FROM ha.status_subscriptions WHERE strpos(last_error, format('ha.ddl_skip(%s)', $1)) > 0) THEN
        RAISE object_not_in_prerequisite_state USING
            MESSAGE = format('cannot skip DDL %s', $1),
            DETAIL = 'No subscription of this node has stopped on it.',
            HINT = 'Run the call on the node whose last_error in ha.status_subscriptions names it.';
    END IF;
    DELETE FROM ha.ddl_skips s WHERE s.ddl_id <= applied OR s.ddl_id = $1;
    INSERT INTO ha.ddl_skips VALUES ($1);
END
$$;
COMMENT ON FUNCTION ha.ddl_skip(bigint) IS
    'lets a subscription that has stopped on this DDL go on without the statement. The rest of its transaction is applied';
REVOKE ALL ON FUNCTION ha.ddl_skip(bigint) FROM PUBLIC;

-- Tables without a key ----------------------------------------------------------------------------------------

-- The schema mode decides what identifies a row, so decoding must read it as it was at each change.
ALTER TABLE ha.schema_state SET (user_catalog_table = true);

CREATE FUNCTION ha.assign_keyless_tables() RETURNS void
    LANGUAGE c VOLATILE SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'assign_keyless_tables_wrapper';
COMMENT ON FUNCTION ha.assign_keyless_tables() IS
    'internal: moves tables without a key to the set default in schema mode automatic, and otherwise to default_insert_only';

CREATE FUNCTION ha.follow_schema_mode() RETURNS trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
BEGIN
    IF NOT NEW.automatic THEN
        DELETE FROM ha.table_consistency;
        DELETE FROM ha.write_sets;
    END IF;
    -- Not where the library is not loaded.
    IF current_setting('ha.node_name', true) IS NOT NULL THEN
        PERFORM ha.assign_keyless_tables();
    END IF;
    RETURN NULL;
END
$$;
COMMENT ON FUNCTION ha.follow_schema_mode() IS
    'trigger: moves tables without a key to the set that fits the new schema mode. In mode manual no table is strict';
CREATE TRIGGER follow_schema_mode AFTER UPDATE OF automatic ON ha.schema_state
    FOR EACH ROW WHEN (OLD.automatic <> NEW.automatic) EXECUTE FUNCTION ha.follow_schema_mode();
ALTER TABLE ha.schema_state ENABLE ALWAYS TRIGGER follow_schema_mode;
REVOKE ALL ON FUNCTION ha.assign_keyless_tables(), ha.follow_schema_mode() FROM PUBLIC;

SELECT ha.assign_keyless_tables() FROM ha.schema_state WHERE automatic;

COMMENT ON COLUMN ha.tables.replica_identity IS
    'primary key, index, full or nothing; in schema mode automatic, rows are found without one too';

-- Sequences ---------------------------------------------------------------------------------------------------

-- IS TRUE rules out the index of pg_depend that finds only the catalog. After a restore the statistics favour it.
CREATE OR REPLACE VIEW ha.sequence_columns AS
    SELECT u.sequence::pg_catalog.regclass, u.relation::pg_catalog.regclass, a.attname AS column_name, a.attlen AS bytes
      FROM (SELECT d.objid, d.refobjid, d.refobjsubid FROM pg_catalog.pg_depend d
             WHERE d.classid = 'pg_catalog.pg_class'::pg_catalog.regclass AND (d.refclassid = d.classid) IS TRUE
               AND d.deptype IN ('a', 'i')
             UNION
            SELECT d.refobjid, f.adrelid, f.adnum FROM pg_catalog.pg_depend d JOIN pg_catalog.pg_attrdef f ON f.oid = d.objid
             WHERE (d.classid = 'pg_catalog.pg_attrdef'::pg_catalog.regclass) IS TRUE
               AND d.refclassid = 'pg_catalog.pg_class'::pg_catalog.regclass) u (sequence, relation, number)
      JOIN pg_catalog.pg_sequence s ON s.seqrelid = u.sequence
      JOIN pg_catalog.pg_class c ON c.oid = u.relation
      JOIN pg_catalog.pg_attribute a ON a.attrelid = u.relation AND a.attnum = u.number
      JOIN pg_catalog.pg_type t ON t.oid = a.atttypid
     WHERE c.relkind IN ('r', 'p') AND NOT c.relispartition AND c.relpersistence <> 't'
       AND coalesce(nullif(t.typbasetype, 0), t.oid) = ANY ('{smallint,integer,bigint}'::pg_catalog.regtype[]);

-- Subscriptions -----------------------------------------------------------------------------------------------

COMMENT ON FUNCTION ha.sub_alter_options(name, jsonb) IS
    'changes options of a subscription and restarts its workers; a JSON null resets an option to its default. The '
    'options are forward_origins (array of node names, or of all), apply_delay (interval), streaming (boolean), '
    'stream_compression (auto, on or off), '
    'two_phase (boolean), run_as (table_owner or subscription_owner), copy_workers (1 to 64) and workers (only 1 is '
    'supported). Returns false if nothing changed';

-- Joins -------------------------------------------------------------------------------------------------------

COMMENT ON FUNCTION ha.schema_diff(name) IS
    'returns the objects that differ between this database and the group of a node, or all other groups. Compares '
    'names, types, kinds, owners, privileges, comments and options, and within one major version of PostgreSQL also '
    'definitions';

-- Groups and slots --------------------------------------------------------------------------------------------

CREATE FUNCTION ha.slot_outlooks(
    OUT slot_name name, OUT behind boolean, OUT bytes_left bigint, OUT time_left interval, OUT limited_by text)
    RETURNS SETOF record
    LANGUAGE c VOLATILE PARALLEL RESTRICTED
    AS 'MODULE_PATHNAME', 'slot_outlooks_wrapper';
COMMENT ON FUNCTION ha.slot_outlooks() IS 'internal: the room that is left for each slot''s WAL. Use ha.status_slots instead';
REVOKE ALL ON FUNCTION ha.slot_outlooks() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.slot_outlooks() TO pg_monitor, ha_replication;

CREATE FUNCTION ha.slot_subscriber(slot_name name) RETURNS name
    LANGUAGE c STRICT VOLATILE PARALLEL RESTRICTED
    AS 'MODULE_PATHNAME', 'slot_subscriber_wrapper';
COMMENT ON FUNCTION ha.slot_subscriber(name) IS 'internal: the node that reads from a slot of any replicated database';
REVOKE ALL ON FUNCTION ha.slot_subscriber(name) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.slot_subscriber(name) TO pg_monitor, ha_replication;

CREATE OR REPLACE VIEW ha.status_slots AS
    SELECT coalesce((SELECT m.node_name FROM ha.node_states() m WHERE m.is_local),
                    nullif(current_setting('ha.node_name', true), '')) AS member,
           s.slot_name, s.slot_type, s.plugin, s.database,
           CASE WHEN s.database = current_database() THEN n.node_name ELSE ha.slot_subscriber(s.slot_name) END AS subscriber,
           a.application_name, s.active, s.active_pid, s.temporary, s.restart_lsn, s.confirmed_flush_lsn,
           pg_wal_lsn_diff(w.lsn, s.restart_lsn)::bigint AS retained_bytes,
           greatest(pg_wal_lsn_diff(w.lsn, s.confirmed_flush_lsn), 0)::bigint AS unconfirmed_bytes,
           CASE WHEN s.plugin = 'pg_ha' THEN nullif(pg_size_bytes(current_setting('ha.max_slot_retained')), 0) END
               AS limit_bytes,
           s.wal_status, s.safe_wal_size, age(s.xmin) AS xmin_age, age(s.catalog_xmin) AS catalog_xmin_age,
           pg_is_in_recovery() AND (coalesce(g.copied, false) OR coalesce((j.slot ->> 'synced')::boolean, false)) AS synced,
           coalesce((j.slot ->> 'failover')::boolean, false) AS failover, s.two_phase,
           (j.slot ->> 'inactive_since')::timestamptz AS inactive_since,
           (j.slot ->> 'conflicting')::boolean AS conflicting, j.slot ->> 'invalidation_reason' AS invalidation_reason,
           g.copied_to, g.waits_for, o.behind, o.bytes_left, o.time_left, o.limited_by
      FROM pg_catalog.pg_replication_slots s
     CROSS JOIN LATERAL (SELECT to_jsonb(s) AS slot) j
     CROSS JOIN (SELECT CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END
                        AS lsn) w
      LEFT JOIN ha.node_catalog n
             ON s.plugin = 'pg_ha' AND n.node_id::text = substring(s.slot_name FROM '^pg_ha_([0-9]+)_')
      LEFT JOIN ha.slot_states() g USING (slot_name)
      LEFT JOIN ha.slot_outlooks() o USING (slot_name)
      LEFT JOIN pg_catalog.pg_stat_activity a ON a.pid = s.active_pid;
COMMENT ON COLUMN ha.status_slots.behind IS
    'true if the slot lacks its reader, or retains WAL that the last checkpoint would have removed';
COMMENT ON COLUMN ha.status_slots.bytes_left IS
    'the WAL that can be written, if the slot does not advance, until it is invalidated or the disk is full';
COMMENT ON COLUMN ha.status_slots.time_left IS
    'how long that takes at the rate of the last five minutes; NULL unless the slot is behind and WAL is being written';
COMMENT ON COLUMN ha.status_slots.limited_by IS
    'what comes first: disk, or the setting that invalidates the slot, which is ha.min_free_space, '
    'ha.max_slot_retained or max_slot_wal_keep_size';

-- Several databases -------------------------------------------------------------------------------------------

CREATE FUNCTION ha.database_states(
    OUT database_oid oid, OUT is_first boolean, OUT supervisor_pid integer, OUT subscriptions integer,
    OUT stopped_subscriptions integer)
    RETURNS SETOF record
    LANGUAGE c VOLATILE PARALLEL RESTRICTED
    AS 'MODULE_PATHNAME', 'database_states_wrapper';
COMMENT ON FUNCTION ha.database_states() IS 'internal: the replicated databases. Use ha.status_databases instead';
REVOKE ALL ON FUNCTION ha.database_states() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.database_states() TO pg_monitor, ha_replication;

CREATE VIEW ha.status_databases AS
    SELECT d.datname AS database, s.database_oid IS NOT NULL AS replicated, coalesce(s.is_first, false) AS is_first,
           d.datname IN (SELECT btrim(item, ' "')
                           FROM string_to_table(current_setting('ha.local_databases', true), ',') item) AS declared_local,
           s.supervisor_pid,
           CASE WHEN NOT pg_is_in_recovery() THEN s.subscriptions END AS subscriptions,
           CASE WHEN NOT pg_is_in_recovery() THEN s.stopped_subscriptions END AS stopped_subscriptions
      FROM pg_catalog.pg_database d LEFT JOIN ha.database_states() s ON s.database_oid = d.oid
     WHERE NOT d.datistemplate OR s.database_oid IS NOT NULL;
COMMENT ON VIEW ha.status_databases IS 'one row per database of this server, except for templates';
COMMENT ON COLUMN ha.status_databases.replicated IS 'true if the database is a node';
COMMENT ON COLUMN ha.status_databases.is_first IS
    'true for the database in which the server became a node. The group''s members are managed there';
COMMENT ON COLUMN ha.status_databases.declared_local IS 'true if ha.local_databases lists it';
COMMENT ON COLUMN ha.status_databases.supervisor_pid IS 'NULL on a standby, and while the database has no supervisor';
COMMENT ON COLUMN ha.status_databases.subscriptions IS 'NULL on a standby';
COMMENT ON COLUMN ha.status_databases.stopped_subscriptions IS 'those that are down, failed or disabled';
GRANT SELECT ON ha.status_databases TO pg_monitor, ha_replication;

CREATE FUNCTION ha.database_check(other_groups integer DEFAULT 0) RETURNS void
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'database_check_wrapper';
COMMENT ON FUNCTION ha.database_check(integer) IS
    'fails unless this server could replicate one more database with so many other groups. The error names the setting '
    'to raise or the node to upgrade';
REVOKE ALL ON FUNCTION ha.database_check(integer) FROM PUBLIC;

-- Consistency -------------------------------------------------------------------------------------------------

CREATE TABLE ha.write_sets (
    write_set_id    bigint PRIMARY KEY,
    write_set       name NOT NULL UNIQUE,
    slot            integer NOT NULL UNIQUE,
    covers_database boolean NOT NULL DEFAULT false,
    token_number    bigint NOT NULL,
    holder          integer NOT NULL,
    giver           integer NOT NULL,
    lacks           integer
);
COMMENT ON TABLE ha.write_sets IS 'internal: the write sets and their tokens. Use ha.status_write_sets instead';

CREATE TABLE ha.table_consistency (
    relation     regclass PRIMARY KEY,
    write_set_id bigint
);
COMMENT ON TABLE ha.table_consistency IS
    'internal: the tables that have a consistency level of their own. Without a write set it is eventual';
GRANT SELECT ON ha.write_sets, ha.table_consistency TO pg_monitor;

CREATE FUNCTION ha.forget_dropped_levels() RETURNS event_trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
DECLARE
    dropped oid[] := ARRAY(SELECT objid FROM pg_event_trigger_dropped_objects()
                            WHERE object_type = 'table' AND NOT is_temporary AND schema_name <> 'ha');
BEGIN
    IF dropped <> '{}' AND to_regclass('ha.table_consistency') IS NOT NULL THEN
        DELETE FROM ha.table_consistency WHERE relation = ANY (dropped);
    END IF;
END
$$;
COMMENT ON FUNCTION ha.forget_dropped_levels() IS 'event trigger: forgets the consistency levels of dropped tables';
CREATE EVENT TRIGGER ha_forget_dropped_levels ON sql_drop EXECUTE FUNCTION ha.forget_dropped_levels();
ALTER EVENT TRIGGER ha_forget_dropped_levels ENABLE ALWAYS;
COMMENT ON EVENT TRIGGER ha_forget_dropped_levels IS 'forgets the consistency levels of dropped tables';

CREATE FUNCTION ha.set_consistency(level text) RETURNS void
    LANGUAGE c VOLATILE AS 'MODULE_PATHNAME', 'set_consistency_wrapper';
COMMENT ON FUNCTION ha.set_consistency(text) IS
    'sets the consistency of this database on all groups: eventual or strict. strict puts all present and future tables '
    'that have no level of their own into the write set default, and makes advisory locks and NOTIFY span the cluster';
REVOKE ALL ON FUNCTION ha.forget_dropped_levels(), ha.set_consistency(text) FROM PUBLIC;

CREATE FUNCTION ha.table_set_consistency(relation regclass, level text, write_set name DEFAULT 'default') RETURNS void
    LANGUAGE c VOLATILE AS 'MODULE_PATHNAME', 'table_set_consistency_wrapper';
COMMENT ON FUNCTION ha.table_set_consistency(regclass, text, name) IS
    'sets the consistency of a table on all groups, whatever the database''s is: eventual, or strict in a write set. '
    'The table''s owner may call it';

CREATE FUNCTION ha.write_set_of(relation regclass) RETURNS name
    LANGUAGE c STRICT STABLE PARALLEL RESTRICTED AS 'MODULE_PATHNAME', 'write_set_of_wrapper';
COMMENT ON FUNCTION ha.write_set_of(regclass) IS 'returns the write set of a strict table, and NULL for any other';

CREATE OR REPLACE VIEW ha.tables AS
    SELECT c.oid::pg_catalog.regclass AS relation, s.set_name,
           CASE WHEN c.relreplident = 'f' THEN 'full'
                ELSE coalesce((SELECT CASE WHEN i.indisreplident THEN 'index' ELSE 'primary key' END
                                 FROM pg_catalog.pg_index i
                                WHERE i.indrelid = c.oid AND i.indisvalid AND i.indimmediate
                                  AND (i.indisreplident AND c.relreplident = 'i' OR i.indisprimary AND c.relreplident = 'd')),
                              'nothing') END AS replica_identity,
           s.set_name IS NOT NULL AND c.relpersistence = 'p' AS replicated,
           CASE WHEN c.relpersistence = 'u' THEN 'unlogged'
                WHEN s.set_name IS NOT NULL THEN
                    'its set does not send ' ||
                    nullif(concat_ws(', ', CASE WHEN NOT s.replicate_insert THEN 'INSERT' END,
                                     CASE WHEN NOT s.replicate_update THEN 'UPDATE' END,
                                     CASE WHEN NOT s.replicate_delete THEN 'DELETE' END,
                                     CASE WHEN NOT s.replicate_truncate THEN 'TRUNCATE' END), '')
                WHEN EXISTS (SELECT FROM pg_catalog.pg_depend d
                              WHERE d.classid = c.tableoid AND d.objid = c.oid AND d.deptype = 'e')
                    THEN 'belongs to an extension'
                ELSE 'in no replication set' END AS reason,
           CASE WHEN ha.write_set_of(c.oid) IS NULL THEN 'eventual' ELSE 'strict' END AS consistency,
           ha.write_set_of(c.oid) AS write_set
      FROM pg_catalog.pg_class c
      JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace
      LEFT JOIN LATERAL (
           -- OFFSET 0 keeps these index lookups, whatever the statistics say.
           SELECT DISTINCT r.*
             FROM (SELECT c.oid UNION ALL SELECT pg_catalog.pg_partition_ancestors(c.oid) WHERE c.relispartition) a (holder),
                  LATERAL (SELECT * FROM ha.replication_set_tables WHERE relation = a.holder OFFSET 0) m
             JOIN ha.replication_sets r USING (set_id)
            WHERE m.relation = c.oid OR m.include_partitions) s ON true
     WHERE c.relkind IN ('r', 'p') AND c.relpersistence <> 't'
       AND n.nspname NOT IN ('pg_catalog', 'information_schema', 'ha');
COMMENT ON COLUMN ha.tables.consistency IS 'eventual or strict';
COMMENT ON COLUMN ha.tables.write_set IS 'NULL unless the table is strict';

CREATE FUNCTION ha.write_set_states(OUT slot integer, OUT moves bigint, OUT waiting integer, OUT blocked_by text)
    RETURNS SETOF record
    LANGUAGE c VOLATILE PARALLEL RESTRICTED AS 'MODULE_PATHNAME', 'write_set_states_wrapper';
COMMENT ON FUNCTION ha.write_set_states() IS 'internal: who waits for each token. Use ha.status_write_sets instead';
REVOKE ALL ON FUNCTION ha.write_set_states() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.write_set_states() TO pg_monitor;

CREATE VIEW ha.status_write_sets AS
    SELECT s.write_set,
           coalesce((SELECT group_name FROM ha.node_catalog WHERE node_id = s.holder),
                    (SELECT group_name FROM ha.parted_nodes WHERE node_id = s.holder LIMIT 1)) AS holder,
           s.token_number, coalesce(t.tables, 0) AS tables, w.moves, w.waiting, w.blocked_by
      FROM ha.write_sets s
      JOIN ha.write_set_states() w USING (slot)
      LEFT JOIN (SELECT ha.write_set_of(relation) AS write_set, count(DISTINCT relation) AS tables
                   FROM ha.replication_set_tables GROUP BY 1) t USING (write_set);
COMMENT ON VIEW ha.status_write_sets IS 'one row per write set: where its token is, and what waits for it here';
COMMENT ON COLUMN ha.status_write_sets.holder IS 'the group that holds the token, as far as this node knows';
COMMENT ON COLUMN ha.status_write_sets.token_number IS 'grows by one with each move of the token';
COMMENT ON COLUMN ha.status_write_sets.tables IS 'the number of its tables, without partitions';
COMMENT ON COLUMN ha.status_write_sets.moves IS 'how often the token has come to this server since it started';
COMMENT ON COLUMN ha.status_write_sets.waiting IS 'the sessions of this server that wait for the token';
COMMENT ON COLUMN ha.status_write_sets.blocked_by IS
    'what those sessions wait for; on the holder, what keeps the token from another group. NULL if nothing does';
GRANT SELECT ON ha.status_write_sets TO pg_monitor;

CREATE FUNCTION ha.commit_position() RETURNS text
    LANGUAGE c VOLATILE AS 'MODULE_PATHNAME', 'commit_position_wrapper';
COMMENT ON FUNCTION ha.commit_position() IS
    'returns a position that follows everything that this node has committed or applied, for ha.wait_for_position()';

CREATE FUNCTION ha.wait_for_position("position" text, timeout interval DEFAULT NULL) RETURNS boolean
    LANGUAGE c VOLATILE AS 'MODULE_PATHNAME', 'wait_for_position_wrapper';
COMMENT ON FUNCTION ha.wait_for_position(text, interval) IS
    'waits until this node has everything before a result of ha.commit_position(). Returns false after the timeout';

-- The planner puts these in the place of the server's functions, whose OID it passes first.
CREATE FUNCTION ha.advisory_call(original oid) RETURNS void
    LANGUAGE c STRICT VOLATILE AS 'MODULE_PATHNAME', 'ha_redirected_call';
CREATE FUNCTION ha.advisory_call(original oid, key bigint) RETURNS void
    LANGUAGE c STRICT VOLATILE AS 'MODULE_PATHNAME', 'ha_redirected_call';
CREATE FUNCTION ha.advisory_call(original oid, key1 integer, key2 integer) RETURNS void
    LANGUAGE c STRICT VOLATILE AS 'MODULE_PATHNAME', 'ha_redirected_call';
CREATE FUNCTION ha.advisory_test(original oid, key bigint) RETURNS boolean
    LANGUAGE c STRICT VOLATILE AS 'MODULE_PATHNAME', 'ha_redirected_call';
CREATE FUNCTION ha.advisory_test(original oid, key1 integer, key2 integer) RETURNS boolean
    LANGUAGE c STRICT VOLATILE AS 'MODULE_PATHNAME', 'ha_redirected_call';
CREATE FUNCTION ha.notify(original oid, channel text, payload text) RETURNS void
    LANGUAGE c VOLATILE AS 'MODULE_PATHNAME', 'ha_redirected_call';
COMMENT ON FUNCTION ha.advisory_call(oid) IS 'internal: runs in the place of pg_advisory_unlock_all()';
COMMENT ON FUNCTION ha.advisory_call(oid, bigint) IS 'internal: runs in the place of a function that waits for an advisory lock';
COMMENT ON FUNCTION ha.advisory_call(oid, integer, integer) IS
    'internal: runs in the place of a function that waits for an advisory lock';
COMMENT ON FUNCTION ha.advisory_test(oid, bigint) IS
    'internal: runs in the place of a function that tries or releases an advisory lock';
COMMENT ON FUNCTION ha.advisory_test(oid, integer, integer) IS
    'internal: runs in the place of a function that tries or releases an advisory lock';
COMMENT ON FUNCTION ha.notify(oid, text, text) IS 'internal: runs in the place of pg_notify()';

CREATE FUNCTION ha.lock_request(request text) RETURNS bigint
    LANGUAGE c VOLATILE AS 'MODULE_PATHNAME', 'lock_request_wrapper';
COMMENT ON FUNCTION ha.lock_request(text) IS 'internal: takes or releases an advisory lock for a session of another group';
REVOKE ALL ON FUNCTION ha.lock_request(text) FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.lock_request(text) TO ha_replication;

-- Certificates ------------------------------------------------------------------------------------------------

CREATE FUNCTION ha.tls_install(names text[], authority text DEFAULT NULL) RETURNS void
    LANGUAGE c VOLATILE SET search_path = pg_catalog, pg_temp AS 'MODULE_PATHNAME', 'tls_install_wrapper';
COMMENT ON FUNCTION ha.tls_install(text[], text) IS
    'gives this server a certificate for these host names and addresses, in pg_ha_tls/server.pem of its data '
    'directory. authority is the text of another member''s authority.pem; without it the server keeps its '
    'authority, or makes one. A rollback does not undo it';
REVOKE ALL ON FUNCTION ha.tls_install(text[], text) FROM PUBLIC;

CREATE FUNCTION ha.tls_renew() RETURNS void
    LANGUAGE c VOLATILE SET search_path = pg_catalog, pg_temp AS 'MODULE_PATHNAME', 'tls_renew_wrapper';
COMMENT ON FUNCTION ha.tls_renew() IS 'replaces the certificate and key that pg_ha has made for this server, and reloads';
REVOKE ALL ON FUNCTION ha.tls_renew() FROM PUBLIC;

CREATE FUNCTION ha.tls_read() RETURNS jsonb
    LANGUAGE c VOLATILE PARALLEL RESTRICTED SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'tls_read_wrapper';
COMMENT ON FUNCTION ha.tls_read() IS 'internal: returns the rows of ha.status_tls';
REVOKE ALL ON FUNCTION ha.tls_read() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.tls_read() TO pg_monitor;

CREATE VIEW ha.status_tls AS
    SELECT kind, file, managed, issuer, names, pg_catalog.to_timestamp(not_before) AS valid_from,
           pg_catalog.to_timestamp(not_after) AS valid_until,
           pg_catalog.floor((not_after - extract(epoch FROM pg_catalog.statement_timestamp())) / 86400)::integer AS days_left,
           pem, authority_file
      FROM pg_catalog.jsonb_to_recordset(ha.tls_read()) AS certificate (
               kind text, file text, managed boolean, issuer text, names text[], not_before bigint, not_after bigint, pem text,
               authority_file text);
COMMENT ON VIEW ha.status_tls IS 'this server''s certificate if ssl is on, and the cluster''s root certificate if it has one';
COMMENT ON COLUMN ha.status_tls.kind IS 'server or root';
COMMENT ON COLUMN ha.status_tls.managed IS 'true if pg_ha keeps the file, false for a certificate of your own';
COMMENT ON COLUMN ha.status_tls.issuer IS 'NULL, as are the later columns, if the file cannot be read';
COMMENT ON COLUMN ha.status_tls.names IS 'the host names and addresses that the certificate is valid for';
COMMENT ON COLUMN ha.status_tls.pem IS 'the text of the root certificate, for clients; NULL in the row of the server';
COMMENT ON COLUMN ha.status_tls.authority_file IS 'where the root''s key belongs; NULL in the row of the server';
GRANT SELECT ON ha.status_tls TO pg_monitor;

-- Backups -----------------------------------------------------------------------------------------------------

COMMENT ON COLUMN ha.backups.state IS
    'pending, running, completed, failed, expired or missing. A backup is completed once its WAL is archived, and '
    'missing while the repository does not have its files';
COMMENT ON COLUMN ha.backups.error IS 'why the backup or its last verification failed, or what the repository lacks for it';
COMMENT ON COLUMN ha.status_archive.recoverable_from IS
    'the end of the oldest good backup from which the repository has all WAL';

-- pg_ha's own triggers ----------------------------------------------------------------------------------------

-- These run for each statement, so they look only at the tables that it names.
CREATE OR REPLACE FUNCTION ha.maintain_triggers() RETURNS event_trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
DECLARE
    changed oid[];
    missing record;
    clone oid;
    role text := current_setting('session_replication_role');
BEGIN
    IF tg_tag = 'CREATE TRIGGER' THEN
        PERFORM ha.hide_triggers(ARRAY(SELECT objid FROM pg_event_trigger_ddl_commands()));
        RETURN;
    END IF;
    changed := ARRAY(SELECT objid FROM pg_event_trigger_ddl_commands()
                      WHERE classid = 'pg_class'::regclass AND pg_partition_root(objid) IS NOT NULL);
    IF changed = '{}' THEN
        RETURN;
    END IF;
    FOR missing IN
        SELECT g.oid, g.tgname, g.tgfoid::regproc AS function, i.inhrelid::regclass AS partition,
               CASE g.tgname WHEN '~ha_merge_columns' THEN 'BEFORE INSERT' ELSE 'AFTER DELETE' END AS event,
               ARRAY(SELECT quote_literal(argument)
                       FROM string_to_table(encode(g.tgargs, 'escape'), E'\\000') argument WHERE argument <> '') AS arguments
          FROM (SELECT inhparent, inhrelid FROM pg_inherits WHERE inhrelid = ANY (changed)
                 UNION
                SELECT inhparent, inhrelid FROM pg_inherits WHERE inhparent = ANY (changed)) i
          JOIN pg_class c ON c.oid = i.inhrelid AND c.relispartition
          JOIN pg_trigger g ON g.tgrelid = i.inhparent AND g.tgisinternal
                           AND g.tgfoid IN ('ha.merge_columns()'::regprocedure, 'ha.remember_delete()'::regprocedure)
         WHERE NOT EXISTS (SELECT FROM pg_trigger k WHERE k.tgrelid = i.inhrelid AND k.tgparentid = g.oid)
    LOOP
        -- Users' event triggers must not see this. A change of the setting discards the session's plans, so other
        -- statements are spared it.
        PERFORM set_config('session_replication_role', 'replica', true);
        EXECUTE format('CREATE TRIGGER %I %s OR UPDATE ON %s FOR EACH ROW EXECUTE FUNCTION %s(%s)', missing.tgname,
                       missing.event, missing.partition, missing.function, array_to_string(missing.arguments, ', '));
        PERFORM set_config('session_replication_role', role, true);
        -- What PostgreSQL records for a clone: it goes with its parent trigger, and when the partition is detached.
        UPDATE pg_trigger SET tgparentid = missing.oid WHERE tgrelid = missing.partition AND tgname = missing.tgname
            RETURNING oid INTO clone;
        INSERT INTO pg_depend (classid, objid, objsubid, refclassid, refobjid, refobjsubid, deptype)
        VALUES ('pg_trigger'::regclass, clone, 0, 'pg_trigger'::regclass, missing.oid, 0, 'P'),
               ('pg_trigger'::regclass, clone, 0, 'pg_class'::regclass, missing.partition, 0, 'S');
    END LOOP;
END
$$;

CREATE OR REPLACE FUNCTION ha.check_altered_tables() RETURNS event_trigger
    LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS $$
DECLARE
    member record;
    found_detail text;
BEGIN
    IF current_setting('ha.node_name', true) IS NULL THEN
        RETURN;
    END IF;
    FOR member IN
        SELECT DISTINCT t.set_id, c.objid AS relation
          FROM pg_event_trigger_ddl_commands() c
         CROSS JOIN LATERAL (SELECT c.objid UNION SELECT relid FROM pg_partition_ancestors(c.objid)) a (holder)
         CROSS JOIN LATERAL (SELECT set_id FROM ha.replication_set_tables WHERE relation = a.holder OFFSET 0) t
         WHERE c.classid = 'pg_class'::regclass
         ORDER BY 2, 1
    LOOP
        BEGIN
            PERFORM ha.repset_check_table(member.set_id, member.relation);
        EXCEPTION WHEN object_not_in_prerequisite_state THEN
            GET STACKED DIAGNOSTICS found_detail = PG_EXCEPTION_DETAIL;
            IF tg_tag <> 'CREATE TABLE' AND current_setting('check_function_bodies')::boolean THEN
                RAISE;
            END IF;
            RAISE WARNING USING MESSAGE = SQLERRM, DETAIL = found_detail, ERRCODE = SQLSTATE,
                HINT = 'Its updates and deletes are not sent until it has a replica identity.';
        END;
    END LOOP;
    IF NOT FOUND OR tg_tag <> 'ALTER TABLE' OR NOT ha.attaches_partition() THEN
        RETURN;
    END IF;
    -- What was just attached below a table that is sent, with rows that nobody has been sent. (A subtransaction's number is
    -- greater than that of its transaction.) Its size has to do: a query over the table would run functions of whoever owns
    -- it, those in its statistics for one, with the rights that this function has.
    FOR member IN
        SELECT DISTINCT t.relation, l.relid AS part
          FROM pg_event_trigger_ddl_commands() c
          JOIN pg_inherits i ON i.inhparent = c.objid AND age(i.xmin) <= age(pg_current_xact_id_if_assigned()::xid)
          JOIN pg_class p ON p.oid = i.inhrelid AND p.relispartition
         CROSS JOIN pg_partition_tree(p.oid) l
          JOIN pg_class leaf ON leaf.oid = l.relid AND leaf.relkind = 'r'
          JOIN ha.replication_set_tables t
            ON t.relation = c.objid OR t.relation IN (SELECT relid FROM pg_partition_ancestors(c.objid))
         WHERE c.classid = 'pg_class'::regclass AND pg_relation_size(l.relid) > 0
    LOOP
        RAISE WARNING 'the rows that table % holds are not sent to subscribers', member.part
            USING DETAIL = format('It became a partition of table %s, of which changes are sent from now on.', member.relation),
                  HINT = format('Copy that table anew where it is received, with ha.sub_resync_table(..., %L); or attach partitions empty, and fill them then.', member.relation);
    END LOOP;
END
$$;

-- One transaction may add thousands of triggers, of which the statistics know nothing.
ALTER FUNCTION ha.hide_triggers(oid[]) SET enable_seqscan = off SET enable_hashjoin = off SET enable_mergejoin = off SET jit = off;

-- Sharding ----------------------------------------------------------------------------------------------------

CREATE TABLE ha.shard_cluster (
    local_uid      text PRIMARY KEY,
    revision       bigint NOT NULL,
    restored_point text
);
COMMENT ON TABLE ha.shard_cluster IS 'internal: one row if this database is sharded, with the uid of its group';

CREATE TABLE ha.shard_groups (
    uid            text PRIMARY KEY,
    group_name     name NOT NULL,
    citus_node_id  integer NOT NULL,
    citus_group_id integer NOT NULL,
    removal        text,
    attached       boolean NOT NULL,
    generation     bigint NOT NULL,
    epoch          bigint NOT NULL,
    run            bigint NOT NULL,
    primary_name   name NOT NULL,
    members        jsonb NOT NULL
);
COMMENT ON TABLE ha.shard_groups IS 'internal: the directory of a sharded cluster. See ha.status_shard_groups';

CREATE TABLE ha.restore_point_catalog (
    label      text COLLATE "C" PRIMARY KEY,
    name       text UNIQUE,
    created_at timestamptz NOT NULL,
    positions  jsonb NOT NULL,
    segments   jsonb NOT NULL,
    archived   boolean NOT NULL DEFAULT false
);
COMMENT ON TABLE ha.restore_point_catalog IS 'internal: the rows of ha.restore_points';

CREATE FUNCTION ha.shard_cluster_create() RETURNS void
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'shard_cluster_create_wrapper';
COMMENT ON FUNCTION ha.shard_cluster_create() IS
    'makes this group the coordinator of a sharded cluster. It needs Citus. On a restored coordinator it begins a new '
    'cluster, which is isolated until all groups are attached. Can be repeated';

CREATE FUNCTION ha.shard_group_add(dsn text) RETURNS text
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'shard_group_add_wrapper';
COMMENT ON FUNCTION ha.shard_group_add(text) IS
    'adds the group of that member as a shard group, or adopts it if it is a Citus worker already, and returns its '
    'name. Can be repeated, which also calls a removal off';

CREATE FUNCTION ha.shard_group_remove(name name, force boolean = false, block_writes boolean = false) RETURNS boolean
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'shard_group_remove_wrapper';
COMMENT ON FUNCTION ha.shard_group_remove(name, boolean, boolean) IS
    'begins to move a group''s shards away and returns false; the group is removed once it has none. force removes a '
    'lost group at once, with its shards, and returns true';

CREATE FUNCTION ha.shard_group_attach(name name, dsn text) RETURNS integer
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'shard_group_attach_wrapper';
COMMENT ON FUNCTION ha.shard_group_attach(name, text) IS
    'on a restored coordinator: says which group is the restored copy of that shard group. Returns how many are still '
    'to attach; at 0 the cluster opens';

CREATE FUNCTION ha.shard_rebalance(block_writes boolean = false) RETURNS bigint
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'shard_rebalance_wrapper';
COMMENT ON FUNCTION ha.shard_rebalance(boolean) IS
    'starts Citus''s background rebalance unless one runs, and returns its job id; NULL if there is nothing to move. '
    'With block_writes, writes to a shard wait while it moves, and tables need no replica identity';

CREATE FUNCTION ha.wait_for_rebalance(timeout interval = NULL) RETURNS boolean
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'wait_for_rebalance_wrapper';
COMMENT ON FUNCTION ha.wait_for_rebalance(interval) IS
    'waits until the last rebalance has ended. Returns false on timeout, and raises an error if it has failed or was '
    'canceled';

CREATE FUNCTION ha.shard_set_password(role name, password text) RETURNS void
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'shard_set_password_wrapper';
COMMENT ON FUNCTION ha.shard_set_password(name, text) IS
    'stores a role''s present password in all groups, so that Citus can log in as that role between them. NULL removes '
    'it';

CREATE FUNCTION ha.restore_point_create(name text = NULL) RETURNS text
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'restore_point_create_wrapper';
COMMENT ON FUNCTION ha.restore_point_create(text) IS
    'writes one restore point into the WAL of all groups of a sharded cluster, and returns its label';

CREATE FUNCTION ha.shard_restored() RETURNS jsonb
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'shard_restored_wrapper';
COMMENT ON FUNCTION ha.shard_restored() IS
    'internal: returns the group, role and restore point of a restored copy that is in no cluster yet; otherwise NULL';

CREATE FUNCTION ha.shard_request(request jsonb) RETURNS jsonb
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'shard_request_wrapper';
COMMENT ON FUNCTION ha.shard_request(jsonb) IS
    'internal: answers a request of another group of a sharded cluster';

CREATE FUNCTION ha.shard_groups_read() RETURNS jsonb
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'shard_groups_read_wrapper';
COMMENT ON FUNCTION ha.shard_groups_read() IS
    'internal: returns the rows of ha.status_shard_groups';

CREATE FUNCTION ha.rebalance_read() RETURNS jsonb
    LANGUAGE c VOLATILE SECURITY DEFINER SET search_path = pg_catalog, pg_temp
    AS 'MODULE_PATHNAME', 'rebalance_read_wrapper';
COMMENT ON FUNCTION ha.rebalance_read() IS
    'internal: returns the row of ha.status_rebalance';

CREATE VIEW ha.status_shard_groups AS
    SELECT group_name, role, state, is_local, primary_name, epoch, address, members, citus_node_id, shards, size_bytes,
           prepared_transactions, oldest_prepared_ms * interval '1 ms' AS oldest_prepared,
           pg_catalog.to_timestamp(last_seen / 1000000.0) AS last_seen, last_error
      FROM pg_catalog.jsonb_to_recordset(ha.shard_groups_read()) AS shard_group (
               group_name name, role text, state text, is_local boolean, primary_name text, epoch bigint, address text,
               members jsonb, citus_node_id integer, shards bigint, size_bytes bigint, prepared_transactions integer,
               oldest_prepared_ms bigint, last_seen bigint, last_error text);
COMMENT ON VIEW ha.status_shard_groups IS
    'one row per group of a sharded cluster, the coordinator''s included. The columns from size_bytes on are NULL on a standby';
COMMENT ON COLUMN ha.status_shard_groups.role IS 'coordinator or shard';
COMMENT ON COLUMN ha.status_shard_groups.state IS
    'active; draining while it is being removed; unreachable, which only a primary reports; or isolated, if this server '
    'is a removed group or a restored copy';
COMMENT ON COLUMN ha.status_shard_groups.address IS 'the host and port that Citus on this server connects to';
COMMENT ON COLUMN ha.status_shard_groups.shards IS 'the number of its shards, without those of reference tables';
COMMENT ON COLUMN ha.status_shard_groups.size_bytes IS 'the size of its database, measured every 15 s';
COMMENT ON COLUMN ha.status_shard_groups.oldest_prepared IS 'the age of the oldest distributed transaction that is prepared there';

CREATE VIEW ha.status_rebalance AS
    SELECT * FROM pg_catalog.jsonb_to_recordset(ha.rebalance_read()) AS job (
        job_id bigint, state text, moves bigint, moves_done bigint, started_at timestamptz, finished_at timestamptz,
        last_error text);
COMMENT ON VIEW ha.status_rebalance IS 'on the coordinator: the last rebalance, or the last move of shards for a removal';
COMMENT ON COLUMN ha.status_rebalance.state IS 'scheduled, running, finished, failing, failed, cancelling or cancelled';
COMMENT ON COLUMN ha.status_rebalance.last_error IS 'why a move has failed. Citus tries it again';

CREATE VIEW ha.restore_points AS
    SELECT coalesce(name, label COLLATE "default") AS name, label, created_at, positions, archived FROM ha.restore_point_catalog;
COMMENT ON VIEW ha.restore_points IS 'on the coordinator: the points to which the whole sharded cluster can be restored';
COMMENT ON COLUMN ha.restore_points.positions IS 'each group''s WAL position, by its name';
COMMENT ON COLUMN ha.restore_points.archived IS 'true once every group has it in its archive, and a backup from before it';

REVOKE ALL ON FUNCTION ha.shard_cluster_create(), ha.shard_group_add(text), ha.shard_group_remove(name, boolean, boolean),
    ha.shard_group_attach(name, text), ha.shard_rebalance(boolean), ha.wait_for_rebalance(interval),
    ha.shard_set_password(name, text), ha.restore_point_create(text), ha.shard_restored(), ha.shard_request(jsonb),
    ha.shard_groups_read(), ha.rebalance_read() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.wait_for_rebalance(interval), ha.shard_groups_read(), ha.rebalance_read() TO pg_monitor;
GRANT EXECUTE ON FUNCTION ha.shard_request(jsonb) TO ha_replication;
GRANT SELECT ON ha.status_shard_groups, ha.status_rebalance, ha.restore_points TO pg_monitor;

-- Privileges --------------------------------------------------------------------------------------------------

-- Keep this section last.

DO $privileges$
DECLARE
    extension pg_extension := (SELECT e FROM pg_extension e WHERE extname = 'pg_ha');
    secret record;
BEGIN
    -- pg_dump reads these, as any role. Like pg_publication, they hold only names and rules.
    EXECUTE format('GRANT SELECT ON %s TO PUBLIC', array_to_string(extension.extconfig::regclass[], ', '));

    -- The library keeps these columns from pg_read_all_data (src/node/catalog_access.rs). Statistics would show them.
    FOR secret IN
        SELECT a.attrelid::regclass AS relation, a.attname, a.attnum
          FROM pg_attribute a JOIN pg_class c ON c.oid = a.attrelid
         WHERE c.relnamespace = 'ha'::regnamespace AND c.relkind = 'r'
           AND (a.attname LIKE '%dsn' OR (c.relname, a.attname) = ('join_state', 'nodes'))
    LOOP
        EXECUTE format('ALTER TABLE %s ALTER %I SET STATISTICS 0', secret.relation, secret.attname);
        DELETE FROM pg_statistic WHERE starelid = secret.relation AND staattnum = secret.attnum;
    END LOOP;

    EXECUTE current_setting('pg_ha_script.default_privileges');

    -- A GRANT in a script records all privileges on the object as the extension's own. pg_dump would then leave out
    -- those that an administrator has granted. From PostgreSQL 17 on, the record depends on its roles.
    UPDATE pg_init_privs i
       SET initprivs = ARRAY(SELECT item FROM unnest(i.initprivs) item
                              WHERE EXISTS (SELECT FROM aclexplode(ARRAY[item]) a
                                             WHERE a.grantee IN (0, a.grantor, 'pg_monitor'::regrole, 'ha_replication'::regrole)))
      FROM pg_depend d
     WHERE (d.classid, d.objid, d.refobjid, d.deptype) = (i.classoid, i.objoid, extension.oid, 'e')
       AND EXISTS (SELECT FROM aclexplode(i.initprivs) a
                    WHERE a.grantee NOT IN (0, a.grantor, 'pg_monitor'::regrole, 'ha_replication'::regrole));
    DELETE FROM pg_shdepend s USING pg_depend d, pg_init_privs i
     WHERE s.deptype = 'i' AND s.dbid = (SELECT oid FROM pg_database WHERE datname = current_database())
       AND (d.classid, d.objid, d.refobjid, d.deptype) = (s.classid, s.objid, extension.oid, 'e')
       AND (i.classoid, i.objoid, i.objsubid) = (s.classid, s.objid, s.objsubid)
       AND NOT EXISTS (SELECT FROM aclexplode(i.initprivs) a WHERE s.refobjid IN (a.grantor, a.grantee));
END
$privileges$;
