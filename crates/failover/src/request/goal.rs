//! Goals: the states of the group that requests wait for. A proposal may be lost, repeated or made by another member, so
//! only the state shows whether a request has succeeded.

use pg_ha_model::group::{
    Command, Generation, GroupState, Member, MemberChange, MemberId, Readmission, RestoreAttempt,
    RestoreCommand, RestoreStage, Restored, Schedule,
};
use pg_ha_model::{Epoch, NodeId};

use super::reply::Reply;
use crate::strictness::Strictness;

/// How a request that has passed its checks is carried out.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Plan {
    /// It is answered at once.
    Done(Reply),
    /// The command is proposed until the goal is reached.
    Propose(Command, Goal),
    /// The goal is on its way already.
    Await(Goal),
    /// This member starts a generation, after its claim has succeeded.
    Force,
}

/// The state that a request waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Goal {
    /// This incarnation is a member.
    Member(MemberId),
    /// The node is none.
    NoMember(NodeId),
    /// A member has this option.
    Changed { node: NodeId, change: MemberChange },
    /// A setting has this value.
    Setting { name: String, value: String },
    /// `sync_strict` has this value, which can take several commands.
    Strictness(Strictness),
    /// Automatic failover is paused, or is not.
    Paused(bool),
    /// The entry no longer has the `expected` value. The response says whether it has the new one.
    Entry {
        key: String,
        expected: Option<String>,
        value: Option<String>,
    },
    /// This step of a restore has been taken, or no longer can be. The response says which.
    Restore(RestoreCommand),
    /// The group has this schedule.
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
    Readmitted { from: MemberId },
    /// This member is in a later generation than `after`. Without that, the log orders another member back.
    Returned { node: NodeId, after: Option<Generation> },
}

/// The reply, once the state has reached the goal.
pub(super) fn reached(goal: &Goal, state: &GroupState) -> Option<Reply> {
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
        Goal::Strictness(value) => value.next_command(state).is_none(),
        Goal::Paused(paused) => state.paused == *paused,
        Goal::Entry { key, expected, value } => {
            let found = state.entries.get(key);
            return (found != expected.as_deref()).then_some(Reply::Flag(found == value.as_deref()));
        }
        Goal::Restore(command) => return outcome_of_restore(*command, state).map(Reply::Flag),
        Goal::Scheduled(schedule) => {
            return (state.schedule == *schedule).then(|| describe_schedule(schedule.as_ref(), state));
        }
        Goal::NoSwitch => {
            let outcome = || {
                let primary = state.confirmed().and_then(|node| state.members.get(&node))?;
                Some(Reply::Message(format!(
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
            return Some(Reply::Message(format!(
                "node \"{name}\" is primary in epoch {}{note}",
                state.epoch.number
            )));
        }
    };
    done.then_some(Reply::Flag(true))
}

/// None while the command can still have its effect.
fn outcome_of_restore(command: RestoreCommand, state: &GroupState) -> Option<bool> {
    let last = RestoreAttempt::last(state);
    let is_at = |number, stage| last == RestoreAttempt { number, stage };
    match command {
        RestoreCommand::Prepare { number } => {
            (last.number >= number || last.stops_writes()).then(|| is_at(number, RestoreStage::Preparing))
        }
        RestoreCommand::Begin { number, node } => (!is_at(number, RestoreStage::Preparing)).then(|| {
            let sealed = last.sealed();
            is_at(number, RestoreStage::Stopping { node, sealed })
        }),
        RestoreCommand::Finish { number, timeline } => (last.number != number || !last.is_open())
            .then(|| Restored::of(state).is_some_and(|restored| restored.timeline == timeline)),
        RestoreCommand::Seal { number, .. } | RestoreCommand::Cancel { number } => {
            (last.number != number || !last.is_open()).then(|| is_at(number, RestoreStage::Canceled))
        }
    }
}

fn describe_readmission(member: &Member, state: &GroupState) -> Reply {
    Reply::Message(format!(
        "node \"{}\" is a member of the group in generation {}; see ha.status for its progress",
        member.name, state.epoch.generation
    ))
}

fn describe_schedule(schedule: Option<&Schedule>, state: &GroupState) -> Reply {
    let Some(schedule) = schedule else {
        return Reply::Message("no switchover is scheduled".to_owned());
    };
    let target = schedule.target.and_then(|node| state.members.get(&node));
    Reply::Scheduled {
        to: target.map_or_else(
            || "the best standby".to_owned(),
            |member| format!("\"{}\"", member.name),
        ),
        at: schedule.at,
    }
}
