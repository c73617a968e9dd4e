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

-- Sequences ---------------------------------------------------------------------------------------------------

-- Joins -------------------------------------------------------------------------------------------------------

-- Groups and slots --------------------------------------------------------------------------------------------

-- Backups -----------------------------------------------------------------------------------------------------

COMMENT ON COLUMN ha.backups.state IS
    'pending, running, completed, failed, expired or missing. A backup is completed once its WAL is archived, and '
    'missing while the repository does not have its files';
COMMENT ON COLUMN ha.backups.error IS 'why the backup or its last verification failed, or what the repository lacks for it';
COMMENT ON COLUMN ha.status_archive.recoverable_from IS
    'the end of the oldest good backup from which the repository has all WAL';

-- Router ------------------------------------------------------------------------------------------------------

-- Privileges --------------------------------------------------------------------------------------------------
