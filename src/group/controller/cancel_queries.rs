//! Cancellation of standby queries that block replay. PostgreSQL allows them `max_standby_streaming_delay`, but a
//! standby is promoted, or starts streaming, only after it has replayed all its WAL.

use std::time::{Duration, Instant};

use pg_ha_model::Lsn;
use pgrx::prelude::*;

use super::View;
use crate::pg::{server, wal};

/// How long queries may block replay while the group waits for it.
const CANCEL_AFTER: Duration = Duration::from_millis(500);

/// The position at which a query blocks replay, and since when.
#[derive(Default)]
pub(super) struct BlockedReplay(Option<(Lsn, Instant)>);

impl BlockedReplay {
    /// Cancels the blocking queries if the group [depends on replay](pg_ha_failover::replay).
    pub(super) fn step(&mut self, view: &View) {
        if !server::in_recovery() || !wal::recovery_waits_for_reads() {
            self.0 = None;
            return;
        }
        let replayed = wal::replayed();
        self.0.take_if(|(at, _)| *at != replayed);
        let (_, since) = *self.0.get_or_insert((replayed, Instant::now()));
        if since.elapsed() < CANCEL_AFTER {
            return;
        }
        let Some(what) = view
            .local
            .as_ref()
            .and_then(|local| local.core.rules().awaits_replay())
        else {
            return;
        };
        log!("pg_ha controller: canceling queries that delay {what}");
        wal::cancel_reads(&crate::shmem::mailbox::waiting_sessions());
        self.0 = None;
    }
}
