//! Whether the local server is really at work. A primary whose controller alone still runs would keep its lease, and
//! everybody from writing.

use std::time::{Duration, Instant};

use pg_ha_model::Lsn;

use crate::pg::{server, wal};

/// How long WAL may take to reach the disk, and the postmaster may stand still: longer than a busy disk keeps anybody
/// waiting.
const PATIENCE: Duration = Duration::from_secs(10);
/// Between two looks at the postmaster.
const LOOKS: Duration = Duration::from_secs(1);

/// What was seen last.
#[derive(Default)]
pub(super) struct Pulse {
    /// WAL that was not on disk yet, and since when it was asked for.
    awaited: Option<(Lsn, Instant)>,
    looked: Option<Instant>,
    stopped_since: Option<Instant>,
}

impl Pulse {
    /// Looks at a primary whose WAL is on disk up to `flushed`.
    pub(super) fn beats(&mut self, flushed: Lsn) -> bool {
        server::postmaster_is_alive() && !self.is_stopped() && self.wal_flows(flushed)
    }

    /// Whether the postmaster has been stopped for a while: nobody can connect.
    fn is_stopped(&mut self) -> bool {
        if self.looked.is_none_or(|at| at.elapsed() >= LOOKS) {
            self.looked = Some(Instant::now());
            self.stopped_since = if server::postmaster_is_stopped() {
                self.stopped_since.or(self.looked)
            } else {
                None
            };
        }
        self.stopped_since
            .is_some_and(|since| since.elapsed() >= PATIENCE)
    }

    /// The walwriter is asked to write what there is, and has to get there.
    fn wal_flows(&mut self, flushed: Lsn) -> bool {
        if let Some((awaited, since)) = self.awaited
            && flushed < awaited
        {
            return since.elapsed() < PATIENCE;
        }
        // Never a place within a record: a logical walsender that finds the WAL flushed just up to the end of a page's header
        // reads that page again and again, for ever.
        let written = Lsn(wal::end_of_records());
        self.awaited = (written > flushed).then(|| {
            wal::flush_soon(written);
            (written, Instant::now())
        });
        true
    }
}
