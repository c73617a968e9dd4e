//! The self-check: whether the local primary works. If only its controller still ran, it would keep the lease and block
//! all writes.

use std::time::{Duration, Instant};

use pg_ha_model::Lsn;

use crate::pg::{server, wal};

/// How long a WAL flush may take, and the postmaster may be stopped. Longer than the delays of a busy disk.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Between two checks of the postmaster.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The state of the self-check.
#[derive(Default)]
pub(super) struct SelfCheck {
    /// The position whose flush was requested, and when.
    awaited: Option<(Lsn, Instant)>,
    checked_at: Option<Instant>,
    stopped_since: Option<Instant>,
}

impl SelfCheck {
    /// Whether a primary that has flushed its WAL up to `flushed` works.
    pub(super) fn is_working(&mut self, flushed: Lsn) -> bool {
        server::postmaster_is_alive() && !self.is_stopped() && self.wal_is_flushing(flushed)
    }

    /// Whether the postmaster has been stopped for a while, so that no client can connect.
    fn is_stopped(&mut self) -> bool {
        if self.checked_at.is_none_or(|at| at.elapsed() >= CHECK_INTERVAL) {
            self.checked_at = Some(Instant::now());
            self.stopped_since = if server::postmaster_is_stopped() {
                self.stopped_since.or(self.checked_at)
            } else {
                None
            };
        }
        self.stopped_since
            .is_some_and(|since| since.elapsed() >= STALL_TIMEOUT)
    }

    /// Asks the walwriter to flush, and checks that it does so in time.
    fn wal_is_flushing(&mut self, flushed: Lsn) -> bool {
        if let Some((awaited, since)) = self.awaited
            && flushed < awaited
        {
            return since.elapsed() < STALL_TIMEOUT;
        }
        // Never request a position inside a record: a logical walsender that finds the WAL flushed exactly to the end
        // of a page header rereads that page forever.
        let written = Lsn(wal::end_of_records());
        self.awaited = (written > flushed).then(|| {
            wal::flush_soon(written);
            (written, Instant::now())
        });
        true
    }
}
