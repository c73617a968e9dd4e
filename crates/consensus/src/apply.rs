//! The state machine: applies commands to the group's state. It is deterministic and knows neither sender nor time.

mod invariants;
mod regions;
mod restore;
mod takeover;

use std::collections::BTreeMap;

use pg_ha_model::group::{
    Command, Entries, EntryError, FailoverScope, GroupSettings, GroupState, HISTORY_MAX, HistoryRow,
    MEMBERS_MAX, Member, MemberChange, MemberId, MemberKind, PrimaryState, RaftRole, Schedule, SettingError,
    Switchover, SyncRule, TEXT_MAX_BYTES, WalEnd,
};
use pg_ha_model::marker;
use pg_ha_model::{Epoch, Lsn, NodeId, NodeNameError, PgTimestamp, Timeline, validate_node_name};
use thiserror::Error;

/// The most sync rules at once, in force or planned. One more is allowed if it requires no standbys.
const COVERAGE_MAX: usize = 7;

/// Why a command changed nothing.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum CommandError {
    /// The command is for another epoch.
    #[error("request is for epoch {wanted}, but the group is in epoch {found}")]
    OtherEpoch {
        /// The command's epoch.
        wanted: Epoch,
        /// The current epoch.
        found: Epoch,
    },
    /// The group is not in the state that the command requires.
    #[error("{0}")]
    WrongState(&'static str),
    /// Commits wait for the member that is to be removed.
    #[error(
        "cannot remove a member that is {}: acknowledged commits may exist only on it",
        marker::IN_SYNC_SET
    )]
    InSyncSet,
    /// There is no such member.
    #[error("member {0} does not exist")]
    NoMember(NodeId),
    /// The member has come back as another incarnation, or has left.
    #[error("member {0} is not the current incarnation of its node")]
    OtherIncarnation(MemberId),
    /// There is such a member already.
    #[error("{0}")]
    Duplicate(String),
    /// A node name is invalid.
    #[error(transparent)]
    Name(#[from] NodeNameError),
    /// A setting's name or value is invalid.
    #[error(transparent)]
    Setting(#[from] SettingError),
    /// An entry cannot be changed.
    #[error(transparent)]
    Entry(#[from] EntryError),
    /// A text or list is too long.
    #[error("{what} exceeds the limit of {limit}")]
    LimitExceeded {
        /// The quantity that is too large.
        what: &'static str,
        /// The limit.
        limit: usize,
    },
    /// A member has no region, and a setting needs one.
    #[error("member \"{member}\" would have no region under {setting}")]
    NoRegion {
        /// The member's name.
        member: String,
        /// The setting, with its value.
        setting: &'static str,
    },
    /// A sync rule is invalid.
    #[error("invalid sync rule: {0}")]
    Rule(&'static str),
}

/// The parameters for bootstrapping a group, or a new generation of one.
#[derive(Debug, Clone)]
pub struct Bootstrap {
    /// The group's id: any number that no other group has.
    pub group: u64,
    /// 1; one higher for a group of one that lost its state.
    pub generation: u32,
    /// The only member. It becomes a voter, and primary.
    pub member: Member,
    /// The end of its WAL.
    pub wal: WalEnd,
    /// The time.
    pub at: PgTimestamp,
    /// The reason, for the history.
    pub reason: String,
}

/// The state of a group with one member, which is its primary.
pub fn bootstrap(params: Bootstrap) -> Result<GroupState, CommandError> {
    let mut member = params.member;
    member.raft_role = RaftRole::Voter;
    member.kind = MemberKind::Data;
    check_member(&member)?;
    let node = member.id.node;
    let epoch = Epoch {
        generation: params.generation.max(1),
        number: 1,
    };
    let settings = GroupSettings::default();
    Ok(GroupState {
        group: params.group,
        founder: member.id,
        incarnations: BTreeMap::from([(node, member.id.incarnation)]),
        detached: Vec::new(),
        epoch,
        primary_state: PrimaryState::Confirmed {
            node,
            timeline: params.wal.timeline,
        },
        reason: params.reason.clone(),
        last_timeline: params.wal.timeline,
        coverage: vec![SyncRule::alone(settings.sync_policy, node)],
        floor: WalEnd::default(),
        sync_plan: 0,
        lease_ceiling: settings.lease_duration,
        settings,
        paused: false,
        switchover: None,
        schedule: None,
        history: vec![HistoryRow {
            epoch,
            node,
            node_name: member.name.clone(),
            timeline: params.wal.timeline,
            start: params.wal.lsn,
            started_at: params.at,
            reason: params.reason,
        }],
        members: BTreeMap::from([(node, member)]),
        entries: Entries::default(),
    })
}

/// A forced promotion without a quorum: a new generation of the group, in which `node` is the only voter, under a new
/// incarnation, and chosen as primary. Commits that only others have are lost. The others are detached, or, under
/// `failover_scope = region`, stay as learners.
pub fn force(
    state: &GroupState,
    node: NodeId,
    wal: WalEnd,
    reason: &str,
) -> Result<GroupState, CommandError> {
    let mut member = state
        .members
        .get(&node)
        .cloned()
        .ok_or(CommandError::NoMember(node))?;
    if member.kind == MemberKind::Witness {
        return Err(CommandError::WrongState("cannot promote a witness"));
    }
    let mut next = state.clone();
    restore::force(&mut next, wal)?;
    let incarnation = next.incarnations.entry(node).or_insert(0);
    *incarnation = incarnation.saturating_add(1);
    member.id.incarnation = *incarnation;
    member.raft_role = RaftRole::Voter;
    next.founder = member.id;
    next.detached = state
        .members
        .values()
        // Those of an earlier forced promotion can still be readmitted.
        .chain(&state.detached)
        .filter(|other| other.id.node != node)
        .cloned()
        .collect();
    next.members = BTreeMap::from([(node, member)]);
    next.epoch = Epoch {
        generation: state.epoch.generation.saturating_add(1),
        number: state.epoch.number.saturating_add(1),
    };
    next.last_timeline = next.last_timeline.max(wal.timeline);
    let rule = SyncRule::alone(next.settings.sync_policy, node);
    let timeline = GroupState {
        last_timeline: next.last_timeline,
        ..state.clone()
    }
    .forced_timeline(node);
    next.primary_state = PrimaryState::Chosen {
        node,
        timeline,
        at_least: wal,
        source: None,
        rule: rule.clone(),
    };
    next.last_timeline = timeline;
    next.coverage = vec![rule];
    next.switchover = None;
    next.schedule = None;
    regions::end_switch(&mut next);
    next.reason = text(reason)?;
    if state.failover_scope() == FailoverScope::Region {
        takeover::carry_members(state, &mut next)?;
    }
    Ok(next)
}

/// Applies a command. After an error the state is unchanged.
pub fn apply(state: &mut GroupState, command: &Command) -> Result<(), CommandError> {
    let old = cfg!(debug_assertions).then(|| state.clone());
    let outcome = change(state, command);
    if let Some(old) = old {
        invariants::check(&old, state, outcome.is_ok());
    }
    outcome
}

#[expect(clippy::too_many_lines, reason = "one arm for each command")]
fn change(state: &mut GroupState, command: &Command) -> Result<(), CommandError> {
    match command {
        Command::AddLearner(member) => add_learner(state, member),
        Command::PromoteLearner(id) => regions::promote_learner(state, *id),
        Command::DemoteVoter(id) => regions::demote_voter(state, *id),
        Command::BeginRegionSwitch { epoch, target } => regions::begin_switch(state, *epoch, *target),
        Command::RemoveMember(id) => {
            remove_member(state, *id)?;
            state.entries.remove_member(id.node);
            Ok(())
        }
        Command::RenewMember(id) => renew_member(state, *id),
        Command::SetMember { node, change } => set_member(state, *node, change),
        Command::Depose {
            epoch,
            wanted,
            reason,
        } => depose(state, *epoch, *wanted, reason),
        Command::Choose {
            epoch,
            node,
            at_least,
            source,
            rule,
        } => choose(state, *epoch, *node, *at_least, *source, rule),
        Command::AmendChoice { epoch, rule } => {
            check_epoch(state, *epoch)?;
            check_rule(state, rule)?;
            match &mut state.primary_state {
                PrimaryState::Chosen { node, rule: old, .. } if *node == rule.primary => {
                    *old = rule.clone();
                    Ok(())
                }
                _ => Err(CommandError::WrongState("node is not the chosen primary")),
            }
        }
        Command::Confirm {
            epoch,
            node,
            timeline,
            start,
            at,
            rule,
        } => confirm(state, *epoch, *node, *timeline, *start, *at, rule),
        Command::PlanSync { epoch, plan, rule } => {
            check_confirmed_rule(state, *epoch, rule)?;
            plan_sync(state, *plan, rule)
        }
        Command::FinishSync {
            epoch,
            plan,
            since,
            rule,
        } => {
            check_confirmed_rule(state, *epoch, rule)?;
            if *plan != state.sync_plan {
                return Err(CommandError::WrongState(
                    "another sync rule has been planned since",
                ));
            }
            if state.coverage.len() < 2 || state.coverage.last() != Some(rule) {
                return Err(CommandError::WrongState("sync rule is not the last one planned"));
            }
            replace_coverage(state, rule, *since);
            Ok(())
        }
        Command::BeginSwitchover { epoch, target } => begin_switchover(state, *epoch, *target),
        Command::FenceSwitchover { epoch, end } => {
            check_epoch(state, *epoch)?;
            match &mut state.switchover {
                Some(switchover) if switchover.fenced.is_none() => {
                    switchover.fenced = Some(*end);
                    Ok(())
                }
                _ => Err(CommandError::WrongState(
                    "no switchover is waiting for the primary's fence",
                )),
            }
        }
        Command::CancelSwitchover { epoch } => {
            check_epoch(state, *epoch)?;
            // Once the primary is deposed, a switch of regions can no longer be abandoned.
            let is_widening = state.switch_target().is_some() && state.confirmed().is_some();
            if state.switchover.take().is_none() && !is_widening {
                return Err(CommandError::WrongState("no switchover is in progress"));
            }
            regions::end_switch(state);
            Ok(())
        }
        Command::SetSchedule(schedule) => {
            if let Some((Some(target), _)) = schedule
                && !regions::can_switch_to(state, *target)
            {
                electable(state, *target)?;
            }
            state.schedule = schedule.map(|(target, at)| Schedule { target, at });
            Ok(())
        }
        Command::SetSetting { name, value } => {
            let settings = state.settings.with(name, value)?;
            regions::check_settings(state, &settings)?;
            state.settings = settings;
            // A lease that was granted for longer may still run.
            state.lease_ceiling = state.lease_ceiling.max(state.settings.lease_duration);
            Ok(())
        }
        Command::Restore(command) => restore::apply(state, *command),
        Command::SetPaused(paused) => {
            state.paused = *paused;
            Ok(())
        }
        Command::SetEntry { key, expected, value } => {
            Ok(state
                .entries
                .replace(key, expected.as_deref(), value.as_deref())?)
        }
    }
}

fn text(text: &str) -> Result<String, CommandError> {
    if text.len() > TEXT_MAX_BYTES {
        return Err(CommandError::LimitExceeded {
            what: "text length",
            limit: TEXT_MAX_BYTES,
        });
    }
    Ok(text.to_owned())
}

fn check_member(member: &Member) -> Result<(), CommandError> {
    validate_node_name(&member.name)?;
    text(&member.dsn)?;
    text(&member.region)?;
    if member.id.incarnation == 0 {
        return Err(CommandError::OtherIncarnation(member.id));
    }
    Ok(())
}

fn check_epoch(state: &GroupState, epoch: Epoch) -> Result<(), CommandError> {
    if state.epoch == epoch {
        return Ok(());
    }
    Err(CommandError::OtherEpoch {
        wanted: epoch,
        found: state.epoch,
    })
}

fn member_mut(state: &mut GroupState, id: MemberId) -> Result<&mut Member, CommandError> {
    state
        .members
        .get_mut(&id.node)
        .filter(|member| member.id == id)
        .ok_or(CommandError::OtherIncarnation(id))
}

fn electable(state: &GroupState, node: NodeId) -> Result<(), CommandError> {
    match state.members.get(&node) {
        None => Err(CommandError::NoMember(node)),
        Some(member) if !member.data_voter() => Err(CommandError::WrongState("member cannot become primary")),
        Some(_) => Ok(()),
    }
}

fn check_rule(state: &GroupState, rule: &SyncRule) -> Result<(), CommandError> {
    if !rule.is_sound() {
        return Err(CommandError::Rule(
            "its standbys and required count are inconsistent",
        ));
    }
    for node in rule.standbys.iter().chain([&rule.primary]) {
        if !state.members.get(node).is_some_and(Member::data_voter) {
            return Err(CommandError::Rule(
                "it names a member that has no vote or no data",
            ));
        }
    }
    Ok(())
}

/// Checks that a rule is valid and belongs to the confirmed primary.
fn check_confirmed_rule(state: &GroupState, epoch: Epoch, rule: &SyncRule) -> Result<(), CommandError> {
    check_epoch(state, epoch)?;
    check_rule(state, rule)?;
    if state.confirmed() != Some(rule.primary) {
        return Err(CommandError::WrongState(
            "sync rule does not belong to the confirmed primary",
        ));
    }
    Ok(())
}

fn add_learner(state: &mut GroupState, member: &Member) -> Result<(), CommandError> {
    check_member(member)?;
    regions::check_region(&state.settings, &member.name, &member.region)?;
    if member.raft_role != RaftRole::Learner {
        return Err(CommandError::WrongState("a new member must join as a learner"));
    }
    if let Some(old) = state.members.get(&member.id.node) {
        return Err(CommandError::Duplicate(format!(
            "member {} already exists",
            old.id
        )));
    }
    if let Some(other) = state.members.values().find(|other| other.name == member.name) {
        return Err(CommandError::Duplicate(format!(
            "member {} already has the name \"{}\"",
            other.id, other.name
        )));
    }
    if state.members.len() >= MEMBERS_MAX {
        return Err(CommandError::LimitExceeded {
            what: "number of members",
            limit: MEMBERS_MAX,
        });
    }
    let last = state.incarnations.get(&member.id.node).copied().unwrap_or(0);
    if member.id.incarnation <= last {
        return Err(CommandError::OtherIncarnation(member.id));
    }
    state.incarnations.insert(member.id.node, member.id.incarnation);
    state.detached.retain(|other| other.id.node != member.id.node);
    state.members.insert(member.id.node, member.clone());
    Ok(())
}

/// Replaces a member with its next incarnation, as a learner. Its other properties stay.
fn renew_member(state: &mut GroupState, id: MemberId) -> Result<(), CommandError> {
    let schedule = state.schedule;
    let mut member = member_mut(state, id)?.clone();
    if member.raft_role == RaftRole::Voter {
        regions::check_last_move(state)?;
    }
    remove_member(state, id)?;
    let incarnation = state.incarnations.entry(id.node).or_insert(id.incarnation);
    *incarnation = incarnation.saturating_add(1);
    member.id.incarnation = *incarnation;
    member.raft_role = RaftRole::Learner;
    state.members.insert(id.node, member);
    state.schedule = schedule;
    Ok(())
}

fn remove_member(state: &mut GroupState, id: MemberId) -> Result<(), CommandError> {
    let votes = member_mut(state, id)?.raft_role == RaftRole::Voter;
    if state.primary() == Some(id.node) {
        return Err(CommandError::WrongState("cannot remove the primary"));
    }
    if votes && state.voters().count() == 1 {
        return Err(CommandError::WrongState("cannot remove the last voter"));
    }
    if state.is_in_sync_rule(id.node) {
        return Err(CommandError::InSyncSet);
    }
    state.members.remove(&id.node);
    if state.switch_target() == Some(id.node) {
        regions::end_switch(state);
    }
    if state
        .schedule
        .is_some_and(|schedule| schedule.target == Some(id.node))
    {
        state.schedule = None;
    }
    Ok(())
}

fn set_member(state: &mut GroupState, node: NodeId, change: &MemberChange) -> Result<(), CommandError> {
    let member = state.members.get_mut(&node).ok_or(CommandError::NoMember(node))?;
    match change {
        MemberChange::Dsn(dsn) => member.dsn = text(dsn)?,
        MemberChange::Region(region) => {
            regions::check_region(&state.settings, &member.name, region)?;
            member.region = text(region)?;
        }
        MemberChange::Priority(priority) => member.priority = *priority,
        MemberChange::NoFailover(on) => member.nofailover = *on,
        MemberChange::NoLoadBalance(on) => member.noloadbalance = *on,
        MemberChange::NoSync(on) => member.nosync = *on,
    }
    Ok(())
}

fn depose(
    state: &mut GroupState,
    epoch: Epoch,
    wanted: Option<NodeId>,
    reason: &str,
) -> Result<(), CommandError> {
    check_epoch(state, epoch)?;
    if matches!(state.primary_state, PrimaryState::Vacant { .. }) {
        return Err(CommandError::WrongState("epoch has no primary"));
    }
    state.reason = text(reason)?;
    let switchover = state.switchover.take();
    if switchover.is_none() {
        // This is a failover, which stays in the home region.
        regions::end_switch(state);
    }
    state.primary_state = PrimaryState::Vacant {
        clean: switchover.and_then(|switchover| switchover.fenced),
        wanted: wanted.or(switchover.and_then(|switchover| switchover.target)),
    };
    state.epoch.number = state.epoch.number.saturating_add(1);
    Ok(())
}

fn choose(
    state: &mut GroupState,
    epoch: Epoch,
    node: NodeId,
    at_least: WalEnd,
    source: Option<NodeId>,
    rule: &SyncRule,
) -> Result<(), CommandError> {
    check_epoch(state, epoch)?;
    if !matches!(state.primary_state, PrimaryState::Vacant { .. }) {
        return Err(CommandError::WrongState("epoch already has a primary"));
    }
    electable(state, node)?;
    check_rule(state, rule)?;
    if rule.primary != node || source == Some(node) {
        return Err(CommandError::Rule("it does not belong to the chosen node"));
    }
    state.last_timeline = state.last_timeline.max(at_least.timeline);
    let timeline = state.next_timeline();
    state.last_timeline = timeline;
    state.primary_state = PrimaryState::Chosen {
        node,
        timeline,
        at_least,
        source,
        rule: rule.clone(),
    };
    Ok(())
}

fn confirm(
    state: &mut GroupState,
    epoch: Epoch,
    node: NodeId,
    timeline: Timeline,
    start: Lsn,
    at: PgTimestamp,
    rule: &SyncRule,
) -> Result<(), CommandError> {
    check_epoch(state, epoch)?;
    let since = match &state.primary_state {
        PrimaryState::Chosen {
            node: chosen,
            timeline: reserved,
            rule: agreed,
            at_least,
            ..
        } if *chosen == node && *reserved == timeline && agreed == rule => *at_least,
        _ => {
            return Err(CommandError::WrongState(
                "confirmation does not match the chosen node, timeline and sync rule",
            ));
        }
    };
    state.primary_state = PrimaryState::Confirmed { node, timeline };
    replace_coverage(state, rule, since);
    regions::end_switch(state);
    state.lease_ceiling = state.settings.lease_duration;
    let excess = (state.history.len() + 1).saturating_sub(HISTORY_MAX);
    state.history.drain(..excess);
    state.history.push(HistoryRow {
        epoch,
        node,
        node_name: state
            .members
            .get(&node)
            .map(|member| member.name.clone())
            .unwrap_or_default(),
        timeline,
        start,
        started_at: at,
        reason: state.reason.clone(),
    });
    Ok(())
}

/// Replaces all rules with one. If it is `async`, the earlier guarantee ends at `since`, which becomes the floor: no
/// member with less WAL may become primary.
fn replace_coverage(state: &mut GroupState, rule: &SyncRule, since: WalEnd) {
    if rule.is_async() && state.coverage.iter().any(|old| !old.is_async()) {
        state.floor = state.floor.max(since);
    }
    state.coverage = vec![rule.clone()];
}

/// The rule becomes the last one, whether or not it is known already.
fn plan_sync(state: &mut GroupState, plan: u64, rule: &SyncRule) -> Result<(), CommandError> {
    if plan != state.sync_plan {
        return Err(CommandError::WrongState(
            "another sync rule has been planned since",
        ));
    }
    // Commits continue while a switchover is prepared, so the sync set must be able to change.
    if state
        .switchover
        .is_some_and(|switchover| switchover.fenced.is_some())
    {
        return Err(CommandError::WrongState(
            "cannot change the sync set during a switchover",
        ));
    }
    if state.coverage.last() == Some(rule) {
        return Err(CommandError::WrongState("sync rule is already planned"));
    }
    let known = state.coverage.contains(rule);
    // A primary that has lost all its standbys must be able to go on.
    let limit = if rule.required == 0 {
        COVERAGE_MAX + 1
    } else {
        COVERAGE_MAX
    };
    if !known && state.coverage.len() >= limit {
        return Err(CommandError::WrongState("too many sync rules are planned"));
    }
    state.coverage.retain(|old| old != rule);
    state.coverage.push(rule.clone());
    state.sync_plan += 1;
    Ok(())
}

fn begin_switchover(
    state: &mut GroupState,
    epoch: Epoch,
    target: Option<NodeId>,
) -> Result<(), CommandError> {
    check_epoch(state, epoch)?;
    let Some(primary) = state.confirmed() else {
        return Err(CommandError::WrongState(
            "cannot switch over without a confirmed primary",
        ));
    };
    if state.switchover.is_some() || state.switch_target().is_some_and(|aimed| Some(aimed) != target) {
        return Err(CommandError::WrongState("a switchover is already in progress"));
    }
    if target.is_some_and(|target| state.is_remote(target)) && state.switch_target() != target {
        return Err(CommandError::WrongState(
            "no switch to the target's region has begun",
        ));
    }
    if let Some(target) = target {
        electable(state, target)?;
        if target == primary {
            return Err(CommandError::WrongState("target is already the primary"));
        }
    }
    state.switchover = Some(Switchover { target, fenced: None });
    Ok(())
}
