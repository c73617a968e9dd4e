//! Delays: a transaction waits for `apply_delay` after its commit, and for the local clock if it is
//! [premature](admission).
//!
//! The applier waits in its main loop before it starts the transaction, and keeps doing its other work. Later
//! transactions wait in the queue, and then on the provider.

use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use pg_ha_model::PgTimestamp;
use pg_ha_replication::conflict::clock_floor::lead;
use pg_ha_replication::protocol::codec::{CommitPrepared, Decoder, Message, StreamCommit, is_chunk};

use crate::logical::clock::admission;
use crate::node::events::{self, Severity};
use crate::node::wrong_clock;
use crate::shmem::layout;
use crate::{guc, pg};

/// The shortest wait that the subscription's status shows.
const MIN_SHOWN_WAIT: Duration = Duration::from_millis(100);

/// After a premature transaction, the provider's clock counts as ahead for this long.
const AHEAD_FOR: Duration = Duration::from_secs(60);

/// The delays of one subscription.
pub(super) struct Delay {
    shared: &'static layout::Subscription,
    delay: Duration,
    shown: bool,
    /// When a transaction last waited for the clock.
    premature_at: Option<Instant>,
}

/// The commit time of the transaction that begins in this frame. The dispatcher reports undecodable frames.
pub(super) fn commit_time(frame: &[u8]) -> Option<PgTimestamp> {
    if is_chunk(frame) {
        return None;
    }
    let mut decoder = Decoder::new(frame);
    while let Ok(Some(message)) = decoder.next() {
        // A PREPARE is not delayed, because its changes become visible only at commit.
        if let Message::Begin(begin)
        | Message::StreamCommit(StreamCommit { begin, .. })
        | Message::CommitPrepared(CommitPrepared { begin, .. }) = message
        {
            return Some(begin.commit_ts);
        }
    }
    None
}

impl Delay {
    pub(super) fn new(shared: &'static layout::Subscription, delay: Duration) -> Delay {
        Delay {
            shared,
            delay,
            shown: false,
            premature_at: None,
        }
    }

    /// Whether a transaction has waited for the clock lately.
    pub(super) fn is_provider_ahead(&mut self) -> bool {
        self.premature_at.take_if(|at| at.elapsed() >= AHEAD_FOR);
        self.premature_at.is_some()
    }

    /// How long to wait before asking again about a transaction with this commit time; None if it may be applied. Shows
    /// a long wait in the subscription's status.
    pub(super) fn pause_for(&mut self, committed: PgTimestamp) -> Option<Duration> {
        let pause = self.for_setting(committed).or_else(|| self.for_clock(committed));
        if pause.is_none() && core::mem::take(&mut self.shown) {
            self.shared.premature_commit.store(0, Relaxed);
            self.shared.set_action("streaming");
        }
        pause
    }

    /// The provider's commit timestamp is compared with the local clock.
    fn for_setting(&mut self, committed: PgTimestamp) -> Option<Duration> {
        if self.delay.is_zero() {
            return None;
        }
        let delay = i64::try_from(self.delay.as_micros()).unwrap_or(i64::MAX);
        let due = committed.0.saturating_add(delay);
        let left = lead(PgTimestamp(due), PgTimestamp(pg::now()));
        if left >= MIN_SHOWN_WAIT && !self.shown {
            self.shown = true;
            self.shared
                .set_waiting(&format!("waiting for apply_delay until {}", pg::time_text(due)));
        }
        (!left.is_zero()).then_some(left)
    }

    fn for_clock(&mut self, committed: PgTimestamp) -> Option<Duration> {
        // A clock that stays ahead would otherwise make every local commit wait for as long as is tolerated.
        let is_known = self.is_provider_ahead();
        let tolerance = if is_known {
            Duration::ZERO
        } else {
            guc::max_clock_skew()
        };
        let pause = admission::pause_for(committed, tolerance)?;
        if !is_known {
            self.report(committed);
        }
        self.premature_at = Some(Instant::now());
        if pause >= MIN_SHOWN_WAIT && !self.shown {
            self.shown = true;
            self.shared.premature_commit.store(committed.0, Relaxed);
            self.shared.set_waiting(&format!(
                "waiting for the clock until {}",
                pg::time_text(committed.0)
            ));
            // The early applier must not keep its row locks for so long.
            self.shared.cancel_early_apply();
        }
        Some(pause)
    }

    fn report(&self, committed: PgTimestamp) {
        let name = self.shared.text.read(|text| text.name.as_str().to_owned());
        let until = pg::time_text(committed.0);
        wrong_clock::explain_wait(committed)
            .log_as(&format!("pg_ha {} waits", events::subscription_label(&name)));
        events::record(
            "subscription",
            Severity::Warning,
            &format!("subscription \"{name}\" waits until {until}: the provider has changes from the future"),
            serde_json::json!({ "subscription": name }),
        );
    }
}
