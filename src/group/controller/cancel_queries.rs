//! Cancellation of standby queries that block replay. PostgreSQL allows them `max_standby_streaming_delay`, but a
//! standby is promoted, or starts streaming, only after it has replayed all its WAL.

use std::time::{Duration, Instant};

use pg_ha_failover::sync_set;
use pg_ha_model::Lsn;
use pgrx::prelude::*;

use super::Controller;
use crate::pg::{server, wal};

/// How long queries may block replay while the group waits for it.
const CANCEL_AFTER: Duration = Duration::from_millis(500);

/// The position at which a query blocks replay, and since when.
pub(super) type BlockedReplay = Option<(Lsn, Instant)>;

impl Controller {
    /// Cancels the blocking queries if a promotion or synchronous replication depends on replay.
    pub(super) fn cancel_blocking_queries(&mut self) {
        if !server::in_recovery() || !wal::recovery_waits_for_reads() {
            self.blocked_replay = None;
            return;
        }
        let replayed = wal::replayed();
        self.blocked_replay.take_if(|(at, _)| *at != replayed);
        let (_, since) = *self.blocked_replay.get_or_insert((replayed, Instant::now()));
        if since.elapsed() < CANCEL_AFTER {
            return;
        }
        let what = if self.promoting.is_some() {
            "the promotion"
        } else if !wal::receiver_runs() && self.is_needed_for_sync() {
            "synchronous replication"
        } else {
            return;
        };
        log!("pg_ha controller: canceling queries that delay {what}");
        wal::cancel_reads();
        self.blocked_replay = None;
    }

    fn is_needed_for_sync(&self) -> bool {
        let known = self
            .local
            .as_ref()
            .and_then(|local| Some((local.me.node, local.state()?)));
        known.is_some_and(|(me, state)| {
            sync_set::needs_standby(state, me)
                && state.primary().is_some_and(|primary| self.is_responsive(primary))
        })
    }
}
