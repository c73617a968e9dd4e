//! The turn: members that stop or restart as planned do so one at a time, since two absent members of three stop all
//! writes. The turn only avoids errors. No safety rests on it.

use std::collections::BTreeSet;

use pg_ha_model::NodeId;
use pg_ha_model::group::{Command, GroupState, Turn};

use crate::candidate::member_names;
use crate::retirement::is_retired;
use crate::state_table::Condition;
use crate::stop::protocol::StopStage;
use crate::view::MemberView;

/// Whether the members take turns, and change the primary and the sync set for a stop. Who pauses failover wants to keep both.
pub(crate) fn prepares_stops(view: &MemberView, state: &GroupState) -> bool {
    !state.paused && !is_retired(state) && !view.removed && state.members.len() > 1
}

/// The turn in the log, unless it has expired by this member's clock or its member was removed.
pub(crate) fn current(view: &MemberView, state: &GroupState) -> Option<Turn> {
    let (turn, since) = view.turn?;
    (view.now.since(since) < turn.timeout && state.members.contains_key(&turn.node)).then_some(turn)
}

/// Whether it is this member's turn.
pub(crate) fn is_held_by(view: &MemberView, state: &GroupState, node: NodeId) -> bool {
    current(view, state).is_some_and(|turn| turn.node == node)
}

/// Whether the group waits for a primary that is away as planned, because its successor would lose logical slots.
pub(crate) fn waits_for_slots(view: &MemberView, state: &GroupState, primary: NodeId) -> bool {
    is_held_by(view, state, primary)
        && view
            .failover_view()
            .is_some_and(|failover| failover.would_lose_slots())
}

/// The command that replaces the turn which this member knows.
pub(crate) fn replace(state: &GroupState, turn: Option<Turn>) -> Command {
    Command::SetEntry {
        key: Turn::KEY.to_owned(),
        expected: state.entries.get(Turn::KEY).map(str::to_owned),
        value: turn.map(|turn| turn.to_string()),
    }
}

/// Why this member may not take the turn now. The primary goes last, so that it changes only once.
pub(crate) fn obstacle(view: &MemberView, state: &GroupState) -> Option<String> {
    if let Some(turn) = current(view, state) {
        let holder = (turn.node != view.me).then(|| member_names(state, &[turn.node]))?;
        return Some(format!("waiting until {holder} is back, whose turn it is"));
    }
    // The log can bring the end of a turn sooner than its member is heard here. This one would count it as absent.
    if let Some((node, ended)) = view.last_turn
        && view.now.since(ended) < view.lease()
        && node != view.me
        && (!view.is_up(node) || view.stops.get(&node) == Some(&StopStage::Leaving))
    {
        return Some(format!("waiting for news from {}", member_names(state, &[node])));
    }
    let mut waiting: Vec<NodeId> = members_in(view, StopStage::Waiting).collect();
    waiting.retain(|node| *node != view.me && view.is_up(*node));
    (state.primary() == Some(view.me) && !waiting.is_empty()).then(|| {
        format!(
            "waiting for {} to go before the primary",
            member_names(state, &waiting)
        )
    })
}

fn members_in(view: &MemberView, stage: StopStage) -> impl Iterator<Item = NodeId> {
    let stops = view.stops.iter();
    stops.filter_map(move |(node, found)| (*found == stage).then_some(*node))
}

/// The voters that respond. One that is being rewound or re-cloned still votes.
pub(crate) fn present_voters(view: &MemberView, state: &GroupState) -> impl Iterator<Item = NodeId> {
    let is_rejoining = |node: NodeId| {
        let status = view.status(node, view.lease());
        status.is_some_and(|status| status.condition == Condition::Rejoining)
    };
    let voters = state.voters().map(|member| member.id.node);
    voters.filter(move |node| view.is_up(*node) || is_rejoining(*node))
}

/// Whether a majority stays when the members that are leaving have gone.
pub(crate) fn majority_stays(view: &MemberView, state: &GroupState) -> bool {
    let stays = |node: &NodeId| view.stops.get(node) != Some(&StopStage::Leaving);
    present_voters(view, state).filter(stays).count() >= state.majority()
}

/// The members that commits should no longer wait for, because they are about to shut down. If they take the majority with
/// them, nothing is committed anyway, and a later failover needs them in the sync rule.
pub(crate) fn leaving_sync_set(view: &MemberView, state: &GroupState) -> BTreeSet<NodeId> {
    let mut leaving: BTreeSet<NodeId> = members_in(view, StopStage::Leaving).collect();
    leaving.retain(|_| prepares_stops(view, state) && majority_stays(view, state));
    leaving
}
