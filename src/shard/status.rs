//! The rows of `ha.status_shard_groups`: the stored directory, and what the workers have last found.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Acquire;

use pg_ha_sharding::directory::{Group, Member};
use serde::{Deserialize, Serialize};

use super::tasks::Task;
use super::{catalog, citus};
use crate::pg::error::SqlResult;
use crate::pg::server;
use crate::shmem;

/// Longer errors are cut, so that those of all groups fit into shared memory.
const MAX_ERROR_CHARS: usize = 300;

/// What the shard worker of a primary knows of one group.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Observed {
    pub(crate) is_reachable: bool,
    pub(crate) size_bytes: Option<i64>,
    pub(crate) prepared_transactions: Option<u32>,
    pub(crate) oldest_prepared_ms: Option<i64>,
    /// Microseconds since 1970.
    pub(crate) last_seen: Option<i64>,
    pub(crate) last_error: Option<String>,
}

#[derive(Serialize)]
pub(crate) struct Row {
    pub(crate) group_name: String,
    role: &'static str,
    pub(crate) state: &'static str,
    is_local: bool,
    primary_name: Option<String>,
    epoch: u64,
    address: Option<String>,
    members: Vec<Member>,
    citus_node_id: i32,
    shards: Option<i64>,
    #[serde(flatten)]
    pub(crate) observed: Observed,
}

pub(super) fn shortened(error: &impl ToString) -> String {
    error.to_string().trim().chars().take(MAX_ERROR_CHARS).collect()
}

pub(super) fn role_of(group: &Group) -> &'static str {
    if group.is_coordinator() {
        "coordinator"
    } else {
        "shard"
    }
}

/// By group uid.
fn observed() -> BTreeMap<String, Observed> {
    let state = shmem::shard::state().filter(|state| state.worker_pid.load(Acquire) != 0);
    state.and_then(|state| state.groups.get()).unwrap_or_default()
}

/// `None` if the shard worker does not know.
pub(super) fn is_reachable(uid: &str) -> Option<bool> {
    observed().get(uid).map(|group| group.is_reachable)
}

/// The errors of the task worker's last attempts.
pub(crate) fn task_errors() -> BTreeMap<Task, String> {
    let state = shmem::shard::state().filter(|state| state.task_worker_pid.load(Acquire) != 0);
    state
        .and_then(|state| state.task_errors.get())
        .unwrap_or_default()
}

pub(crate) fn rows() -> SqlResult<Vec<Row>> {
    let Some(cluster) = catalog::load()? else {
        return Ok(Vec::new());
    };
    let (nodes, mut all_observed, task_errors) = (citus::nodes()?, observed(), task_errors());
    let has_worker = shmem::shard::state().is_some_and(|state| state.worker_pid.load(Acquire) != 0);
    // Until the worker has changed the settings, Citus cannot connect.
    let is_open = cluster.is_open() && crate::group::sharded::membership().is_some();
    let row = |group: &Group| {
        let node = nodes.iter().find(|node| node.node_id == group.citus_node_id);
        let is_local = group.uid == cluster.local_uid;
        let found = all_observed.remove(&group.uid);
        let is_lost = found.as_ref().is_some_and(|found| !found.is_reachable);
        let mut observed = found.unwrap_or_default();
        let task_error = match (is_local, group.removal) {
            (true, _) if !has_worker && is_open && !server::is_stopping() => {
                Some("the shard worker is not running".to_owned())
            }
            (true, _) => task_errors
                .iter()
                .find(|(task, _)| **task != Task::Removal)
                .map(|(_, error)| error.clone()),
            (false, Some(_)) => task_errors.get(&Task::Removal).cloned(),
            (false, None) => None,
        };
        observed.last_error = observed.last_error.or(task_error);
        Ok(Row {
            group_name: group.group_name.clone(),
            role: role_of(group),
            state: match group.removal {
                _ if !is_open => "isolated",
                _ if is_lost => "unreachable",
                Some(_) => "draining",
                None => "active",
            },
            is_local,
            primary_name: (group.attached && !cluster.is_copy).then(|| group.location.primary_name.clone()),
            epoch: group.location.tenure.epoch,
            address: node.map(|node| node.address.to_string()),
            // Commands would take the original's members for the copy's.
            members: if group.attached && !cluster.is_copy && cluster.local().is_some() {
                group.location.members.clone()
            } else {
                Vec::new()
            },
            citus_node_id: group.citus_node_id,
            shards: node.map(|node| citus::shard_count(node.group_id)).transpose()?,
            observed,
        })
    };
    cluster.directory.groups.iter().map(row).collect()
}
