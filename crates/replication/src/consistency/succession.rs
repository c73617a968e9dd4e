//! The succession of a token: the holder gives it only to a group that can use it.
//!
//! The holder writes a probe when the token arrives. An applier passes that place only when its group has the writes of all
//! earlier holders, so a group that confirms it has them. A near group must also confirm a probe that follows its request.
//! A distant one is spared that round trip while it advances.

use std::collections::BTreeMap;

use super::followers::{Follower, Followers, NEAR};
use super::token::{GroupId, Token};

/// The outcome of a step.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Choice {
    pub successor: Option<GroupId>,
    /// Write a probe, and pass its position to [`Succession::probed`].
    pub wants_probe: bool,
}

/// What a holder remembers of one token. Nothing here must survive a restart.
#[derive(Debug, Clone, Default)]
pub struct Succession {
    number: i64,
    /// The position and time of the first probe since the token has arrived.
    arrival: Option<(u64, u64)>,
    /// Each requester, with the position of the probe that follows its request.
    requests: BTreeMap<GroupId, Option<u64>>,
    has_successor: bool,
    /// The groups that the last move has named as unheard, with the positions that they had reported.
    unheard: BTreeMap<GroupId, u64>,
}

impl Succession {
    /// Call it while the token is here.
    pub fn step(&mut self, token: Token, requesters: &[GroupId], followers: &Followers, now: u64) -> Choice {
        if std::mem::replace(&mut self.number, token.number) != token.number {
            (self.arrival, self.has_successor) = (None, false);
            self.requests.clear();
        }
        let recent = self.arrival.filter(|(_, at)| now <= at + NEAR.0);
        self.requests.retain(|group, _| requesters.contains(group));
        for group in requesters {
            (self.requests.entry(*group)).or_insert(recent.map(|(position, _)| position));
        }
        let advancing = |group: GroupId| (followers.groups.get(&group)).filter(|known| known.advances(now));
        let is_ready = |group: GroupId| {
            advancing(group).is_some_and(|follower| {
                let has_earlier_writes = group == token.giver || self.has_seen_arrival(follower);
                let probe = self.requests.get(&group).copied().flatten();
                probe.is_some_and(|position| follower.applied >= position)
                    || follower.is_distant() && has_earlier_writes
            })
        };
        // A group whose answer is on its way keeps its turn, or two near groups would starve a distant one.
        let keeps_turn = |group| !self.has_successor && advancing(group).is_some_and(|known| !known.is_late);
        let in_line = requesters.iter().copied();
        let next = token.successor(in_line.filter(|group| is_ready(*group) || keeps_turn(*group)));
        let choice = Choice {
            successor: next.filter(|group| is_ready(*group)),
            wants_probe: self.arrival.is_none() && !followers.groups.is_empty()
                || (self.requests.iter()).any(|(group, probe)| probe.is_none() && !is_ready(*group)),
        };
        self.has_successor = choice.successor.is_some();
        choice
    }

    pub fn probed(&mut self, position: u64, now: u64) {
        self.arrival.get_or_insert((position, now));
        for probe in self.requests.values_mut() {
            probe.get_or_insert(position);
        }
    }

    fn has_seen_arrival(&self, follower: &Follower) -> bool {
        self.arrival
            .is_some_and(|(position, _)| follower.applied >= position)
    }

    /// For a move to `next`: the groups that stopped answering while the token was here, and have not answered since.
    pub fn unheard(
        &mut self,
        next: GroupId,
        last_write: u64,
        followers: &Followers,
        now: u64,
    ) -> Vec<GroupId> {
        let is_unheard = |group: &GroupId, follower: &Follower| {
            let has_stopped = follower.applied < last_write || !follower.advances(now);
            self.has_seen_arrival(follower) && has_stopped
                || self.unheard.get(group) == Some(&follower.applied)
        };
        let third = followers.groups.iter().filter(|(group, _)| **group != next);
        self.unheard = third
            .filter(|(group, follower)| is_unheard(group, follower))
            .map(|(group, follower)| (*group, follower.applied))
            .collect();
        self.unheard.keys().copied().collect()
    }
}

/// The groups whose changes have stopped reaching a token's giver, each with the position that the giver has applied. One
/// write of theirs would keep the giver from writing again, so its successor gives them no token. All zeros are none.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct Unheard([UnheardGroup; 8]);

#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
struct UnheardGroup {
    id: GroupId,
    applied: u64,
}

impl Unheard {
    /// Adds those that a move names, as far as there is room.
    pub fn add(&mut self, groups: &[(GroupId, u64)]) {
        for (id, applied) in groups.iter().copied() {
            let usable = self.0.iter_mut().filter(|entry| [id, 0].contains(&entry.id));
            if let Some(entry) = usable.max_by_key(|entry| entry.id == id) {
                *entry = UnheardGroup { id, applied };
            }
        }
    }

    /// Removes those of which the giver has applied more since.
    pub fn advance(&mut self, reported: &[(GroupId, u64)]) {
        for entry in &mut self.0 {
            if (reported.iter()).any(|(id, applied)| *id == entry.id && *applied > entry.applied) {
                *entry = UnheardGroup::default();
            }
        }
    }

    pub fn contains(&self, group: GroupId) -> bool {
        self.0.iter().any(|entry| entry.id == group)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Group 1, which has the token from group 3. A probe's position is its time.
    #[derive(Default)]
    struct Holder {
        followers: Followers,
        succession: Succession,
    }

    impl Holder {
        fn with_round_trip(round_trip: u64) -> Holder {
            let mut holder = Holder::default();
            holder.followers.observe([(2, 0), (3, 0)], 0);
            for at in [100, 300, 500] {
                holder.followers.probed(at, at);
                holder.followers.observe([(2, at), (3, at)], at + round_trip);
            }
            holder
        }

        fn step(&mut self, now: u64, applied: [u64; 2], requesters: &[GroupId]) -> Option<GroupId> {
            self.followers.observe([2, 3].into_iter().zip(applied), now);
            let token = Token::new(3).handed_to(1);
            let choice = self.succession.step(token, requesters, &self.followers, now);
            if choice.wants_probe {
                self.followers.probed(now, now);
                self.succession.probed(now, now);
            }
            choice.successor
        }
    }

    #[test]
    fn only_a_near_group_confirms_a_probe_after_its_request() {
        for (round_trip, at_once) in [(1, None), (80, Some(2))] {
            let mut holder = Holder::with_round_trip(round_trip);
            holder.step(1000, [500, 500], &[]);
            holder.step(1000 + round_trip, [1000, 1000], &[]);
            assert_eq!(holder.step(1500, [1400, 1400], &[2]), at_once);
            assert_eq!(holder.step(1501, [1500, 1400], &[2]), Some(2));
            assert_eq!(holder.step(3000, [1500, 2900], &[2]), None);
        }
    }

    #[test]
    fn a_group_that_lacks_earlier_writes_loses_its_turn() {
        let mut holder = Holder::with_round_trip(80);
        assert_eq!(holder.step(1000, [900, 900], &[2, 3]), None);
        assert_eq!(holder.step(1999, [999, 1900], &[2, 3]), None);
        assert_eq!(holder.step(2000, [999, 1900], &[2, 3]), Some(3));
    }

    #[test]
    fn a_group_is_unheard_until_the_giver_applies_more_of_it() {
        let mut holder = Holder::with_round_trip(1);
        holder.step(1000, [500, 500], &[]);
        holder.step(1001, [1000, 1000], &[]);
        let mut named = |last_write| holder.succession.unheard(2, last_write, &holder.followers, 1100);
        assert_eq!([named(900), named(1050)], [vec![], vec![3]]);

        let mut unheard = Unheard::default();
        unheard.add(&[(3, 70)]);
        unheard.advance(&[(2, 99), (3, 70)]);
        assert!(unheard.contains(3) && !unheard.contains(2));
        unheard.advance(&[(3, 71)]);
        assert!(!unheard.contains(3));
    }
}
