//! Plans: the checks of each kind of request, and the command and the goal that follow from it.

use std::collections::BTreeMap;

use pg_ha_model::group::{
    Command, Entries, EntryError, GroupState, Member, MemberChange, MemberId, MemberKind, REPORTING,
    Readmission, RestartPlan, RestoreCommand, Schedule, SettingError,
};
use pg_ha_model::{NodeId, PgTimestamp};

use super::goal::{Goal, Plan, reached};
use super::reply::{Reply, RequestError, no_member, quoted_list, refused, sentence};
use crate::candidate::member_names;
use crate::member::MemberLoop;
use crate::regions::switch::begin_switchover;
use crate::rejoin::nearby::nearby_source;
use crate::restart::{self, Limits, can_spare};
use crate::returning::readmit_command;
use crate::start_delay;
use crate::strictness::{self, Strictness};
use crate::switchover::{SLOT_COPIES_TIMEOUT, SwitchoverStart, successors, switchover_start};

fn find(name: &str, state: &GroupState) -> Result<NodeId, RequestError> {
    let found = state.members.values().find(|member| member.name == name);
    found.map(|member| member.id.node).ok_or_else(|| {
        let names = quoted_list(state.members.values().map(|member| member.name.as_str()));
        RequestError::new("42704", format!("node \"{name}\" is not a member of the group"))
            .detail(format!("Members: {names}."))
            .hint("Name a standby of the group.")
    })
}

/// Adds a learner.
pub fn add_member(member: Member) -> Plan {
    let goal = Goal::Member(member.id);
    Plan::Propose(Command::AddLearner(member), goal)
}

/// Removes a member, also one that a forced promotion has left behind. Any other node belongs to another group.
pub fn remove_member(core: &MemberLoop, node_id: u32) -> Result<Plan, RequestError> {
    let state = core.state().ok_or_else(no_member)?;
    let is_it = |member: &&Member| u32::from(member.id.node.get()) == node_id;
    if let Some(member) = state.members.values().find(is_it) {
        let goal = Goal::NoMember(member.id.node);
        return Ok(Plan::Propose(Command::RemoveMember(member.id), goal));
    }
    match state
        .left_behind()
        .find(is_it)
        .map(|it| state.drop_left_behind(it.id))
    {
        Some(Command::SetEntry { key, expected, value }) => set_entry(core, key, expected, value),
        _ => Ok(Plan::Done(Reply::Flag(false))),
    }
}

/// Sets an option of a member.
pub fn set_member(state: &GroupState, node: NodeId, option: &str, value: &str) -> Result<Plan, RequestError> {
    let invalid = |wanted: &str| {
        RequestError::new(
            "22023",
            format!("invalid value for option \"{option}\": \"{value}\""),
        )
        .detail("The node was not changed.")
        .hint(format!("Specify {wanted}."))
    };
    let flag = || match value {
        "on" | "true" | "yes" | "1" | "t" => Ok(true),
        "off" | "false" | "no" | "0" | "f" => Ok(false),
        _ => Err(invalid("on or off")),
    };
    let change = match option {
        "dsn" => MemberChange::Dsn(value.to_owned()),
        "region" => MemberChange::Region(value.to_owned()),
        "priority" => match value.parse() {
            Ok(priority) if priority <= 1000 => MemberChange::Priority(priority),
            _ => return Err(invalid("an integer from 0 to 1000")),
        },
        "nofailover" => MemberChange::NoFailover(flag()?),
        "noloadbalance" => MemberChange::NoLoadBalance(flag()?),
        _ => MemberChange::NoSync(flag()?),
    };
    let goal = Goal::Changed {
        node,
        change: change.clone(),
    };
    Ok(reached(&goal, state).map_or_else(
        || Plan::Propose(Command::SetMember { node, change }, goal),
        Plan::Done,
    ))
}

/// Makes a member a reporting standby, or an ordinary one.
pub fn set_reporting(core: &MemberLoop, node: NodeId, is_on: bool) -> Result<Plan, RequestError> {
    let state = core.state().ok_or_else(no_member)?;
    let key = Entries::member_key(node, REPORTING);
    let expected = state.entries.get(&key).map(str::to_owned);
    if is_on && expected.is_none() {
        let name = member_names(state, &[node]);
        let refusal = RequestError::new("55000", format!("cannot make {name} a reporting standby"));
        if state.primary() == Some(node) {
            return Err(refusal.detail("It is the primary.").hint("Switch over first."));
        }
        if state
            .members
            .get(&node)
            .is_some_and(|it| it.kind == MemberKind::Witness)
        {
            return Err(refusal
                .detail("It is a witness, which has no data.")
                .hint("Name a standby."));
        }
    }
    set_entry(core, key, expected, is_on.then(|| "on".to_owned()))
}

/// Pauses or resumes automatic failover.
pub fn set_paused(state: &GroupState, paused: bool) -> Plan {
    if state.paused == paused {
        Plan::Done(Reply::Flag(false))
    } else {
        Plan::Propose(Command::SetPaused(paused), Goal::Paused(paused))
    }
}

/// Changes a setting of the group.
pub fn set_setting(member: &MemberLoop, name: String, value: String) -> Result<Plan, RequestError> {
    let state = member.state().ok_or_else(no_member)?;
    let invalid = |error: SettingError| {
        let invalid = RequestError::new("22023", error.to_string());
        match error {
            SettingError::BothRegionSettings => invalid
                .detail("Under failover_scope = region, only the primary's region confirms commits.")
                .hint("Set the other one back first: failover_scope to group, or sync_region to any."),
            _ => invalid
                .detail(format!("The value given is \"{value}\"."))
                .hint("SELECT * FROM ha.config shows the settings and their valid values."),
        }
    };
    if name == strictness::SETTING.name {
        let value = Strictness::parse(&value).map_err(invalid)?;
        let first = value.next_command(state);
        return Ok(first.map_or(Plan::Done(Reply::Flag(true)), |command| {
            Plan::Propose(command, Goal::Strictness(value))
        }));
    }
    if name == start_delay::SETTING.name {
        let value = Some(start_delay::parse(&value).map_err(invalid)?);
        let expected = state.entries.get(start_delay::KEY).map(str::to_owned);
        return set_entry(member, start_delay::KEY.to_owned(), expected, value);
    }
    let settings = state.settings.with(&name, &value).map_err(invalid)?;
    if settings == state.settings {
        return Ok(Plan::Done(Reply::Flag(true)));
    }
    let goal = Goal::Setting {
        name: name.clone(),
        value: value.clone(),
    };
    Ok(Plan::Propose(Command::SetSetting { name, value }, goal))
}

/// Changes an entry if it has the expected value. The reply says whether it has the new one.
pub fn set_entry(
    member: &MemberLoop,
    key: String,
    expected: Option<String>,
    value: Option<String>,
) -> Result<Plan, RequestError> {
    let state = member.state().ok_or_else(no_member)?;
    if state.entries.get(&key) == value.as_deref() {
        return Ok(Plan::Done(Reply::Flag(true)));
    }
    match state
        .entries
        .clone()
        .replace(&key, expected.as_deref(), value.as_deref())
    {
        Err(EntryError::Changed) => Ok(Plan::Done(Reply::Flag(false))),
        Err(error) => {
            let sqlstate = if error == EntryError::InvalidKey {
                "42602"
            } else {
                "54000"
            };
            Err(RequestError::new(sqlstate, "the group cannot keep this value")
                .detail(sentence(&error.to_string())))
        }
        Ok(()) => {
            let goal = Goal::Entry {
                key: key.clone(),
                expected: expected.clone(),
                value: value.clone(),
            };
            Ok(Plan::Propose(Command::SetEntry { key, expected, value }, goal))
        }
    }
}

/// Takes a step of a restore of the whole group. The reply is false if the log has decided against it.
pub fn restore(state: &GroupState, command: RestoreCommand) -> Plan {
    let goal = Goal::Restore(command);
    reached(&goal, state).map_or(Plan::Propose(Command::Restore(command), goal), Plan::Done)
}

/// A planned change of primary to `target`, or to the best candidate. Where the primary is gone, an unplanned one.
pub fn switchover(state: &GroupState, target: Option<&str>) -> Result<Plan, RequestError> {
    let target = target.map(|name| find(name, state)).transpose()?;
    let mut members = state.members.values();
    let has_standby = members.any(|member| member.data_voter() && Some(member.id.node) != state.primary());
    if !has_standby && !target.is_some_and(|target| state.is_remote(target)) {
        let hint = if state.members.keys().any(|node| state.is_remote(*node)) {
            "To switch to another region, name a standby there."
        } else {
            "Register one with ha.standby_create()."
        };
        return Err(refused("there is no standby that could become primary")
            .detail("The group has no other member with data and a vote.")
            .hint(hint));
    }
    match state.confirmed() {
        None => Err(
            refused("cannot switch over while the group is choosing a primary")
                .detail(state.reason.clone())
                .hint("Wait until ha.status shows a primary, and try again."),
        ),
        primary if primary == target => Err(refused("the target node is already the primary")
            .detail(format!("The group is in epoch {}.", state.epoch.number))
            .hint("Name a standby.")),
        Some(_) => Ok(Plan::Propose(
            begin_switchover(state, target),
            Goal::NewEpoch {
                after: state.epoch,
                note: String::new(),
            },
        )),
    }
}

/// What [`switchover`] would come to now: the member that would take over, or why none would.
pub fn explain_switchover(member: &MemberLoop, target: Option<&str>) -> Result<String, String> {
    let say = |error: RequestError| format!("{} {}", sentence(&error.message), error.detail);
    let (state, view) = (member.state().ok_or_else(|| say(no_member()))?, member.view());
    let planned = switchover(state, target).map_err(say)?;
    let target = target.and_then(|name| find(name, state).ok());
    if let SwitchoverStart::NoTarget(why) | SwitchoverStart::NoSlotCopies(why) =
        switchover_start(view, target, SLOT_COPIES_TIMEOUT)
    {
        return Err(sentence(&why));
    }
    if let Plan::Propose(command, _) = planned {
        pg_ha_consensus::apply(&mut state.clone(), &command).map_err(|error| sentence(&error.to_string()))?;
    }
    let best = view
        .failover_view()
        .and_then(|failover| successors(&failover, target).first().copied());
    let chosen = target.or(best).and_then(|node| state.members.get(&node));
    chosen
        .map(|member| member.name.clone())
        .ok_or_else(|| "No standby can take over.".to_owned())
}

/// Schedules a switchover.
pub fn schedule(state: &GroupState, target: Option<&str>, at: PgTimestamp) -> Result<Plan, RequestError> {
    let target = target.map(|name| find(name, state)).transpose()?;
    Ok(Plan::Propose(
        Command::SetSchedule(Some((target, at))),
        Goal::Scheduled(Some(Schedule { target, at })),
    ))
}

/// Cancels the scheduled switchover, or else a switch of regions that is still moving votes.
pub fn cancel_switchover(state: &GroupState) -> Plan {
    let is_widening =
        state.switch_target().is_some() && state.switchover.is_none() && state.confirmed().is_some();
    if state.schedule.is_none() && is_widening {
        Plan::Propose(Command::CancelSwitchover { epoch: state.epoch }, Goal::NoSwitch)
    } else {
        Plan::Propose(Command::SetSchedule(None), Goal::Scheduled(None))
    }
}

/// Readmits a member of a stale generation, by default this one. It can be requested on that member or in the new
/// generation.
pub fn rejoin(member: &MemberLoop, name: Option<&str>) -> Result<Plan, RequestError> {
    let (state, name) = (
        member.state().ok_or_else(no_member)?,
        name.unwrap_or(member.name()),
    );
    if name == member.name() && member.stale().is_some() {
        let (node, after) = (member.id().node, Some(state.generation()));
        return Ok(Plan::Await(Goal::Returned { node, after }));
    }
    if let Some(left) = state.left_behind().find(|other| other.name == name) {
        return Ok(Plan::Propose(
            readmit_command(state, left),
            Goal::Readmitted { from: left.id },
        ));
    }
    let Some(id) = state
        .members
        .values()
        .find(|other| other.name == name)
        .map(|other| other.id)
    else {
        let detached = match state.left_behind().next() {
            None => "none".to_owned(),
            Some(_) => quoted_list(state.left_behind().map(|other| other.name.as_str())),
        };
        return Err(
            RequestError::new("42704", format!("node \"{name}\" is not a member of the group"))
                .detail(format!("Members of a stale generation: {detached}."))
                .hint("Register a new member with ha.standby_create()."),
        );
    };
    if member.stale().is_some() {
        return Err(refused("cannot readmit another member from here")
            .detail("A forced promotion has detached this server from its group.")
            .hint(format!(
                "Call ha.rejoin() on node \"{name}\" itself, or on the new primary."
            )));
    }
    Ok(match state.readmission(id.node) {
        Some(_) => Plan::Propose(
            state.set_readmission(id.node, Some(Readmission::Ordered)),
            Goal::Returned {
                node: id.node,
                after: None,
            },
        ),
        None => Plan::Await(Goal::Readmitted {
            from: MemberId { incarnation: 0, ..id },
        }),
    })
}

/// A request to restart members.
#[derive(Debug, Clone, Copy)]
pub struct Restart<'a> {
    /// None: all of them.
    pub name: Option<&'a str>,
    /// The member takes a new base backup.
    pub reinit: bool,
    /// The session asks again if the members are not ready.
    pub patient: bool,
    /// The wall-clock time.
    pub at: PgTimestamp,
}

/// The plan that the session is to store with [`set_entry`], and its description. None: it should ask again. `limits`
/// returns those of a member whose configuration files have all of the group's parameters.
pub fn restart(
    member: &MemberLoop,
    request: Restart<'_>,
    limits: impl Fn(NodeId) -> Option<Limits>,
) -> Result<Option<(RestartPlan, String)>, RequestError> {
    let (state, view, reinit) = (
        member.state().ok_or_else(no_member)?,
        member.view(),
        request.reinit,
    );
    let verb = if reinit { "reinitialize" } else { "restart" };
    let action = request.name.map_or(format!("{verb} the group"), |name| {
        format!("{verb} member \"{name}\"")
    });
    require_returned(member, state, &action, request.name)?;
    let only = request.name.map(|name| find(name, state)).transpose()?;
    let refuse = |detail: &str, hint: &str| {
        Err(refused(format!("cannot {action}"))
            .detail(sentence(detail))
            .hint(hint))
    };
    let defer = |detail: &str, hint: &str| {
        if request.patient {
            Ok(None)
        } else {
            refuse(detail, hint)
        }
    };
    if state.restart_plan().is_some_and(|plan| plan.current().is_some()) {
        return refuse(
            "Another restart is in progress",
            "See ha.status_restart. Wait, or call ha.restart_cancel().",
        );
    }
    let Some(primary) = state.confirmed() else {
        return refuse(
            "The group is choosing a primary",
            "Wait until ha.status shows a primary.",
        );
    };
    let has_data = |node: &NodeId| {
        state
            .members
            .get(node)
            .is_some_and(|other| other.kind == MemberKind::Data)
    };
    if reinit && only.is_none_or(|node| node == primary || !has_data(&node)) {
        return refuse(
            "It is not a standby",
            "Name a standby. To replace the primary's data, switch over first.",
        );
    }
    // A standby that was registered but never started has nothing to restart.
    let exists = |node: &NodeId| view.is_up(*node) || state.voters().any(|voter| voter.id.node == *node);
    let nodes = || state.members.keys().copied();
    let members: Vec<NodeId> = only.map_or_else(|| nodes().filter(exists).collect(), |node| vec![node]);
    if let Some(why) = members
        .iter()
        .find_map(|node| can_spare(view, *node, reinit).err())
    {
        return defer(
            &why,
            "See ha.status and ha.doctor(). A member whose server is down must be started first.",
        );
    }
    let running = || nodes().filter(|node| has_data(node) && view.is_up(*node));
    let limits: BTreeMap<NodeId, Limits> = running().filter_map(|node| Some((node, limits(node)?))).collect();
    let unsettled: Vec<NodeId> = running().filter(|node| !limits.contains_key(node)).collect();
    if !reinit
        && unsettled
            .iter()
            .any(|node| members.contains(node) || members.contains(&primary))
    {
        let detail = format!(
            "The group's parameters are not applied on {}",
            member_names(state, &unsettled)
        );
        return defer(
            &detail,
            "See the event parameters_rejected in ha.events on that member.",
        );
    }
    let too_low = restart::too_low(primary, &limits);
    if only == Some(primary) && !too_low.is_empty() {
        let detail = format!(
            "The primary would have a higher max_connections, or a related limit, than {}",
            member_names(state, &too_low)
        );
        return refuse(
            &detail,
            "Restart the standbys first, or call ha.restart() without a name.",
        );
    }
    let order = match only {
        Some(_) => members,
        None => restart::order(primary, &members, &limits),
    };
    let source = only
        .and_then(|node| nearby_source(view, node, |_| true))
        .unwrap_or(primary);
    let plan = RestartPlan::new(request.at, state.epoch.number, reinit, &order);
    Ok(Some((
        plan,
        announcement(state, &order, reinit.then_some(source)),
    )))
}

/// Fails if a forced promotion has left this member or the named one behind. Neither hears the other then, and the stale
/// one may have the only copy of some commits.
fn require_returned(
    member: &MemberLoop,
    state: &GroupState,
    action: &str,
    name: Option<&str>,
) -> Result<(), RequestError> {
    let returning = state
        .members
        .values()
        .filter(|other| state.readmission(other.id.node).is_some());
    let mut left_behind = returning
        .chain(state.left_behind())
        .map(|other| other.name.as_str());
    let stale = match member.stale() {
        Some(_) => Some(member.name()),
        None => left_behind.find(|other| Some(*other) == name),
    };
    let Some(stale) = stale else { return Ok(()) };
    Err(refused(format!("cannot {action}"))
        .detail(format!(
            "A forced promotion has left member \"{stale}\" behind, and it may have commits that the new primary lacks."
        ))
        .hint(format!(
            "See ha.lost_commits there, and copy the rows that you need. Then \"pg_ha rejoin {stale}\" discards those \
             commits and makes it a standby. If its data is gone, set it up again with \"pg_ha standby\"."
        )))
}

/// The description of a plan for the caller. `source`: the member that they are to be copied from, if they are.
fn announcement(state: &GroupState, order: &[NodeId], source: Option<NodeId>) -> String {
    let mut message = match source {
        Some(source) => format!(
            "{} will take a new base backup of {}",
            member_names(state, order),
            member_names(state, &[source])
        ),
        None => format!("restarting {}", member_names(state, order)),
    };
    if state.voters().count() == 2 {
        message.push_str("; a group of two voters accepts no commits while either is down");
    }
    message.push_str("; see ha.status_restart for the progress");
    message
}
