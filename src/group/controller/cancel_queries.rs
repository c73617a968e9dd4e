//! Cancellation of standby queries that block replay. PostgreSQL allows them `max_standby_streaming_delay`, but a
//! standby is promoted, or starts streaming, only after it has replayed all its WAL.

use std::time::{Duration, Instant};

use pg_ha_failover::{switchover, sync_set};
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
    /// Cancels the blocking queries if a promotion, a switchover or synchronous replication depends on replay.
    pub(super) fn step(&mut self, view: &View, is_promoting: bool) {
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
        let what = if is_promoting {
            "the promotion"
        } else if view.rules().is_some_and(switchover::is_awaited_by_switchover) {
            "the switchover"
        } else if !wal::receiver_runs() && Self::is_needed_for_sync(view) {
            "synchronous replication"
        } else {
            return;
        };
        log!("pg_ha controller: canceling queries that delay {what}");
        wal::cancel_reads();
        self.0 = None;
    }

    fn is_needed_for_sync(view: &View) -> bool {
        let known = view
            .local
            .as_ref()
            .and_then(|local| Some((local.me.node, local.state()?)));
        known.is_some_and(|(me, state)| {
            sync_set::needs_standby(state, me)
                && state.primary().is_some_and(|primary| view.is_responsive(primary))
        })
    }
}
