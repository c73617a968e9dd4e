//! Requests from sessions. A proposal is answered once the group has applied it, a query at once from local state.

use std::time::{Duration, Instant};

use pg_ha_consensus::{CommandError, ConsensusError};
use pg_ha_failover::switchover::switchover_start;
use pg_ha_failover::switchover::why_switchover_failed;
use pg_ha_failover::why_switch_failed;
use pg_ha_failover::{Controller as Rules, SwitchoverStart, begin_switchover};
use pg_ha_model::group::{
    Command, Generation, GroupState, Member, MemberChange, MemberId, MemberKind, RaftRole, Readmission,
    SETTINGS, Schedule,
};
use pg_ha_model::{Epoch, Millis, NodeId, PgTimestamp};
use serde_json::{Value, json};

use super::dsn;
use super::raft::{self, RaftDriver};
use crate::group::membership;
use crate::pg;
use crate::shmem::mailbox::request::{NewMember, Request, RequestError, RequestResult};
use crate::shmem::mailbox::{self, Taken};

/// How long a proposal is retried; the session waits no longer than that.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a switchover waits for the group to have a Raft leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// The time a session gets to send its response to its client before a shutdown.
const RESPONSE_GRACE: Duration = Duration::from_millis(50);
/// The time a session gets to send the response to a request that was answered before the shutdown was decided, such as
/// `ha.rejoin`. It can be longer, because a switchover waits only until the response is sent.
const ANSWERED_GRACE: Duration = Duration::from_millis(500);
/// Between two attempts to propose: a proposal may be lost, or the group may have no leader.
const PROPOSAL_INTERVAL: Duration = Duration::from_millis(500);
/// The most proposals of a switchover that is not seen to begin: it may have been canceled at once.
const MAX_PROPOSALS: u32 = 4;

/// The state that a request waits for.
#[derive(Debug, Clone)]
pub(super) enum Goal {
    Member(MemberId),
    NoMember(NodeId),
    Changed {
        node: NodeId,
        change: MemberChange,
    },
    Setting {
        name: String,
        value: String,
    },
    Paused(bool),
    /// The entry no longer has the `expected` value. The response says whether it has the new one.
    Entry {
        key: String,
        expected: Option<String>,
        value: Option<String>,
    },
    Scheduled(Option<Schedule>),
    /// No switch of regions is under way.
    NoSwitch,
    /// A later epoch than `after`, with a confirmed primary.
    NewEpoch {
        after: Epoch,
        /// Appended to the response.
        note: String,
    },
    /// The group knows this member as a later incarnation.
    Readmitted {
        from: MemberId,
    },
    /// This member is in a later generation than `after`. Without that, the log orders another member back.
    Returned {
        node: NodeId,
        after: Option<Generation>,
    },
}

/// A request that waits for the group.
struct PendingRequest {
    taken: Taken,
    /// None: it is under way already.
    command: Option<Command>,
    goal: Goal,
    since: Instant,
    proposed: Option<Instant>,
    proposals: u32,
    /// The requested switchover was seen to begin.
    begun: bool,
    /// It was seen to get past the votes of a switch of regions, if it needs one.
    widened: bool,
}

/// The pending requests.
#[derive(Default)]
pub(super) struct Requests {
    pending: Vec<PendingRequest>,
    last_answered: Option<Instant>,
    /// The sessions that were answered within [`ANSWERED_GRACE`], and when.
    answered: Vec<(i32, Instant)>,
}

impl Requests {
    /// Accepts a request, and responds at once if it needs no proposal. Returns the requests that the controller must
    /// handle itself.
    pub(super) fn take(
        &mut self,
        taken: Taken,
        content: &[u8],
        core: Option<&RaftDriver>,
    ) -> Option<Request> {
        let request: Request = match serde_json::from_slice(content) {
            Ok(request) => request,
            Err(error) => {
                let refused =
                    RequestError::new("XX000", "could not decode the request").detail(error.to_string());
                reply(taken, &Err(refused));
                return None;
            }
        };
        if matches!(
            request,
            Request::Promote { force: true, .. }
                | Request::ExplainPromotion
                | Request::Rejoin { .. }
                | Request::RepairDsn { .. }
                | Request::SetEntry { .. }
                | Request::SetSetting { .. }
                | Request::GroupStatus
                | Request::Guest(_)
                | Request::PlanRestart { .. }
                | Request::Members
                | Request::Explain(_)
        ) {
            return Some(request);
        }
        if let Request::AddMember(new) = &request
            && let Err(error) = membership::store_uid(new.node_id, &new.node_uid)
        {
            let refused =
                RequestError::new("58030", "could not record the new member").detail(error.to_string());
            reply(taken, &Err(refused));
            return None;
        }
        match begin(request, core) {
            RequestPlan::Done(outcome) => reply(taken, &outcome),
            RequestPlan::Propose(command, goal) => self.wait_for(taken, Some(command), goal),
        }
        None
    }

    /// The process ids of the sessions that wait for a change of primary.
    pub(super) fn awaiting_new_primary(&self) -> Vec<i32> {
        let pending = self.pending.iter();
        pending
            .filter(|request| matches!(request.goal, Goal::NewEpoch { .. }))
            .filter_map(|request| mailbox::sender(request.taken))
            .collect()
    }

    /// Queues a request until the group reaches `goal`.
    pub(super) fn wait_for(&mut self, taken: Taken, command: Option<Command>, goal: Goal) {
        self.pending.push(PendingRequest {
            taken,
            command,
            goal,
            since: Instant::now(),
            proposed: None,
            proposals: 0,
            begun: false,
            widened: false,
        });
    }

    /// Advances the pending requests and returns the finished ones, so that the caller can update `ha.status` before it
    /// responds. `leaving`: the server is about to stop, and a switchover is answered before that.
    pub(super) fn advance_all(
        &mut self,
        core: &mut RaftDriver,
        rules: &Rules,
        leaving: bool,
    ) -> Vec<(Taken, RequestResult)> {
        let mut kept = Vec::new();
        let mut answered = Vec::new();
        for mut pending in std::mem::take(&mut self.pending) {
            match advance(&mut pending, core, rules, leaving) {
                Some(outcome) => answered.push((pending.taken, outcome)),
                None => kept.push(pending),
            }
        }
        self.pending = kept;
        if !answered.is_empty() {
            self.last_answered = Some(Instant::now());
            self.answered.retain(|(_, at)| at.elapsed() < ANSWERED_GRACE);
            let sessions = answered.iter().filter_map(|(taken, _)| mailbox::sender(*taken));
            self.answered.extend(sessions.map(|pid| (pid, Instant::now())));
        }
        answered
    }

    /// The time that sessions need to send their responses before the server stops.
    pub(super) fn response_grace(&self) -> Duration {
        if self.pending.is_empty() {
            self.last_answered
                .map_or(Duration::ZERO, |at| ANSWERED_GRACE.saturating_sub(at.elapsed()))
        } else {
            RESPONSE_GRACE
        }
    }

    /// Whether every session has sent its response, so that the rest of [`Self::response_grace`] is not needed.
    pub(super) fn are_delivered(&self) -> bool {
        self.pending.is_empty()
            && self
                .answered
                .iter()
                .all(|(pid, _)| pg::server::is_idle_or_gone(*pid))
    }

    /// Whether a request is pending, so that the controller should poll often.
    pub(super) fn is_waiting(&self) -> bool {
        !self.pending.is_empty()
    }
}

/// Returns the outcome if there is one. Otherwise proposes the command when that is due.
#[expect(clippy::too_many_lines, reason = "one arm for each goal")]
fn advance(
    pending: &mut PendingRequest,
    core: &mut RaftDriver,
    rules: &Rules,
    leaving: bool,
) -> Option<RequestResult> {
    let state = core.state()?;
    let switchover = pending.command.as_ref().and_then(switchover_of);
    if let Some(value) = reached(&pending.goal, state) {
        return Some(check_target(switchover.and_then(|(_, target)| target), state).map(|()| value));
    }
    if let Goal::NewEpoch { note, .. } = &pending.goal {
        if leaving && note.is_empty() {
            return Some(Ok(json!(
                "the switchover has begun; this server will become a standby"
            )));
        }
        if leaving {
            return Some(Ok(json!(format!("this server will restart as primary{note}"))));
        }
        pending.widened |= state.switchover.is_some();
        pending.begun |= pending.widened || state.switch_target().is_some();
        // The primary declined the switchover, or could not complete it.
        if pending
            .proposed
            .is_some_and(|at| at.elapsed() > Duration::from_secs(2))
            && (pending.begun || pending.proposals >= MAX_PROPOSALS)
            && let Some((epoch, target)) = switchover
            && epoch == state.epoch
            && state.switchover.is_none()
            && state.switch_target().is_none()
        {
            let why = match target.filter(|target| state.is_remote(*target) && !pending.widened) {
                Some(target) => why_switch_failed(rules.view(), target),
                None => why_switchover_failed(rules.view(), target),
            };
            return Some(Err(RequestError::new("55000", "the switchover was canceled")
                .detail(format!("The primary has not changed: {why}."))
                .hint("Check ha.events and ha.explain_failover(), and try again.")));
        }
    }
    // A switchover that has begun gets more time.
    let timeout = if pending.begun {
        REQUEST_TIMEOUT * 3
    } else if switchover.is_some() && pending.proposed.is_none() && core.consensus().leader().is_none() {
        ELECTION_TIMEOUT
    } else {
        REQUEST_TIMEOUT
    };
    if pending.since.elapsed() > timeout {
        return Some(Err(RequestError::new(
            "57014",
            "timed out waiting for the group's decision",
        )
        .detail("A majority of the members must be able to reach each other.")
        .hint("Check ha.status.")));
    }
    if let Some((_, target)) = switchover
        && pending.proposed.is_none()
    {
        let waited = Millis(u64::try_from(pending.since.elapsed().as_millis()).unwrap_or(u64::MAX));
        match switchover_start(rules.view(), target, waited) {
            SwitchoverStart::Now => {}
            SwitchoverStart::Later => return None,
            SwitchoverStart::NoTarget(why) => {
                let message = match target {
                    Some(_) => "the target node cannot take over",
                    None => "no standby can take over",
                };
                return Some(Err(RequestError::new("55000", message)
                    .detail(format!("{why}."))
                    .hint(
                        "See ha.status for the reachable members and ha.explain_failover() for the eligible ones.",
                    )));
            }
            SwitchoverStart::NoSlotCopies(why) => {
                return Some(Err(RequestError::new("55000", "switchover would lose logical replication slots")
                    .detail(format!("{why}."))
                    .hint(
                        "See copied_to in ha.status_slots for the missing copies, and the standby's log for the \
                         cause. Try again on the primary, which waits longer for them, name another standby, or \
                        drop unused slots.",
                    )));
            }
        }
    }
    if pending.command.is_some() && !mailbox::is_awaited(pending.taken) {
        // A client that has received an error does not expect the change to happen later.
        if let Some(Command::BeginRegionSwitch { epoch, .. }) = pending.command
            && pending.proposed.is_some()
            && !pending.widened
        {
            // The session is gone, so there is nobody to tell if this fails. The switch then goes on.
            let _ = propose(core, &Command::CancelSwitchover { epoch });
        }
        return Some(Err(RequestError::new(
            "57014",
            "the session stopped waiting for the group's decision",
        )));
    }
    // A proposal forwarded to a leader that has just failed is lost. A switchover must not begin twice.
    let again = match switchover {
        Some(_) => !pending.begun && pending.proposals < MAX_PROPOSALS,
        None => !matches!(pending.goal, Goal::NewEpoch { .. }),
    };
    let due = match pending.proposed {
        None => true,
        Some(at) => again && at.elapsed() > PROPOSAL_INTERVAL,
    };
    if let Some(command) = pending.command.as_ref().filter(|_| due) {
        match propose(core, command) {
            Ok(()) => {
                pending.proposed = Some(Instant::now());
                pending.proposals += 1;
            }
            Err(ConsensusError::Rejected(error)) => {
                // The state may have reached the goal at this very moment.
                return core
                    .state()
                    .and_then(|state| reached(&pending.goal, state))
                    .map(Ok)
                    .or_else(|| Some(Err(command_error(&error))));
            }
            // No leader now: try again.
            Err(_) => {}
        }
    }
    core.state()
        .and_then(|state| reached(&pending.goal, state))
        .map(Ok)
}

/// Proposes a command. The controller exits if the log could not be written.
fn propose(core: &mut RaftDriver, command: &Command) -> Result<(), ConsensusError> {
    match core.propose(command) {
        Ok(()) => Ok(()),
        Err(
            error @ (raft::RaftError::Disk(_)
            | raft::RaftError::Record(_)
            | raft::RaftError::Fault(ConsensusError::Damaged(_))),
        ) => {
            // Unwritten records must not count as durable later, so a new process starts from the log file.
            pgrx::log!("pg_ha controller: exiting after an error: {error}");
            crate::pg::bgworker::exit(1)
        }
        Err(raft::RaftError::Fault(error)) => Err(error),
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

fn command_error(error: &CommandError) -> RequestError {
    let sqlstate =
        match error {
            CommandError::NoRegion { member, setting } => {
                return RequestError::new("55000", format!("member \"{member}\" needs a region"))
                .detail(format!("Under {setting}, every member of the group must have one."))
                .hint(
                    "Set a member's region with ha.node_set(name, 'region', ...), and give a new member one \
                     with the argument region or the option --region.",
                );
            }
            CommandError::NoMember(_) => "42704",
            CommandError::Duplicate(_) => "42710",
            CommandError::Name(_) => "42602",
            CommandError::Setting(_) | CommandError::LimitExceeded { .. } => "22023",
            _ => "55000",
        };
    RequestError::new(sqlstate, "the group rejected the change")
        .detail(format!("{error}."))
        .hint("Check ha.status and ha.config.")
}

fn reached(goal: &Goal, state: &GroupState) -> Option<Value> {
    let done = match goal {
        Goal::Member(id) => state.members.get(&id.node).is_some_and(|member| member.id == *id),
        Goal::NoMember(node) => !state.members.contains_key(node),
        Goal::Changed { node, change } => state.members.get(node).is_some_and(|member| match change {
            MemberChange::Dsn(dsn) => member.dsn == *dsn,
            MemberChange::Region(region) => member.region == *region,
            MemberChange::Priority(priority) => member.priority == *priority,
            MemberChange::NoFailover(on) => member.nofailover == *on,
            MemberChange::NoLoadBalance(on) => member.noloadbalance == *on,
            MemberChange::NoSync(on) => member.nosync == *on,
        }),
        Goal::Setting { name, value } => state
            .settings
            .with(name, value)
            .is_ok_and(|settings| settings == state.settings),
        Goal::Paused(paused) => state.paused == *paused,
        Goal::Entry { key, expected, value } => {
            let found = state.entries.get(key);
            return (found != expected.as_deref()).then_some(Value::Bool(found == value.as_deref()));
        }
        Goal::Scheduled(schedule) => {
            return (state.schedule == *schedule).then(|| json!(describe_schedule(schedule.as_ref(), state)));
        }
        Goal::NoSwitch => {
            let outcome = || {
                let primary = state.confirmed().and_then(|node| state.members.get(&node))?;
                Some(json!(format!(
                    "the switch of regions has ended; node \"{}\" is primary",
                    primary.name
                )))
            };
            return state.switch_target().is_none().then(outcome).flatten();
        }
        Goal::Readmitted { from } => {
            let member = state.members.get(&from.node)?;
            return (member.id.incarnation > from.incarnation).then(|| describe_readmission(member, state));
        }
        Goal::Returned { node, after } => {
            let member = state.members.get(node)?;
            let is_ordered = state.readmission(*node) != Some(Readmission::UnlessLastCopy);
            let is_back = after.map_or(is_ordered, |after| state.generation() > after);
            return is_back.then(|| describe_readmission(member, state));
        }
        Goal::NewEpoch { after, note } => {
            if state.epoch <= *after {
                return None;
            }
            let node = state.confirmed()?;
            let name = state.members.get(&node).map_or("", |member| member.name.as_str());
            return Some(json!(format!(
                "node \"{name}\" is primary in epoch {}{note}",
                state.epoch.number
            )));
        }
    };
    done.then_some(Value::Bool(true))
}

fn describe_readmission(member: &Member, state: &GroupState) -> Value {
    json!(format!(
        "node \"{}\" is a member of the group in generation {}; see ha.status for its progress",
        member.name, state.epoch.generation
    ))
}

/// The error for a server that is in no group.
pub(super) fn no_member() -> RequestError {
    RequestError::new("55000", "this server is not a member of a group yet")
        .detail("The controller has no group state.")
        .hint(
            "On a primary, create the node first. Register a standby on its primary with ha.standby_create().",
        )
}

/// Describes the scheduled switchover.
fn describe_schedule(schedule: Option<&Schedule>, state: &GroupState) -> String {
    let Some(schedule) = schedule else {
        return "no switchover is scheduled".to_owned();
    };
    let to = schedule
        .target
        .and_then(|node| state.members.get(&node))
        .map_or_else(
            || "the best standby".to_owned(),
            |member| format!("\"{}\"", member.name),
        );
    format!(
        "switchover to {to} is scheduled for {}",
        pg::time_text(schedule.at.0)
    )
}

enum RequestPlan {
    Done(RequestResult),
    Propose(Command, Goal),
}

fn begin(request: Request, core: Option<&RaftDriver>) -> RequestPlan {
    let Some(state) = core.and_then(RaftDriver::state) else {
        return RequestPlan::Done(Err(no_member()));
    };
    match request {
        Request::AddMember(new) => match new_member(&new, state) {
            Ok(member) => {
                let goal = Goal::Member(member.id);
                RequestPlan::Propose(Command::AddLearner(member), goal)
            }
            Err(refused) => RequestPlan::Done(Err(refused)),
        },
        Request::RemoveMember { node_id } => match NodeId::new(node_id)
            .ok()
            .and_then(|node| state.members.get(&node))
        {
            Some(member) => {
                RequestPlan::Propose(Command::RemoveMember(member.id), Goal::NoMember(member.id.node))
            }
            None => RequestPlan::Done(Ok(Value::Bool(false))),
        },
        Request::SetMember {
            node_id,
            option,
            value,
        } => set_member(node_id, &option, &value, state),
        Request::SetPaused(paused) if state.paused == paused => RequestPlan::Done(Ok(Value::Bool(false))),
        Request::SetPaused(paused) => RequestPlan::Propose(Command::SetPaused(paused), Goal::Paused(paused)),
        Request::Promote { node_name, .. } => plan_switchover(node_name, state),
        Request::Switchover { target, at: None } => plan_switchover(target, state),
        // A time of infinity cancels the schedule, or else a switch of regions that is still moving votes.
        Request::Switchover {
            at: Some(i64::MAX), ..
        } if state.schedule.is_none()
            && state.switch_target().is_some()
            && state.switchover.is_none()
            && state.confirmed().is_some() =>
        {
            RequestPlan::Propose(Command::CancelSwitchover { epoch: state.epoch }, Goal::NoSwitch)
        }
        Request::Switchover {
            at: Some(i64::MAX), ..
        } => RequestPlan::Propose(Command::SetSchedule(None), Goal::Scheduled(None)),
        Request::Switchover { target, at: Some(at) } => {
            match target.map(|name| find(&name, state)).transpose() {
                Ok(target) => {
                    let schedule = Schedule {
                        target,
                        at: PgTimestamp(at),
                    };
                    RequestPlan::Propose(
                        Command::SetSchedule(Some((target, schedule.at))),
                        Goal::Scheduled(Some(schedule)),
                    )
                }
                Err(refused) => RequestPlan::Done(Err(refused)),
            }
        }
        // The controller handles these itself.
        Request::Rejoin { .. }
        | Request::ExplainPromotion
        | Request::RepairDsn { .. }
        | Request::SetEntry { .. }
        | Request::SetSetting { .. }
        | Request::GroupStatus
        | Request::Guest(_)
        | Request::PlanRestart { .. }
        | Request::Members
        | Request::Explain(_) => RequestPlan::Done(Err(no_member())),
        Request::Settings => RequestPlan::Done(Ok(json!(
            SETTINGS
                .iter()
                .map(|info| (
                    info.name,
                    state.settings.get(info.name),
                    info.default,
                    info.description
                ))
                .collect::<Vec<_>>()
        ))),
        Request::History => RequestPlan::Done(Ok(history(state))),
    }
}

fn history(state: &GroupState) -> Value {
    state
        .history
        .iter()
        .map(|row| {
            json!({
                "epoch": row.epoch.number,
                "generation": row.epoch.generation,
                "node_name": row.node_name,
                "timeline": row.timeline.0,
                "start_lsn": row.start.0,
                "started_at": row.started_at.0,
                "reason": row.reason,
            })
        })
        .collect()
}

fn new_member(new: &NewMember, state: &GroupState) -> Result<Member, RequestError> {
    let node = NodeId::new(new.node_id).map_err(|error| RequestError::new("22023", error.to_string()))?;
    let incarnation = state
        .incarnations
        .get(&node)
        .copied()
        .unwrap_or(0)
        .saturating_add(1);
    let member = Member {
        id: MemberId { node, incarnation },
        name: new.node_name.clone(),
        kind: if new.witness {
            MemberKind::Witness
        } else {
            MemberKind::Data
        },
        raft_role: RaftRole::Learner,
        dsn: new.dsn.clone(),
        region: new.region.clone(),
        priority: new.priority,
        nofailover: false,
        noloadbalance: false,
        nosync: false,
    };
    dsn::check_length(state, &member, &member.dsn)?;
    Ok(member)
}

fn set_member(node_id: u32, option: &str, value: &str, state: &GroupState) -> RequestPlan {
    let Some(member) = NodeId::new(node_id)
        .ok()
        .and_then(|node| state.members.get(&node))
    else {
        // A node of another group.
        return RequestPlan::Done(Ok(Value::Bool(false)));
    };
    let node = member.id.node;
    let change = match (option, value) {
        ("dsn", dsn) => match dsn::check_length(state, member, dsn) {
            Ok(()) => MemberChange::Dsn(dsn.to_owned()),
            Err(refused) => return RequestPlan::Done(Err(refused)),
        },
        ("region", region) => MemberChange::Region(region.to_owned()),
        ("priority", text) => match text.parse() {
            Ok(priority) if priority <= 1000 => MemberChange::Priority(priority),
            _ => return invalid_option(option, value, "an integer from 0 to 1000"),
        },
        (_, text) => {
            let on = match text {
                "on" | "true" | "yes" | "1" | "t" => true,
                "off" | "false" | "no" | "0" | "f" => false,
                _ => return invalid_option(option, value, "on or off"),
            };
            match option {
                "nofailover" => MemberChange::NoFailover(on),
                "noloadbalance" => MemberChange::NoLoadBalance(on),
                _ => MemberChange::NoSync(on),
            }
        }
    };
    let goal = Goal::Changed {
        node,
        change: change.clone(),
    };
    if reached(&goal, state).is_some() {
        return RequestPlan::Done(Ok(Value::Bool(true)));
    }
    RequestPlan::Propose(Command::SetMember { node, change }, goal)
}

fn invalid_option(option: &str, value: &str, wanted: &str) -> RequestPlan {
    RequestPlan::Done(Err(RequestError::new(
        "22023",
        format!("invalid value for option \"{option}\": \"{value}\""),
    )
    .detail("The node was not changed.")
    .hint(format!("Specify {wanted}."))))
}

pub(super) fn find(name: &str, state: &GroupState) -> Result<NodeId, RequestError> {
    state
        .members
        .values()
        .find(|member| member.name == name)
        .map(|member| member.id.node)
        .ok_or_else(|| {
            RequestError::new("42704", format!("node \"{name}\" is not a member of the group"))
                .detail(format!(
                    "Members: {}.",
                    state
                        .members
                        .values()
                        .map(|member| format!("\"{}\"", member.name))
                        .collect::<Vec<_>>()
                        .join(", ")
                ))
                .hint("Name a standby of the group.")
        })
}

fn plan_switchover(target: Option<String>, state: &GroupState) -> RequestPlan {
    let target = match target.map(|name| find(&name, state)).transpose() {
        Ok(target) => target,
        Err(refused) => return RequestPlan::Done(Err(refused)),
    };
    let others = state
        .members
        .values()
        .any(|member| member.data_voter() && Some(member.id.node) != state.primary());
    if !others && !target.is_some_and(|target| state.is_remote(target)) {
        let hint = match state.members.keys().any(|node| state.is_remote(*node)) {
            true => "To switch to another region, name a standby there.",
            false => "Register one with ha.standby_create().",
        };
        return RequestPlan::Done(Err(RequestError::new(
            "55000",
            "there is no standby that could become primary",
        )
        .detail("The group has no other member with data and a vote.")
        .hint(hint)));
    }
    match (target, state.confirmed()) {
        (Some(target), Some(primary)) if target == primary => RequestPlan::Done(Err(RequestError::new(
            "55000",
            "the target node is already the primary",
        )
        .detail(format!("The group is in epoch {}.", state.epoch.number))
        .hint("Name a standby."))),
        (_, Some(_)) => RequestPlan::Propose(
            begin_switchover(state, target),
            Goal::NewEpoch {
                after: state.epoch,
                note: String::new(),
            },
        ),
        (_, None) => RequestPlan::Done(Err(RequestError::new(
            "55000",
            "cannot switch over while the group is choosing a primary",
        )
        .detail(state.reason.clone())
        .hint("Wait until ha.status shows a primary, and try again."))),
    }
}

/// Sends a session its response.
pub(super) fn reply(taken: Taken, outcome: &RequestResult) {
    mailbox::respond(taken, &serde_json::to_vec(outcome).unwrap_or_default());
}
