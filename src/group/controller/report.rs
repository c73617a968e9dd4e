//! This member's [`Report`], for `ha.report()` and for its router.

use pg_ha_failover::ServerRole;
use pg_ha_failover::retirement::is_retired;
use pg_ha_failover::sync_set::least_standbys;
use pg_ha_model::NodeId;
use pg_ha_model::group::{FailoverScope, GroupState, MemberKind, RestoreAttempt, RestoreStage, Restored};
use pg_ha_model::report::{
    Candidate, Facts, Fault, Faults, Ineligibility, Member, Procedure, Report, Role, Survey,
};

use super::surveys::Surveys;
use super::{LocalMember, View};
use crate::group::clients;
use crate::pg;
use crate::shmem::layout::MemberView;
use crate::shmem::{self, fence};

/// The status must have just been published. `is_urgent`: a session waits for the report.
pub(super) fn build(view: &View, surveys: &mut Surveys, is_urgent: bool) -> Report {
    let known = view
        .local
        .as_ref()
        .and_then(|local| Some((local, local.state()?)));
    let Some((local, state)) = known else {
        return Report::new(without_group(view));
    };
    let mut facts = Facts {
        group: local.group_name.clone(),
        members: members(local, state),
        candidates: candidates(local, state),
        procedure: procedure(state),
        least_standbys: state.primary().map_or(0, |node| least_standbys(state, node)),
        is_paused: state.paused && state.members.len() > 1,
        has_home_region: state.failover_scope() == FailoverScope::Region,
        ..Facts::default()
    };
    surveys.add_to(&mut facts, view, is_urgent);
    Report::new(facts)
}

/// A server that is no node takes writes like any other. A standby without a group knows nothing of its primary.
fn without_group(view: &View) -> Facts {
    if view.local.is_some() || view.status.role != ServerRole::Primary {
        return Facts::default();
    }
    let member = Member {
        name: "local".to_owned(),
        role: Role::Primary,
        state: if is_fenced() { "fenced" } else { "running" }.to_owned(),
        is_local: true,
        votes: true,
        ..Member::default()
    };
    Facts {
        members: vec![member],
        survey: Some(Survey::default()),
        ..Facts::default()
    }
}

fn is_fenced() -> bool {
    shmem::area().is_some_and(|area| fence::closed(&area.fence).is_some())
}

fn members(local: &LocalMember, state: &GroupState) -> Vec<Member> {
    let views = shmem::area().map(|area| area.group.read(|group| group.members));
    let present = state.members.keys().zip(views.iter().flatten());
    let mut members: Vec<Member> = present
        .map(|(node, view)| {
            let mut faults: Faults = view.faults;
            let shortfall = local.core.slots().status_error(local.core.view(), *node);
            faults.note(Fault::LacksSlots, shortfall.is_some());
            Member {
                is_reporting: state.is_reporting(*node),
                faults: faults.to_vec(),
                ..describe(view)
            }
        })
        .collect();
    let stale = state.left_behind();
    let stale = stale.filter(|member| !state.members.contains_key(&member.id.node));
    members.extend(stale.map(|member| Member {
        name: member.name.clone(),
        role: match member.kind {
            MemberKind::Data => Role::Standby,
            MemberKind::Witness => Role::Witness,
        },
        state: "detached".to_owned(),
        faults: vec![Fault::LeftBehind],
        ..Member::default()
    }));
    members
}

fn describe(view: &MemberView) -> Member {
    let is_fenced = if view.is_local {
        is_fenced()
    } else {
        view.is_fenced
    };
    let role = match view.role.as_str() {
        "primary" => Role::Primary,
        "witness" => Role::Witness,
        _ => Role::Standby,
    };
    let state = match view.state.as_str() {
        "running" if is_fenced && role != Role::Witness => "fenced",
        state => state,
    };
    Member {
        name: view.node_name.as_str().to_owned(),
        role,
        state: state.to_owned(),
        is_local: view.is_local,
        votes: view.votes,
        is_awaited: ["sync", "quorum"].contains(&view.sync_state.as_str()),
        is_remote: view.is_remote,
        silent_for: (state == "unreachable").then(|| (pg::now() - view.last_seen).max(0) as f64 / 1e6),
        ..Member::default()
    }
}

fn name_of(state: &GroupState, node: NodeId) -> String {
    let member = state.members.get(&node);
    member.map_or_else(|| node.to_string(), |member| member.name.clone())
}

fn candidates(local: &LocalMember, state: &GroupState) -> Vec<Candidate> {
    let mut rows = local.core.view().explain_with(Default::default());
    rows.retain(|row| row.obstacle != Some(Ineligibility::NoStandby));
    rows.sort_by_key(|row| (row.obstacle.is_some(), row.preference, row.bytes_behind));
    let candidates = rows.into_iter().map(|row| Candidate {
        name: name_of(state, row.node),
        obstacle: row.obstacle,
        effects: row.effects,
    });
    candidates.collect()
}

/// Of several, the one that matters most to writes.
fn procedure(state: &GroupState) -> Option<Procedure> {
    let restore = |node: Option<NodeId>, is_final| Procedure::Restore {
        member: node.map(|node| name_of(state, node)),
        is_final,
    };
    let stage = RestoreAttempt::last(state).stage;
    if let RestoreStage::Stopping { node, .. } = stage {
        return Some(restore(Some(node), false));
    }
    if let Some(restored) = Restored::unconfirmed(state) {
        return Some(restore(Some(restored.node), true));
    }
    let moved_to = clients::of(&state.entries).moved.map(|moved| moved.group);
    if moved_to.is_some() || is_retired(state) {
        return Some(Procedure::Upgrade { moved_to });
    }
    if let Some(switchover) = state.switchover {
        let member = switchover.target.map(|node| name_of(state, node));
        return Some(Procedure::Switchover { member });
    }
    let restart = state.restart_plan().and_then(|plan| Some(plan.current()?.node));
    let restart = restart.map(|node| Procedure::Restart {
        member: name_of(state, node),
    });
    restart.or_else(|| (stage == RestoreStage::Preparing).then(|| restore(None, false)))
}
