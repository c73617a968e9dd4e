//! Rows of `ha.status_regions`, and each member's place in the cascade, as the controller has published them.

use crate::pg;
use crate::shmem::{self, layout};
use pg_ha_model::NodeId;
use pg_ha_model::group::{Entries, REPORTING};

/// One row of `ha.status_regions`.
pub(crate) struct RegionRow {
    pub(crate) region: String,
    pub(crate) votes: bool,
    pub(crate) relay: Option<String>,
    pub(crate) bytes_behind: Option<i64>,
    /// Microseconds.
    pub(crate) time_behind: Option<i64>,
    /// Why it could not take over.
    pub(crate) obstacle: Option<String>,
    /// It has data, and is not the home region under `failover_scope = region`.
    pub(crate) is_remote: bool,
}

/// The regions of the local group.
pub(crate) fn all() -> Vec<RegionRow> {
    // Copied out: nothing is allocated under the lock.
    let Some(group) = shmem::area().map(|area| area.group.read(|group| *group)) else {
        return Vec::new();
    };
    let silence = pg::boottime::now_ms().saturating_sub(group.written_at);
    let is_stale = silence >= super::CONTROLLER_TIMEOUT_MS;
    let known = |value: i64| (value >= 0 && !is_stale).then_some(value);
    let regions = group.regions.iter().take(group.region_count as usize);
    regions
        .filter(|_| group.count > 0)
        .map(|view| RegionRow {
            region: view.region.as_str().to_owned(),
            votes: view.votes,
            relay: name_of(&group, view.relay),
            bytes_behind: known(view.bytes_behind),
            time_behind: known(view.time_behind),
            obstacle: if is_stale {
                Some(format!(
                    "this server's pg_ha controller has not run for {} s",
                    silence / 1000
                ))
            } else {
                view.obstacle.to_option()
            },
            is_remote: view.is_remote,
        })
        .collect()
}

/// The member that a member of the local group streams from, and whether it votes. None for any other node.
pub(crate) fn place(node_name: &str) -> Option<(Option<String>, bool)> {
    let group = shmem::area()?.group.read(|group| *group);
    let mut members = group.members.iter().take(group.count as usize);
    let member = members.find(|member| member.node_name.as_str() == node_name)?;
    Some((name_of(&group, member.upstream), member.votes))
}

/// The members of a region that stream from another region and do not vote.
pub(crate) fn crossing_streams(region: &str) -> Vec<String> {
    let Some(group) = shmem::area().map(|area| area.group.read(|group| *group)) else {
        return Vec::new();
    };
    let members = || group.members.iter().take(group.count as usize);
    let is_elsewhere =
        |node_id: u32| members().any(|other| other.node_id == node_id && other.region.as_str() != region);
    members()
        .filter(|member| member.region.as_str() == region && !member.votes && is_elsewhere(member.upstream))
        .map(|member| member.node_name.as_str().to_owned())
        .collect()
}

/// How many members have no part in a failover, because they are in a remote region or reporting.
pub(crate) fn lasting_learners() -> usize {
    let entries = crate::node::entries::all();
    let is_reporting = |id: u32| {
        NodeId::new(id).is_ok_and(|node| entries.contains_key(&Entries::member_key(node, REPORTING)))
    };
    shmem::area().map_or(0, |area| {
        let members = area.group.read(|group| group.members);
        let is_lasting = |member: &&layout::MemberView| member.is_remote || is_reporting(member.node_id);
        let count = area.group.read(|group| group.count as usize);
        members
            .iter()
            .take(count)
            .filter(is_lasting)
            .filter(|member| !member.votes)
            .count()
    })
}

fn name_of(group: &layout::GroupView, node_id: u32) -> Option<String> {
    let mut members = group.members.iter().take(group.count as usize);
    members
        .find(|member| member.node_id == node_id)?
        .node_name
        .to_option()
}
