//! Requests between the groups of a sharded cluster, and their answers: the body of `ha.shard_request`.

use std::sync::atomic::Ordering::Acquire;

use pg_ha_router_api::topology::{Guest, Role, Topology};
use pg_ha_sharding::directory::{Address, Directory, Member, Tenure};
use pg_ha_sharding::report::{Facts, GroupReport};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::catalog::{self, Cluster};
use super::citus::{self, Login, Node};
use super::prerequisites::{self, unprepared};
use super::rows::one;
use super::{peers, restore_points, settings};
use crate::node::local;
use crate::node::peer::call::Call;
use crate::pg::error::{Report, SqlResult};
use crate::pg::{boottime, scope, spi};
use crate::router::reports;
use crate::shmem::mailbox::request::unreadable;
use crate::{guc, shmem};

#[derive(Serialize, Deserialize)]
#[serde(tag = "request", rename_all = "snake_case")]
pub(super) enum Request {
    /// The answer is a [`PollReply`].
    Poll(Poll),
    /// Checks that the group can be added, and that it reaches the coordinator. The answer is a [`Description`].
    Describe {
        coordinator: Address,
        /// The tables that Citus manages.
        #[serde(default)]
        tables: Vec<String>,
    },
    /// The answer is that of [`settings::read`].
    Settings,
    /// Makes the group store the directory.
    Enlist { directory: Directory },
    /// Writes WAL, so that the commit proves that the server is the primary and its standbys have all that it has.
    Confirm,
    /// See [`restore_points::answer`].
    RestorePoint(restore_points::Request),
}

impl Call for Request {
    const FUNCTION: &str = "shard_request";

    fn invalid(error: serde_json::Error) -> Report {
        report!(ERRCODE_INVALID_PARAMETER_VALUE, "invalid shard request or reply")
            .detail(format!("It could not be read: {error}."))
            .hint("Check that all groups run the same version of pg_ha.")
    }
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Poll {
    /// From the coordinator to a primary, whose drains then wait for it.
    pub(super) guest: Option<Guest>,
    /// From the coordinator: the time of the newest archived restore point, in milliseconds since 1970.
    pub(super) keep_from: Option<i64>,
    /// To the coordinator: the caller's uid, and the revision of its directory.
    pub(super) directory: Option<(String, i64)>,
}

#[derive(Serialize, Deserialize)]
pub(super) struct PollReply {
    pub(super) report: GroupReport,
    /// If the caller's directory is outdated.
    pub(super) update: Option<(Directory, Vec<Login>)>,
}

/// The shard worker's part of a report.
#[derive(Serialize, Deserialize)]
pub(super) struct WorkerReport {
    pub(super) uid: String,
    /// From the catalog. The controller of a group of one has no DSN.
    pub(super) address: Address,
    pub(super) revision: i64,
    pub(super) facts: Facts,
}

impl WorkerReport {
    /// What can be said without the worker. In a transaction.
    pub(super) fn read() -> SqlResult<WorkerReport> {
        Ok(WorkerReport {
            uid: local::require_origin()?.node_uid,
            address: peers::address_in(&peers::own_dsn()?),
            revision: 0,
            facts: Facts::default(),
        })
    }
}

/// A group that is to be added or attached.
#[derive(Serialize, Deserialize)]
pub(super) struct Description {
    pub(super) group_name: String,
    /// Its own row in its `pg_dist_node`.
    pub(super) citus_node: Option<Node>,
    /// Set if it is or was in a sharded cluster.
    pub(super) earlier: Option<Earlier>,
    /// Its own tables that have the name of one that Citus manages.
    pub(super) same_names: Vec<String>,
}

/// A group's place in the directory that it has stored.
#[derive(Serialize, Deserialize)]
pub(super) struct Earlier {
    pub(super) uid: String,
    pub(super) coordinator_uid: Option<String>,
    pub(super) is_listed: bool,
    pub(super) is_copy: bool,
    pub(super) restored_point: Option<String>,
}

/// Answers a request.
pub(crate) fn serve(request: Value) -> SqlResult<Value> {
    let request = serde_json::from_value(request).map_err(Request::invalid)?;
    if !matches!(request, Request::Poll(_)) {
        require_replication_role()?;
        local::reject_in_recovery("ha.shard_request()")?;
    }
    match request {
        Request::Poll(poll) => Ok(json!(answer_poll(poll)?)),
        Request::Describe { coordinator, tables } => Ok(json!(describe(&coordinator, &tables)?)),
        Request::Settings => Ok(json!(settings::read()?)),
        Request::Enlist { directory } => enlist(&directory).map(|()| Value::Null),
        Request::Confirm => confirm().map(|_| Value::Null),
        Request::RestorePoint(request) => restore_points::answer(&request),
    }
}

/// Most requests give as much as a base backup would, or direct Citus's connections.
fn require_replication_role() -> SqlResult<()> {
    let query = "SELECT bool_and(rolsuper OR rolreplication) FROM pg_roles WHERE oid = ANY ($1)";
    match one(query, &[scope::callers().into()])? {
        Some(true) => Ok(()),
        _ => Err(report!(
            ERRCODE_INSUFFICIENT_PRIVILEGE,
            "permission denied for this shard request"
        )
        .detail("Only roles with the REPLICATION attribute can make it.")),
    }
}

/// Makes the open transaction one whose commit is fenced and waits for the standbys. Returns its id.
pub(super) fn confirm() -> SqlResult<u64> {
    spi::execute("SELECT pg_logical_emit_message(true, 'pg_ha.confirm', '')", &[])?;
    one("SELECT pg_current_xact_id()::text::numeric", &[])
}

/// This server's report on its group.
pub(super) fn report(own: WorkerReport, guest: Option<Guest>) -> SqlResult<GroupReport> {
    let topology = reports::controllers_topology(guest)?;
    let topology: Topology = serde_json::from_value(topology).map_err(unreadable)?;
    // The controller of a new node describes it as a server without a group for a moment.
    let (Some(local), Some(state), 1..) = (topology.local_member(), shmem::shard::state(), topology.epoch.1)
    else {
        return Err(report!(
            ERRCODE_CANNOT_CONNECT_NOW,
            "this server does not know its group yet"
        )
        .hint("Check ha.status, and try again."));
    };
    let member = |member: &pg_ha_router_api::topology::Member| Member {
        name: member.name.clone(),
        address: if member.host.is_empty() && member.id == local.id {
            own.address.clone()
        } else {
            Address {
                host: member.host.clone(),
                port: member.port,
            }
        },
        witness: member.role == Role::Witness,
    };
    Ok(GroupReport {
        uid: own.uid,
        member_name: local.name.clone(),
        is_primary: topology.primary == Some(topology.local),
        tenure: Tenure {
            generation: topology.epoch.0,
            epoch: topology.epoch.1,
            run: state.run(),
        },
        members: topology.members.iter().map(member).collect(),
        drain: local.drain,
        facts: own.facts,
    })
}

fn answer_poll(poll: Poll) -> SqlResult<PollReply> {
    let state = shmem::shard::state().filter(|state| state.worker_pid.load(Acquire) != 0);
    let own = match state
        .and_then(|state| state.own.get::<Option<WorkerReport>>())
        .flatten()
    {
        Some(own) => own,
        None => WorkerReport::read()?,
    };
    if poll
        .keep_from
        .is_some_and(|time| Some(time) != restore_points::keep_from())
    {
        require_replication_role()?;
        restore_points::store_keep_from(poll.keep_from)?;
    }
    let own_revision = own.revision;
    let mut report = report(own, poll.guest)?;
    let since = state
        .map(|state| state.primary_since.load(Acquire))
        .filter(|since| *since != 0);
    report.facts.primary_for_ms = since.map(|since| boottime::now_ms().saturating_sub(since));
    let asker = poll
        .directory
        .filter(|(_, revision)| report.is_primary && *revision < own_revision);
    let update = match asker {
        Some((uid, _)) => catalog::load()?
            .map(|cluster| update_for(&uid, cluster))
            .transpose()?,
        None => None,
    };
    Ok(PollReply { report, update })
}

fn update_for(uid: &str, cluster: Cluster) -> SqlResult<(Directory, Vec<Login>)> {
    require_replication_role()?;
    let logins = match cluster.directory.group(uid) {
        Some(_) => citus::logins()?,
        None => Vec::new(),
    };
    Ok((cluster.directory, logins))
}

fn describe(coordinator: &Address, tables: &[String]) -> SqlResult<Description> {
    prerequisites::check()?;
    peers::connect(&peers::own_dsn()?, coordinator, guc::connect_timeout() / 2)
        .map_err(|error| error.prefixed("the group cannot log in to the coordinator"))?;
    let group_id = citus::local_group_id()?;
    Ok(Description {
        group_name: local::require_local_node()?.group_name,
        citus_node: citus::nodes()?.into_iter().find(|node| node.group_id == group_id),
        earlier: catalog::load()?.map(|cluster| Earlier {
            coordinator_uid: cluster.directory.coordinator().map(|group| group.uid.clone()),
            is_listed: cluster.local().is_some(),
            is_copy: cluster.is_copy,
            restored_point: catalog::restored_point(),
            uid: cluster.local_uid,
        }),
        same_names: citus::unmanaged_among(tables)?,
    })
}

fn enlist(directory: &Directory) -> SqlResult<()> {
    prerequisites::prepare()?;
    catalog::lock()?;
    let uid = local::require_origin()?.node_uid;
    let coordinator = |directory: &Directory| directory.coordinator().map(|group| group.uid.clone());
    let is_taken = catalog::load()?.is_some_and(|cluster| {
        cluster.is_open()
            && (cluster.is_coordinator() || coordinator(&cluster.directory) != coordinator(directory))
    });
    if is_taken || directory.group(&uid).is_none_or(|group| group.is_coordinator()) {
        return Err(
            unprepared("this group cannot become a shard group of that cluster")
                .detail("It belongs to another sharded cluster, or the directory does not list it."),
        );
    }
    catalog::store(&uid, directory)
}
