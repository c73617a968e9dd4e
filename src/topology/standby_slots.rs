//! Slots that would stay behind when the last node of a group is dropped while its former standbys still run.

use crate::pg::error::SqlResult;
use crate::pg::{spi, wal};

/// Ends a slot's reader and drops the slot. The standby reconnects at once, and the controller may drop the slot too, so
/// either step can find that the situation has changed.
const DROP: &str = r"
DO $$
DECLARE
    slot record;
BEGIN
    FOR attempt IN 1..200 LOOP
        SELECT slot_name, active_pid INTO slot FROM pg_catalog.pg_replication_slots
         WHERE slot_type = 'physical' AND slot_name ~ '^ha_standby_\d+$' LIMIT 1;
        EXIT WHEN NOT FOUND;
        BEGIN
            PERFORM pg_catalog.pg_drop_replication_slot(slot.slot_name);
        EXCEPTION WHEN object_in_use OR undefined_object THEN
            PERFORM pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_get_wal_senders()
              WHERE pid = slot.active_pid;
            PERFORM pg_catalog.pg_sleep(0.05);
        END;
    END LOOP;
    FOR slot IN SELECT slot_name FROM pg_catalog.pg_replication_slots WHERE slot_name ~ '^ha_standby_\d+$' LOOP
        RAISE WARNING 'could not drop replication slot %', slot.slot_name
            USING DETAIL = 'A former standby still uses it, and it retains WAL.',
                  HINT = 'Stop that standby, then call pg_drop_replication_slot().';
    END LOOP;
END
$$";

/// Drops all standby slots of a server that has no other members. Once it is no longer a node nothing would remove
/// them, and they would retain WAL indefinitely after their standbys stop.
pub(super) fn drop_all() -> SqlResult<()> {
    if !wal::standby_slots().is_empty() {
        spi::execute(DROP, &[])?;
    }
    Ok(())
}

/// Waits, for 10 seconds at most, until no controller of another server is connected.
const WAIT: &str = "
DO $$
BEGIN
    FOR attempt IN 1..200 LOOP
        PERFORM pg_catalog.pg_stat_clear_snapshot();
        EXIT WHEN NOT EXISTS (SELECT FROM pg_catalog.pg_stat_activity
                               WHERE backend_type = 'client backend' AND application_name = 'pg_ha controller');
        PERFORM pg_catalog.pg_sleep(0.05);
    END LOOP;
END
$$";

/// Gives dropped members the time to find out, which they do by asking this node. Each then disconnects, and drops the
/// slots that it kept for the others.
pub(super) fn wait_for_dropped_members() -> SqlResult<()> {
    spi::execute(WAIT, &[])?;
    Ok(())
}
