-- pg_ha 0.2.0 to 0.3.0.
--
-- A new installation runs the earlier scripts and then this one, so that it has the same definitions as an upgraded one.
-- The 0.3.0 library also runs on the earlier catalogs, until this script has run.
--
-- A new function is executable by PUBLIC unless it is revoked here: put its REVOKE and GRANT beside it.

\echo Use "ALTER EXTENSION pg_ha UPDATE" to load this file. \quit

-- Replicated DDL ----------------------------------------------------------------------------------------------

-- The freeze --------------------------------------------------------------------------------------------------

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
    -- Not where the library is not loaded.
    IF current_setting('ha.node_name', true) IS NOT NULL THEN
        PERFORM ha.assign_keyless_tables();
    END IF;
    RETURN NULL;
END
$$;
COMMENT ON FUNCTION ha.follow_schema_mode() IS 'trigger: moves tables without a key to the set that fits the new schema mode';
CREATE TRIGGER follow_schema_mode AFTER UPDATE OF automatic ON ha.schema_state
    FOR EACH ROW WHEN (OLD.automatic <> NEW.automatic) EXECUTE FUNCTION ha.follow_schema_mode();
ALTER TABLE ha.schema_state ENABLE ALWAYS TRIGGER follow_schema_mode;
REVOKE ALL ON FUNCTION ha.assign_keyless_tables(), ha.follow_schema_mode() FROM PUBLIC;

SELECT ha.assign_keyless_tables() FROM ha.schema_state WHERE automatic;

COMMENT ON COLUMN ha.tables.replica_identity IS
    'primary key, index, full or nothing; in schema mode automatic, rows are found without one too';

-- Sequences ---------------------------------------------------------------------------------------------------

-- Joins -------------------------------------------------------------------------------------------------------

-- Groups and slots --------------------------------------------------------------------------------------------

CREATE FUNCTION ha.slot_outlooks(
    OUT slot_name name, OUT behind boolean, OUT bytes_left bigint, OUT time_left interval, OUT limited_by text)
    RETURNS SETOF record
    LANGUAGE c VOLATILE PARALLEL RESTRICTED
    AS 'MODULE_PATHNAME', 'slot_outlooks_wrapper';
COMMENT ON FUNCTION ha.slot_outlooks() IS 'internal: the room that is left for each slot''s WAL. Use ha.status_slots instead';
REVOKE ALL ON FUNCTION ha.slot_outlooks() FROM PUBLIC;
GRANT EXECUTE ON FUNCTION ha.slot_outlooks() TO pg_monitor, ha_replication;

CREATE OR REPLACE VIEW ha.status_slots AS
    SELECT coalesce((SELECT m.node_name FROM ha.node_states() m WHERE m.is_local),
                    nullif(current_setting('ha.node_name', true), '')) AS member,
           s.slot_name, s.slot_type, s.plugin, s.database, n.node_name AS subscriber, a.application_name, s.active,
           s.active_pid, s.temporary, s.restart_lsn, s.confirmed_flush_lsn,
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

-- Backups -----------------------------------------------------------------------------------------------------

COMMENT ON COLUMN ha.backups.state IS
    'pending, running, completed, failed, expired or missing. A backup is completed once its WAL is archived, and '
    'missing while the repository does not have its files';
COMMENT ON COLUMN ha.backups.error IS 'why the backup or its last verification failed, or what the repository lacks for it';
COMMENT ON COLUMN ha.status_archive.recoverable_from IS
    'the end of the oldest good backup from which the repository has all WAL';

-- Router ------------------------------------------------------------------------------------------------------

-- Privileges --------------------------------------------------------------------------------------------------
