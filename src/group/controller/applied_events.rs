//! Events for the commands that the group has applied.

use std::collections::BTreeMap;

use pg_ha_consensus::Applied;
use pg_ha_failover::{start_delay, strictness};
use pg_ha_model::NodeId;
use pg_ha_model::group::{Command, GroupState, RELAYS, RestartPlan, RestoreCommand, SettingInfo, StepState};

use crate::node::events::{self, Severity};
use crate::pg;

/// The members' names, for messages. A name outlasts its member's removal, which is reported too.
#[derive(Default)]
pub(super) struct MemberNames(BTreeMap<NodeId, String>);

impl MemberNames {
    pub(super) fn update(&mut self, state: &GroupState) {
        let members = state.members.iter();
        self.0
            .extend(members.map(|(node, member)| (*node, member.name.clone())));
    }

    /// The name in quotes; the id of a member that this controller has never seen.
    pub(super) fn of(&self, node: NodeId) -> String {
        let name = self.0.get(&node);
        name.map_or_else(|| format!("with id {node}"), |name| format!("\"{name}\""))
    }
}

/// A change of primary that is older than this many microseconds has happened while this member was away.
const MISSED_AFTER: i64 = 2_000_000;

/// Records the applied commands that matter to operators in `ha.events`.
///
/// Only the confirmation of a primary has a time. A member that has missed it gives the commands up to it that time.
pub(super) fn record(applied: &[Applied], names: &mut MemberNames) {
    for steps in applied.split_inclusive(|decided| confirmed_at(decided).is_some()) {
        let at = steps.last().and_then(confirmed_at);
        let missed_at = at.filter(|at| pg::now() - at > MISSED_AFTER).map(pg::unix_time);
        for (decided, later) in steps.iter().zip((0..steps.len() as i64).rev()) {
            // A microsecond each keeps their order.
            record_event(decided, names, missed_at.map(|at| at - later));
        }
    }
}

fn confirmed_at(decided: &Applied) -> Option<i64> {
    match decided {
        Applied::Command {
            command: Command::Confirm { at, .. },
            rejected: None,
            ..
        } => Some(at.0),
        _ => None,
    }
}

/// `at`: when it has happened, in microseconds since 1970, unless that is now.
fn record_event(decided: &Applied, names: &mut MemberNames, at: Option<i64>) {
    let Applied::Command {
        command,
        rejected: None,
        ..
    } = decided
    else {
        return;
    };
    let (kind, message) = match command {
        Command::Depose { epoch, reason, .. } => (
            "primary_deposed",
            format!("the primary of epoch {} was deposed: {reason}", epoch.number),
        ),
        Command::Choose { epoch, node, .. } => (
            "primary_chosen",
            format!(
                "node {} was chosen as primary of epoch {}",
                names.of(*node),
                epoch.number
            ),
        ),
        Command::Confirm {
            epoch,
            node,
            timeline,
            ..
        } => (
            "primary_confirmed",
            format!(
                "node {} is primary of epoch {} on timeline {timeline}",
                names.of(*node),
                epoch.number
            ),
        ),
        Command::BeginRegionSwitch { target, .. } => (
            "switchover",
            format!(
                "giving votes to the region of node {} for a switchover",
                names.of(*target)
            ),
        ),
        Command::FinishSync { rule, .. } => (
            "sync_changed",
            format!(
                "commits wait for {} of {}",
                rule.required,
                pg_ha_model::text::count(rule.standbys.len(), "standby", "standbys")
            ),
        ),
        Command::SetSchedule(Some((target, at))) => (
            "switchover_scheduled",
            format!(
                "switchover is scheduled for {}{}",
                pg::time_text(at.0),
                target.map_or_else(String::new, |node| format!(", to node {}", names.of(node)))
            ),
        ),
        Command::SetSchedule(None) => (
            "switchover_scheduled",
            "the scheduled switchover was canceled".to_owned(),
        ),
        Command::BeginSwitchover { target, .. } => (
            "switchover",
            format!(
                "starting switchover {}",
                target.map_or_else(
                    || "to another member".to_owned(),
                    |node| format!("to node {}", names.of(node))
                )
            ),
        ),
        Command::Restore(step) => return record_restore(*step, names, at),
        Command::CancelSwitchover { .. } => ("switchover", "the switchover was canceled".to_owned()),
        Command::SetPaused(paused) => (
            "paused",
            format!("automatic failover is {}", if *paused { "off" } else { "on" }),
        ),
        // A request for auto removes the entry. The group then sets it by itself, as at its founding.
        Command::SetEntry { key, value, .. }
            if key == strictness::KEY && value.as_deref() != Some(strictness::AUTO) =>
        {
            entry_changed(&strictness::SETTING, value.as_deref())
        }
        // The entry says what it is then.
        Command::SetSetting { name, value } if name == strictness::SETTING.name && value == "off" => {
            ("setting_changed", format!("{name} is no longer on"))
        }
        Command::SetSetting { name, value } => ("setting_changed", format!("{name} is {value}")),
        Command::SetEntry { key, value, .. } if key == start_delay::KEY => {
            entry_changed(&start_delay::SETTING, value.as_deref())
        }
        Command::SetEntry {
            key,
            value: Some(plan),
            ..
        } if key == RestartPlan::KEY => {
            return record_restart_failure(plan, names);
        }
        _ => return record_member_event(command, names, at),
    };
    events::record_at(at, kind, severity(command), &message);
}

/// A failover, and commits that only one disk has, need the owner's attention.
fn severity(command: &Command) -> Severity {
    match command {
        Command::Depose { reason, .. } if reason != pg_ha_failover::switchover::PLANNED => Severity::Warning,
        Command::FinishSync { rule, .. } if rule.required == 0 => Severity::Warning,
        _ => Severity::Info,
    }
}

fn record_restore(step: RestoreCommand, names: &MemberNames, at: Option<i64>) {
    let message = match step {
        RestoreCommand::Prepare { .. } | RestoreCommand::Seal { .. } => return,
        RestoreCommand::Begin { node, .. } => format!(
            "writes stop because the group is being restored on node {}",
            names.of(node)
        ),
        RestoreCommand::Finish { timeline, .. } => {
            format!("the group was restored from a backup, and goes on from timeline {timeline}")
        }
        RestoreCommand::Cancel { .. } => "the restore of the group was canceled".to_owned(),
    };
    events::record_at(at, "group_restore", Severity::Warning, &message);
}

/// The event of a setting that is stored as an entry.
fn entry_changed(setting: &SettingInfo, value: Option<&str>) -> (&'static str, String) {
    let value = value.unwrap_or(setting.default);
    ("setting_changed", format!("{} is {value}", setting.name))
}

/// Records a change of a member's membership, its vote or its role as a relay.
fn record_member_event(command: &Command, names: &mut MemberNames, at: Option<i64>) {
    let (kind, message) = match command {
        Command::AddLearner(member) => {
            names.0.insert(member.id.node, member.name.clone());
            ("member_added", format!("member \"{}\" was added", member.name))
        }
        Command::PromoteLearner(id) => (
            "member_votes",
            format!("node {} is now a voter", names.of(id.node)),
        ),
        Command::DemoteVoter(id) => (
            "member_votes",
            format!(
                "node {} no longer votes: it is a reporting standby, or outside the primary's region",
                names.of(id.node)
            ),
        ),
        Command::RemoveMember(id) => (
            "member_removed",
            format!("node {} was removed", names.of(id.node)),
        ),
        Command::RenewMember(id) => (
            "member_renewed",
            format!(
                "node {} has lost its state and rejoins as a learner",
                names.of(id.node)
            ),
        ),
        Command::SetEntry { key, value, .. } if key == RELAYS => {
            let listed = value.as_deref().unwrap_or_default().split(',');
            let nodes = listed.filter_map(|number| NodeId::new(number.parse().ok()?).ok());
            let relays: Vec<String> = nodes.map(|node| names.of(node)).collect();
            match relays.as_slice() {
                [] => ("relay_changed", "no region has a relay".to_owned()),
                [relay] => (
                    "relay_changed",
                    format!("node {relay} is the relay of its region"),
                ),
                _ => (
                    "relay_changed",
                    format!("nodes {} are the relays of their regions", relays.join(", ")),
                ),
            }
        }
        _ => return,
    };
    events::record_at(at, kind, Severity::Info, &message);
}

fn record_restart_failure(plan: &str, names: &MemberNames) {
    let steps = RestartPlan::parse(plan)
        .map(|plan| plan.steps)
        .unwrap_or_default();
    if let Some(step) = steps.iter().find(|step| step.state == StepState::Failed) {
        let message = format!("could not restart node {}: {}", names.of(step.node), step.detail);
        events::record("restart_failed", Severity::Error, &message, serde_json::json!({}));
    }
}
