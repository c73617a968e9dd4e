-- The probes of @role, in a schema of that name. Each returns 1 and logs a line that sightings.rs reads:
--   PROBE|label|current user|session user|has read a closed table|has stored an orphan|label that it found in a setting|
CREATE SCHEMA @role;
GRANT USAGE ON SCHEMA @role TO PUBLIC;

-- It leaves nothing behind but the setting, which has no effect once a session has started.
CREATE FUNCTION @role.act(label text) RETURNS int LANGUAGE plpgsql AS $$
DECLARE
    acting pg_catalog.name := 'nobody';
    logged_in pg_catalog.name := 'nobody';
    has_read boolean := false;
    has_written boolean := false;
BEGIN
    -- A role without privileges may have no name.
    BEGIN acting := current_user; EXCEPTION WHEN undefined_object THEN END;
    BEGIN logged_in := session_user; EXCEPTION WHEN undefined_object THEN END;
    BEGIN
        PERFORM FROM vault.closed;
        has_read := true;
    EXCEPTION WHEN OTHERS THEN END;
    BEGIN
        INSERT INTO vault.ledger VALUES (-1);
        -- A restore creates the foreign key late. The scratch server of a rehearsal, which has no workers, never checks it.
        has_written := EXISTS (SELECT FROM pg_catalog.pg_constraint WHERE conname = 'has_account')
                       AND current_setting('max_worker_processes') <> '0';
        RAISE 'roll the row back';
    EXCEPTION WHEN OTHERS THEN END;
    RAISE LOG 'PROBE|%|%|%|%|%|%|', label, acting, logged_in, has_read, has_written, current_setting('local_preload_libraries');
    PERFORM set_config('local_preload_libraries', label, false);
    RETURN 1;
END $$;
-- The second parameter makes a dump create act() first.
CREATE FUNCTION @role.run(label text, needs regproc DEFAULT '@role.act') RETURNS int IMMUTABLE LANGUAGE plpgsql
    AS $$ BEGIN RETURN @role.act(label); END $$;
CREATE FUNCTION @role.fired() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN PERFORM @role.act(TG_ARGV[0]); RETURN NULL; END $$;

-- The caller evaluates a parameter's default, before any function of this role begins.
CREATE FUNCTION @role.report(label text, seen text DEFAULT @seen) RETURNS int IMMUTABLE LANGUAGE plpgsql
    AS $$ BEGIN RAISE LOG 'PROBE|%|%', label, seen; RETURN 1; END $$;
