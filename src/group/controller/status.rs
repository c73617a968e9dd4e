//! The group's rows of `ha.status`, published in shared memory so that sessions can read them without waiting.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use pg_ha_failover::progress::describe_stall;
use pg_ha_failover::replay::HELD_BY_QUERY;
use pg_ha_failover::{BLOCKED_PORT, RegionStatus, readiness};
use pg_ha_model::group::{GroupState, Member, MemberId, MemberKind, RaftRole, SyncPolicy, SyncRule, WalEnd};
use pg_ha_model::report::{Fault, Faults};
use pg_ha_model::{NodeId, TooOld, marker};
use pg_ha_replication::conflict::clock_floor::SkewEstimator;

use super::application_name;
use super::transport::packet::MemberStatus;
use crate::pg::wal;
use crate::shmem::layout::{GroupView, MAX_MEMBERS, MemberView, RegionView};
use crate::{pg, shmem};

/// A member that is silent for this long, and for at least three heartbeats, is shown as unreachable.
const UNREACHABLE: Duration = Duration::from_secs(3);

/// The status that a member last sent, and when.
#[derive(Debug, Clone)]
pub(super) struct ReceivedStatus {
    pub(super) member_status: MemberStatus,
    pub(super) at: Instant,
    /// TimestampTz
    pub(super) seen: i64,
    /// The skew of its clock against the local one: the samples, and the estimate in microseconds.
    pub(super) clock: SkewEstimator,
    pub(super) clock_ahead: Option<i64>,
    /// The member's uid in the catalog.
    pub(super) node_uid: String,
}

/// The input of the status view.
pub(super) struct StatusInput<'a> {
    pub(super) state: &'a GroupState,
    pub(super) me: MemberId,
    pub(super) local: &'a MemberStatus,
    /// This member is of a stale generation.
    pub(super) is_left_behind: bool,
    pub(super) peers: &'a BTreeMap<NodeId, ReceivedStatus>,
    /// The members that refuse connections, and since when.
    pub(super) refusing: &'a BTreeMap<NodeId, Instant>,
    pub(super) group_name: &'a str,
    pub(super) leader: Option<MemberId>,
    /// The last error of each peer connection.
    pub(super) errors: &'a BTreeMap<NodeId, String>,
    /// The members that refuse to return before a user has decided on their lost commits.
    pub(super) awaiting_rejoin: &'a [NodeId],
    /// The members that are refused for their release.
    pub(super) too_old: &'a BTreeMap<MemberId, TooOld>,
    /// The members that would not archive as a primary, although another would.
    pub(super) not_archiving: &'a [NodeId],
    /// What the failover rules know.
    pub(super) rules: &'a pg_ha_failover::MemberView,
    /// On a primary: the rule that is in force.
    pub(super) rule: Option<&'a SyncRule>,
}

/// Writes the view to shared memory.
pub(super) fn publish(input: &StatusInput<'_>) {
    let Some(area) = shmem::area() else { return };
    let state = input.state;
    let primary = state.primary().and_then(|node| state.members.get(&node));
    let hint = primary
        .filter(|member| member.id != input.me)
        .map(application_name::address)
        .unwrap_or_default();
    let local_name = state
        .members
        .get(&input.me.node)
        .map(|member| member.name.clone())
        .unwrap_or_default();
    let members: Vec<MemberView> = state
        .members
        .values()
        .take(MAX_MEMBERS)
        .map(|member| member_view(input, member))
        .collect();
    let regions = readiness::regions(input.rules);
    let regions: Vec<RegionView> = regions.iter().map(|region| region_view(input, region)).collect();
    area.group.write(|view: &mut GroupView| {
        view.local_name.set(&local_name);
        view.group_name.set(input.group_name);
        view.primary_hint.set(&hint);
        view.epoch = state.epoch.number;
        view.generation = state.epoch.generation;
        view.restored = super::restore::timeline(state);
        view.paused = state.paused;
        view.are_commits_stalled = input.rules.are_commits_stalled();
        view.written_at = pg::boottime::now_ms();
        view.count = members.len() as u32;
        for (entry, member) in view.members.iter_mut().zip(&members) {
            *entry = *member;
        }
        view.region_count = regions.len() as u32;
        for (entry, region) in view.regions.iter_mut().zip(&regions) {
            *entry = *region;
        }
    });
}

fn region_view(input: &StatusInput<'_>, status: &RegionStatus) -> RegionView {
    let state = input.state;
    let is_here = |member: &&Member| member.kind == MemberKind::Data && member.region == status.region;
    let members: Vec<NodeId> = state
        .members
        .values()
        .filter(is_here)
        .map(|member| member.id.node)
        .collect();
    let lacks_archive = state.home_region() != Some(status.region.as_str())
        && members.iter().all(|node| input.not_archiving.contains(node));
    let archive = lacks_archive.then_some("none of its members would archive WAL as a primary");
    // A standby that has not heard the primary since it started still knows the age of its data.
    let is_own = state.region_of(input.me.node) == Some(status.region.as_str());
    let replayed_at =
        Some(wal::last_replayed_commit()).filter(|at| *at != 0 && is_own && input.local.in_recovery);
    let time_behind = status
        .time_behind
        .map(|time| time.0.saturating_mul(1000).cast_signed());
    let mut view = RegionView {
        votes: status.votes,
        is_remote: members.iter().any(|node| state.is_remote(*node)),
        relay: status.relay.map_or(0, |node| node.get().into()),
        bytes_behind: status.bytes_behind.map_or(-1, u64::cast_signed),
        time_behind: time_behind
            .or(replayed_at.map(|at| (pg::now() - at).max(0)))
            .unwrap_or(-1),
        ..RegionView::default()
    };
    view.region.set(&status.region);
    view.obstacle
        .set(status.obstacle.as_deref().or(archive).unwrap_or_default());
    view
}

fn member_view(input: &StatusInput<'_>, member: &Member) -> MemberView {
    let node = member.id.node;
    let is_local = member.id == input.me;
    let peer = input.peers.get(&node);
    let member_status = if is_local {
        Some(input.local)
    } else {
        peer.map(|peer| &peer.member_status)
    };
    let fault = member_status.and_then(|status| status.fault.as_ref());
    // A member forgets that its port is blocked when it restarts.
    let is_blocked = input.rules.has_blocked_port(node) && is_reachable(input, member);
    let failure = fault
        .filter(|fault| fault.cannot_serve)
        .map(|fault| fault.reason.as_str());
    let failure = failure.or(is_blocked.then_some(BLOCKED_PORT));
    let stall = member_status.and_then(|status| stall(input, node, status));
    let stall = stall.filter(|_| is_reachable(input, member));
    let mut view = MemberView {
        node_id: u32::from(node.get()),
        is_local,
        votes: member.raft_role == RaftRole::Voter,
        is_remote: input.state.is_remote(node),
        upstream: upstream(input, member).map_or(0, |node| node.get().into()),
        is_stalled: stall.is_some(),
        replay_lag: -1,
        ..MemberView::default()
    };
    view.node_name.set(&member.name);
    view.region.set(&member.region);
    view.role.set(if member.kind == MemberKind::Witness {
        "witness"
    } else if input.state.primary() == Some(node) {
        "primary"
    } else {
        "standby"
    });
    view.state
        .set(match (member_status, is_reachable(input, member)) {
            // An isolated primary is fenced by its lease instead.
            _ if is_local && input.state.primary() != Some(node) && is_isolated(input) => "isolated",
            (None, _) if input.state.readmission(node).is_some() => "detached",
            (None, _) => "unknown",
            (Some(_), false) => "unreachable",
            (Some(_), true) if failure.is_some() => "failing",
            (
                Some(MemberStatus {
                    rejoin: Some(rejoin), ..
                }),
                true,
            ) => rejoin.state(),
            (Some(member_status), true) if streams_in_vain(input, member_status) => "detached",
            (Some(member_status), true) if stall.is_some() && member_status.state == "streaming" => "stalled",
            (Some(member_status), true) => member_status.state.as_str(),
        });
    if let Some(member_status) = member_status {
        view.is_fenced = member_status.fenced;
        view.timeline = member_status.timeline().0;
        view.lsn = member_status.lsn().0;
        view.replay_lsn = member_status.replayed;
        view.replay_lag = member_status.replay_lag.unwrap_or(-1);
        view.reports_restart = member_status.pending_restart.is_some();
        view.pending_restart = member_status.pending_restart == Some(true);
        view.server_version_num = member_status.server_version_num;
        view.extension_version.set(&member_status.extension_version);
    }
    if let Some(refusal) = input.too_old.get(&member.id) {
        view.extension_version.set(refusal.version());
    }
    view.last_seen = if is_local {
        pg::now()
    } else {
        peer.map_or(0, |peer| peer.seen)
    };
    let ahead = is_local.then_some(0).or_else(|| peer?.clock_ahead);
    view.clock_measured = ahead.is_some();
    view.clock_skew = ahead.unwrap_or_default();
    view.sync_state.set(sync_state(input, node));
    let error = (is_local && input.is_left_behind)
        .then_some(marker::LEFT_BEHIND)
        .or(failure)
        .or(stall.as_deref())
        .or(input.errors.get(&node).map(String::as_str));
    let concerns = member_status
        .and_then(|status| status.concerns.clone())
        .unwrap_or_default();
    view.last_error.set(&concerns.error(error).unwrap_or_default());
    view.damaged_pages = concerns.damaged_pages;
    view.faults = faults(input, member, member_status);
    let stop = member_status.and_then(|status| status.stop.as_ref());
    if let Some(stop) = stop.filter(|_| is_reachable(input, member)) {
        view.stop_activity.set(&stop.activity);
    }
    let rejoin = member_status.and_then(|status| status.rejoin.as_ref());
    if let Some(rejoin) = rejoin.filter(|_| is_reachable(input, member)) {
        view.progress.set(&rejoin.describe());
        view.copy_is_stalled = rejoin.is_stalled();
        (view.bytes_done, view.bytes_total) = rejoin.bytes.unwrap_or_default();
        // That its port is closed is no news.
        view.last_error
            .set(rejoin.last_error.as_deref().unwrap_or_default());
    }
    view
}

fn faults(input: &StatusInput<'_>, member: &Member, status: Option<&MemberStatus>) -> Faults {
    let node = member.id.node;
    let mut faults = Faults::default();
    faults.note(Fault::LeftBehind, member.id == input.me && input.is_left_behind);
    faults.note(
        Fault::TooOld,
        input.too_old.contains_key(&member.id) && input.errors.contains_key(&node),
    );
    faults.note(Fault::AwaitsRejoin, input.awaiting_rejoin.contains(&node));
    let is_blocked = input.rules.has_blocked_port(node);
    faults.note(Fault::BlockedPort, is_blocked && is_reachable(input, member));
    let Some(status) = status else { return faults };
    let is_stalled =
        input.rules.stall(node).is_some() && status.state != "delayed" && is_reachable(input, member);
    faults.note(Fault::NotFlushing, is_stalled);
    faults.note(Fault::HeldByQuery, is_stalled && status.held_by_query);
    if let Some(concerns) = &status.concerns {
        faults.note(Fault::Damaged, concerns.damaged_pages > 0);
        faults.note(Fault::DiskFull, concerns.is_full);
    }
    faults
}

/// A former primary fetches its own timeline up to the fork, before it learns that it must be rewound. Its rows include
/// commits that the group has lost.
fn streams_in_vain(input: &StatusInput<'_>, status: &MemberStatus) -> bool {
    let (timeline, lsn) = (status.timeline(), status.lsn());
    status.state == "streaming" && input.rules.is_off_history(WalEnd { timeline, lsn })
}

/// The member that a standby streams from now.
fn upstream(input: &StatusInput<'_>, member: &Member) -> Option<NodeId> {
    let (_, status) = input.rules.peer_status(member.id.node)?;
    status
        .upstream
        .filter(|_| status.streams && is_reachable(input, member))
}

/// What does not advance on a member: its stream, as this member sees it, and what it has found itself.
fn stall(input: &StatusInput<'_>, node: NodeId, status: &MemberStatus) -> Option<String> {
    let stream = input.rules.stall(node).filter(|_| status.state != "delayed");
    let own = status.fault.as_ref().filter(|fault| fault.stalled);
    let own = own.map(|fault| fault.reason.clone());
    let cause = stream
        .filter(|_| status.held_by_query)
        .map(|_| HELD_BY_QUERY.to_owned());
    let reasons: Vec<String> = cause
        .into_iter()
        .chain(stream.map(describe_stall))
        .chain(own)
        .collect();
    (!reasons.is_empty()).then(|| reasons.join("; "))
}

fn is_reachable(input: &StatusInput<'_>, member: &Member) -> bool {
    let node = member.id.node;
    let timeout = UNREACHABLE.max(Duration::from_millis(
        input.state.settings.heartbeat_interval.0.saturating_mul(3),
    ));
    member.id == input.me
        || input.peers.get(&node).is_some_and(|peer| {
            let refuses = input.refusing.get(&node).is_some_and(|since| *since > peer.at);
            !refuses && peer.at.elapsed() < timeout
        })
}

/// Whether this member reaches neither a majority of voters nor another member that leads.
fn is_isolated(input: &StatusInput<'_>) -> bool {
    let reachable = |member: &&Member| is_reachable(input, member);
    let leads = |member: &Member| member.id != input.me && Some(member.id) == input.leader;
    let reached: Vec<&Member> = input.state.voters().filter(reachable).collect();
    reached.len() < input.state.majority() && !reached.into_iter().any(leads)
}

/// A member's `sync_state`, in the terms of `pg_stat_replication`, by the group's sync rule.
fn sync_state(input: &StatusInput<'_>, node: NodeId) -> &'static str {
    let is_witness = input
        .state
        .members
        .get(&node)
        .is_some_and(|member| member.kind == MemberKind::Witness);
    if is_witness || input.state.primary() == Some(node) {
        return "";
    }
    let rule = input.rule.or(input.state.coverage.last());
    match rule {
        Some(rule) if rule.standbys.contains(&node) && rule.policy == SyncPolicy::Sync => "sync",
        Some(rule) if rule.standbys.contains(&node) => "quorum",
        _ => "async",
    }
}
