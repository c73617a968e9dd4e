//! Creating a sharded cluster, and adding, attaching and removing its groups.

use pg_ha_join::checks::some_of;
use pg_ha_sharding::directory::{COORDINATOR, Directory, Group, Location, MAX_GROUPS, TransferMode};

use serde_json::{Value, json};

use super::catalog::{self, Cluster};
use super::citus::{self, Node};
use super::prerequisites::{self, require_coordinator, require_open_coordinator, unprepared};
use super::request::{self, Description, Poll, PollReply, Request, WorkerReport};
use super::{peers, rebalance, restore_points, settings, status};
use crate::guc;
use crate::node::entries;
use crate::node::events::{self, Severity};
use crate::node::local;
use crate::node::peer::connection::{Peer, Purpose};
use crate::node::peer::find_primary;
use crate::pg::error::{Report, SqlResult, quoted_list};
use crate::pg::libpq::InterruptMode;
use crate::pg::xact;

fn record_at_commit(kind: &'static str, message: String, group: &str) {
    let details = json!({ "group": group });
    xact::after_commit(move || events::record(kind, Severity::Info, &message, details));
}

/// Stores the coordinator's changed directory.
pub(super) fn publish(cluster: &mut Cluster) -> SqlResult<()> {
    catalog::revise(&mut cluster.directory);
    catalog::store(&cluster.local_uid, &cluster.directory)
}

/// `ha.shard_cluster_create`.
pub(crate) fn create_cluster() -> SqlResult<()> {
    local::reject_in_recovery("ha.shard_cluster_create()")?;
    entries::await_controller();
    prerequisites::prepare()?;
    catalog::lock()?;
    if citus::local_group_id()? != COORDINATOR {
        return Err(unprepared("this server is a Citus worker")
            .hint("Run \"pg_ha shard add\" on it, to add its group to the coordinator's cluster."));
    }
    let earlier = catalog::load()?;
    if earlier.as_ref().is_some_and(|cluster| !cluster.is_copy) {
        return Ok(());
    }
    let origin = local::require_origin()?;
    let mut report = request::report(WorkerReport::read()?, None)?;
    report.is_primary = true;
    let location = report
        .location()
        .filter(|location| location.address().is_some_and(|at| !at.host.is_empty()));
    let location = location.ok_or_else(|| {
        unprepared("this node's DSN has no host")
            .hint("Set a DSN with which other servers reach it: ha.node_set().")
    })?;
    let mut directory = match earlier {
        Some(original) => detach_copy(original.directory)?,
        None => {
            location.address().map(citus::set_coordinator).transpose()?;
            Directory::default()
        }
    };
    let node = find_node(|node| node.group_id == COORDINATOR)?;
    directory.groups.retain(|group| !group.is_coordinator());
    directory.groups.insert(
        0,
        new_group(&origin.node_uid, &origin.group_name, &node, location),
    );
    publish(&mut Cluster {
        local_uid: origin.node_uid,
        directory,
        is_copy: false,
    })
}

/// The directory of a restored coordinator, in which no group is attached yet.
fn detach_copy(mut directory: Directory) -> SqlResult<Directory> {
    let point = catalog::restored_point().filter(|point| Some(point) != directory.restored_point.as_ref());
    directory.restored_point = Some(point.ok_or_else(not_at_a_point)?);
    directory
        .groups
        .iter_mut()
        .for_each(|group| group.attached = false);
    // They are in the original's backups.
    restore_points::forget_all()?;
    Ok(directory)
}

fn not_at_a_point() -> Report {
    unprepared("the copy was not restored to a restore point of its cluster")
        .detail("Its data would not match that of the other groups.")
        .hint("Restore all groups to one point with \"pg_ha restore\".")
}

fn new_group(uid: &str, name: &str, node: &Node, location: Location) -> Group {
    Group {
        uid: uid.to_owned(),
        group_name: name.to_owned(),
        citus_node_id: node.node_id,
        citus_group_id: node.group_id,
        removal: None,
        attached: true,
        location,
    }
}

pub(super) fn find_node(wanted: impl Fn(&Node) -> bool) -> SqlResult<Node> {
    citus::nodes()?.into_iter().find(wanted).ok_or_else(|| {
        unprepared("the group has no row in pg_dist_node").hint(
            "If it was removed with Citus's own function, call ha.shard_group_remove() with force => true.",
        )
    })
}

/// The primary of a group that is to be added or attached.
struct Candidate {
    peer: Peer,
    uid: String,
    location: Location,
    description: Description,
}

impl Candidate {
    /// Finds it through any member, and checks that it and the coordinator can log in to each other.
    fn find(dsn: &str, cluster: &Cluster) -> SqlResult<Candidate> {
        let (interrupts, timeout) = (InterruptMode::Interruptible, guc::connect_timeout());
        // Its error says more than that of the search.
        drop(Peer::connect(dsn, Purpose::Sql, interrupts)?);
        let mut first = find_primary::primary(dsn, &[], pg_ha_model::Epoch::default(), interrupts, timeout)
            .map_err(|error| {
            unprepared("could not find the primary of the group")
                .detail(crate::pg::error::sentence(&error.to_string()))
                .hint("The server must be a member of a running group. \"pg_ha shard add\" sets one up.")
        })?;
        let PollReply { report, .. } = first.peer.call(&Request::Poll(Poll::default()))?;
        let location = Location {
            tenure: report.tenure,
            primary_name: report.member_name,
            members: report.members,
        };
        let addresses = location
            .address()
            .zip(cluster.local().and_then(|own| own.location.address()));
        let (address, coordinator) = addresses.ok_or_else(|| unprepared("a primary has no address"))?;
        if report.uid == cluster.local_uid {
            return Err(report!(
                ERRCODE_INVALID_PARAMETER_VALUE,
                "that server is of the coordinator's group"
            )
            .hint("Give the DSN of a member of another group."));
        }
        let mut peer = peers::connect(&peers::own_dsn()?, address, timeout).map_err(|error| {
            error.hint(
                "All groups need the same database name, link role, password and certificate authority. \
                 \"pg_ha shard add\" arranges that.",
            )
        })?;
        let (coordinator, tables) = (coordinator.clone(), citus::managed_tables()?);
        let description = peer.call(&Request::Describe { coordinator, tables })?;
        Ok(Candidate {
            peer,
            uid: report.uid,
            location,
            description,
        })
    }

    /// `replaced` is the uid of the entry that it takes the place of.
    fn check_names(&self, directory: &Directory, replaced: &str) -> SqlResult<()> {
        match directory.name_in_use(replaced, &self.description.group_name, &self.location.members) {
            Some((name, group)) => Err(report!(ERRCODE_DUPLICATE_OBJECT, "node name \"{name}\" is in use")
            .detail(format!("Group \"{}\" has a node of that name.", group.group_name))
            .hint("Names are unique in the whole cluster. Create that member of the new group under another name.")),
            None => Ok(()),
        }
    }

    /// Fails if it would lose rows as a new Citus node, or give other results than the rest.
    fn check_as_new_node(&mut self) -> SqlResult<()> {
        let (name, tables) = (&self.description.group_name, &self.description.same_names);
        if !tables.is_empty() {
            let message = format!("group \"{name}\" has tables with the names of distributed ones");
            return Err(report!(ERRCODE_DUPLICATE_TABLE, message)
                .detail(format!("Citus would drop {} there.", some_of(tables)))
                .hint("In that group, drop them, move them to another schema, or rename them and their indexes."));
        }
        match settings::differences_of(name, &mut self.peer)?.as_slice() {
            [] => Ok(()),
            found => Err(unprepared(format!(
                "group \"{name}\" has other settings than the coordinator"
            ))
            .detail(format!("{}.", found.join("; ")))
            .hint(settings::HINT)),
        }
    }

    /// Stores its entry here and there. It fetches the logins with the next revision, once the roles exist there.
    fn enlist(mut self, cluster: &mut Cluster, node: &Node) -> SqlResult<()> {
        let groups = &mut cluster.directory.groups;
        groups.retain(|group| group.citus_node_id != node.node_id && group.uid != self.uid);
        groups.push(new_group(
            &self.uid,
            &self.description.group_name,
            node,
            self.location,
        ));
        catalog::revise(&mut cluster.directory);
        let directory = cluster.directory.clone();
        self.peer.call::<_, Value>(&Request::Enlist { directory })?;
        publish(cluster)
    }
}

/// `ha.shard_group_add`. Returns the group's name.
pub(crate) fn add_group(dsn: &str) -> SqlResult<String> {
    catalog::lock()?;
    let mut cluster = require_open_coordinator("ha.shard_group_add()")?;
    prerequisites::check()?;
    let mut candidate = Candidate::find(dsn, &cluster)?;
    let name = candidate.description.group_name.clone();
    let groups = &mut cluster.directory.groups;
    if let Some(listed) = groups.iter_mut().find(|group| group.uid == candidate.uid) {
        // Adding a group again calls its removal off.
        if listed.removal.take().is_some() {
            citus::set_takes_shards(&find_node(|node| node.node_id == listed.citus_node_id)?, true)?;
            publish(&mut cluster)?;
        }
        return Ok(name);
    }
    if groups.len() >= MAX_GROUPS {
        return Err(
            report!(ERRCODE_PROGRAM_LIMIT_EXCEEDED, "too many groups").detail(format!(
                "A sharded cluster has at most {MAX_GROUPS}, with the coordinator's."
            )),
        );
    }
    candidate.check_names(&cluster.directory, &candidate.uid)?;
    let node = match adopted_node(&candidate, &cluster)? {
        Some(node) => node,
        None => {
            candidate.check_as_new_node()?;
            candidate.location.address().map(citus::add_node).transpose()?;
            find_node(|node| Some(&node.address) == candidate.location.address())?
        }
    };
    candidate.enlist(&mut cluster, &node)?;
    record_at_commit(
        "shard_group_added",
        format!("shard group \"{name}\" was added"),
        &name,
    );
    Ok(name)
}

/// The candidate's node, if Citus has it already. Fails if it has the data of another cluster.
fn adopted_node(candidate: &Candidate, cluster: &Cluster) -> SqlResult<Option<Node>> {
    let Description {
        citus_node,
        earlier,
        group_name,
        ..
    } = &candidate.description;
    let is_foreign = match earlier {
        Some(earlier) => earlier.is_copy || earlier.coordinator_uid.as_ref() != Some(&cluster.local_uid),
        None => false,
    };
    let is_candidate = |node: &Node| {
        let members = &candidate.location.members;
        citus_node.as_ref() == Some(node) || members.iter().any(|member| member.address == node.address)
    };
    let known = cluster.unadopted_nodes()?.into_iter().find(is_candidate);
    if is_foreign || known.is_none() && earlier.is_none() && citus_node.is_some() {
        return Err(unprepared(format!("group \"{group_name}\" has the data of another Citus cluster"))
            .detail("It is a node of that cluster, or a copy of one.")
            .hint("Add a group with a new database. A restored group can only be attached to a restored coordinator."));
    }
    Ok(known)
}

fn find_group<'c>(cluster: &'c Cluster, name: &str) -> SqlResult<&'c Group> {
    let groups = &cluster.directory.groups;
    // The copy of one group may have been given the name that another, which is still to attach, had.
    let named = groups.iter().filter(|group| group.group_name == name);
    named.min_by_key(|group| group.attached).ok_or_else(|| {
        let names = quoted_list(groups.iter().map(|group| &*group.group_name));
        report!(ERRCODE_UNDEFINED_OBJECT, "shard group \"{name}\" does not exist")
            .detail(format!("The groups are {names}."))
    })
}

/// `ha.shard_group_attach`. Returns how many groups are still to attach.
pub(crate) fn attach_group(name: &str, dsn: &str) -> SqlResult<usize> {
    catalog::lock()?;
    let mut cluster = require_coordinator("ha.shard_group_attach()")?;
    let left = |cluster: &Cluster| {
        cluster
            .directory
            .groups
            .iter()
            .filter(|group| !group.attached)
            .count()
    };
    let candidate = Candidate::find(dsn, &cluster)?;
    if cluster
        .directory
        .group(&candidate.uid)
        .is_some_and(|group| group.attached)
    {
        return Ok(left(&cluster));
    }
    let original = find_group(&cluster, name)?.clone();
    // After an attach that was rolled back, the group has the new directory already.
    let earlier = candidate.description.earlier.as_ref().filter(|earlier| {
        if earlier.is_copy {
            earlier.uid == original.uid
        } else {
            earlier.coordinator_uid.as_ref() == Some(&cluster.local_uid)
        }
    });
    let is_same_node = |node: &Node| node.node_id == original.citus_node_id;
    let Some(earlier) =
        earlier.filter(|_| !original.attached && candidate.description.citus_node.iter().all(is_same_node))
    else {
        return Err(unprepared(format!(
            "that server is not a restored copy of group \"{name}\", or the group has one"
        ))
        .hint(
            "Restore that group's backup with \"pg_ha restore\", and attach it to a restored coordinator.",
        ));
    };
    let point = earlier.restored_point.as_deref().ok_or_else(not_at_a_point)?;
    let wanted = cluster.directory.restored_point.as_deref().unwrap_or_default();
    if point != wanted {
        return Err(unprepared(format!(
            "group \"{name}\" was restored to another point than the coordinator"
        ))
        .detail(format!("It stopped at {point}, and the coordinator at {wanted}."))
        .hint(pg_ha_sharding::restore_points::mismatch_hint(point, wanted)));
    }
    let mut attached = cluster.directory.clone();
    attached.groups.retain(|group| group.attached);
    candidate.check_names(&attached, &original.uid)?;
    candidate.enlist(&mut cluster, &find_node(is_same_node)?)?;
    if left(&cluster) == 0 {
        let message = "all restored groups are attached, and the cluster is open".to_owned();
        record_at_commit("shard_cluster_opened", message, name);
    }
    Ok(left(&cluster))
}

/// `ha.shard_restored`: the origin of a copy that is not part of a cluster yet.
pub(crate) fn restored() -> SqlResult<Option<Value>> {
    let copy = catalog::load()?.filter(|cluster| cluster.is_copy);
    Ok(copy.as_ref().and_then(Cluster::local).map(|group| {
        json!({ "group": group.group_name, "role": status::role_of(group), "point": catalog::restored_point() })
    }))
}

/// `ha.shard_group_remove`. Returns whether the group is gone; otherwise the task worker goes on.
pub(crate) fn remove_group(name: &str, force: bool, mode: TransferMode) -> SqlResult<bool> {
    catalog::lock()?;
    let mut cluster = require_open_coordinator("ha.shard_group_remove()")?;
    let group = find_group(&cluster, name)?.clone();
    let refusal = |message: &str| report!(ERRCODE_INVALID_PARAMETER_VALUE, message);
    if group.is_coordinator() {
        return Err(refusal("cannot remove the coordinator's group").hint("Name a shard group."));
    }
    let stays = |other: &Group| !other.is_coordinator() && other.uid != group.uid && other.removal.is_none();
    if !cluster.directory.groups.iter().any(stays) {
        return Err(refusal("cannot remove the last shard group")
            .detail("Its shards would have no place to go.")
            .hint("Add another group first."));
    }
    if force {
        abandon(&group)?;
        return forget_group(&mut cluster, &group).map(|()| true);
    }
    if status::is_reachable(&group.uid) == Some(false) {
        return Err(unprepared(format!("group \"{name}\" is unreachable"))
            .detail("Its shards cannot be moved away.")
            .hint("Start it again. If it is lost for good, restore the cluster, or remove the group with force, which loses its shards."));
    }
    rebalance::check_movable(Some(group.citus_group_id), mode)?;
    rebalance::running(mode)?;
    citus::set_takes_shards(&find_node(|node| node.node_id == group.citus_node_id)?, false)?;
    for listed in cluster
        .directory
        .groups
        .iter_mut()
        .filter(|listed| listed.uid == group.uid)
    {
        listed.removal = Some(mode);
    }
    publish(&mut cluster).map(|()| false)
}

/// Gives up the shards of a lost group.
fn abandon(group: &Group) -> SqlResult<()> {
    let Ok(node) = find_node(|node| node.node_id == group.citus_node_id) else {
        return Ok(());
    };
    let (name, tables) = (&group.group_name, citus::tables_with_shards(Some(node.group_id))?);
    if !tables.is_empty() {
        if status::is_reachable(&group.uid) == Some(true) {
            return Err(unprepared(format!("group \"{name}\" is running and has shards"))
                .detail("Its rows would be lost.")
                .hint("Remove it without force, which moves the shards away."));
        }
        let tables = quoted_list(tables.iter().map(|table| &*table.name));
        report!(ERRCODE_WARNING, "the shards of group \"{name}\" are lost")
            .detail(format!(
                "Queries that need them, COPY and pg_dump fail on these tables: {tables}."
            ))
            .hint("Drop all of these tables before you create any again, or restore the whole cluster.")
            .warn();
    }
    citus::abandon_node(&node)
}

/// Removes a group that has no shards from Citus and from the directory.
pub(super) fn forget_group(cluster: &mut Cluster, group: &Group) -> SqlResult<()> {
    if let Ok(node) = find_node(|node| node.node_id == group.citus_node_id) {
        citus::remove_node(&node)?;
    }
    cluster.directory.groups.retain(|listed| listed.uid != group.uid);
    let name = &group.group_name;
    record_at_commit(
        "shard_group_removed",
        format!("shard group \"{name}\" was removed"),
        name,
    );
    publish(cluster)
}
