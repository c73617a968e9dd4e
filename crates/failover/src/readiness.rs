//! Readiness: whether a region could take over, and how much would be lost if only it were left.
//!
//! Both are measured against the positions that the primary has announced, so any member can answer. One that no longer
//! hears the primary knows the least that it lacks, and since when it may lack more.

use std::collections::BTreeSet;

use pg_ha_model::group::{GroupState, Member, MemberKind, RaftRole, WalEnd};
use pg_ha_model::{Lsn, Millis, NodeId};

use crate::blocked_port::BLOCKED_PORT;
use crate::candidate::FailoverView;
use crate::progress::STALL_TIME;
use crate::state_table::Condition;
use crate::sync_set::is_strict;
use crate::view::MemberView;

/// A region, as `ha.status_regions` shows it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegionStatus {
    /// Its name.
    pub region: String,
    /// Whether any of its members votes.
    pub votes: bool,
    /// The member through which its WAL arrives.
    pub relay: Option<NodeId>,
    /// How much of the announced WAL none of its members has.
    pub bytes_behind: Option<u64>,
    /// The time since the primary was last known to have nothing that the region lacks.
    pub time_behind: Option<Millis>,
    /// Why it could not take over.
    pub obstacle: Option<String>,
}

pub(crate) fn region_names(state: &GroupState) -> BTreeSet<&str> {
    let names = state.members.values().map(|member| member.region.as_str());
    names.filter(|region| !region.is_empty()).collect()
}

/// The members of a region that have data.
pub(crate) fn data_members<'a>(state: &'a GroupState, region: &'a str) -> impl Iterator<Item = &'a Member> {
    let members = state.members.values();
    members.filter(move |member| member.kind == MemberKind::Data && member.region == region)
}

/// How much of the group's history is in WAL that ends here.
fn in_history(state: &GroupState, end: WalEnd) -> Lsn {
    let later = state.history.iter().filter(|row| row.timeline > end.timeline);
    later.map(|row| row.start).fold(end.lsn, Ord::min)
}

/// The confirmed primary's last known position, and when it was there.
pub(crate) fn announcement(view: &MemberView, state: &GroupState) -> Option<(Millis, Lsn)> {
    let peer = view.peers.get(&state.confirmed()?)?;
    match peer.status.condition {
        Condition::Primary if state.confirmed() == Some(view.me) => Some((view.now, view.server.end.lsn)),
        Condition::Primary => Some((peer.at, peer.status.end?.lsn)),
        _ => None,
    }
}

/// How far the most advanced member of a region was last known to have the group's WAL.
pub fn region_end(view: &MemberView, region: &str) -> Option<Lsn> {
    let state = view.state.as_ref()?;
    let end_of = |node: NodeId| {
        let reported = view.peers.get(&node).and_then(|peer| peer.status.end);
        let sender = view.server.standbys.iter().find(|standby| standby.node == node);
        let reported = reported.map(|end| in_history(state, end));
        reported.max(sender.map(|sender| sender.flushed))
    };
    data_members(state, region)
        .filter_map(|member| end_of(member.id.node))
        .max()
}

/// Whether a region has all that the primary had a moment ago.
pub(crate) fn has_caught_up(view: &MemberView, region: &str) -> bool {
    let end = region_end(view, region);
    let mut announced = view.announcements.iter();
    announced.any(|(at, position)| Some(*position) <= end && view.now.since(*at) < STALL_TIME)
}

/// The group's regions, by name.
pub fn regions(view: &MemberView) -> Vec<RegionStatus> {
    let Some(failover) = view.failover_view() else {
        return Vec::new();
    };
    let state = failover.state;
    let announced = announcement(view, state).map(|(_, end)| end);
    let known = announced.or(Some(failover.known_end().lsn).filter(|end| end.is_valid()));
    let is_heard = announced.is_some() && state.confirmed().is_some_and(|node| failover.is_fresh(node));
    let describe = |region: &str| {
        let is_home = state.home_region() == Some(region);
        let end = if is_home {
            known.filter(|_| is_heard)
        } else {
            region_end(view, region)
        };
        let bytes_behind = known.zip(end).map(|(known, end)| known.bytes_since(end));
        let reached_at = end.and_then(|end| view.announcements.last_time_at(end));
        let mut members = state.members.values();
        RegionStatus {
            region: region.to_owned(),
            votes: members.any(|member| member.region == region && member.raft_role == RaftRole::Voter),
            relay: state.relay_of(region).filter(|node| state.is_remote(*node)),
            bytes_behind,
            time_behind: match bytes_behind {
                Some(0) if is_heard => Some(Millis(0)),
                _ => reached_at.map(|at| view.now.since(at)),
            },
            obstacle: region_obstacle(&failover, region),
        }
    };
    region_names(state).into_iter().map(describe).collect()
}

/// Why a region could not take over from a working primary now, without loss. None: it could, or it has the primary.
/// Slot copies and lag can heal within seconds.
pub(crate) fn region_obstacle(failover: &FailoverView<'_>, region: &str) -> Option<String> {
    let state = failover.state;
    let mut candidates: Vec<&Member> = data_members(state, region).collect();
    if candidates.is_empty() {
        return Some("it has no member with data".to_owned());
    }
    let Some(primary) = state.confirmed() else {
        return Some("the group has no primary".to_owned());
    };
    if !failover.is_fresh(primary) {
        let silence = silence(failover, primary);
        return Some(format!(
            "the primary {silence}, and may have committed more since"
        ));
    }
    if state.region_of(primary) == Some(region) {
        return None;
    }
    candidates.retain(|member| !state.is_delayed(member.id.node) && !state.is_reporting(member.id.node));
    if candidates.is_empty() {
        return Some("it has only delayed or reporting standbys".to_owned());
    }
    let describe = |member: &&Member| {
        Some(format!(
            "\"{}\" {}",
            member.name,
            shortfall(failover, member.id.node)?
        ))
    };
    let shortfalls: Vec<String> = candidates.iter().filter_map(describe).collect();
    let settings = &state.settings;
    let needed = 1 + if is_strict(state) {
        settings.sync_count as usize
    } else {
        0
    };
    if shortfalls.len() == candidates.len() {
        return Some(shortfalls.join("; "));
    }
    if candidates.len() - shortfalls.len() < needed && state.is_remote(candidates[0].id.node) {
        let lack = format!("sync_strict needs {needed} working members with data");
        return Some([vec![lack], shortfalls].concat().join("; "));
    }
    lack_of_voters(failover, region)
}

/// Why a standby is not fit to become primary, as a predicate of its name.
fn shortfall(failover: &FailoverView<'_>, node: NodeId) -> Option<String> {
    let Some(peer) = failover.peers.get(&node).filter(|_| failover.is_fresh(node)) else {
        return Some(silence(failover, node));
    };
    let blocked = || failover.ports.is_blocked(node).then(|| BLOCKED_PORT.to_owned());
    if peer.status.end.is_none() || peer.status.condition == Condition::Diverged {
        Some("is starting or being rebuilt".to_owned())
    } else if let Some(handicap) = failover.handicap(node).or_else(blocked) {
        Some(format!("cannot take over: {handicap}"))
    } else if let Some(lag) = failover
        .progress
        .get(&node)
        .and_then(|progress| progress.long_lag())
    {
        Some(format!("is {} s behind", lag.0 / 1000))
    } else if !peer.status.streams {
        Some("does not stream".to_owned())
    } else if !peer.status.has_slot_copies {
        Some("lacks copies of the primary's logical slots".to_owned())
    } else {
        None
    }
}

fn silence(failover: &FailoverView<'_>, node: NodeId) -> String {
    match failover.peers.get(&node) {
        Some(peer) => format!("has not answered for {} s", failover.now.since(peer.at).0 / 1000),
        None => "has not answered yet".to_owned(),
    }
}

/// Why a remote region would have no majority once the votes have moved there.
fn lack_of_voters(failover: &FailoverView<'_>, region: &str) -> Option<String> {
    let state = failover.state;
    let mut members = state.members.values();
    members.find(|member| member.region == region && state.is_remote(member.id.node))?;
    let would_vote =
        |member: &&Member| member.region == region || data_members(state, &member.region).next().is_none();
    let voters = || state.members.values().filter(would_vote);
    let (present, all) = (
        voters()
            .filter(|member| failover.is_fresh(member.id.node))
            .count(),
        voters().count(),
    );
    (present <= all / 2).then(|| format!("only {present} of its {all} future voters answer"))
}

#[cfg(test)]
pub(crate) mod tests;
