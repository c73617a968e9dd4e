//! Candidate selection: chooses the next primary and explains each member's eligibility.

use std::collections::{BTreeMap, BTreeSet};

use pg_ha_model::group::{Command, GroupState, Member, MemberKind, PrimaryState, Restored, SyncRule, WalEnd};
use pg_ha_model::marker;
use pg_ha_model::report::{Effects, Ineligibility, Shortfall};
use pg_ha_model::{Lsn, Millis, NodeId, Timeline};

use crate::blocked_port::Ports;
use crate::impairment::Impairments;
use crate::lease::with_margin;
use crate::message::{PositionReport, Status};
use crate::progress::{Progress, describe_stall};
use crate::rejoin::is_in_history;
use crate::state_table::Condition;
use crate::sync_set;

/// Replaying this many bytes takes seconds. Smaller differences do not affect the ranking.
const LONG_REPLAY: u64 = 256 << 20;

/// In [`Explanation::reason`], these precede what the sync settings would do to the member's commits.
pub const AFTER_ANY_CHANGE: &str = "; if it becomes primary, ";
/// The same if that holds only while the present primary is missing.
pub const AFTER_FAILOVER: &str = "; if it replaces a lost primary, ";
/// The part of the reason of an eligible member that could not continue all logical slots.
pub const WITHOUT_SLOTS: &str = ", but would lose logical slots of which it has no complete copy";
/// The part of the reason of an eligible member that has damaged pages, or would lack something.
const COMES_LAST: &str = "; it comes last";

/// The last status received from a member.
#[derive(Debug, Clone)]
pub struct PeerStatus {
    /// When it was received, by the local clock.
    pub at: Millis,
    /// The status.
    pub status: Status,
    /// The member has refused a connection since, so its report is not worth waiting for.
    pub refused: bool,
}

/// Why no primary can be chosen, temporarily or permanently.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Obstacle {
    /// Acknowledged commits may be on members that have not reported.
    NotCovered {
        /// The members of which some must report.
        missing: Vec<NodeId>,
    },
    /// No reporting member has all commits that were acknowledged under an earlier sync policy.
    BelowFloor,
    /// Fewer than a majority of the voters have reported.
    NoMajority,
    /// The old primary's lease may still run.
    Lease {
        /// When it has certainly expired.
        until: Millis,
    },
    /// The leader waits for members that are about to report.
    Grace {
        /// When the grace period ends.
        until: Millis,
    },
    /// No reporting member is eligible.
    NoneEligible,
}

/// A member, as `ha.explain_failover()` shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explanation {
    /// The member.
    pub node: NodeId,
    /// Whether it could become primary now.
    pub eligible: bool,
    /// What keeps it from that.
    pub obstacle: Option<Ineligibility>,
    /// Its place among members that are equally fit: the least comes first.
    pub preference: (bool, bool, std::cmp::Reverse<u32>, bool),
    /// What would follow.
    pub effects: Effects,
    /// Why, or why not.
    pub reason: String,
    /// Its timeline, where it is known.
    pub timeline: Option<Timeline>,
    /// The end of its WAL.
    pub flush: Option<Lsn>,
    /// How much it is known to lack.
    pub bytes_behind: Option<u64>,
    /// Its priority.
    pub priority: u32,
}

/// The input of the choice: the group's state and this member's knowledge of its peers.
pub(crate) struct FailoverView<'a> {
    pub(crate) state: &'a GroupState,
    pub(crate) peers: &'a BTreeMap<NodeId, PeerStatus>,
    pub(crate) now: Millis,
    /// Since when the epoch has been vacant, as this member has seen it.
    pub(crate) since: Millis,
    /// How often a node was chosen and did not become primary.
    pub(crate) failures: &'a BTreeMap<NodeId, u32>,
    pub(crate) impairments: &'a Impairments,
    pub(crate) damaged: &'a BTreeSet<NodeId>,
    pub(crate) progress: &'a BTreeMap<NodeId, Progress>,
    pub(crate) ports: &'a Ports,
}

impl FailoverView<'_> {
    fn report(&self, node: NodeId) -> Option<&PositionReport> {
        self.peers
            .get(&node)?
            .status
            .report
            .as_ref()
            .filter(|report| report.epoch == self.state.epoch)
    }

    /// The reported end of a member's WAL. Witnesses never count.
    fn end(&self, member: &Member) -> Option<WalEnd> {
        if member.kind == MemberKind::Witness {
            return None;
        }
        self.report(member.id.node)?.end
    }

    fn reported(&self, node: NodeId) -> bool {
        self.state
            .members
            .get(&node)
            .is_some_and(|member| self.end(member).is_some())
    }

    /// Whether the primary of a rule has stopped permanently, and the reports include all WAL that it wrote.
    fn primary_ended(&self, rule: &SyncRule) -> bool {
        let PrimaryState::Vacant { clean, .. } = self.state.primary_state else {
            return self.reported(rule.primary);
        };
        self.reported(rule.primary)
            || clean.is_some_and(|stopped| {
                self.state
                    .members
                    .values()
                    .any(|member| self.drained(member, stopped))
            })
    }

    /// Whether a member has the shutdown checkpoint of a primary that stopped accepting commits at `stopped`. The
    /// checkpoint of an earlier shutdown lies before that position.
    fn drained(&self, member: &Member, stopped: WalEnd) -> bool {
        self.end(member)
            .is_some_and(|end| end.timeline == stopped.timeline && end.lsn >= stopped.lsn)
            && self.report(member.id.node).is_some_and(|report| report.drained)
    }

    pub(crate) fn is_fresh(&self, node: NodeId) -> bool {
        let lease = self.state.settings.lease_duration;
        self.peers
            .get(&node)
            .is_some_and(|peer| self.now.since(peer.at) < lease)
    }

    pub(crate) fn cannot_serve(&self, node: NodeId) -> bool {
        self.impairments
            .get(&node)
            .is_some_and(|found| found.cannot_serve)
    }

    pub(crate) fn has_stalled_process(&self, node: NodeId) -> bool {
        self.impairments.get(&node).is_some_and(|found| found.stalled)
    }

    /// What the sync settings mean for commits if this member is primary, and the others that answer follow it. `lost` does
    /// not.
    pub(crate) fn shortfall_under(&self, node: NodeId, lost: Option<NodeId>) -> Option<Shortfall> {
        let has_wal = |other| {
            self.peers
                .get(&other)
                .is_some_and(|peer| peer.status.end.is_some())
        };
        sync_set::shortfall(self.state, node, |other| {
            Some(other) != lost && self.is_fresh(other) && has_wal(other)
        })
    }

    /// The same after a switchover to this member, if the present primary has all the standbys that it needs.
    pub(crate) fn shortfall_after_switchover(&self, node: NodeId) -> Option<Shortfall> {
        let primary = self.state.confirmed().filter(|primary| self.is_fresh(*primary))?;
        self.shortfall_under(node, None)
            .filter(|_| self.shortfall_under(primary, None).is_none())
    }

    /// Whether it is of no use to wait for this member.
    pub(crate) fn is_out_of_order(&self, node: NodeId) -> bool {
        self.cannot_serve(node) || self.has_stalled_process(node)
    }

    /// Why a member that answers may fail to take over: its own finding, or its stalled stream.
    pub(crate) fn handicap(&self, node: NodeId) -> Option<String> {
        let own = self.impairments.get(&node).map(|found| found.reason.clone());
        own.or_else(|| self.progress.get(&node)?.stall().map(describe_stall))
    }

    /// Whether some standby is not stalled. If all are, the fault may be the primary's, and any of them could take over.
    pub(crate) fn any_advances(&self) -> bool {
        let mut standbys = self.progress.iter().filter(|(node, _)| self.is_fresh(**node));
        standbys.any(|(_, progress)| progress.stall().is_none())
    }

    /// Checks that a majority can record a failover without the primary.
    pub(crate) fn can_record_failover(&self, primary: Option<NodeId>) -> Result<(), String> {
        let (unable, able): (Vec<NodeId>, Vec<NodeId>) = self
            .state
            .voters()
            .map(|member| member.id.node)
            .filter(|node| Some(*node) != primary && self.is_fresh(*node))
            .partition(|node| self.impairments.get(node).is_some_and(|found| found.cannot_vote));
        if unable.is_empty() || able.len() >= self.state.majority() {
            return Ok(());
        }
        Err(format!(
            "no majority can vote without the primary: the state directory of {} is not writable",
            member_names(self.state, &unable)
        ))
    }

    /// After a short lease, a primary that was deposed for its silence still counts as fresh.
    fn is_silent_primary(&self, node: NodeId) -> bool {
        let timeout = crate::health::heartbeat_timeout(self.state.settings.heartbeat_interval);
        self.peers.get(&node).is_some_and(|peer| {
            peer.status.condition == Condition::Primary && self.now.since(peer.at) >= timeout
        })
    }

    fn refuses(&self, node: NodeId) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.refused)
    }

    /// Checks that the reporting members together have every acknowledged commit.
    fn check_coverage(&self) -> Result<(), Obstacle> {
        let mut missing: Vec<NodeId> = Vec::new();
        for rule in &self.state.coverage {
            let enough = rule.covered_by(|node| self.reported(node), self.primary_ended(rule));
            if !enough {
                missing.extend(rule.standbys.iter().filter(|node| !self.reported(**node)));
                missing.push(rule.primary);
            }
        }
        missing.sort_unstable();
        missing.dedup();
        let best = self
            .state
            .members
            .values()
            .filter_map(|member| self.end(member))
            .max();
        if best.is_some_and(|best| best < self.state.floor) {
            return Err(Obstacle::BelowFloor);
        }
        if missing.is_empty() {
            Ok(())
        } else {
            Err(Obstacle::NotCovered { missing })
        }
    }

    /// Checks that the old primary cannot acknowledge any more commits. Under a sync policy, detached standbys
    /// guarantee that. Under `async`, and after a restore of which it may not know, its lease must have expired.
    fn check_lease_expired(&self) -> Result<(), Obstacle> {
        let unguarded = |rule: &&SyncRule| rule.is_async() && !self.primary_ended(rule);
        let is_unaware = Restored::unconfirmed(self.state).is_some_and(|restored| !restored.was_sealed);
        if !is_unaware && !self.state.coverage.iter().any(|rule| unguarded(&rule)) {
            return Ok(());
        }
        // Any majority that granted includes one of these voters.
        let mut voters: Vec<Millis> = self
            .state
            .voters()
            .filter(|member| self.has_stopped_granting(member.id.node))
            .filter_map(|member| self.peers.get(&member.id.node))
            .map(|peer| peer.at.saturating_add(with_margin(peer.status.lease_left)))
            .collect();
        voters.sort_unstable();
        if voters.len() < self.state.majority() {
            return Err(Obstacle::NoMajority);
        }
        // Any majority will do, so the earliest expiry times are enough.
        let until = voters
            .get(self.state.majority() - 1)
            .copied()
            .unwrap_or(Millis(u64::MAX));
        if self.now < until {
            return Err(Obstacle::Lease { until });
        }
        Ok(())
    }

    /// Whether a member has stopped granting leases to the old primary, which it does when it learns of the new epoch. A
    /// healthy member counts only with its report, because it may have the most WAL. A stalled one may never report.
    fn has_stopped_granting(&self, node: NodeId) -> bool {
        let knows_epoch = |peer: &PeerStatus| peer.status.epoch == self.state.epoch;
        self.report(node).is_some()
            || self.is_out_of_order(node) && self.peers.get(&node).is_some_and(knows_epoch)
    }

    /// The furthest position of the primary that any member knows.
    pub(crate) fn known_end(&self) -> WalEnd {
        self.peers
            .values()
            .map(|peer| peer.status.primary_end)
            .max()
            .unwrap_or_default()
    }

    /// The choice, as a command for the log.
    ///
    /// Nobody can fetch WAL from a member with a blocked port. So its report counts only if the others' do not suffice.
    pub(crate) fn choose(&self) -> Result<Command, Obstacle> {
        if !self.peers.keys().any(|node| self.ports.is_blocked(*node)) {
            return self.choose_by_reports();
        }
        let mut peers = self.peers.clone();
        for (_, peer) in peers.iter_mut().filter(|(node, _)| self.ports.is_blocked(**node)) {
            peer.status.report = peer
                .status
                .report
                .map(|report| PositionReport { end: None, ..report });
        }
        let without = FailoverView {
            peers: &peers,
            ..*self
        };
        match without.choose_by_reports() {
            Err(Obstacle::NotCovered { .. } | Obstacle::BelowFloor | Obstacle::NoneEligible) => {
                self.choose_by_reports()
            }
            choice => choice,
        }
    }

    fn choose_by_reports(&self) -> Result<Command, Obstacle> {
        let PrimaryState::Vacant { wanted, clean } = self.state.primary_state else {
            return Err(Obstacle::NoneEligible);
        };
        self.check_coverage()?;
        self.check_lease_expired()?;
        let all = |member: &&Member| self.end(member);
        let best = self
            .state
            .members
            .values()
            .filter_map(|member| all(&member))
            .max()
            .ok_or(Obstacle::NoneEligible)?;
        let mut candidates: Vec<(&Member, WalEnd)> = self
            .state
            .members
            .values()
            .filter(|member| self.may_be_primary(member, wanted))
            .filter_map(|member| Some((member, self.end(member)?)))
            .filter(|(_, end)| self.lag_allowed(*end, best))
            .filter(|(_, end)| self.can_reach(*end, best))
            .collect();
        // The primary of a switchover may be back in time, and is waited for if the majority needs its vote.
        let last = self.state.history.last().map(|row| row.node);
        let leaving = last.filter(|_| clean.is_some() && wanted.is_none());
        let rank = |member: &Member, end: WalEnd| {
            (
                self.failures.get(&member.id.node).copied().unwrap_or(0),
                self.is_out_of_order(member.id.node),
                wanted != Some(member.id.node),
                self.shortfall_under(member.id.node, None)
                    .is_some_and(|shortfall| shortfall.stops),
                self.impairments.contains_key(&member.id.node),
                leaving == Some(member.id.node),
                // It would have to switch timelines while it fetches the rest.
                end.timeline != best.timeline,
                self.preference(member),
                // Clients cannot write until it has replayed everything.
                clean.is_some_and(|fenced| self.replayed(member.id.node) < fenced.lsn),
                best.lsn.bytes_since(self.replayed(member.id.node)) / LONG_REPLAY,
                std::cmp::Reverse(end),
                member.id.node,
            )
        };
        candidates.sort_by_key(|(member, end)| rank(member, *end));
        let first = candidates.first().map(|(member, _)| member.id.node);
        let needless = first.and_then(|node| self.needless_report(node));
        self.check_grace_period(wanted, needless, leaving.is_some() && first == leaving)?;
        let (member, end) = *candidates.first().ok_or(Obstacle::NoneEligible)?;
        let node = member.id.node;
        let holder = self
            .state
            .members
            .values()
            .find(|other| self.can_send(other, best) && other.id.node != node)
            .map(|other| other.id.node);
        Ok(Command::Choose {
            epoch: self.state.epoch,
            node,
            at_least: best,
            source: holder.filter(|_| end < best),
            rule: self.first_rule(node),
        })
    }

    /// The order among members that are equally fit: the least comes first.
    pub(crate) fn preference(&self, member: &Member) -> (bool, bool, std::cmp::Reverse<u32>, bool) {
        (
            self.damaged.contains(&member.id.node),
            // Subscriptions would have to be re-created.
            !self.has_slot_copies(member.id.node),
            std::cmp::Reverse(member.priority),
            self.is_in_other_region(member),
        )
    }

    /// Whether WAL that ends at `end` is a prefix of the most advanced member's, so that the rest can be fetched.
    fn can_reach(&self, end: WalEnd, best: WalEnd) -> bool {
        end == best
            || self.state.members.values().any(|member| {
                self.can_send(member, best)
                    && self
                        .peers
                        .get(&member.id.node)
                        .is_some_and(|peer| is_in_history(end, best.timeline, &peer.status.timelines))
            })
    }

    /// Whether others can fetch the WAL up to `end` from this member.
    fn can_send(&self, member: &Member, end: WalEnd) -> bool {
        self.end(member) == Some(end) && !self.ports.is_blocked(member.id.node)
    }

    fn replayed(&self, node: NodeId) -> Lsn {
        self.peers.get(&node).map_or(Lsn(0), |peer| peer.status.replayed)
    }

    pub(crate) fn has_slot_copies(&self, node: NodeId) -> bool {
        self.peers
            .get(&node)
            .is_some_and(|peer| peer.status.has_slot_copies)
    }

    /// Whether no member that a failover could choose now could continue all logical slots.
    pub(crate) fn would_lose_slots(&self) -> bool {
        !self.state.members.values().any(|member| {
            let node = member.id.node;
            let is_candidate = self.state.primary() != Some(node) && self.state.is_electable(member);
            is_candidate && self.is_fresh(node) && self.has_slot_copies(node)
        })
    }

    /// Whether a member is in another region than the last primary, and so far from its clients.
    fn is_in_other_region(&self, member: &Member) -> bool {
        let last = self.state.history.last();
        last.and_then(|row| self.state.members.get(&row.node))
            .is_some_and(|old| !old.region.is_empty() && old.region != member.region)
    }

    fn may_be_primary(&self, member: &Member, wanted: Option<NodeId>) -> bool {
        let node = member.id.node;
        self.state.is_electable(member)
            || (member.data_voter() && wanted == Some(node) && !self.state.is_delayed(node))
    }

    /// Under `async`, a standby must not be known to lag by more than the limit, even after fetching from others.
    fn lag_allowed(&self, end: WalEnd, best: WalEnd) -> bool {
        let unsafe_rule = self
            .state
            .coverage
            .iter()
            .any(|rule| rule.is_async() && !self.primary_ended(rule));
        if !unsafe_rule {
            return true;
        }
        let known = self.known_end();
        let reached = end.max(best);
        if known.timeline < reached.timeline {
            return true;
        }
        // It has nothing of a later timeline, so all WAL written there counts as lag.
        let later = self
            .state
            .history
            .iter()
            .filter(|row| row.timeline > reached.timeline)
            .map(|row| row.start)
            .min();
        let common = later.map_or(reached.lsn, |fork| fork.min(reached.lsn));
        known.lsn.bytes_since(common) <= self.state.settings.maximum_lag
    }

    /// Waits for live members that are about to report, since they may be better candidates. `wants_any`: a switchover
    /// would otherwise end with the same primary.
    fn check_grace_period(
        &self,
        wanted: Option<NodeId>,
        needless: Option<NodeId>,
        wants_any: bool,
    ) -> Result<(), Obstacle> {
        let heartbeat = self.state.settings.heartbeat_interval;
        let grace_end = |node: NodeId| {
            let beats = if wants_any || wanted == Some(node) { 40 } else { 4 };
            self.since.saturating_add(Millis(heartbeat.0 * beats))
        };
        self.state
            .members
            .values()
            .filter(|member| {
                (member.data_voter() || self.may_be_ahead(member))
                    && self.is_fresh(member.id.node)
                    && !self.refuses(member.id.node)
                    && !self.is_out_of_order(member.id.node)
                    && (wanted.is_some() || !self.is_silent_primary(member.id.node))
                    && needless != Some(member.id.node)
                    && self.report(member.id.node).is_none()
            })
            .map(|member| grace_end(member.id.node))
            .filter(|until| *until > self.now)
            .max()
            .map_or(Ok(()), |until| Err(Obstacle::Grace { until }))
    }

    /// Whether a learner is a relay that may have more WAL than the voters. Without its report it would need a rewind.
    fn may_be_ahead(&self, member: &Member) -> bool {
        matches!(self.state.primary_state, PrimaryState::Vacant { clean: None, .. })
            && self.state.relay_of(&member.region) == Some(member.id.node)
    }

    /// The old primary of a switchover, if the choice of `chosen` need not wait for its restart. A reporting member has
    /// all its WAL, and commits will wait for as many standbys without it as with it.
    fn needless_report(&self, chosen: NodeId) -> Option<NodeId> {
        let PrimaryState::Vacant { clean, wanted } = self.state.primary_state else {
            return None;
        };
        let (stopped, old) = (clean?, self.state.coverage.last()?.primary);
        let drained = self
            .state
            .members
            .values()
            .any(|member| self.drained(member, stopped));
        let mut with_old = self.present();
        with_old.insert(old);
        let required = sync_set::desired(self.state, chosen, &with_old).required;
        (drained && wanted != Some(old) && self.first_rule(chosen).required == required).then_some(old)
    }

    /// The members that have reported, and so are known to be alive, unless they are stalled.
    fn present(&self) -> BTreeSet<NodeId> {
        self.state
            .members
            .values()
            .filter(|member| self.end(member).is_some() && self.is_fresh(member.id.node))
            .map(|member| member.id.node)
            .filter(|node| !self.has_stalled_process(*node))
            .collect()
    }

    /// The chosen node's first sync rule.
    pub(crate) fn first_rule(&self, node: NodeId) -> SyncRule {
        sync_set::desired(self.state, node, &self.present())
    }

    /// Checks, by the last statuses, that a failover could finish. Otherwise deposing the primary would only do harm.
    pub(crate) fn could_fail_over(&self, without: NodeId) -> Result<(), String> {
        let present = |node: NodeId| node != without && self.is_fresh(node);
        let votes = self
            .state
            .voters()
            .filter(|member| present(member.id.node))
            .count();
        if votes < self.state.majority() {
            return Err(self.describe_missing_majority(without, votes));
        }
        let data = |node: NodeId| {
            present(node)
                && self
                    .peers
                    .get(&node)
                    .is_some_and(|peer| peer.status.end.is_some())
        };
        for rule in &self.state.coverage {
            if !rule.covered_by(data, data(rule.primary)) {
                return Err(format!(
                    "acknowledged commits may be on unreachable members: at least {} of {} must be reachable",
                    rule.standbys.len() + 1 - rule.required as usize,
                    member_names(self.state, &rule.standbys)
                ));
            }
        }
        if !self
            .state
            .members
            .values()
            .any(|member| self.state.is_electable(member) && data(member.id.node))
        {
            return Err("no reachable member is eligible to become primary".to_owned());
        }
        let reaches_floor = self
            .peers
            .iter()
            .filter(|(node, _)| data(**node))
            .any(|(_, peer)| peer.status.end >= Some(self.state.floor));
        if !reaches_floor {
            return Err(Obstacle::BelowFloor.describe(self.state));
        }
        Ok(())
    }

    /// Why the `votes` voters that respond cannot replace `primary`. A forced promotion is advised only if the group has
    /// no majority with its primary either: beside a working primary it would start a second one.
    fn describe_missing_majority(&self, primary: NodeId, votes: usize) -> String {
        let voters: Vec<NodeId> = self.state.voters().map(|member| member.id.node).collect();
        if voters.len() == 2 {
            return "a group of two voters has no majority without its primary: add a witness or a third member, or, if \
                    the primary does not come back, call ha.promote(force => true) on the standby"
                .to_owned();
        }
        let votes = votes + usize::from(self.is_fresh(primary) && !self.refuses(primary));
        if votes < self.state.majority() {
            return format!(
                "a majority is not reachable ({votes} of {} voters): bring the others back. Only if they are stopped \
                 for good, call ha.promote(force => true) on the member that should become primary; that can lose commits",
                voters.len()
            );
        }
        let absent: Vec<NodeId> = voters.into_iter().filter(|node| !self.is_fresh(*node)).collect();
        format!(
            "no majority would be left without the primary: bring back or replace {}",
            member_names(self.state, &absent)
        )
    }

    /// Every member's eligibility, with the reason.
    pub(crate) fn explain(&self) -> Vec<Explanation> {
        let primary = self.state.primary();
        let known = self.known_end();
        self.state
            .members
            .values()
            .map(|member| {
                let node = member.id.node;
                let end = self.peers.get(&node).and_then(|peer| peer.status.end);
                let eligibility = self.eligibility(member, primary);
                let effects = Effects {
                    loses_slots: eligibility.is_ok() && !self.has_slot_copies(node),
                    ..self.commits_under(member)
                };
                Explanation {
                    node,
                    eligible: eligibility.is_ok(),
                    obstacle: eligibility.as_ref().err().map(|(obstacle, _)| *obstacle),
                    preference: self.preference(member),
                    reason: eligibility.unwrap_or_else(|(_, why)| why) + &describe_commits(&effects),
                    effects,
                    timeline: end.map(|end| end.timeline),
                    flush: end.map(|end| end.lsn),
                    bytes_behind: end.map(|end| known.lsn.bytes_since(end.lsn)),
                    priority: member.priority,
                }
            })
            .collect()
    }

    /// How the sync settings would stop or weaken a standby's commits.
    fn commits_under(&self, member: &Member) -> Effects {
        let (node, primary) = (member.id.node, self.state.primary());
        if member.kind == MemberKind::Witness || primary == Some(node) || !self.is_fresh(node) {
            return Effects::default();
        }
        let after_switchover = self.shortfall_after_switchover(node);
        let after_failover = self.shortfall_under(node, primary);
        Effects {
            after_failover: after_failover.filter(|shortfall| shortfall.stops && after_switchover.is_none()),
            after_switchover,
            loses_slots: false,
        }
    }

    /// Describes an obstacle for users, with advice if waiting will not help.
    pub(crate) fn describe(&self, obstacle: &Obstacle) -> String {
        if let (Obstacle::NotCovered { .. } | Obstacle::BelowFloor, Some(restored)) =
            (obstacle, Restored::unconfirmed(self.state))
        {
            return format!(
                "the restored data are only on {}; if that member does not return, run \"pg_ha restore --group --force\" \
                 on another",
                member_names(self.state, &[restored.node])
            );
        }
        let description = obstacle.describe(self.state);
        let Obstacle::NotCovered { missing } = obstacle else {
            return description;
        };
        // The member has reported, but has lost WAL that it once had.
        let has_lost = |node: &&NodeId| {
            self.report(**node).is_some_and(|report| report.end.is_none())
                && self
                    .peers
                    .get(node)
                    .is_some_and(|peer| peer.status.condition != Condition::Recovering)
        };
        let lost: Vec<NodeId> = missing.iter().filter(has_lost).copied().collect();
        if lost.is_empty() {
            return description;
        }
        format!(
            "{description}. The WAL position of {} is not reliable: if no other member returns, call \
             ha.promote(force => true) on the member that should become primary",
            member_names(self.state, &lost)
        )
    }

    fn eligibility(
        &self,
        member: &Member,
        primary: Option<NodeId>,
    ) -> Result<String, (Ineligibility, String)> {
        let node = member.id.node;
        let because = |obstacle: Ineligibility, why: &str| Err((obstacle, why.to_owned()));
        if member.kind == MemberKind::Witness {
            return because(Ineligibility::NoStandby, "it is a witness and has no data");
        }
        if primary == Some(node) {
            return because(Ineligibility::NoStandby, "it is the primary");
        }
        if self.state.is_remote(node) {
            return because(
                Ineligibility::Remote,
                "it is outside the primary's region, and failover_scope is region",
            );
        }
        if self.state.is_reporting(node) {
            return because(Ineligibility::Reporting, "it is a reporting standby");
        }
        if !member.data_voter() {
            return because(Ineligibility::NoVote, "it has no vote yet");
        }
        if member.priority == 0 {
            return because(Ineligibility::Excluded, "its priority is 0");
        }
        if member.nofailover {
            return because(Ineligibility::Excluded, "its tag nofailover is set");
        }
        if self.state.is_delayed(node) {
            return because(Ineligibility::Delayed, "it is a delayed standby");
        }
        if !self.is_fresh(node) {
            return because(
                Ineligibility::Silent,
                "it has not responded within lease_duration",
            );
        }
        if let Some(handicap) = self
            .handicap(node)
            .filter(|_| self.impairments.contains_key(&node) || self.any_advances())
        {
            return Err((Ineligibility::Impaired, handicap));
        }
        let status = self.peers.get(&node).map(|peer| &peer.status);
        let Some(end) = status.and_then(|status| status.end) else {
            return because(
                Ineligibility::NotReady,
                match status.map(|status| status.condition) {
                    Some(Condition::Attached | Condition::WrongUpstream | Condition::Detached) => {
                        "its data was restored or re-cloned, and it has not caught up with the primary since"
                    }
                    Some(Condition::Diverged) => "it must be re-cloned",
                    _ => "its server has not reached a consistent state",
                },
            );
        };
        if !self.lag_allowed(end, end) {
            return because(Ineligibility::Lag, "its lag exceeds maximum_lag_on_failover");
        }
        if self.state.paused {
            return because(Ineligibility::Paused, marker::PAUSED);
        }
        match primary {
            Some(primary) => self.could_fail_over(primary),
            None => self.check_coverage().map_err(|obstacle| self.describe(&obstacle)),
        }
        .and_then(|()| self.can_record_failover(primary))
        .map_err(|why| (Ineligibility::TooFewMembers, why))?;
        let slots = if self.has_slot_copies(node) {
            ""
        } else {
            WITHOUT_SLOTS
        };
        let damage = if self.damaged.contains(&node) {
            COMES_LAST
        } else {
            ""
        };
        Ok(format!("it could become primary{slots}{damage}"))
    }
}

/// The end of a standby's reason.
fn describe_commits(effects: &Effects) -> String {
    match (&effects.after_switchover, &effects.after_failover) {
        (Some(shortfall), _) => format!("{AFTER_ANY_CHANGE}{}", shortfall.text),
        (None, Some(shortfall)) => format!("{AFTER_FAILOVER}{}", shortfall.text),
        (None, None) => String::new(),
    }
}

pub(crate) fn member_names(state: &GroupState, nodes: &[NodeId]) -> String {
    let name = |node: &NodeId| {
        state
            .members
            .get(node)
            .map_or_else(|| node.to_string(), |member| format!("\"{}\"", member.name))
    };
    let names: Vec<String> = nodes.iter().map(name).collect();
    if names.is_empty() {
        "the old primary".to_owned()
    } else {
        names.join(", ")
    }
}

impl Obstacle {
    /// The message for users.
    pub fn describe(&self, state: &GroupState) -> String {
        match self {
            Obstacle::NotCovered { missing } => format!(
                "acknowledged commits may be on members that have not reported: {}",
                member_names(state, missing)
            ),
            Obstacle::BelowFloor => {
                "no reporting member has all commits that were acknowledged under an earlier sync policy"
                    .to_owned()
            }
            Obstacle::NoMajority => "a majority of the voters has not reported yet".to_owned(),
            Obstacle::Lease { .. } => "the old primary's lease may not have expired".to_owned(),
            Obstacle::Grace { .. } => "waiting for reports from reachable members".to_owned(),
            Obstacle::NoneEligible => "no reporting member is eligible to become primary".to_owned(),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
