//! Slot takeover: ends a walsender that still serves an earlier connection, or this group's previous primary.
//!
//! If that connection was cut, the provider notices only after `wal_sender_timeout`, and the slot is in use until
//! then. A copy of this server must not displace it, so the receiver needs evidence that the other reader is obsolete: it
//! holds its group's lease, that reader was this server, or it has fallen silent.

use std::time::{Duration, Instant};

use pg_ha_model::sql::quote_literal;

use crate::pg::walreceiver::Connection;
use crate::pg::{self, bgworker, latch};
use crate::shmem::{self, fence};

/// How long to wait for the lease, which a promoted server gets a moment after its workers start, and for the walsender.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The pause between two signals. A walsender that cannot send its last message needs a second one.
const PAUSE: Duration = Duration::from_millis(50);
/// The least time without a status update after which a reader counts as gone.
const SILENCE: Duration = Duration::from_secs(15);

/// Frees the slot if this server may do so. `previous_pid` is the walsender of its last stream. A failure shows when the stream is started.
pub(super) fn release_slot(connection: &mut Connection, slot: &str, previous_pid: i32) {
    let readers = format!(
        "FROM pg_catalog.pg_replication_slots s JOIN pg_catalog.pg_stat_replication r ON r.pid = s.active_pid \
          WHERE s.slot_name = {}",
        quote_literal(slot)
    );
    let terminate = format!("SELECT pg_catalog.pg_terminate_backend(r.pid)::text {readers}");
    let since = Instant::now();
    while since.elapsed() < TIMEOUT {
        let has_lease = shmem::area().is_some_and(|area| fence::closed(&area.fence).is_none());
        let query = match (shmem::is_group_of_several(), has_lease) {
            (true, true) => terminate.clone(),
            (true, false) => format!("SELECT r.pid::text {readers}"),
            (false, _) => format!(
                "{terminate} AND (r.pid = {previous_pid} OR r.reply_time < pg_catalog.to_timestamp({}))",
                pg::unix_time(pg::now()) / 1_000_000
                    - SILENCE.max(pg::status_interval() * 3 / 2).as_secs() as i64
            ),
        };
        let found = bgworker::in_transaction(|| connection.query(&query, 1));
        if !matches!(found, Ok(Ok(rows)) if !rows.is_empty()) {
            return;
        }
        latch::wait(PAUSE);
        bgworker::handle_interrupts(0);
    }
}
