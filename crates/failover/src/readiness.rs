//! Readiness: whether a region could take over, and how much would be lost if only it were left.
//!
//! Both are measured against the positions that the primary has announced, so any member can answer. One that no longer
//! hears the primary knows the least that it lacks, and since when it may lack more.

use std::collections::{BTreeSet, VecDeque};

use pg_ha_model::group::{GroupState, Member, MemberKind, RaftRole, SyncPolicy, WalEnd};
use pg_ha_model::{Lsn, Millis, NodeId};

use crate::blocked_port::BLOCKED_PORT;
use crate::candidate::FailoverView;
use crate::progress::STALL_TIME;
use crate::state_table::Condition;
use crate::view::MemberView;

/// The most positions that are remembered. Beyond that, half of them are dropped.
const MAX_ANNOUNCEMENTS: usize = 256;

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

/// The primary's positions, oldest first, each with the last time at which it was there.
#[derive(Debug, Default)]
pub(crate) struct Announcements(VecDeque<(Millis, Lsn)>);

impl Announcements {
    /// `needed`: no question will be about a position before this.
    fn note(&mut self, at: Millis, end: Lsn, needed: Lsn) {
        // After a failover the WAL may be shorter.
        while self.0.back().is_some_and(|(_, known)| *known >= end) {
            self.0.pop_back();
        }
        self.0.push_back((at, end));
        while self.0.get(1).is_some_and(|(_, next)| *next <= needed) {
            self.0.pop_front();
        }
        if let Some((first, _)) = self.0.front().filter(|_| self.0.len() > MAX_ANNOUNCEMENTS) {
            let spacing = Millis(at.since(*first).0 * 2 / MAX_ANNOUNCEMENTS as u64 + 1);
            let mut next = *first;
            self.0.retain(|(time, _)| {
                let is_kept = *time >= next;
                if is_kept {
                    next = time.saturating_add(spacing);
                }
                is_kept
            });
        }
    }

    /// When the primary was last at or before this position. If it was always seen beyond, when it was first seen.
    fn last_time_at(&self, position: Lsn) -> Option<Millis> {
        let reached = self.0.iter().rfind(|(_, end)| *end <= position);
        reached.or(self.0.front()).map(|(at, _)| *at)
    }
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

impl MemberView {
    /// The confirmed primary's last known position, and when it was there.
    fn announcement(&self, state: &GroupState) -> Option<(Millis, Lsn)> {
        let peer = self.peers.get(&state.confirmed()?)?;
        match peer.status.condition {
            Condition::Primary if state.confirmed() == Some(self.me) => Some((self.now, self.server.end.lsn)),
            Condition::Primary => Some((peer.at, peer.status.end?.lsn)),
            _ => None,
        }
    }

    /// Remembers the primary's position.
    pub(crate) fn observe_announcement(&mut self) {
        let Some(state) = &self.state else { return };
        let regions = region_names(state);
        let Some((at, end)) = self.announcement(state).filter(|_| regions.len() > 1) else {
            return;
        };
        let ends = regions.into_iter().filter_map(|region| self.region_end(region));
        let needed = ends.min().unwrap_or(end);
        self.announcements.note(at, end, needed);
    }

    /// How far the most advanced member of a region was last known to have the group's WAL.
    pub fn region_end(&self, region: &str) -> Option<Lsn> {
        let state = self.state.as_ref()?;
        let end_of = |node: NodeId| {
            let reported = self.peers.get(&node).and_then(|peer| peer.status.end);
            let sender = self.server.standbys.iter().find(|standby| standby.node == node);
            let reported = reported.map(|end| in_history(state, end));
            reported.max(sender.map(|sender| sender.flushed))
        };
        data_members(state, region)
            .filter_map(|member| end_of(member.id.node))
            .max()
    }

    /// Whether a region has all that the primary had a moment ago.
    pub(crate) fn has_caught_up(&self, region: &str) -> bool {
        let end = self.region_end(region);
        let mut announced = self.announcements.0.iter();
        announced.any(|(at, position)| Some(*position) <= end && self.now.since(*at) < STALL_TIME)
    }

    /// Why a region could not take over from a working primary now, without loss. None: it could, or it has the primary.
    pub fn region_obstacle(&self, region: &str) -> Option<String> {
        self.failover_view()?.region_obstacle(region)
    }

    /// The group's regions, by name.
    pub fn regions(&self) -> Vec<RegionStatus> {
        let Some(view) = self.failover_view() else {
            return Vec::new();
        };
        let state = view.state;
        let announced = self.announcement(state).map(|(_, end)| end);
        let known = announced.or(Some(view.known_end().lsn).filter(|end| end.is_valid()));
        let is_heard = announced.is_some() && state.confirmed().is_some_and(|node| view.is_fresh(node));
        let describe = |region: &str| {
            let is_home = state.home_region() == Some(region);
            let end = match is_home {
                true => known.filter(|_| is_heard),
                false => self.region_end(region),
            };
            let bytes_behind = known.zip(end).map(|(known, end)| known.bytes_since(end));
            let reached_at = end.and_then(|end| self.announcements.last_time_at(end));
            let mut members = state.members.values();
            RegionStatus {
                region: region.to_owned(),
                votes: members.any(|member| member.region == region && member.raft_role == RaftRole::Voter),
                relay: state.relay_of(region).filter(|node| state.is_remote(*node)),
                bytes_behind,
                time_behind: match bytes_behind {
                    Some(0) if is_heard => Some(Millis(0)),
                    _ => reached_at.map(|at| self.now.since(at)),
                },
                obstacle: view.region_obstacle(region),
            }
        };
        region_names(state).into_iter().map(describe).collect()
    }
}

impl FailoverView<'_> {
    /// See [`MemberView::region_obstacle`]. Slot copies and lag can heal within seconds.
    pub(crate) fn region_obstacle(&self, region: &str) -> Option<String> {
        let state = self.state;
        let mut candidates: Vec<&Member> = data_members(state, region).collect();
        if candidates.is_empty() {
            return Some("it has no member with data".to_owned());
        }
        let Some(primary) = state.confirmed() else {
            return Some("the group has no primary".to_owned());
        };
        if !self.is_fresh(primary) {
            let silence = self.silence(primary);
            return Some(format!(
                "the primary {silence}, and may have committed more since"
            ));
        }
        if state.region_of(primary) == Some(region) {
            return None;
        }
        candidates.retain(|member| !state.is_delayed(member.id.node));
        if candidates.is_empty() {
            return Some("it has only delayed standbys".to_owned());
        }
        let describe =
            |member: &&Member| Some(format!("\"{}\" {}", member.name, self.shortfall(member.id.node)?));
        let shortfalls: Vec<String> = candidates.iter().filter_map(describe).collect();
        let settings = &state.settings;
        let is_strict = settings.sync_strict && settings.sync_policy != SyncPolicy::Async;
        let needed = 1 + if is_strict {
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
        self.lack_of_voters(region)
    }

    /// Why a standby is not fit to become primary, as a predicate of its name.
    fn shortfall(&self, node: NodeId) -> Option<String> {
        let Some(peer) = self.peers.get(&node).filter(|_| self.is_fresh(node)) else {
            return Some(self.silence(node));
        };
        let blocked = || self.ports.is_blocked(node).then(|| BLOCKED_PORT.to_owned());
        if peer.status.end.is_none() || peer.status.condition == Condition::Diverged {
            Some("is starting or being rebuilt".to_owned())
        } else if let Some(handicap) = self.handicap(node).or_else(blocked) {
            Some(format!("cannot take over: {handicap}"))
        } else if let Some(lag) = self.progress.get(&node).and_then(|progress| progress.long_lag()) {
            Some(format!("is {} s behind", lag.0 / 1000))
        } else if !peer.status.streams {
            Some("does not stream".to_owned())
        } else if !peer.status.has_slot_copies {
            Some("lacks copies of the primary's logical slots".to_owned())
        } else {
            None
        }
    }

    fn silence(&self, node: NodeId) -> String {
        match self.peers.get(&node) {
            Some(peer) => format!("has not answered for {} s", self.now.since(peer.at).0 / 1000),
            None => "has not answered yet".to_owned(),
        }
    }

    /// Why a remote region would have no majority once the votes have moved there.
    fn lack_of_voters(&self, region: &str) -> Option<String> {
        let state = self.state;
        let mut members = state.members.values();
        members.find(|member| member.region == region && state.is_remote(member.id.node))?;
        let would_vote = |member: &&Member| {
            member.region == region || data_members(state, &member.region).next().is_none()
        };
        let voters = || state.members.values().filter(would_vote);
        let (present, all) = (
            voters().filter(|member| self.is_fresh(member.id.node)).count(),
            voters().count(),
        );
        (present <= all / 2).then(|| format!("only {present} of its {all} future voters answer"))
    }
}

#[cfg(test)]
pub(crate) mod tests;
