//! Pending requests: the step that proposes a request's command, repeats it, and answers its session.

use pg_ha_consensus::ConsensusError;
use pg_ha_model::group::{Command, GroupState};
use pg_ha_model::{Epoch, Millis, NodeId};

use super::force::{self, NewGeneration};
use super::goal::{Goal, Plan, reached};
use super::plan;
use super::reply::{Reply, RequestError, command_error, describe_shortfall, no_member, refused};
use crate::health::PrimaryHealth;
use crate::member::MemberLoop;
use crate::regions::switch::why_switch_failed;
use crate::switchover::{SwitchoverStart, successors, switchover_start, why_switchover_failed};
use crate::sync_set::shortfall;
use crate::takeover::TakeoverProgress;
use crate::view::MemberView;

/// How long a proposal is retried; the session waits no longer than that.
const REQUEST_TIMEOUT: Millis = Millis(60_000);
/// The same for a switchover that has begun.
const SWITCHOVER_TIMEOUT: Millis = Millis(180_000);
/// How long a switchover waits for the group to have a Raft leader.
const ELECTION_TIMEOUT: Millis = Millis(10_000);
/// Between two attempts to propose: a proposal may be lost, or the group may have no leader.
const PROPOSAL_INTERVAL: Millis = Millis(500);
/// The most proposals of a switchover that is not seen to begin: it may have been canceled at once.
const MAX_PROPOSALS: u32 = 4;
/// A switchover that is not in the log this long after its last proposal counts as canceled.
const CANCELED_AFTER: Millis = Millis(2_000);

/// The driver's name for a request. No two pending ones have the same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestId(pub usize);

/// What a driver must do for a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Progress {
    /// Answer its session.
    Finished(RequestId, Result<Reply, RequestError>),
    /// Replace this member's log with that of a new generation, and start a loop on it. Then submit
    /// [`NewGeneration::plan`] under the same id, or answer with the error.
    StartGeneration(RequestId, Box<NewGeneration>),
}

/// The requests that wait for the group. They outlast the loop of an incarnation, which some of them end.
#[derive(Debug, Default)]
pub struct Requests {
    pending: Vec<(RequestId, Pending)>,
    /// The forced promotion that has not started its generation yet.
    forcing: Option<RequestId>,
    /// When it released a site that was waiting after its start, until it is clear whether that needs force.
    released_at: Option<Millis>,
}

/// A request that waits for its goal.
#[derive(Debug)]
pub(super) struct Pending {
    /// None: it is under way already.
    command: Option<Command>,
    goal: Goal,
    since: Millis,
    proposed_at: Option<Millis>,
    proposals: u32,
    /// When this member last knew no Raft leader.
    leaderless_at: Millis,
    /// The requested switchover was seen to begin.
    begun: bool,
    /// It was seen to get past the votes of a switch of regions, if it needs one.
    widened: bool,
}

/// What the step of a request reads.
#[derive(Clone, Copy)]
pub(super) struct Situation<'a> {
    pub(super) now: Millis,
    pub(super) state: &'a GroupState,
    pub(super) view: &'a MemberView,
    pub(super) has_leader: bool,
    /// The server is about to stop, and the session with it.
    pub(super) is_stopping: bool,
    /// The session still waits.
    pub(super) is_awaited: bool,
}

/// The next step of a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Wait,
    Propose(Command),
    Finish(Result<Reply, RequestError>),
    /// Its session is gone. The command withdraws what the request has begun.
    Abandon(Option<Command>),
}

impl Requests {
    /// Begins to carry out a plan. Returns the reply if that takes nothing.
    pub fn submit(
        &mut self,
        now: Millis,
        member: &mut MemberLoop,
        id: RequestId,
        plan: Plan,
    ) -> Option<Reply> {
        debug_assert!(self.forcing != Some(id) && self.pending.iter().all(|(other, _)| *other != id));
        let (command, goal) = match plan {
            Plan::Done(reply) => return Some(reply),
            Plan::Propose(command, goal) => (Some(command), goal),
            Plan::Await(goal) => (None, goal),
            Plan::Force => {
                if member.view().awaits_other_region() {
                    member.rules_mut().release_site();
                    self.released_at = Some(now);
                } else {
                    member.rules_mut().begin_takeover();
                }
                self.forcing = Some(id);
                return None;
            }
        };
        if matches!(goal, Goal::Returned { after: Some(_), .. }) {
            member.order_return();
            member.hurry(now);
        }
        self.pending.push((id, Pending::new(now, command, goal)));
        None
    }

    /// Whether no request is pending.
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty() && self.forcing.is_none()
    }

    /// Whether a forced promotion of this member has been requested, and has not started its generation yet.
    pub fn is_forcing(&self) -> bool {
        self.forcing.is_some()
    }

    /// The requests that wait for a change of primary.
    pub fn awaiting_new_primary(&self) -> impl Iterator<Item = RequestId> {
        let pending = self.pending.iter();
        pending.filter_map(|(id, pending)| matches!(pending.goal, Goal::NewEpoch { .. }).then_some(*id))
    }

    /// Steps each request. It stops early at a proposal that leaves the loop with a pending write: call it again after
    /// that. `is_awaited` says whether a request's session still waits.
    pub fn step(
        &mut self,
        now: Millis,
        member: &mut MemberLoop,
        is_stopping: bool,
        is_awaited: impl Fn(RequestId) -> bool,
    ) -> Vec<Progress> {
        if let (Some(id), Some(since)) = (self.forcing, self.released_at)
            && let Some(plan) = step_release(member, now.since(since), is_awaited(id)).transpose()
        {
            (self.forcing, self.released_at) = (None, None);
            if let Some(outcome) = plan.map(|plan| self.submit(now, member, id, plan)).transpose() {
                return vec![Progress::Finished(id, outcome)];
            }
        }
        if let Some(id) = self.forcing.filter(|_| self.released_at.is_none()) {
            member.hurry(now);
            if let Some(progress) = step_claim(member, id, is_awaited(id)) {
                self.forcing = None;
                member.rules_mut().end_takeover();
                return vec![progress];
            }
        }
        let mut finished = Vec::new();
        self.pending.retain_mut(|(id, pending)| {
            let Some(state) = member.state().filter(|_| member.pending_write().is_none()) else {
                return true;
            };
            let step = pending.step(Situation {
                now,
                state,
                view: member.view(),
                has_leader: member.consensus().leader().is_some(),
                is_stopping,
                is_awaited: is_awaited(*id),
            });
            let Some(outcome) = pending.perform(now, member, step) else {
                return true;
            };
            finished.push(Progress::Finished(*id, outcome));
            false
        });
        finished
    }
}

/// How a forced promotion goes on after it has released its site. None: that is not clear yet. A site that has a primary
/// stays in its generation, so that a takeover which it has missed still supersedes it.
fn step_release(member: &MemberLoop, waited: Millis, is_awaited: bool) -> Result<Option<Plan>, RequestError> {
    let (state, view) = (member.state().ok_or_else(no_member)?, member.view());
    if !is_awaited {
        return Err(RequestError::new("57014", "the session stopped waiting"));
    }
    // For a lease after the release, the primary counts as working without having shown it.
    let works = view.fence.opened.is_some()
        || waited > view.lease() && view.primary_health() == PrimaryHealth::Writing;
    match (
        state.confirmed().filter(|_| works && !view.removed),
        member.rules().takeover_plan().refusals.first(),
    ) {
        (Some(primary), _) if primary == view.me => {
            let text = format!(
                "node \"{}\" is primary in epoch {}, and no longer waits for another region. If one has taken over, all \
                 that is committed here from now on is lost",
                member.name(),
                state.epoch.number
            );
            Ok(Some(Plan::Done(with_shortfall(
                Reply::Message(text),
                view,
                Some(primary),
            ))))
        }
        (Some(_), _) => plan::switchover(state, Some(member.name())).map(Some),
        // A failover that has only just begun lacks reports for a moment.
        (None, None) => Ok((view.now.since(view.since) > view.lease()).then_some(Plan::Force)),
        (None, Some(refusal)) if force::is_about_primary(*refusal) && waited <= REQUEST_TIMEOUT => Ok(None),
        (None, Some(refusal)) => Err(force::takeover_error(*refusal, state)),
    }
}

/// Ends a forced promotion's claim once it has succeeded or failed.
fn step_claim(member: &MemberLoop, id: RequestId, is_awaited: bool) -> Option<Progress> {
    let ended = match (member.rules().takeover_progress(), member.state()) {
        _ if !is_awaited => Err(RequestError::new("57014", "the session stopped waiting")),
        (Some(TakeoverProgress::Waiting), Some(_)) => return None,
        (Some(TakeoverProgress::Refused(refusal)), Some(state)) => Err(force::takeover_error(refusal, state)),
        (Some(TakeoverProgress::Ready), Some(_)) => NewGeneration::of(member),
        _ => Err(refused("cannot promote this server now")
            .detail("Its membership has changed meanwhile.")
            .hint("See ha.status.")),
    };
    Some(match ended {
        Ok(generation) => Progress::StartGeneration(id, Box::new(generation)),
        Err(error) => Progress::Finished(id, Err(error)),
    })
}

impl Pending {
    pub(super) fn new(now: Millis, command: Option<Command>, goal: Goal) -> Pending {
        Pending {
            command,
            goal,
            since: now,
            proposed_at: None,
            proposals: 0,
            leaderless_at: Millis(0),
            begun: false,
            widened: false,
        }
    }

    /// Notes that Raft has taken the command, which may still be lost.
    pub(super) fn proposed(&mut self, now: Millis) {
        self.proposed_at = Some(now);
        self.proposals += 1;
    }

    /// Returns the outcome if the request has ended.
    fn perform(
        &mut self,
        now: Millis,
        member: &mut MemberLoop,
        step: Step,
    ) -> Option<Result<Reply, RequestError>> {
        match step {
            Step::Wait => None,
            Step::Finish(outcome) => Some(outcome),
            Step::Abandon(withdrawal) => {
                if let Some(command) = withdrawal {
                    member.propose(command);
                }
                Some(Err(RequestError::new(
                    "57014",
                    "the session stopped waiting for the group's decision",
                )))
            }
            Step::Propose(command) => match member.try_propose(&command) {
                Ok(()) => {
                    self.proposed(now);
                    None
                }
                Err(ConsensusError::Rejected(error)) => Some(Err(command_error(&error))),
                // No leader now: try again.
                Err(_) => None,
            },
        }
    }

    pub(super) fn step(&mut self, situation: Situation<'_>) -> Step {
        let Situation { now, state, .. } = situation;
        if let Goal::Strictness(value) = self.goal {
            let next = value.next_command(state);
            self.proposed_at.take_if(|_| next != self.command);
            self.command = next;
        }
        let switchover = self.command.as_ref().and_then(switchover_of);
        if let Some(reply) = reached(&self.goal, state) {
            let Some((_, target)) = switchover else {
                return Step::Finish(Ok(reply));
            };
            return Step::Finish(
                check_target(target, state)
                    .map(|()| with_shortfall(reply, situation.view, state.confirmed())),
            );
        }
        if let Some((epoch, target)) = switchover
            && let Err(error) = self.watch_switchover(situation, epoch, target)
        {
            return Step::Finish(Err(error));
        }
        if situation.is_stopping
            && let Some(reply) = self.last_reply(situation.view)
        {
            return Step::Finish(Ok(reply));
        }
        let is_unproposed_switchover = switchover.is_some() && self.proposed_at.is_none();
        let timeout = if self.begun {
            SWITCHOVER_TIMEOUT
        } else if is_unproposed_switchover && !situation.has_leader {
            ELECTION_TIMEOUT
        } else {
            REQUEST_TIMEOUT
        };
        if now.since(self.since) > timeout {
            return Step::Finish(Err(RequestError::new(
                "57014",
                "timed out waiting for the group's decision",
            )
            .detail("A majority of the members must be able to reach each other.")
            .hint("Check ha.status.")));
        }
        if let Some((_, target)) = switchover.filter(|_| is_unproposed_switchover) {
            match may_begin(situation.view, target, now.since(self.since)) {
                Ok(true) => {}
                Ok(false) => return Step::Wait,
                Err(error) => return Step::Finish(Err(error)),
            }
        }
        let Some(command) = &self.command else {
            return Step::Wait;
        };
        if !situation.is_awaited {
            // A client that has received an error does not expect the change to happen later.
            return Step::Abandon(match *command {
                Command::BeginRegionSwitch { epoch, .. } if self.proposed_at.is_some() && !self.widened => {
                    Some(Command::CancelSwitchover { epoch })
                }
                _ => None,
            });
        }
        // A proposal forwarded to a leader that has just failed is lost. A switchover must not begin twice.
        let may_repeat = switchover.is_none() || !self.begun && self.proposals < MAX_PROPOSALS;
        if self
            .proposed_at
            .is_none_or(|at| may_repeat && now.since(at) > PROPOSAL_INTERVAL)
        {
            Step::Propose(command.clone())
        } else {
            Step::Wait
        }
    }

    /// The answer to a session that ends with its server, if the request is the reason for that.
    fn last_reply(&self, view: &MemberView) -> Option<Reply> {
        if let Goal::NewEpoch { note, .. } = &self.goal
            && !note.is_empty()
        {
            return Some(Reply::Message(format!(
                "this server will restart as primary{note}"
            )));
        }
        let (_, target) = self
            .command
            .as_ref()
            .and_then(switchover_of)
            .filter(|_| self.begun)?;
        let reply = Reply::Message("the switchover has begun; this server will become a standby".to_owned());
        let successor = || successors(&view.failover_view()?, None).first().copied();
        Some(with_shortfall(reply, view, target.or_else(successor)))
    }

    /// Notes how far the switchover has come. Fails if the primary has declined it, or could not complete it.
    fn watch_switchover(
        &mut self,
        situation: Situation<'_>,
        epoch: Epoch,
        target: Option<NodeId>,
    ) -> Result<(), RequestError> {
        let Situation { now, state, view, .. } = situation;
        self.widened |= state.switchover.is_some();
        self.begun |= self.widened || state.switch_target().is_some();
        if !situation.has_leader {
            self.leaderless_at = now;
        }
        // A member that is cut off does not see a switchover that has begun.
        let is_declined = self.proposals >= MAX_PROPOSALS && now.since(self.leaderless_at) > CANCELED_AFTER;
        let is_canceled = self.proposed_at.is_some_and(|at| now.since(at) > CANCELED_AFTER)
            && (self.begun || is_declined)
            && epoch == state.epoch
            && state.switchover.is_none()
            && state.switch_target().is_none();
        if !is_canceled {
            return Ok(());
        }
        let why = match target.filter(|target| state.is_remote(*target) && !self.widened) {
            Some(target) => why_switch_failed(view, target),
            None => why_switchover_failed(view, target),
        };
        Err(refused("the switchover was canceled")
            .detail(format!("The primary has not changed: {why}."))
            .hint("Check ha.events and ha.explain_failover(), and try again."))
    }
}

/// Adds to the reply of a switchover what the sync settings do to the new primary's commits.
fn with_shortfall(reply: Reply, view: &MemberView, primary: Option<NodeId>) -> Reply {
    let known = view.state.as_ref().zip(primary);
    // The old primary is restarting, and counts unless it has been silent for a lease.
    let follows = |node| view.status(node, view.lease()).is_some();
    match (
        reply,
        known.and_then(|(state, primary)| shortfall(state, primary, follows)),
    ) {
        (Reply::Message(text), Some(shortfall)) => {
            Reply::Message(format!("{text}. {}", describe_shortfall("For now", &shortfall)))
        }
        (reply, _) => reply,
    }
}

/// Whether a switchover may be proposed after its session has waited so long. Fails if it never may.
fn may_begin(view: &MemberView, target: Option<NodeId>, waited: Millis) -> Result<bool, RequestError> {
    match switchover_start(view, target, waited) {
        SwitchoverStart::Now => Ok(true),
        SwitchoverStart::Later => Ok(false),
        SwitchoverStart::NoTarget(why) => {
            let message = match target {
                Some(_) => "the target node cannot take over",
                None => "no standby can take over",
            };
            Err(refused(message).detail(format!("{why}.")).hint("See ha.status for the reachable members and ha.explain_failover() for the eligible ones."))
        }
        SwitchoverStart::NoSlotCopies(why) => Err(refused("switchover would lose logical replication slots")
            .detail(format!("{why}."))
            .hint(
                "See ha.doctor() on the primary for the missing copies and their cause. Try again on the primary, \
                 which waits longer for them, name another standby, or drop the slots.",
            )),
    }
}

/// The epoch and the target of a command that begins a planned change of primary.
fn switchover_of(command: &Command) -> Option<(Epoch, Option<NodeId>)> {
    match command {
        Command::BeginSwitchover { epoch, target } => Some((*epoch, *target)),
        Command::BeginRegionSwitch { epoch, target } => Some((*epoch, Some(*target))),
        _ => None,
    }
}

/// Checks that a switchover which has ended has made its target the primary.
fn check_target(target: Option<NodeId>, state: &GroupState) -> Result<(), RequestError> {
    let Some(target) = target else { return Ok(()) };
    let Some(primary) = state.confirmed().filter(|primary| *primary != target) else {
        return Ok(());
    };
    let name = |node: NodeId| state.members.get(&node).map_or("", |member| member.name.as_str());
    Err(RequestError::new(
        "55000",
        format!("node \"{}\" did not become the primary", name(target)),
    )
    .detail(format!(
        "Node \"{}\" has taken over instead: {}.",
        name(primary),
        state.reason
    ))
    .hint("See ha.status and ha.explain_failover() for the cause."))
}
