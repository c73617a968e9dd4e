//! Queries on a standby that keep it from replaying. The server lets them, for `max_standby_streaming_delay`; but a standby
//! is promoted, and begins a stream, only when it has replayed what it has.

use std::time::{Duration, Instant};

use pg_ha_failover::sync_set;
use pg_ha_model::Lsn;
use pgrx::prelude::*;

use super::Controller;
use crate::pg::{server, wal};

/// For how long they may do that where the group waits for it.
const PATIENCE: Duration = Duration::from_millis(500);

/// Where replay waits for a query, and since when.
pub(super) type HeldUp = Option<(Lsn, Instant)>;

impl Controller {
    /// Cancels them where writing, or a second copy of what is written, depends on it: that weighs more than a query.
    pub(super) fn cancel_reads_in_the_way(&mut self) {
        if !server::in_recovery() || !wal::recovery_waits_for_reads() {
            self.held_up = None;
            return;
        }
        let replayed = wal::replayed();
        self.held_up.take_if(|(at, _)| *at != replayed);
        let (_, since) = *self.held_up.get_or_insert((replayed, Instant::now()));
        if since.elapsed() < PATIENCE {
            return;
        }
        let what = if self.promoting.is_some() {
            "the promotion"
        } else if !wal::receiver_runs() && self.is_missed() {
            "a standby that commits should wait for"
        } else {
            return;
        };
        log!("pg_ha controller: reads that hold up {what} are cancelled");
        wal::cancel_reads();
        self.held_up = None;
    }

    fn is_missed(&self) -> bool {
        let known = self
            .part
            .as_ref()
            .and_then(|part| Some((part.me.node, part.state()?)));
        known.is_some_and(|(me, state)| {
            sync_set::misses(state, me) && state.primary().is_some_and(|primary| self.answers(primary))
        })
    }
}
