//! The followers of a group's stream: how far each other group has applied it, and how soon it confirms a probe.
//!
//! A probe is a request for a confirmation. Its answer shows that changes flow in both directions.

use std::collections::BTreeMap;

use pg_ha_model::Millis;

use super::lease::RENEWAL_INTERVAL;
use super::token::GroupId;

/// A group that confirms a probe within this time is near: one more round trip to it costs little.
pub(super) const NEAR: Millis = Millis(25);

/// A group is distant after so many slower answers in a row. So many probes are sent at the start.
const SLOW_ANSWERS: u32 = 3;

/// A group that has left a probe unanswered for this long is late, until it answers one in time.
const PROBE_TIMEOUT: Millis = Millis(1000);

/// A group advances if it has reported a new position within this time. Each request for a lease reports one.
const ADVANCES_WITHIN: Millis = Millis(2 * RENEWAL_INTERVAL.0 + 200);

/// After this long without a report, a group gets probes.
const QUIET_AFTER: Millis = Millis(RENEWAL_INTERVAL.0 + 200);

/// After this long without a report, messages blame the link.
const STALLED_AFTER: Millis = Millis(2 * ADVANCES_WITHIN.0);

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Follower {
    pub(super) applied: u64,
    advanced_at: u64,
    /// The position and time of the oldest probe that it has not confirmed.
    pending: Option<(u64, u64)>,
    pub(super) is_late: bool,
    slow_answers: u32,
}

impl Follower {
    pub(super) fn advances(&self, now: u64) -> bool {
        now < self.advanced_at + ADVANCES_WITHIN.0
    }

    pub(super) fn is_distant(&self) -> bool {
        self.slow_answers >= SLOW_ANSWERS
    }

    fn observe(&mut self, applied: u64, now: u64) {
        if std::mem::replace(&mut self.applied, applied) < applied {
            self.advanced_at = now;
        }
        let Some((position, sent_at)) = self.pending else {
            return;
        };
        let is_overdue = now >= sent_at + PROBE_TIMEOUT.0;
        if applied < position {
            self.is_late |= is_overdue;
            return;
        }
        (self.pending, self.is_late) = (None, is_overdue);
        self.slow_answers = if now <= sent_at + NEAR.0 {
            0
        } else {
            self.slow_answers.saturating_add(1)
        };
    }
}

/// Times are milliseconds of this group's monotonic clock. Nothing here must survive a restart.
#[derive(Debug, Clone, Default)]
pub struct Followers {
    pub(super) groups: BTreeMap<GroupId, Follower>,
    probes: u32,
    probed_at: u64,
}

impl Followers {
    /// `reports` has every other group, with the furthest position that it has reported.
    pub fn observe(&mut self, reports: impl IntoIterator<Item = (GroupId, u64)>, now: u64) {
        let known = std::mem::take(&mut self.groups);
        for (group, applied) in reports {
            let mut follower = known.get(&group).copied().unwrap_or(Follower {
                advanced_at: now,
                ..Follower::default()
            });
            follower.observe(applied, now);
            self.groups.insert(group, follower);
        }
    }

    /// Whether a probe is due apart from those for a token's move. `is_wanted`: a session or a group waits for a token.
    pub fn wants_probe(&self, is_wanted: bool, now: u64) -> bool {
        let has_use = |follower: &Follower| {
            self.probes < SLOW_ANSWERS || is_wanted && now >= follower.advanced_at + QUIET_AFTER.0
        };
        now >= self.probed_at + RENEWAL_INTERVAL.0 && self.groups.values().any(has_use)
    }

    pub fn probed(&mut self, position: u64, now: u64) {
        (self.probes, self.probed_at) = (self.probes.saturating_add(1), now);
        for follower in self.groups.values_mut() {
            follower.pending.get_or_insert((position, now));
        }
    }

    pub fn advances(&self, group: GroupId, now: u64) -> bool {
        (self.groups.get(&group)).is_some_and(|follower| follower.advances(now))
    }

    /// Whether a group has left a probe unanswered for so long that nothing should wait for it.
    pub fn is_overdue(&self, group: GroupId, now: u64) -> bool {
        let pending = self.groups.get(&group).and_then(|follower| follower.pending);
        pending.is_some_and(|(_, sent_at)| now >= sent_at + PROBE_TIMEOUT.0)
    }

    /// Whether a group has reported no progress for long enough to say so.
    pub fn has_stalled(&self, group: GroupId, now: u64) -> bool {
        (self.groups.get(&group)).is_some_and(|follower| now >= follower.advanced_at + STALLED_AFTER.0)
    }
}
