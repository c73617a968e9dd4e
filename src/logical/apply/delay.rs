//! `apply_delay`: holds a transaction back until a fixed time after its commit.
//!
//! The applier waits in its main loop before it starts the transaction, and keeps doing its other work. Later
//! transactions wait in the queue, and then on the provider.

use std::time::Duration;

use pg_ha_replication::protocol::codec::{CommitPrepared, Decoder, Message, StreamCommit, is_chunk};

use crate::pg;
use crate::shmem::layout;

/// The shortest wait that the subscription's status shows.
const MIN_SHOWN_WAIT: Duration = Duration::from_millis(100);

/// The delay of one subscription.
pub(super) struct Delay {
    shared: &'static layout::Subscription,
    delay: Duration,
    shown: bool,
}

impl Delay {
    pub(super) fn new(shared: &'static layout::Subscription, delay: Duration) -> Delay {
        Delay {
            shared,
            delay,
            shown: false,
        }
    }

    /// When the transaction that begins in this frame may be applied (TimestampTz); None if at once. The provider's
    /// commit timestamp is compared with the local clock. The dispatcher reports undecodable frames.
    pub(super) fn due(&self, frame: &[u8]) -> Option<i64> {
        if self.delay.is_zero() {
            return None;
        }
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
                let delay = i64::try_from(self.delay.as_micros()).unwrap_or(i64::MAX);
                return Some(begin.commit_ts.0.saturating_add(delay));
            }
        }
        None
    }

    /// The remaining wait, or None if it is over. Shows a long wait in the subscription's status.
    pub(super) fn left(&mut self, due: i64) -> Option<Duration> {
        let left = u64::try_from(due.saturating_sub(pg::now()))
            .ok()
            .filter(|left| *left > 0)
            .map(Duration::from_micros)?;
        if left >= MIN_SHOWN_WAIT && !self.shown {
            self.shown = true;
            self.shared
                .set_action(&format!("waiting for apply_delay until {}", pg::time_text(due)));
        }
        Some(left)
    }

    /// The wait is over.
    pub(super) fn over(&mut self) {
        if core::mem::take(&mut self.shown) {
            self.shared.set_action("streaming");
        }
    }
}
