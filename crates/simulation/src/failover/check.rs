//! Invariants that must hold at every step, checked with global knowledge.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use pg_ha_consensus::Record;
use pg_ha_model::group::{Generation, GroupState, MemberId, MemberKind, PrimaryState, Restored, SyncRule};
use pg_ha_model::{Epoch, NodeId};

use super::server::Server;

/// An acknowledged commit.
#[derive(Debug, Clone)]
pub(super) struct Ack {
    pub(super) id: u64,
    pub(super) position: usize,
    pub(super) epoch: Epoch,
    pub(super) node: NodeId,
    pub(super) at: u64,
    /// The rule that its backend waited for.
    pub(super) rule: SyncRule,
}

#[derive(Debug, Default)]
pub(super) struct Checks {
    /// The generation that is checked. None: the first.
    pub(super) generation: Option<Generation>,
    pub(super) acks: Vec<Ack>,
    /// Commits that were never acknowledged, but that clients could read on an open primary.
    pub(super) read: Vec<Ack>,
    newest: Option<Epoch>,
    /// The epoch and node of each timeline.
    timelines: BTreeMap<u32, (Epoch, NodeId)>,
    /// The newest term, and the vote in it, that a member relies on being durable.
    promised: BTreeMap<MemberId, (u64, Option<MemberId>)>,
    /// The newest state that any member has applied, with its index.
    pub(super) global: Option<(u64, GroupState)>,
    /// The epoch that the last restore of the group has begun. Only later commits must be kept.
    pub(super) restored_in: Option<Epoch>,
    /// Planned changes whose last record was on a standby.
    pub(super) clean: usize,
    pub(super) violation: Option<String>,
    /// A digest of all that the members did, and when.
    pub(super) trace: u64,
    /// The number of [steps](super::steps) so far.
    pub(super) steps: u64,
}

impl Checks {
    pub(super) fn violated(&mut self, what: String) {
        self.violation.get_or_insert(what);
    }

    /// Adds a member's action to the trace.
    pub(super) fn trace(&mut self, now: u64, node: NodeId, action: impl Hash) {
        let mut hasher = DefaultHasher::new();
        (self.trace, now, node, action).hash(&mut hasher);
        self.trace = hasher.finish();
    }

    /// The longest time between `from` and `now` without a commit that `counts`.
    pub(super) fn longest_gap(&self, from: u64, now: u64, counts: impl Fn(&Ack) -> bool) -> u64 {
        let acks = self.acks.iter().filter(|ack| ack.at > from && counts(ack));
        let times = acks.map(|ack| ack.at).chain([now]);
        let gaps = times.scan(from, |last, at| Some(at - std::mem::replace(last, at)));
        gaps.max().unwrap_or_default()
    }

    /// Records that a commit was acknowledged to its client.
    pub(super) fn acknowledged(&mut self, ack: Ack) {
        if self.newest.is_some_and(|newest| ack.epoch < newest) {
            self.violated(format!(
                "two writable epochs: {} acknowledged in epoch {} at {} ms, after epoch {:?} had begun to",
                ack.node, ack.epoch, ack.at, self.newest
            ));
        }
        self.newest = self.newest.max(Some(ack.epoch));
        let known = self.global.as_ref().is_some_and(|(_, state)| {
            state.epoch < ack.epoch
                || (state.epoch > ack.epoch && state.confirmed().is_some())
                || Some(ack.epoch) < self.restored_in
                || state.coverage.contains(&ack.rule)
        });
        if !known {
            let coverage = self.global.as_ref().map(|(_, state)| &state.coverage);
            self.violated(format!(
                "sync rule is not in the log: {} acknowledged in epoch {} at {} ms under {:?}, the log has {coverage:?}",
                ack.node, ack.epoch, ack.at, ack.rule
            ));
        }
        self.acks.push(ack);
    }

    /// A server has become primary, or has begun to accept commits, in this epoch.
    pub(super) fn check_new_primary(&mut self, node: NodeId, epoch: Epoch, server: &Server, now: u64) {
        let lost = self
            .acks
            .iter()
            .chain(&self.read)
            .filter(|ack| ack.epoch < epoch && !ack.rule.is_async())
            .filter(|ack| Some(epoch) < self.restored_in || Some(ack.epoch) >= self.restored_in)
            .find(|ack| !server.has(ack.id, ack.position))
            .cloned();
        if let Some(ack) = lost {
            self.violated(format!(
                "an acknowledged or visible commit is lost: {node}, primary of epoch {epoch} at {now} ms, lacks {ack:?}"
            ));
        }
    }

    /// A server takes a timeline.
    pub(super) fn promoted(&mut self, node: NodeId, epoch: Epoch, timeline: u32) {
        let taken = *self.timelines.entry(timeline).or_insert((epoch, node));
        if taken != (epoch, node) {
            self.violated(format!(
                "two epochs share timeline {timeline}: {taken:?} and {:?}",
                (epoch, node)
            ));
        }
    }

    /// A member starts as a learner with an empty log. Another generation may have given it the same incarnation.
    pub(super) fn invited(&mut self, member: MemberId) {
        self.promised.remove(&member);
    }

    /// Records that a member counts on from now on.
    pub(super) fn durable(&mut self, member: MemberId, records: &[Record]) {
        for record in records {
            let Record::HardState { term, vote, .. } = record else {
                continue;
            };
            let before = self.promised.get(&member).copied().unwrap_or((0, None));
            let vote_lost =
                *term < before.0 || (*term == before.0 && before.1.is_some() && before.1 != *vote);
            if vote_lost {
                self.violated(format!(
                    "a vote is lost: {member} had {before:?} and has {:?}",
                    (term, vote)
                ));
            }
            self.promised.insert(member, (*term, *vote));
        }
    }

    /// Whether a state is of the generation that is checked.
    pub(super) fn is_of(&self, state: &GroupState) -> bool {
        self.generation == Some(state.generation()).filter(|generation| generation.number > 1)
    }

    /// A member has applied more of the log.
    pub(super) fn applied(&mut self, member: MemberId, index: u64, state: &GroupState) {
        if !self.is_of(state) {
            return;
        }
        for rule in &state.coverage {
            let bad = rule.standbys.iter().find(|node| {
                state
                    .members
                    .get(node)
                    .is_none_or(|member| member.kind == MemberKind::Witness)
            });
            if let Some(bad) = bad {
                self.violated(format!("{bad} counts as a copy and has no data: {rule:?}"));
            }
        }
        match &self.global {
            Some((known, global)) if *known == index => {
                if global != state {
                    self.violated(format!(
                        "members disagree about entry {index}, {member} among them"
                    ));
                }
            }
            Some((known, _)) if *known > index => {}
            _ => {
                let clean = matches!(state.primary_state, PrimaryState::Vacant { clean: Some(_), .. });
                let new = self
                    .global
                    .as_ref()
                    .is_some_and(|(_, old)| old.epoch != state.epoch);
                self.clean += usize::from(clean && new);
                if Restored::of(state) != self.global.as_ref().and_then(|(_, old)| Restored::of(old)) {
                    self.restored_in = Some(state.epoch);
                }
                self.global = Some((index, state.clone()));
                self.steps += 1;
            }
        }
    }

    /// The chosen or confirmed primary, and its epoch.
    pub(super) fn epoch_of(state: &GroupState) -> Option<(NodeId, Epoch)> {
        match &state.primary_state {
            PrimaryState::Chosen { node, .. } | PrimaryState::Confirmed { node, .. } => {
                Some((*node, state.epoch))
            }
            PrimaryState::Vacant { .. } => None,
        }
    }
}
