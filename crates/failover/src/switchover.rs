//! Switchover: the preconditions of a planned change of primary.

pub(crate) mod preparation;

use pg_ha_model::group::{GroupSettings, Member, MemberKind};
use pg_ha_model::{Epoch, Millis, NodeId};

use crate::blocked_port::BLOCKED_PORT;
use crate::candidate::{FailoverView, member_names};
use crate::message::ServerRole;
use crate::readiness::region_obstacle;
use crate::state_table::Condition;
use crate::sync_set::{desired, least_standbys};
use crate::view::MemberView;

/// The reason with which a switchover ends an epoch.
pub const PLANNED: &str = "planned change of primary";

/// How long a switchover waits for copies of logical slots. The target may have to fetch their WAL.
pub(crate) const SLOT_COPIES_TIMEOUT: Millis = Millis(30_000);
/// How long a switchover waits for copies of slots if its session is on a standby, where the session's snapshot may
/// block the replay that the copies wait for.
pub(crate) const TIMEOUT_ON_STANDBY: Millis = Millis(3_000);

/// How long a switchover waits for a silent target, which may be starting.
const ABSENCE_TIMEOUT: Millis = Millis(3_000);

/// How long the primary's checkpoint before a switchover may take. Clients continue meanwhile; without it they would
/// wait for the shutdown checkpoint.
pub(crate) const CHECKPOINT_TIMEOUT: Millis = Millis(60_000);

/// How long the target may take after that checkpoint to replay it. Clients continue meanwhile.
const CATCH_UP_TIMEOUT: Millis = Millis(30_000);

/// After this time a switchover goes on without the primary's shutdown.
pub fn shutdown_timeout(settings: &GroupSettings) -> Millis {
    const LEASES: u64 = 5;
    Millis(settings.lease_duration.0.saturating_mul(LEASES))
}

/// The stage of a running switchover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SwitchoverStage {
    pub(crate) epoch: Epoch,
    /// Whether the primary has closed its fence.
    pub(crate) fenced: bool,
    pub(crate) since: Millis,
}

/// Whether a switchover may begin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SwitchoverStart {
    /// It may.
    Now,
    /// Not yet: logical slots are being copied, or the target is awaited.
    Later,
    /// The logical slots were not copied in time. Holds the message.
    NoSlotCopies(String),
    /// No member could take over, so the primary would stop for nothing. Holds the message.
    NoTarget(String),
}

/// Whether a switchover may begin, after a local session has waited for `waited`.
pub(crate) fn switchover_start(view: &MemberView, target: Option<NodeId>, waited: Millis) -> SwitchoverStart {
    let timeout = match view.server.role {
        ServerRole::Standby => TIMEOUT_ON_STANDBY,
        _ => SLOT_COPIES_TIMEOUT,
    };
    view.failover_view().map_or(SwitchoverStart::Later, |failover| {
        check_start(&failover, target, waited, timeout)
    })
}

/// Why a switchover that had begun was canceled, as far as this member can tell.
pub(crate) fn why_switchover_failed(view: &MemberView, target: Option<NodeId>) -> String {
    let Some(failover) = view.failover_view() else {
        return String::new();
    };
    match check_start(&failover, target, ABSENCE_TIMEOUT, ABSENCE_TIMEOUT) {
        SwitchoverStart::NoTarget(why) | SwitchoverStart::NoSlotCopies(why) => why,
        _ => format!(
            "the WAL replay of {} did not catch up with the primary in time",
            member_names(failover.state, &successors(&failover, target))
        ),
    }
}

/// Whether a switchover is waiting for this standby's replay.
pub(crate) fn is_awaited_by_switchover(view: &MemberView) -> bool {
    view.failover_view().is_some_and(|failover| {
        let switchover = failover.state.switchover;
        switchover
            .is_some_and(|switchover| successors(&failover, switchover.target).first() == Some(&view.me))
    })
}

/// Whether a switchover to `target`, or to the best candidate, may begin after `waited`. It is not urgent enough to
/// break the consumers of logical slots.
pub(crate) fn check_start(
    failover: &FailoverView<'_>,
    target: Option<NodeId>,
    waited: Millis,
    timeout: Millis,
) -> SwitchoverStart {
    let primary = failover.state.primary();
    if let Some(target) = target.filter(|target| Some(*target) == primary) {
        return SwitchoverStart::NoTarget(format!(
            "{} is already the primary",
            member_names(failover.state, &[target])
        ));
    }
    if let Some(target) = target.filter(|target| failover.state.is_delayed(*target)) {
        return SwitchoverStart::NoTarget(format!(
            "{} is a delayed standby; reset its recovery_min_apply_delay first",
            member_names(failover.state, &[target])
        ));
    }
    if let Some(target) = target.filter(|target| failover.state.is_reporting(*target)) {
        return SwitchoverStart::NoTarget(format!(
            "{} is a reporting standby; turn its option reporting off first",
            member_names(failover.state, &[target])
        ));
    }
    let able = able(failover, target);
    if able.is_empty() {
        return SwitchoverStart::NoTarget(match target {
            Some(target) => format!("{} cannot be primary", member_names(failover.state, &[target])),
            None => "no other member is eligible to become primary".to_owned(),
        });
    }
    let remote = target.filter(|target| failover.state.is_remote(*target));
    if !primary.is_some_and(|primary| works(failover, primary)) {
        return match remote {
            // This is a failover, which does not wait.
            None => SwitchoverStart::Now,
            Some(_) if waited < ABSENCE_TIMEOUT => SwitchoverStart::Later,
            Some(_) => SwitchoverStart::NoTarget(
                "a switch of regions needs a working primary. If the primary's region is lost for good, call \
                 ha.promote(force => true) on the member that should become primary; that can lose commits"
                    .to_owned(),
            ),
        };
    }
    if let Some(why) = primary.and_then(|primary| cannot_leave(failover, primary)) {
        return SwitchoverStart::NoTarget(why);
    }
    let present = successors(failover, target);
    if present.is_empty() {
        let obstacle = able
            .iter()
            .find_map(|node| Some((*node, target_obstacle(failover, *node)?)));
        return match obstacle {
            _ if waited < ABSENCE_TIMEOUT => SwitchoverStart::Later,
            Some((node, why)) => SwitchoverStart::NoTarget(format!(
                "{} cannot take over: {why}",
                member_names(failover.state, &[node])
            )),
            None => SwitchoverStart::NoTarget(format!(
                "no response from {}",
                member_names(failover.state, &able)
            )),
        };
    }
    if present.iter().any(|node| failover.has_slot_copies(*node)) {
        // Once the switch has begun, the region's standbys change their streams.
        let planned = remote.filter(|_| failover.state.switch_target().is_none());
        match planned.and_then(|target| switch_obstacle(failover, target)) {
            None => SwitchoverStart::Now,
            Some(_) if waited < ABSENCE_TIMEOUT => SwitchoverStart::Later,
            Some(why) => SwitchoverStart::NoTarget(why),
        }
    } else if waited < timeout {
        SwitchoverStart::Later
    } else {
        SwitchoverStart::NoSlotCopies(format!(
            "the primary's logical slots lack complete copies on {}, so their consumers could not continue",
            member_names(failover.state, &present)
        ))
    }
}

/// Why a switch to this member's region cannot begin.
fn switch_obstacle(failover: &FailoverView<'_>, target: NodeId) -> Option<String> {
    let region = failover.state.region_of(target)?;
    let why = region_obstacle(failover, region)?;
    Some(format!("region \"{region}\" is not ready: {why}"))
}

/// The members that the group's settings allow as the target.
fn able(failover: &FailoverView<'_>, target: Option<NodeId>) -> Vec<NodeId> {
    // A switch of regions gives a remote standby its vote.
    let votes = |member: &Member| {
        member.data_voter() || member.kind == MemberKind::Data && failover.state.is_remote(member.id.node)
    };
    failover
        .state
        .members
        .values()
        .filter(|member| votes(member) && failover.state.primary() != Some(member.id.node))
        .filter(|member| {
            target.map_or_else(
                || failover.state.is_electable(member),
                |target| target == member.id.node,
            )
        })
        .map(|member| member.id.node)
        .collect()
}

/// The standbys that could take over now, and that the group prefers.
pub(crate) fn successors(failover: &FailoverView<'_>, target: Option<NodeId>) -> Vec<NodeId> {
    let preference = |node: &NodeId| {
        failover
            .state
            .members
            .get(node)
            .map(|member| failover.preference(member))
    };
    let mut fit = able(failover, target);
    fit.retain(|node| failover.is_fresh(*node) && target_obstacle(failover, *node).is_none());
    let best = fit.iter().filter_map(preference).min();
    fit.retain(|node| preference(node) == best);
    fit
}

/// Why a member is no target: it could not take over, or the writes that work now would stop.
fn target_obstacle(failover: &FailoverView<'_>, node: NodeId) -> Option<String> {
    // For a remote region, its readiness says that.
    let is_checked = failover.is_fresh(node) && !failover.state.is_remote(node);
    let stop = || {
        failover
            .shortfall_after_switchover(node)
            .filter(|shortfall| shortfall.stops && is_checked)
    };
    obstacle(failover, node).or_else(|| Some(format!("afterwards {}", stop()?.text)))
}

/// Why a member that answers could not take over.
fn obstacle(failover: &FailoverView<'_>, node: NodeId) -> Option<String> {
    let status = &failover
        .peers
        .get(&node)
        .filter(|_| failover.is_fresh(node))?
        .status;
    let other = match status.end {
        None => Some("it is starting or being rebuilt, and has not caught up with the primary"),
        Some(_) => failover.ports.is_failing(node).then_some(BLOCKED_PORT),
    };
    failover.handicap(node).or(other.map(str::to_owned))
}

/// Why this primary cannot be replaced: its shutdown would hang, and the others need its vote, its report, or its
/// return as a standby.
pub(crate) fn cannot_leave(failover: &FailoverView<'_>, primary: NodeId) -> Option<String> {
    let found = failover.impairments.get(&primary).filter(|found| found.stalled)?;
    let mut others = desired(failover.state, primary, &failover.peers.keys().copied().collect()).standbys;
    others.retain(|node| failover.is_fresh(*node) && obstacle(failover, *node).is_none());
    // One of them becomes the primary.
    let least = least_standbys(failover.state, primary);
    let is_needed = least > 0 && others.len() <= least;
    (is_needed || failover.could_fail_over(primary).is_err()).then(|| {
        format!(
            "the other members cannot go on unless the primary restarts, and {}",
            found.reason
        )
    })
}

fn works(failover: &FailoverView<'_>, primary: NodeId) -> bool {
    let heard = failover.peers.get(&primary);
    failover.is_fresh(primary) && heard.is_some_and(|heard| heard.status.condition == Condition::Primary)
}

#[cfg(test)]
mod tests {
    use pg_ha_model::Timeline;
    use pg_ha_model::group::PrimaryState;

    use super::*;
    use crate::candidate::tests::{member, node, with_view};

    #[test]
    fn a_planned_change_waits_for_copies_of_slots_and_not_for_ever() {
        let group = [member(1, "eu", 100), member(2, "eu", 100), member(3, "eu", 100)];
        let start_under = |primary, target: Option<u32>, without: &[u32], waited| {
            let primary_state = PrimaryState::Confirmed {
                node: node(primary),
                timeline: Timeline(1),
            };
            let without: Vec<NodeId> = without.iter().copied().map(node).collect();
            with_view(&group, primary_state, &without, |view| {
                check_start(view, target.map(node), Millis(waited), SLOT_COPIES_TIMEOUT)
            })
        };
        let start = |target, without: &[u32], waited| start_under(1, target, without, waited);
        assert_eq!(start(Some(2), &[3], 0), SwitchoverStart::Now);
        assert_eq!(start(Some(2), &[2], 0), SwitchoverStart::Later);
        assert_eq!(start(None, &[2], 0), SwitchoverStart::Now, "another one has them");
        assert_eq!(
            start(None, &[2, 3], SLOT_COPIES_TIMEOUT.0 - 1),
            SwitchoverStart::Later
        );
        let SwitchoverStart::NoSlotCopies(why) = start(Some(2), &[2], SLOT_COPIES_TIMEOUT.0) else {
            panic!("it would leave subscribers behind");
        };
        assert!(why.contains(" on \"n2\", "), "{why}");
        let of_a_dead_one = start_under(9, Some(2), &[2], 0);
        assert_eq!(of_a_dead_one, SwitchoverStart::Now, "a failover does not wait");
        let no_target =
            |target, why: &str| assert_eq!(start(target, &[], 0), SwitchoverStart::NoTarget(why.to_owned()));
        no_target(Some(1), "\"n1\" is already the primary");
        no_target(Some(7), "7 cannot be primary");
    }

    #[test]
    fn a_primary_does_not_stop_for_a_member_that_is_gone() {
        let group = [member(1, "eu", 100), member(2, "eu", 100), member(3, "eu", 100)];
        let primary_state = PrimaryState::Confirmed {
            node: node(1),
            timeline: Timeline(1),
        };
        with_view(&group, primary_state, &[], |view| {
            let mut heard = view.peers.clone();
            heard.remove(&node(3));
            let view = FailoverView {
                peers: &heard,
                ..*view
            };
            let start = |target: Option<u32>, waited| {
                check_start(&view, target.map(node), Millis(waited), SLOT_COPIES_TIMEOUT)
            };
            assert_eq!(start(None, 0), SwitchoverStart::Now);
            assert_eq!(start(Some(3), 0), SwitchoverStart::Later);
            let gone = SwitchoverStart::NoTarget("no response from \"n3\"".to_owned());
            assert_eq!(start(Some(3), ABSENCE_TIMEOUT.0), gone);
        });
    }
}
