//! The switch of regions: the leader waits until the target's region votes, and then begins an ordinary switchover.

use pg_ha_model::group::{Command, GroupState, MemberKind, RaftRole};
use pg_ha_model::{Epoch, Millis, NodeId};

use crate::candidate::{FailoverView, member_names};
use crate::outbox::Outbox;
use crate::switchover::{SLOT_COPIES_TIMEOUT, SwitchoverStart, check_start, switchover_start};
use crate::view::MemberView;

/// How long the target's region may take to get its votes. Meanwhile writes depend on the link between the regions.
const WIDENING_TIMEOUT: Millis = Millis(30_000);

/// The command that begins a planned change of primary to `target`, or to the best candidate.
pub fn begin_switchover(state: &GroupState, target: Option<NodeId>) -> Command {
    let epoch = state.epoch;
    match target.filter(|target| state.is_remote(*target)) {
        Some(target) => Command::BeginRegionSwitch { epoch, target },
        None => Command::BeginSwitchover { epoch, target },
    }
}

/// The switch that this leader has seen last, and since when.
#[derive(Debug, Default)]
pub(crate) struct Widening(Option<(Epoch, NodeId, Millis)>);

impl Widening {
    /// Begins the switchover of a switch, or abandons the switch.
    pub(crate) fn step(&mut self, view: &MemberView, state: &GroupState, outbox: &mut Outbox) {
        let epoch = state.epoch;
        let is_widening = state.confirmed().is_some() && state.switchover.is_none();
        let target = state.switch_target().filter(|_| is_widening);
        self.0.take_if(|seen| (seen.0, Some(seen.1)) != (epoch, target));
        let (Some(target), Some(failover)) = (target, view.failover_view()) else {
            return;
        };
        let (.., since) = *self.0.get_or_insert((epoch, target, view.now));
        let waited = view.now.since(since);
        let missing = awaited_voters(&failover, target);
        let why = match check_start(&failover, Some(target), waited, SLOT_COPIES_TIMEOUT) {
            SwitchoverStart::NoTarget(why) | SwitchoverStart::NoSlotCopies(why) => why,
            SwitchoverStart::Now if missing.is_empty() && state.may_move_vote() => {
                let target = Some(target);
                return outbox.propose(view, Command::BeginSwitchover { epoch, target });
            }
            _ if waited < WIDENING_TIMEOUT => return,
            _ => describe_slow_widening(&failover, target),
        };
        outbox.log_once(format!("canceling the switchover: {why}"));
        outbox.propose(view, Command::CancelSwitchover { epoch });
    }
}

/// The learners that must vote before the switchover: the target, and those of its neighbours that could.
fn awaited_voters(failover: &FailoverView<'_>, target: NodeId) -> Vec<NodeId> {
    let state = failover.state;
    let could_vote = |node: NodeId, kind: MemberKind| {
        let has_wal = failover
            .peers
            .get(&node)
            .is_some_and(|peer| peer.status.end.is_some());
        let could_stream = has_wal && !state.is_delayed(node) && failover.handicap(node).is_none();
        failover.is_fresh(node) && (kind == MemberKind::Witness || could_stream)
    };
    state
        .members
        .values()
        .filter(|member| member.raft_role == RaftRole::Learner && !state.is_reporting(member.id.node))
        .filter(|member| state.region_of(member.id.node) == state.region_of(target))
        .filter(|member| member.id.node == target || could_vote(member.id.node, member.kind))
        .map(|member| member.id.node)
        .collect()
}

fn describe_slow_widening(failover: &FailoverView<'_>, target: NodeId) -> String {
    match awaited_voters(failover, target).as_slice() {
        [] => "the primary did not confirm the new voters in time".to_owned(),
        missing => format!(
            "{} did not get a vote in time; a standby needs a working stream for that",
            member_names(failover.state, missing)
        ),
    }
}

/// Why a switch of regions was abandoned before its switchover began, as far as this member can tell.
pub(crate) fn why_switch_failed(view: &MemberView, target: NodeId) -> String {
    let start = switchover_start(view, Some(target), WIDENING_TIMEOUT);
    match start {
        SwitchoverStart::NoTarget(why) | SwitchoverStart::NoSlotCopies(why) => why,
        _ => "the switch was withdrawn, or the target's region did not get its votes in time".to_owned(),
    }
}
