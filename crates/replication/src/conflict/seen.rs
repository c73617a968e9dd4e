//! Version vector history: decides whether the writer of a *local* row's version had seen a change that arrives only
//! now.
//!
//! [`super::types::VersionVector`] answers for the change's writer, from the latest vector in its stream. For the local
//! row's writer the latest vector covers too much: a change that it applied after it wrote the row is still concurrent
//! with the row. Each vector entry is therefore stored with the commit time from which it holds.

use std::collections::VecDeque;

use pg_ha_model::PgTimestamp;

/// How far one node had applied one other origin, at each of its commits.
#[derive(Debug, Clone)]
pub struct SeenHistory {
    /// (from this commit of the node on, up to this commit of the origin), both rising.
    entries: VecDeque<(PgTimestamp, PgTimestamp)>,
    limit: usize,
}

impl SeenHistory {
    /// Keeps at most `limit` entries (16 bytes each), at least one. Evicted entries count as not seen: a change made in
    /// turn may then be reported as a conflict, but no conflict is ever missed.
    pub fn new(limit: usize) -> SeenHistory {
        SeenHistory {
            entries: VecDeque::new(),
            limit: limit.max(1),
        }
    }

    /// Records that the node's transaction that committed at `at` was the first to report the origin as applied up to
    /// `reached`.
    pub fn record(&mut self, at: PgTimestamp, reached: PgTimestamp) {
        if self.entries.back().is_some_and(|(_, known)| reached <= *known) {
            return;
        }
        self.entries.push_back((at, reached));
        if self.entries.len() > self.limit {
            self.entries.pop_front();
        }
    }

    /// Whether the node, when it committed at `at`, had seen what the origin committed at `change`.
    pub fn saw(&self, at: PgTimestamp, change: PgTimestamp) -> bool {
        let then = self
            .entries
            .partition_point(|(recorded_at, _)| *recorded_at <= at);
        then.checked_sub(1)
            .and_then(|entry| self.entries.get(entry))
            .is_some_and(|(_, reached)| change <= *reached)
    }

    /// Removes entries that are no longer needed: every change still to arrive is newer than `applied_watermark`.
    pub fn prune(&mut self, applied_watermark: PgTimestamp) {
        while self
            .entries
            .front()
            .is_some_and(|(_, reached)| *reached <= applied_watermark)
        {
            self.entries.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn t(micros: i64) -> PgTimestamp {
        PgTimestamp(micros)
    }

    #[test]
    fn changes_applied_later_were_not_seen() {
        let mut history = SeenHistory::new(10);
        history.record(t(10), t(5));
        history.record(t(20), t(15));
        history.record(t(21), t(14));
        assert!(history.saw(t(10), t(5)));
        assert!(!history.saw(t(10), t(6)));
        assert!(!history.saw(t(9), t(5)));
        assert!(!history.saw(t(19), t(15)));
        assert!(history.saw(t(30), t(15)));
    }

    #[test]
    fn evicted_entries_count_as_unseen() {
        let mut history = SeenHistory::new(2);
        for at in 1..=3 {
            history.record(t(at * 10), t(at * 10 - 5));
        }
        assert!(!history.saw(t(15), t(5)));
        assert!(history.saw(t(25), t(5)));
        history.prune(t(15));
        assert!(!history.saw(t(25), t(15)));
        assert!(history.saw(t(35), t(16)));
    }
}
