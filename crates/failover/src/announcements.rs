//! Announcements: where the primary's WAL has ended, and when. They tell how far behind a region is in time.

use std::collections::VecDeque;

use pg_ha_model::{Lsn, Millis};

/// The most positions that are remembered. Beyond that, half of them are dropped.
const MAX_ANNOUNCEMENTS: usize = 256;

/// The primary's positions, oldest first, each with the last time at which it was there.
#[derive(Debug, Default)]
pub(crate) struct Announcements(VecDeque<(Millis, Lsn)>);

impl Announcements {
    /// `needed`: no question will be about a position before this.
    pub(crate) fn note(&mut self, at: Millis, end: Lsn, needed: Lsn) {
        // After a failover the WAL may be shorter.
        while self.0.back().is_some_and(|(_, known)| *known >= end) {
            self.0.pop_back();
        }
        self.0.push_back((at, end));
        while self.0.get(1).is_some_and(|(_, next)| *next <= needed) {
            self.0.pop_front();
        }
        if let Some((first, _)) = self.0.front().filter(|_| self.0.len() > MAX_ANNOUNCEMENTS) {
            let spacing = Millis(at.since(*first).0 * 2 / MAX_ANNOUNCEMENTS as u64 + 1);
            let mut next = *first;
            self.0.retain(|(time, _)| {
                let is_kept = *time >= next;
                if is_kept {
                    next = time.saturating_add(spacing);
                }
                is_kept
            });
        }
    }

    /// When the primary was last at or before this position. If it was always seen beyond, when it was first seen.
    pub(crate) fn last_time_at(&self, position: Lsn) -> Option<Millis> {
        let reached = self.0.iter().rfind(|(_, end)| *end <= position);
        reached.or(self.0.front()).map(|(at, _)| *at)
    }

    /// All of them, oldest first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &(Millis, Lsn)> {
        self.0.iter()
    }
}
