//! `ha.node_create`, `ha.cluster_create`, `ha.node_drop`, `ha.node_set`, `ha.node_info`.

use pg_ha_model::NodeId;
use pgrx::JsonB;
use serde_json::json;

use super::commands::losses;
use super::{further_database, member_id, members, options, standby_slots, witness};
use crate::logical::catalog::{
    conflict_rules, dormancy as dormancy_state, origins, schema_mode, subscription_names, subscriptions,
    worker_config,
};
use crate::logical::ddl::sets;
use crate::logical::subscription::slots;
use crate::logical::{dormancy, sequence};
use crate::node::catalog::{self, Node};
use crate::node::events::{self, Severity};
use crate::node::identity::{self, Identity};
use crate::node::local::{local_node, reject_in_recovery, require_local_node, require_updated_primary};
use crate::node::passwords::{self, Place};
use crate::node::peer::connection::{Peer, Purpose, parse_dsn};
use crate::node::peer::{dsn_checks, find_primary, handshake as peer_handshake};
use crate::node::prerequisites;
use crate::pg::error::{Report, SqlResult, quoted_list};
use crate::pg::libpq::InterruptMode;
use crate::pg::{server, spi, xact};
use crate::{guc, shmem};

/// The arguments of `ha.node_create`.
pub(crate) struct NewNode {
    pub(crate) name: String,
    pub(crate) dsn: String,
    /// By default the node's name.
    pub(crate) group_name: Option<String>,
    pub(crate) node_id: Option<i32>,
    pub(crate) region: Option<String>,
    pub(crate) info: Option<JsonB>,
}

/// Makes this server and database a node.
pub(crate) fn node_create(new: NewNode) -> SqlResult<i32> {
    parse_dsn(&new.dsn)?;
    require_updated_primary("create a node")?;
    if let Some(identity) = further_database::server_identity()? {
        require_not_node(identity::current()?.as_ref())?;
        return further_database::create(new, &identity, identity::lock_for_change()?);
    }
    let (name, dsn, wanted_id) = (new.name, new.dsn, new.node_id);
    let group_name = new.group_name.unwrap_or_else(|| name.clone());
    let load = prerequisites::ReplicationLoad {
        subscriptions: 0,
        subscribers: 0,
        origins: 0,
    };
    let mut checks = prerequisites::server_checks(load);
    prerequisites::excuse_failover_only(&mut checks);
    prerequisites::require(checks, None)?;
    require_configured(&name)?;

    if identity::is_pending() {
        return Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "local node was already created or dropped in this transaction"
        )
        .detail("A server's identity can change only once per transaction.")
        .hint("Commit first."));
    }
    let lock = identity::lock_for_change()?;
    require_no_node()?;
    choose_id(&name, wanted_id)?;
    dsn_checks::require_local_dsn(&dsn)?;

    catalog::lock()?;
    let node_id = choose_id(&name, wanted_id)?;
    require_new_group(&group_name)?;
    let database_oid = server::database_oid();
    let node = Node {
        node_id,
        node_name: name.clone(),
        group_name: group_name.clone(),
        kind: "data".to_owned(),
        dsn,
        region: new.region,
        priority: 100,
        options: json!({}),
        info: new.info.map(|JsonB(info)| info),
        created_at: spi::now_text()?,
        node_uid: spi::new_uid()?,
        system_identifier: server::system_identifier().to_string(),
    };
    let identity = Identity {
        format: identity::FORMAT,
        node_name: name.clone(),
        node_id,
        node_uid: node.node_uid.clone(),
        group_id: node_id,
        group_name,
        database: server::database_name(database_oid).unwrap_or_default(),
        database_oid,
        system_identifier: node.system_identifier.clone(),
        created_at: node.created_at.clone(),
        regained: false,
    };
    identity::create_at_commit(identity, lock);
    passwords::adopt(&node.dsn, &[])?;
    catalog::insert(&node)?;
    // This may be a database that was restored from a dump, or upgraded by pg_upgrade.
    conflict_rules::fix_triggers()?;
    xact::after_commit(move || {
        subscription_names::clear();
        events::record_for(
            Some(name.clone()),
            "node_created",
            Severity::Info,
            &format!("node \"{name}\" was created"),
            json!({"node_id": node_id}),
        );
        shmem::catalog_changed();
    });
    Ok(node_id)
}

/// `ha.cluster_create` without arguments: wakes multi-master, and returns the node's id.
pub(crate) fn cluster_wake() -> SqlResult<i32> {
    require_updated_primary("wake multi-master")?;
    let local = require_local_node()?;
    if !schema_mode::is_automatic() {
        return Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot wake multi-master in schema mode manual"
        )
        .detail("In this mode you choose the tables and sequences yourself.")
        .hint("Run ha.set_schema_mode('automatic')."));
    }
    dormancy::wake()?;
    dormancy_state::set_woken_by_join(false)?;
    Ok(local.node_id)
}

/// Makes this database the first node of a cluster in schema mode `automatic`. If it is that node already, and
/// multi-master is dormant, this wakes it.
pub(crate) fn cluster_create(name: String, dsn: String, region: Option<String>) -> SqlResult<i32> {
    if dormancy_state::state() != dormancy_state::State::Awake
        && local_node()?.is_some_and(|local| local.node_name == name)
    {
        return cluster_wake();
    }
    let node_id = node_create(NewNode {
        name,
        dsn,
        group_name: None,
        node_id: None,
        region,
        info: None,
    })?;
    prerequisites::require_multi_master()?;
    sequence::interleave_all()?;
    sets::add_all_tables()?;
    schema_mode::set(true)?;
    Ok(node_id)
}

/// Fails if a group has this name. Only the first member creates a group. Further members are registered on its
/// primary.
fn require_new_group(name: &str) -> SqlResult<()> {
    match catalog::all()?.into_iter().find(|node| node.group_name == name) {
        None => Ok(()),
        Some(member) => Err(report!(ERRCODE_DUPLICATE_OBJECT, "group \"{name}\" already exists")
        .detail(format!("Node \"{}\" is a member of it.", member.node_name))
        .hint("Pass another group_name. To add a standby to that group, run ha.standby_create() on its primary.")),
    }
}

/// Checks the name and the database against `ha.node_name` and `ha.database`, if those are set.
fn require_configured(name: &str) -> SqlResult<()> {
    if let Some(configured) = guc::node_name().filter(|configured| configured != name) {
        return Err(report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "this server is configured to be node \"{configured}\""
        )
        .detail(format!(
            "ha.node_name is \"{configured}\", the name given is \"{name}\"."
        ))
        .hint("Pass that name, or change ha.node_name in postgresql.conf and restart the server."));
    }
    let database = server::database_name(server::database_oid()).unwrap_or_default();
    if let Some(configured) = guc::database().filter(|configured| *configured != database) {
        return Err(report!(ERRCODE_INVALID_PARAMETER_VALUE, "this server is configured to replicate database \"{configured}\"")
        .detail(format!(
            "ha.database is \"{configured}\", this is database \"{database}\"."
        ))
        .hint("Run the command in that database, or change ha.database in postgresql.conf and restart the server."));
    }
    Ok(())
}

/// Fails if this server is a node already. A server can be only one node. An identity file without a catalog row was
/// left by a crash and is ignored.
fn require_no_node() -> SqlResult<()> {
    let Some(identity) = identity::on_disk()? else {
        return Ok(());
    };
    if identity.system_identifier != server::system_identifier().to_string() {
        return Err(report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, "state directory belongs to another server")
        .detail(format!(
            "It contains the identity of node \"{}\" with system identifier {}.",
            identity.node_name, identity.system_identifier
        ))
        .hint("Give each server its own ha.state_directory, or remove this directory if no other server uses it."));
    }
    if further_database::server_identity()?.is_some() {
        return Err(report!(
            ERRCODE_DUPLICATE_OBJECT,
            "this server is already node \"{}\"",
            identity.node_name
        )
        .detail("Another session has just created it, in another database.")
        .hint("To replicate this database too, call the function again."));
    }
    require_not_node(Some(&identity))
}

fn require_not_node(identity: Option<&Identity>) -> SqlResult<()> {
    let Some(node) = catalog::local(identity)? else {
        return Ok(());
    };
    Err(report!(
        ERRCODE_DUPLICATE_OBJECT,
        "this database is already node \"{}\"",
        node.node_name
    )
    .detail(format!("Its id is {}.", node.node_id))
    .hint("Drop that node first with ha.node_drop()."))
}

/// Fails if no node can be added, or the name is in use.
pub(super) fn require_room_and_name(known: &[Node], name: &str) -> SqlResult<()> {
    if known.len() >= usize::try_from(guc::max_nodes()).unwrap_or_default() {
        return Err(report!(ERRCODE_PROGRAM_LIMIT_EXCEEDED, "too many nodes")
            .detail(format!(
                "The number of known nodes is {}, and ha.max_nodes is {}.",
                known.len(),
                guc::max_nodes()
            ))
            .hint("Raise ha.max_nodes in postgresql.conf and restart the server."));
    }
    let named = known.iter().find(|node| node.node_name == name);
    named.map_or(Ok(()), |node| Err(name_in_use(node)))
}

pub(super) fn name_in_use(node: &Node) -> Report {
    report!(ERRCODE_DUPLICATE_OBJECT, "node name \"{}\" is already in use", node.node_name)
    .detail(format!("It belongs to the node with id {}.", node.node_id))
    .hint(match node.kind.as_str() {
        "former" => "Pass another name. That node created a group, and only a standby of that group can take its place.",
        _ => {
            "Pass another name. If this server is that node and has lost its state directory, call \
             ha.rejoin() instead. If that node is permanently lost, remove it with ha.node_drop()."
        }
    })
}

pub(super) fn ids_exhausted() -> Report {
    report!(ERRCODE_PROGRAM_LIMIT_EXCEEDED, "all node ids are in use")
}

/// The requested id for the first node of a group, or a free one. Fails if the name or the id is in use.
fn choose_id(name: &str, wanted: Option<i32>) -> SqlResult<i32> {
    let known = catalog::all()?;
    require_room_and_name(&known, name)?;
    let taken = |id: i32| known.iter().find(|node| node.node_id == id);
    if let Some(id) = wanted {
        return match taken(id) {
            None => Ok(id),
            Some(node) => Err(
                report!(ERRCODE_DUPLICATE_OBJECT, "node id {id} is already in use")
                    .detail(format!("It is the id of node \"{}\".", node.node_name))
                    .hint("Pass another node_id, or omit it to have an id chosen automatically."),
            ),
        };
    }
    let suggested = NodeId::suggested_by(name).map(|id| i32::from(id.get()));
    let (first, last) = (i32::from(NodeId::MIN.get()), i32::from(NodeId::MAX.get()));
    suggested
        .into_iter()
        .chain(first..=last)
        .find(|id| taken(*id).is_none())
        .ok_or_else(ids_exhausted)
}

/// Drops the local node, or removes another node from the catalog.
pub(crate) fn node_drop(name: String, if_exists: bool) -> SqlResult<bool> {
    reject_in_recovery("drop a node")?;
    let local = local_node()?;
    if local.as_ref().is_some_and(|local| local.node_name == name) {
        return drop_local(name);
    }
    let Some(node) = catalog::by_name(&name)? else {
        if drop_stale_identity(&name)? {
            return Ok(true);
        }
        let report = report!(ERRCODE_UNDEFINED_OBJECT, "node \"{name}\" does not exist")
            .detail("No node of that name is known in this database.");
        if if_exists {
            report.notice();
            return Ok(false);
        }
        return Err(report.hint("See ha.nodes for the known nodes."));
    };
    drop_other(&node)
}

fn drop_local(name: String) -> SqlResult<bool> {
    if crate::group::sharded::is_member() {
        return Err(report!(
            ERRCODE_OBJECT_IN_USE,
            "cannot drop the local node of a sharded cluster"
        )
        .detail("The other groups know this one by it.")
        .hint("Remove a shard group with \"pg_ha shard remove\" first."));
    }
    if identity::is_pending() {
        return Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "cannot drop the local node in the transaction that created it"
        )
        .detail("A server's identity can change only once per transaction.")
        .hint("Commit or roll back first."));
    }
    let lock = identity::lock_for_change()?;
    catalog::lock()?;
    let is_further = shmem::databases::is_further();
    if !is_further {
        further_database::require_none(&name)?;
        require_no_members(&require_local_node()?)?;
    }
    require_no_streams(&name)?;
    catalog::delete_all()?;
    schema_mode::reset()?;
    let (oid, mut further_lock) = (server::database_oid(), None);
    if is_further {
        origins::drop_all_of_further_database()?;
        further_lock = Some(lock);
    } else {
        standby_slots::wait_for_dropped_members()?;
        standby_slots::drop_all()?;
        identity::drop_at_commit(lock);
    }
    xact::after_commit(move || {
        subscription_names::clear();
        events::record_for(
            Some(name.clone()),
            "node_dropped",
            Severity::Info,
            &format!("node \"{name}\" was dropped"),
            json!({}),
        );
        shmem::catalog_changed();
        if let Some(_no_other_change) = further_lock {
            further_database::remove(oid);
        } else if !shmem::stop_all(guc::connect_timeout()) {
            report!(ERRCODE_WARNING, "workers of the dropped node are still stopping").warn();
        }
    });
    Ok(true)
}

fn require_no_members(own: &Node) -> SqlResult<()> {
    let name = &own.node_name;
    let members: Vec<Node> = catalog::all()?
        .into_iter()
        .filter(|node| node.group_name == own.group_name && node.node_uid != own.node_uid)
        .filter(|node| node.kind != "former")
        .collect();
    if let Some(first) = members.first() {
        return Err(report!(ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST, "group of node \"{name}\" still has other members")
        .detail(format!(
            "Members of its group: {}.",
            quoted_list(members.iter().map(|node| node.node_name.as_str()))
        ))
        .hint(format!(
            "Drop them first: SELECT ha.node_set({0}, 'nosync', 'on', force => true), and a moment later SELECT ha.node_drop({0})",
            pgrx::spi::quote_literal(&first.node_name)
        )));
    }
    Ok(())
}

fn require_no_streams(name: &str) -> SqlResult<()> {
    let subscriptions = subscriptions::all()?;
    if let Some(first) = subscriptions.first() {
        return Err(report!(
            ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST,
            "node \"{name}\" still has subscriptions"
        )
        .detail(format!(
            "Subscriptions: {}.",
            quoted_list(
                subscriptions
                    .iter()
                    .map(|subscription| subscription.name.as_str())
            )
        ))
        .hint(format!(
            "Drop them first: SELECT ha.sub_drop({})",
            pgrx::spi::quote_literal(&first.name)
        )));
    }
    require_no_slots(
        &format!("other nodes still subscribe to node \"{name}\""),
        catalog::provider_slots()?
            .into_iter()
            .map(|(slot, _)| slot)
            .collect(),
    )
}

fn require_no_slots(message: &str, slots: Vec<String>) -> SqlResult<()> {
    let Some(first) = slots.first() else {
        return Ok(());
    };
    Err(report!(ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST, message)
        .detail(format!(
            "Their replication slots: {}.",
            quoted_list(slots.iter().map(String::as_str))
        ))
        .hint(format!(
            "Drop the subscriptions on those nodes with ha.sub_drop(). If a node is permanently lost, drop \
             its slot here: SELECT pg_drop_replication_slot({})",
            pgrx::spi::quote_literal(first)
        )))
}

/// Removes an identity file that has no catalog row, which a crash during `node_create` can leave.
fn drop_stale_identity(name: &str) -> SqlResult<bool> {
    if identity::is_pending() {
        return Ok(false);
    }
    let stale = identity::on_disk()?.is_some_and(|identity| {
        identity.node_name == name && identity.database_oid == server::database_oid()
    });
    if stale {
        identity::drop_at_commit(identity::lock_for_change()?);
    }
    Ok(stale)
}

fn drop_other(node: &Node) -> SqlResult<bool> {
    catalog::lock()?;
    let name = &node.node_name;
    if let Some(subscription) = subscriptions::all()?
        .into_iter()
        .find(|subscription| subscription.provider_node_id == node.node_id)
    {
        return Err(report!(
            ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST,
            "node \"{name}\" is the provider of a subscription"
        )
        .detail(format!("Subscription: \"{}\".", subscription.name))
        .hint(format!(
            "Drop it first: SELECT ha.sub_drop({})",
            pgrx::spi::quote_literal(&subscription.name)
        )));
    }
    let prefix = slots::prefix(node.node_id);
    require_no_slots(
        &format!("node \"{name}\" still subscribes to this node"),
        catalog::provider_slots()?
            .into_iter()
            .map(|(slot, _)| slot)
            .filter(|slot| slot.starts_with(&prefix))
            .collect(),
    )?;
    let fellow_member = local_node()?.filter(|local| local.group_name == node.group_name);
    if fellow_member.is_some() {
        further_database::require_first("drop a member")?;
        members::remove_member(node)?;
    }
    if fellow_member.is_some() && node.is_origin() {
        // The row stays, because the group's changes carry this node's id permanently.
        catalog::update_settings(&Node {
            kind: "former".to_owned(),
            ..node.clone()
        })?;
    } else {
        for other in catalog::all()? {
            if other.node_id == node.node_id || node.is_origin() && other.group_name == node.group_name {
                catalog::delete(other.node_id)?;
            }
        }
    }
    if let Some(Err(report)) = fellow_member.as_ref().map(member_id::learn_other_groups) {
        report.log();
    }
    let (id, name) = (node.node_id, name.clone());
    xact::after_commit(move || {
        events::record(
            "node_forgotten",
            Severity::Info,
            &format!("node \"{name}\" was removed from the catalog"),
            json!({"node_id": id, "node_name": name}),
        );
        shmem::catalog_changed();
    });
    Ok(true)
}

/// Changes one option of a node. Without `force` it must leave the group its failover.
pub(crate) fn node_set(name: String, option: String, value: Option<String>, force: bool) -> SqlResult<()> {
    let is_further = shmem::databases::is_further();
    if option != "dsn" || !shmem::is_group_of_several() || is_further {
        reject_in_recovery("change a node")?;
    }
    let local = require_local_node()?;
    let mut node = catalog::by_name(&name)?.ok_or_else(|| {
        report!(ERRCODE_UNDEFINED_OBJECT, "node \"{name}\" does not exist")
            .detail("No node of that name is known in this database.")
            .hint("See ha.nodes for the known nodes.")
    })?;
    // Only the DSN differs between databases.
    if node.group_name == local.group_name && (option != "dsn" || node.kind == "witness") {
        further_database::require_first("change a member")?;
    }
    let required = |value: Option<String>| value.ok_or_else(|| Report::null_argument("value"));
    match option.as_str() {
        "dsn" => {
            let dsn = required(value)?;
            if node.node_uid == local.node_uid {
                dsn_checks::require_local_dsn(&dsn)?;
            } else {
                require_dsn_reaches(&dsn, &node)?;
            }
            node.dsn = dsn;
            if !is_further && members::needs_dsn_repair(&node) {
                return members::repair_dsn(&node);
            }
            reject_in_recovery("change a node")?;
        }
        "region" => node.region = options::region(value)?,
        "priority" => node.priority = options::parse_priority(&required(value)?)?,
        "weight" => {
            let weight = options::parse_weight(&required(value)?)?;
            if let Some(options) = node.options.as_object_mut() {
                options.insert(option.clone(), weight.into());
            }
        }
        "nofailover" | "noloadbalance" | "nosync" | "reporting" => {
            let on = options::parse_boolean(&option, &required(value)?)?;
            if let Some(options) = node.options.as_object_mut() {
                options.insert(option.clone(), on.into());
            }
        }
        _ => {
            return Err(report!(ERRCODE_INVALID_PARAMETER_VALUE, "unrecognized node option \"{option}\"")
            .detail(format!("Node \"{name}\" was not changed."))
            .hint("Valid options are dsn, region, priority, nofailover, nosync, noloadbalance, reporting and weight."));
        }
    }
    catalog::lock()?;
    if !force && option != "dsn" {
        losses::require_failover(&name, &option, members::option_value(&node, &option))?;
    }
    if option == "dsn" && node.node_uid == local.node_uid {
        passwords::adopt(&node.dsn, &other_dsns(&local)?)?;
    }
    catalog::update_settings(&node)?;
    if !is_further {
        members::set_member(&node, &option)?;
    }
    if option == "dsn" {
        update_subscription_dsn(&node)?;
    }
    xact::after_commit(move || {
        events::record(
            "node_changed",
            Severity::Info,
            &format!("{option} of node \"{name}\" was changed"),
            json!({"node_name": name, "option": option}),
        );
        shmem::catalog_changed();
    });
    Ok(())
}

/// The connection strings that this database uses, beside the local node's.
fn other_dsns(local: &Node) -> SqlResult<Vec<(Place, String)>> {
    let mut nodes = catalog::all()?;
    nodes.retain(|node| node.node_uid != local.node_uid && node.kind != "former");
    let of_nodes = nodes.into_iter().map(|node| (Place::Node, node.dsn));
    let subscriptions = worker_config::subscriptions(None)?.into_iter();
    let of_subscriptions = subscriptions.map(|subscription| (Place::Subscription, subscription.given_dsn));
    Ok(of_nodes.chain(of_subscriptions).collect())
}

/// Gives the subscription to a node's group, if there is one, that node's new connection string.
///
/// The subscription's DSN is replaced unconditionally. A node's row in `ha.node_catalog` changes with each handshake
/// from that node, so a comparison with the row would depend on timing.
fn update_subscription_dsn(node: &Node) -> SqlResult<()> {
    for subscription in worker_config::subscriptions(None)? {
        let provider = catalog::by_id(subscription.provider_node)?;
        if node.has_data() && provider.is_some_and(|provider| provider.group_name == node.group_name) {
            // Table sync must keep connecting to the member that the changes come from.
            let elsewhere = subscription
                .present_node
                .is_some_and(|name| name != node.node_name);
            let present =
                find_primary::with_member_address(&node.dsn, &subscription.dsn).filter(|_| elsewhere);
            subscriptions::set_dsn(subscription.id, &node.dsn, present)?;
        }
    }
    Ok(())
}

fn require_dsn_reaches(dsn: &str, node: &Node) -> SqlResult<()> {
    if node.kind == "witness" {
        return witness::require_dsn_reaches(node, dsn);
    }
    let mut peer = Peer::connect(dsn, Purpose::Sql, InterruptMode::Interruptible)?;
    let response = peer_handshake::ask(&mut peer, &peer_handshake::Request::default())?;
    match response.node {
        Some(found) if found.node_uid == node.node_uid => Ok(()),
        found => Err(report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "DSN does not point to node \"{}\"",
            node.node_name
        )
        .detail(match found {
            Some(found) => format!("{} is node \"{}\".", peer.name(), found.node_name),
            None => format!("{} is not a node.", peer.name()),
        })
        .hint("Pass the connection string that this server uses to reach that node.")),
    }
}

/// The row of `ha.node_info`.
pub(crate) struct NodeInfo {
    pub(crate) node: Node,
    pub(crate) dbname: String,
    pub(crate) extension_version: String,
    pub(crate) protocol_version: i32,
}

/// Describes the local node.
pub(crate) fn node_info() -> SqlResult<NodeInfo> {
    Ok(NodeInfo {
        node: require_local_node()?,
        dbname: server::database_name(server::database_oid()).unwrap_or_default(),
        extension_version: catalog::extension_version()?.unwrap_or_default(),
        protocol_version: i32::from(pg_ha_replication::protocol::codec::PROTOCOL),
    })
}
