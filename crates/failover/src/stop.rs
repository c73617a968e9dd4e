//! The planned stop: this member takes its turn, hands over what it does for the group, and lets the routers finish.
//!
//! Each step has a time limit, after which the stop goes on without it. This task also takes the turn for a
//! [restart](crate::restart), and ends every turn.

pub mod protocol;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use pg_ha_model::group::{GroupState, Turn};
use pg_ha_model::{Millis, NodeId, PgTimestamp};

use crate::candidate::Explanation;
use crate::candidate::member_names;
use crate::event::Action;
use crate::message::ServerRole;
use crate::outbox::Outbox;
use crate::regions::switch::begin_switchover;
use crate::restart::{self, can_spare};
use crate::switchover::{SwitchoverStart, successors, switchover_start};
use crate::sync_set::desired;
use crate::turn;
use crate::view::MemberView;
use protocol::{StopRequest, StopStage};

/// How long the group may take to record a free turn, or to end a change of primary. It may need an election first.
const DECISION_TIMEOUT: Millis = Millis(10_000);
/// How long a member that waits for its turn goes on waiting after the majority has fallen silent.
const MAJORITY_GRACE: Millis = Millis(5_000);
/// How long the primary may take to change its sync set.
const SYNC_SET_TIMEOUT: Millis = Millis(5_000);
/// How long a switchover may take until its shutdown: the copies of slots, the checkpoint and the target's replay.
const SWITCHOVER_TIMEOUT: Millis = Millis(130_000);

/// The steps of a stop, in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum StopStep {
    /// A controller that has just started hears from the other members.
    Contact,
    /// The member waits for its turn.
    Turn,
    /// A change of primary that is under way ends.
    Primary,
    /// A standby leaves the sync set.
    SyncSet,
    /// Raft gets another leader.
    Leadership,
    /// The primary switches over, which shuts it down.
    Switchover,
    /// The driver drains the routers, and then shuts the server down.
    Drain,
}

impl StopStep {
    const fn next(self) -> StopStep {
        match self {
            StopStep::Contact => StopStep::Turn,
            StopStep::Turn => StopStep::Primary,
            StopStep::Primary => StopStep::SyncSet,
            StopStep::SyncSet => StopStep::Leadership,
            StopStep::Leadership => StopStep::Switchover,
            StopStep::Switchover | StopStep::Drain => StopStep::Drain,
        }
    }
}

/// What a step has come to.
enum Outcome {
    Done,
    /// It goes on, with this activity.
    Pending(String),
    /// It is left out, with this warning.
    Skipped(String),
}

/// This member's stop.
#[derive(Debug)]
pub struct PlannedStop {
    /// The present step.
    pub step: StopStep,
    /// What the member does or waits for.
    pub activity: String,
    /// The steps that were left out, and why.
    pub warnings: Vec<String>,
    pub(crate) request: StopRequest,
    requested_at: PgTimestamp,
    /// When the step began.
    since: Millis,
    /// When it last waited for another member's turn.
    queued_at: Option<Millis>,
    /// When it first proposed its switchover, and whether that was in the log.
    proposed_at: Option<Millis>,
    has_switchover_begun: bool,
}

impl PlannedStop {
    pub(crate) fn new(view: &MemberView, request: StopRequest) -> PlannedStop {
        PlannedStop {
            step: StopStep::Contact,
            activity: String::new(),
            warnings: Vec::new(),
            request,
            requested_at: view.wall,
            since: view.now,
            queued_at: None,
            proposed_at: None,
            has_switchover_begun: false,
        }
    }

    /// What the other members are to know.
    pub fn stage(&self) -> StopStage {
        if self.step > StopStep::Primary {
            StopStage::Leaving
        } else {
            StopStage::Waiting
        }
    }

    /// Ends the present step, or goes on with it. The next one sees the view that follows from it.
    pub(crate) fn advance(&mut self, view: &MemberView, outbox: &mut Outbox) {
        let Some(state) = &view.state else {
            self.step = StopStep::Drain;
            return;
        };
        let waited = view.now.since(self.since);
        let outcome = match self.step {
            StopStep::Contact => make_contact(view, state),
            StopStep::Turn => self.take_turn(view, state, outbox),
            StopStep::Primary => await_primary(view, state, waited),
            StopStep::SyncSet => leave_sync_set(view, state, waited),
            StopStep::Leadership => hand_over_leadership(view, waited, outbox),
            StopStep::Switchover => self.switch_over(view, state, outbox),
            StopStep::Drain => Outcome::Pending("waiting for the routers' transactions".to_owned()),
        };
        match outcome {
            Outcome::Pending(activity) => {
                self.activity = activity;
                return;
            }
            Outcome::Skipped(warning) => {
                outbox.push(Action::Log(warning.clone()));
                self.warnings.push(warning);
            }
            Outcome::Done => {}
        }
        self.step = self.step.next();
        self.since = view.now;
    }

    fn take_turn(&mut self, view: &MemberView, state: &GroupState, outbox: &mut Outbox) -> Outcome {
        let skipped = |why: &str| Outcome::Skipped(format!("stopping without a turn: {why}"));
        let own = Turn {
            node: view.me,
            requested_at: self.requested_at,
            timeout: match self.request.turn_ms {
                0 => Turn::DEFAULT_TIMEOUT,
                timeout => Millis(timeout),
            },
        };
        let is_taken = view.turn.is_some_and(|(turn, _)| turn == own);
        if is_taken || !turn::prepares_stops(view, state) || is_bystander(view, state) {
            return Outcome::Done;
        }
        if self.request.wait_ms == 0 {
            // Only a turn makes the group wait for its primary, so that one takes a free turn for the sake of its slots.
            let is_free = turn::current(view, state).is_none();
            let has_time = view.now.since(self.since) < DECISION_TIMEOUT && turn::majority_stays(view, state);
            if !(is_free && has_time && would_lose_slots(view, state)) {
                return Outcome::Done;
            }
            outbox.propose(view, turn::replace(state, Some(own)));
            return Outcome::Pending(
                "taking the group's turn, since no standby has all logical slots".to_owned(),
            );
        }
        if view.now.since(self.since).0 >= self.request.wait_ms {
            return skipped("the wait for it has taken too long");
        }
        if turn::present_voters(view, state).count() < state.majority() {
            return match self.queued_at {
                Some(at) if view.now.since(at) < MAJORITY_GRACE => Outcome::Pending(self.activity.clone()),
                _ => skipped("a majority of the members does not respond"),
            };
        }
        if let Some(activity) = turn::obstacle(view, state) {
            self.queued_at = Some(view.now);
            return Outcome::Pending(activity);
        }
        if view.now.since(self.queued_at.unwrap_or(self.since)) >= DECISION_TIMEOUT {
            return skipped("the group has not recorded it in time");
        }
        outbox.propose(view, turn::replace(state, Some(own)));
        Outcome::Pending("taking the group's turn".to_owned())
    }

    fn switch_over(&mut self, view: &MemberView, state: &GroupState, outbox: &mut Outbox) -> Outcome {
        let skipped = |why: &str| Outcome::Skipped(format!("stopping without a switchover: {why}"));
        if state.confirmed() != Some(view.me) || !turn::prepares_stops(view, state) {
            return Outcome::Done;
        }
        let waited = view.now.since(self.since);
        let pending = Outcome::Pending("switching over".to_owned());
        if view.server.role == ServerRole::Stopping {
            return pending;
        }
        if !turn::majority_stays(view, state) {
            return skipped("the members that stay have no majority");
        }
        if waited >= SWITCHOVER_TIMEOUT {
            return skipped("it has taken too long");
        }
        if state.switchover.is_some() {
            self.has_switchover_begun = true;
            return pending;
        }
        if self.has_switchover_begun {
            return skipped("it was canceled");
        }
        match switchover_start(view, None, waited) {
            SwitchoverStart::NoTarget(why) => skipped(&why),
            SwitchoverStart::Later => Outcome::Pending("waiting for a standby that can take over".to_owned()),
            SwitchoverStart::NoSlotCopies(why) if turn::is_held_by(view, state, view.me) => {
                skipped(&format!(
                    "{why}. The group waits for this member until its turn ends, and accepts no writes meanwhile"
                ))
            }
            start @ (SwitchoverStart::Now | SwitchoverStart::NoSlotCopies(_)) => {
                // Without a turn, the failover after a plain shutdown would lose the slots too.
                if let SwitchoverStart::NoSlotCopies(why) = start
                    && self.proposed_at.is_none()
                {
                    let warning = format!("switching over although {why}");
                    outbox.push(Action::Log(warning.clone()));
                    self.warnings.push(warning);
                }
                if view.now.since(*self.proposed_at.get_or_insert(view.now)) >= DECISION_TIMEOUT {
                    return skipped("the group has not begun it in time");
                }
                outbox.propose(view, begin_switchover(state, None));
                pending
            }
        }
    }
}

/// Whether this is a reporting standby that has given up its vote. Nothing depends on it.
fn is_bystander(view: &MemberView, state: &GroupState) -> bool {
    state.is_reporting(view.me) && state.voters().all(|member| member.id.node != view.me)
}

fn make_contact(view: &MemberView, state: &GroupState) -> Outcome {
    let has_heard_all = state.members.keys().all(|node| view.peers.contains_key(node));
    if has_heard_all || view.now.since(view.started) >= view.lease() {
        return Outcome::Done;
    }
    Outcome::Pending("waiting for news from the other members".to_owned())
}

/// The change may need this member's vote or its WAL. One that is stuck is not waited for.
fn await_primary(view: &MemberView, state: &GroupState, waited: Millis) -> Outcome {
    let is_changing = match state.confirmed() {
        Some(primary) => state.switchover.is_some() && primary != view.me,
        None => view.now.since(view.since) < DECISION_TIMEOUT,
    };
    let has_majority = turn::present_voters(view, state).count() >= state.majority();
    if is_changing && has_majority && turn::prepares_stops(view, state) && waited < DECISION_TIMEOUT {
        return Outcome::Pending("waiting for the group's new primary".to_owned());
    }
    Outcome::Done
}

fn leave_sync_set(view: &MemberView, state: &GroupState, waited: Millis) -> Outcome {
    let primary = state
        .confirmed()
        .filter(|node| *node != view.me && view.is_up(*node));
    let Some(primary) = primary.filter(|_| state.is_in_sync_rule(view.me)) else {
        return Outcome::Done;
    };
    let leaving = turn::leaving_sync_set(view, state);
    let members = state.members.keys().copied();
    let staying: BTreeSet<NodeId> = members
        .filter(|node| !leaving.contains(node) && keeps_up(view, *node))
        .collect();
    if !leaving.contains(&view.me) || desired(state, primary, &staying).standbys.contains(&view.me) {
        Outcome::Done
    } else if waited >= SYNC_SET_TIMEOUT {
        Outcome::Skipped("stopping although the primary has not finished changing its sync set".to_owned())
    } else {
        Outcome::Pending("leaving the sync set".to_owned())
    }
}

fn hand_over_leadership(view: &MemberView, waited: Millis, outbox: &mut Outbox) -> Outcome {
    let Some(node) = restart::next_leader(view, waited) else {
        return Outcome::Done;
    };
    outbox.push(Action::TransferLeadership(node));
    Outcome::Pending("handing over the Raft leadership".to_owned())
}

/// Whether a standby streams, and neither stalls nor lags.
fn keeps_up(view: &MemberView, node: NodeId) -> bool {
    let streams = view.peers.get(&node).is_some_and(|peer| peer.status.streams);
    streams && view.is_up(node) && view.stall(node).is_none() && !view.lags(node)
}

/// Takes the turn for this member's step of a restart, and ends a turn that is over.
pub(crate) fn maintain_turn(view: &MemberView, state: &GroupState, outbox: &mut Outbox) {
    let current = turn::current(view, state);
    let is_own = current.is_some_and(|turn| turn.node == view.me);
    let is_stopping = view.stops.contains_key(&view.me) || view.server.role == ServerRole::Stopping;
    if is_stopping {
        return;
    }
    if let Some(requested_at) = restart::wants_turn(view, state).filter(|_| current.is_none()) {
        let turn = Turn {
            node: view.me,
            requested_at,
            timeout: Turn::DEFAULT_TIMEOUT,
        };
        return outbox.propose(view, turn::replace(state, Some(turn)));
    }
    let is_restarting = view.restart.is_some_and(|step| step.node == view.me);
    let has_returned =
        is_own && !is_restarting && restart::is_back(view, state) && has_caught_up(view, state);
    if has_returned || current.is_none() && view.turn.is_some() {
        outbox.propose(view, turn::replace(state, None));
    }
}

/// Whether a standby has the WAL that it has missed. Commits will wait for it when the next member leaves.
fn has_caught_up(view: &MemberView, state: &GroupState) -> bool {
    if view.server.role != ServerRole::Standby || state.is_delayed(view.me) {
        return true;
    }
    let missed = view.first_primary_end;
    missed.is_some_and(|end| view.server.replayed >= end.lsn) && !view.lags(view.me)
}

/// Why a planned stop of this member could hold writes up. None: it could not.
pub fn why_needed(view: &MemberView) -> Option<String> {
    let state = view.state.as_ref().filter(|state| !is_bystander(view, state))?;
    let other_turn =
        turn::current(view, state).filter(|turn| turn.node != view.me && turn::prepares_stops(view, state));
    if let Some(turn) = other_turn {
        // That member may never return, as after a bad upgrade.
        let voters = state.voters().map(|member| member.id.node);
        let staying = voters.filter(|node| ![view.me, turn.node].contains(node) && view.is_up(*node));
        return (staying.count() < state.majority())
            .then(|| format!("{} has the group's turn", member_names(state, &[turn.node])));
    }
    if let Err(why) = can_spare(view, view.me, false) {
        return Some(why);
    }
    let primary = state.confirmed()?;
    let others = state.members.values().filter(|member| member.data_voter());
    let (fit, behind): (Vec<NodeId>, Vec<NodeId>) = others
        .map(|member| member.id.node)
        .filter(|node| ![view.me, primary].contains(node) && !state.is_delayed(*node))
        .partition(|node| keeps_up(view, *node));
    // One of them takes over from a primary.
    let needed = state.settings.sync_count as usize + usize::from(primary == view.me);
    if !behind.is_empty() && fit.len() < needed && view.server.role != ServerRole::Absent {
        return Some(format!(
            "{} does not keep up with the primary",
            member_names(state, &behind)
        ));
    }
    if primary != view.me || fit.is_empty() || state.voters().count() < 3 {
        return None;
    }
    if state.paused {
        return Some("it is the primary, and automatic failover is paused".to_owned());
    }
    if successors(&view.failover_view()?, None).is_empty() {
        return Some("it is the primary, and no standby can take over".to_owned());
    }
    would_lose_slots(view, state)
        .then(|| "it is the primary, and no standby could continue its logical slots".to_owned())
}

/// Adds to the row of an absent primary that the group waits for it, if it does so for the sake of its slots.
pub fn explain_wait(view: &MemberView, rows: &mut [Explanation]) {
    let Some(state) = &view.state else { return };
    for row in rows {
        let is_absent_primary =
            state.confirmed() == Some(row.node) && row.node != view.me && !view.is_up(row.node);
        if is_absent_primary && turn::waits_for_slots(view, state, row.node) {
            row.reason.push_str(
                ", and has stopped as planned. The group waits until it is back or its turn ends, because no standby \
                 could continue its logical slots",
            );
        }
    }
}

/// Whether this member is the primary, and has successors of which none could continue all logical slots.
fn would_lose_slots(view: &MemberView, state: &GroupState) -> bool {
    let Some(failover) = view
        .failover_view()
        .filter(|_| state.confirmed() == Some(view.me))
    else {
        return false;
    };
    let successors = successors(&failover, None);
    !successors.is_empty() && !successors.iter().any(|node| failover.has_slot_copies(*node))
}
