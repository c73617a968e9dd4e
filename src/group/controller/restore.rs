//! The controller's part in a [restore of the whole group](pg_ha_failover::restore).

use pg_ha_backup_policy::group_restore::{Standing, Step};
use pg_ha_failover::ServerRole;
use pg_ha_failover::member::MemberLoop;
use pg_ha_failover::request::{Plan, RequestError, no_member, plan};
use pg_ha_failover::retirement::{LINEAGE, is_retired};
use pg_ha_failover::slots::protocol::KnownSlot;
use pg_ha_model::Timeline;
use pg_ha_model::group::{GroupState, RestoreAttempt, RestoreCommand, RestoreStage, Restored};

use super::log_throttle::log_once;
use super::{LocalMember, View};
use crate::group::rejoin::restored_copy;
use crate::group::slot_sync::state;
use crate::pg::error::SqlResult;
use crate::pg::slot::logical;
use crate::pg::wal::files::archiver;

/// The timeline with which the last restore has begun, or 0.
pub(super) fn timeline(state: &GroupState) -> u32 {
    Restored::of(state).map_or(0, |restored| restored.timeline.0)
}

pub(super) fn plan(core: &MemberLoop, step: Step) -> Result<Plan, RequestError> {
    let command = match step {
        Step::Mark | Step::Inherit(_) | Step::Await(_) | Step::Survey => {
            return Err(RequestError::new("XX000", "that step is the session's"));
        }
        Step::Prepare(number) => RestoreCommand::Prepare { number },
        Step::Begin(number) => RestoreCommand::Begin {
            number,
            node: core.id().node,
        },
        Step::Finish { number, timeline } => RestoreCommand::Finish {
            number,
            timeline: Timeline(timeline),
        },
        Step::Cancel(number) => RestoreCommand::Cancel { number },
    };
    Ok(plan::restore(core.state().ok_or_else(no_member)?, command))
}

pub(super) fn standing(view: &View) -> Result<Standing, RequestError> {
    let (local, state) = view.local.as_ref().zip(view.state()).ok_or_else(no_member)?;
    let attempt = RestoreAttempt::last(state);
    let restoring = match attempt.stage {
        RestoreStage::Stopping { node, .. } => state.members.get(&node),
        _ => None,
    };
    let delayed = (state.members.values()).filter(|member| state.is_delayed(member.id.node));
    let status = &view.status;
    let replayed = if status.role == ServerRole::Primary {
        status.end.lsn
    } else {
        status.replayed
    };
    Ok(Standing {
        attempt: attempt.to_string(),
        node: local.me.node.get(),
        restoring_member: restoring.map(|member| member.name.clone()),
        restored: Restored::of(state).map(|restored| restored.timeline.0),
        is_unconfirmed: Restored::unconfirmed(state).is_some(),
        timeline: state.history.last().map_or(1, |row| row.timeline.0),
        last_timeline: state.last_timeline.0,
        replayed: (status.end.timeline.0, replayed.0),
        obstacle: obstacle(local, state).map(|(detail, hint)| (detail, hint.to_owned())),
        delayed: delayed.map(|member| member.name.clone()).collect(),
        was_upgraded: state.entries.get(LINEAGE).is_some(),
        ..Standing::default()
    })
}

/// Why this member cannot restore the group, and what to do.
fn obstacle(local: &LocalMember, state: &GroupState) -> Option<(String, &'static str)> {
    let own = state.members.get(&local.me.node);
    if let Some(why) = &local.membership.left_behind {
        Some((
            crate::pg::error::sentence(why),
            "Run the command on the primary's host.",
        ))
    } else if is_retired(state) {
        let detail = "The group is retired by an upgrade in place.";
        Some((detail.to_owned(), crate::group::retirement::ADVICE))
    } else if !own.is_some_and(|own| state.is_electable(own)) {
        let detail = "This member would become the primary, and a failover may not choose it.";
        Some((detail.to_owned(), "Run the command on the primary's host."))
    } else {
        None
    }
}

/// The timeline of this member's restored copy, while the group waits for one.
pub(super) fn ready_copy(view: &View) -> Option<Timeline> {
    Restored::unconfirmed(view.state()?)?;
    restored_copy::readiness().map(|readiness| Timeline(readiness.timeline))
}

/// On the primary: lets the archiver have the segment with the last acknowledged commit.
pub(super) fn complete_last_segment(view: &View) {
    let Some(sealed) = view
        .state()
        .and_then(|state| RestoreAttempt::last(state).sealed())
    else {
        return;
    };
    let status = &view.status;
    let is_own = status.role == ServerRole::Primary && status.end.timeline == sealed.timeline;
    if is_own
        && status.segment < sealed.lsn
        && let Err(report) = archiver::switch_segment()
    {
        log_once(report.message().to_owned());
    }
}

/// Makes the next start install the copy. The promotion that follows marks the primary's logical slots as lost.
pub(super) fn plan_installation(view: &View) -> SqlResult<()> {
    if view.status.role == ServerRole::Primary {
        let slots = logical::logical_slots();
        let known = slots.iter().map(KnownSlot::of);
        state::set_primary_slots(Some(&Vec::from_iter(known)))?;
    }
    pgrx::log!("pg_ha controller: restarting to install the restored copy");
    restored_copy::plan()
}
