//! Feedback positions: which remote LSNs a subscriber may report as applied and flushed.
//!
//! The provider recycles WAL that the subscriber reports as flushed. A remote transaction is safe only when its *local*
//! commit is durable, so the tracker maps remote commit positions to local ones.
//!
//! The local commit stores the remote position, so any state to which this server is restored knows its own progress.
//! A position without a local commit (the provider was idle, or wrote nothing for this subscriber) must be recorded
//! separately before it is reported. Otherwise the slot would be ahead of the subscriber's progress, and the provider
//! would conclude that the subscriber has stale data. [`record_delay_ms`] decides when to record such a position.

use std::collections::VecDeque;

use pg_ha_model::Lsn;

/// Tracks remote commits whose local commit is not yet known to be durable, and derives the feedback positions.
///
/// Memory is bounded: with more than [`Self::MAX_PENDING`] commits in flight the newest ones share an entry, which can
/// only delay feedback.
#[derive(Debug, Clone, Default)]
pub struct FlushTracker {
    /// In order of both positions.
    pending: VecDeque<PendingCommit>,
    local_flushed: Lsn,
    applied: Lsn,
    recorded: Lsn,
    flush: Lsn,
}

#[derive(Debug, Clone, Copy)]
struct PendingCommit {
    remote_end: Lsn,
    local_end: Lsn,
}

impl FlushTracker {
    /// The most entries kept.
    pub const MAX_PENDING: usize = 4096;

    /// Creates a tracker for a stream that starts at `start`. Everything before it is durable.
    pub fn new(start: Lsn) -> FlushTracker {
        FlushTracker {
            applied: start,
            recorded: start,
            flush: start,
            ..FlushTracker::default()
        }
    }

    /// Creates a tracker for a stream that resumes at `start`. Everything before it is applied, and becomes durable
    /// with the local commit that ends at `local_end`.
    pub fn resumed(start: Lsn, local_end: Lsn) -> FlushTracker {
        let mut tracker = FlushTracker::default();
        tracker.committed(start, local_end);
        tracker
    }

    /// Registers that the remote transaction ending at `remote_end` was committed by the local record ending at
    /// `local_end`, or that this record stores `remote_end` as the progress.
    pub fn committed(&mut self, remote_end: Lsn, local_end: Lsn) {
        let mut entry = PendingCommit {
            remote_end,
            local_end,
        };
        // Both positions must grow from entry to entry, and no position at or after this transaction may be reported
        // before it is durable. Entries that would violate this are merged into the new one.
        while let Some(last) = self.pending.back() {
            let joined = last.remote_end >= remote_end || last.local_end >= entry.local_end;
            if !joined && self.pending.len() < Self::MAX_PENDING {
                break;
            }
            entry.remote_end = entry.remote_end.max(last.remote_end);
            entry.local_end = entry.local_end.max(last.local_end);
            self.pending.pop_back();
        }
        self.pending.push_back(entry);
        self.applied = self.applied.max(remote_end);
        self.recorded = self.recorded.max(remote_end);
        self.advance_flush();
    }

    /// The local WAL is durable up to `local` (on this server and wherever else it must be).
    pub fn local_flushed(&mut self, local: Lsn) {
        self.local_flushed = self.local_flushed.max(local);
        self.advance_flush();
    }

    /// Registers that everything up to `remote` has been received and its transactions have been passed to
    /// [`Self::committed`]. Call it only between transactions, for example with a keepalive's position: a transaction
    /// that is still being received or applied must end after `remote`.
    ///
    /// The position counts as applied at once, and as flushed after it is recorded; see [`Self::unrecorded`].
    pub fn remote_received(&mut self, remote: Lsn) {
        self.applied = self.applied.max(remote);
    }

    /// The bytes of the provider's WAL between the last committed or recorded position and the applied position.
    pub fn unrecorded(&self) -> u64 {
        self.applied.bytes_since(self.recorded)
    }

    /// The remote position up to which everything is durable here; never goes back.
    pub fn flush(&self) -> Lsn {
        self.flush
    }

    /// The remote position up to which everything is committed here, durable or not; never goes back.
    pub fn applied(&self) -> Lsn {
        self.applied
    }

    /// Whether local commits are waiting to become durable.
    pub fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// The local position whose flush will make everything durable, if anything is pending.
    pub fn awaited_local(&self) -> Option<Lsn> {
        self.pending.back().map(|last| last.local_end)
    }

    fn advance_flush(&mut self) {
        while let Some(first) = self.pending.front() {
            if first.local_end > self.local_flushed {
                return;
            }
            self.flush = self.flush.max(first.remote_end);
            self.pending.pop_front();
        }
    }
}

/// Milliseconds until a position without a local commit should be recorded: 0 for now, None for not until more arrives.
/// `unrecorded`: see [`FlushTracker::unrecorded`]. `since`: milliseconds since the last one was recorded. `requested`:
/// a process is waiting for the position.
///
/// Recording writes a little WAL, which this server's own subscribers may then have to record in turn. Small amounts
/// are therefore not recorded, so that two idle nodes stop writing WAL.
pub fn record_delay_ms(unrecorded: u64, since: u64, requested: bool) -> Option<u64> {
    /// Somewhat more than idle servers write in response to each other.
    const MIN_BYTES: u64 = 512;
    const URGENT_BYTES: u64 = 64 * 1024;
    if unrecorded == 0 {
        None
    } else if requested {
        Some(0)
    } else if unrecorded < MIN_BYTES {
        None
    } else if unrecorded < URGENT_BYTES {
        Some(10_000_u64.saturating_sub(since))
    } else {
        Some(1_000_u64.saturating_sub(since))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn flush_follows_the_local_disk() {
        let mut tracker = FlushTracker::new(Lsn(100));
        assert_eq!((tracker.flush(), tracker.applied()), (Lsn(100), Lsn(100)));
        tracker.committed(Lsn(110), Lsn(5));
        tracker.committed(Lsn(120), Lsn(9));
        assert_eq!((tracker.flush(), tracker.applied()), (Lsn(100), Lsn(120)));
        assert_eq!(tracker.awaited_local(), Some(Lsn(9)));
        tracker.local_flushed(Lsn(8));
        assert_eq!(tracker.flush(), Lsn(110));
        tracker.remote_received(Lsn(130));
        assert_eq!((tracker.flush(), tracker.applied()), (Lsn(110), Lsn(130)));
        tracker.local_flushed(Lsn(9));
        assert_eq!(tracker.flush(), Lsn(120));
        assert!(!tracker.has_pending());
    }

    #[test]
    fn resumed_position_is_not_flushed_until_durable() {
        let mut tracker = FlushTracker::resumed(Lsn(100), Lsn(7));
        assert_eq!((tracker.flush(), tracker.applied()), (Lsn::INVALID, Lsn(100)));
        assert_eq!(tracker.unrecorded(), 0);
        tracker.local_flushed(Lsn(6));
        assert_eq!(tracker.flush(), Lsn::INVALID);
        tracker.local_flushed(Lsn(7));
        assert_eq!(tracker.flush(), Lsn(100));
    }

    #[test]
    fn unrecorded_position_is_not_reported_as_flushed() {
        let mut tracker = FlushTracker::new(Lsn(5));
        tracker.remote_received(Lsn(7));
        assert_eq!((tracker.flush(), tracker.applied()), (Lsn(5), Lsn(7)));
        assert_eq!(tracker.unrecorded(), 2);
        tracker.committed(Lsn(7), Lsn(40));
        assert_eq!((tracker.flush(), tracker.unrecorded()), (Lsn(5), 0));
        tracker.local_flushed(Lsn(40));
        assert_eq!(tracker.flush(), Lsn(7));
        tracker.remote_received(Lsn(3));
        assert_eq!((tracker.flush(), tracker.applied()), (Lsn(7), Lsn(7)));
        assert_eq!(tracker.unrecorded(), 0);
        // A commit also records all earlier positions.
        tracker.remote_received(Lsn(8));
        tracker.committed(Lsn(9), Lsn(41));
        assert_eq!(
            (tracker.unrecorded(), tracker.awaited_local()),
            (0, Some(Lsn(41)))
        );
    }

    #[test]
    fn record_delay_depends_on_size_and_waiters() {
        assert_eq!(
            record_delay_ms(0, 1_000_000, true),
            None,
            "there is nothing to record"
        );
        assert_eq!(record_delay_ms(1, 0, true), Some(0));
        assert_eq!(record_delay_ms(200, 1_000_000, false), None);
        assert_eq!(record_delay_ms(512, 4_000, false), Some(6_000));
        assert_eq!(record_delay_ms(512, 10_000, false), Some(0));
        assert_eq!(record_delay_ms(1 << 30, 0, false), Some(1_000));
        assert_eq!(record_delay_ms(64 * 1024, 1_001, false), Some(0));
    }

    #[test]
    fn memory_is_bounded_and_progress_is_not_lost() {
        let mut tracker = FlushTracker::new(Lsn::INVALID);
        let commits = 3 * FlushTracker::MAX_PENDING as u64;
        for commit in 1..=commits {
            tracker.committed(Lsn(commit * 10), Lsn(commit));
            assert!(tracker.pending.len() <= FlushTracker::MAX_PENDING);
        }
        tracker.local_flushed(Lsn(50));
        assert_eq!(tracker.flush(), Lsn(500));
        tracker.local_flushed(Lsn(commits));
        assert_eq!(tracker.flush(), Lsn(commits * 10));
    }

    #[derive(Debug, Clone)]
    enum Event {
        Committed(u64, u64),
        LocalFlushed(u64),
        Received(u64),
    }

    fn events() -> impl Strategy<Value = Vec<Event>> {
        let event = prop_oneof![
            3 => (0..6u64, 0..6u64).prop_map(|(remote, local)| Event::Committed(remote, local)),
            2 => (0..40u64).prop_map(Event::LocalFlushed),
            1 => (0..4u64).prop_map(Event::Received),
        ];
        prop::collection::vec(event, 0..40)
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn never_ahead_of_the_local_disk(events in events()) {
            let mut tracker = FlushTracker::new(Lsn::INVALID);
            let (mut remote, mut local, mut flushed) = (0, 0, 0);
            let mut commits: Vec<(u64, u64)> = Vec::new();
            for event in events {
                let before = (tracker.flush(), tracker.applied());
                match event {
                    Event::Committed(remote_step, local_step) => {
                        remote += remote_step + 1;
                        local += local_step;
                        commits.push((remote, local));
                        tracker.committed(Lsn(remote), Lsn(local));
                    }
                    Event::LocalFlushed(to) => {
                        flushed = flushed.max(to);
                        tracker.local_flushed(Lsn(to));
                    }
                    Event::Received(step) => {
                        remote += step;
                        tracker.remote_received(Lsn(remote));
                    }
                }
                prop_assert!(tracker.flush() >= before.0 && tracker.applied() >= before.1, "monotone");
                prop_assert!(tracker.flush() <= tracker.applied());
                prop_assert_eq!(tracker.applied(), Lsn(remote));
                let unsafe_commit = commits.iter().find(|(_, local_end)| *local_end > flushed);
                let recorded = commits.last().map_or(0, |(remote_end, _)| *remote_end);
                prop_assert_eq!(tracker.unrecorded(), remote - recorded);
                match unsafe_commit {
                    Some((remote_end, _)) => prop_assert!(tracker.flush() < Lsn(*remote_end), "not durable yet"),
                    None => prop_assert_eq!(tracker.flush(), Lsn(recorded), "everything is durable"),
                }
            }
        }

        #[test]
        fn commits_out_of_order_are_never_reported_early(commits in prop::collection::vec((1..30u64, 1..30u64), 1..20), flushed in 0..30u64) {
            let mut tracker = FlushTracker::new(Lsn::INVALID);
            for (remote_end, local_end) in &commits {
                tracker.committed(Lsn(*remote_end), Lsn(*local_end));
            }
            tracker.local_flushed(Lsn(flushed));
            for (remote_end, local_end) in &commits {
                prop_assert!(*local_end <= flushed || tracker.flush() < Lsn(*remote_end));
            }
        }
    }
}
