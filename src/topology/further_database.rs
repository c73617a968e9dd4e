//! A further database: one that becomes a node on a server that is a node already.
//!
//! It shares the server's name, id and group. Everything else is its own: the peers, the catalogs and the workers.

use std::sync::atomic::Ordering::Acquire;

use pg_ha_join::checks;
use pg_ha_model::uid;
use serde_json::json;

use super::node::NewNode;
use crate::group::databases::{register, unregister};
use crate::logical::catalog::{conflict_rules, origins};
use crate::node::catalog::{self, Node};
use crate::node::events::{self, Severity};
use crate::node::identity::{self, Identity};
use crate::node::peer::dsn_checks;
use crate::node::state_dir::Lock;
use crate::node::{capacity, group_members};
use crate::pg::error::{SqlResult, quoted_list};
use crate::pg::slot::logical;
use crate::pg::{random, server, spi, xact};
use crate::shmem::databases::{self, Registration};
use crate::shmem::layout::MAX_SLOTS;
use crate::{guc, shmem};

/// The server's identity, if the server is a node in another database than this one.
pub(crate) fn server_identity() -> SqlResult<Option<Identity>> {
    Ok(identity::on_disk()?.filter(|identity| {
        identity.system_identifier == server::system_identifier().to_string()
            && identity.database_oid != server::database_oid()
            && server::database_name(identity.database_oid).is_some()
    }))
}

fn first_database(identity: &Identity) -> String {
    server::database_name(identity.database_oid).unwrap_or_default()
}

/// Refuses something that concerns the group's members, unless this is the first database.
pub(super) fn require_first(what: &str) -> SqlResult<()> {
    let Some(identity) = server_identity()?.filter(|_| databases::is_further()) else {
        return Ok(());
    };
    let first = first_database(&identity);
    Err(report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "cannot {what} in this database"
    )
    .detail(format!(
        "A group's members are managed in its first database, \"{first}\". The others follow it."
    ))
    .hint("Run the command in that database."))
}

/// Refuses to drop the node of the first database while there are further ones.
pub(super) fn require_none(name: &str) -> SqlResult<()> {
    let further = databases::further();
    if further.is_empty() {
        return Ok(());
    }
    let message = format!("node \"{name}\" still replicates other databases");
    Err(report!(ERRCODE_DEPENDENT_OBJECTS_STILL_EXIST, message)
        .detail(format!(
            "This is the server's first database, and must be the last to go. The others: {}.",
            quoted_list(further.iter().map(|database| database.name.as_str()))
        ))
        .hint("Remove those with \"pg_ha database remove\", or with ha.node_drop() in each."))
}

/// `ha.database_check()`: fails unless this server could replicate one more database with so many other groups.
pub(crate) fn database_check(other_groups: usize) -> SqlResult<()> {
    // Its supervisor, and those of a join or of a copy for another group's join.
    let workers = 1 + if other_groups == 0 {
        2
    } else {
        (2 * other_groups).max(3) + 1
    };
    require_room(other_groups + 1, workers)
}

/// `streams`: the slots, walsenders and origins that the database needs.
fn require_room(streams: usize, workers: usize) -> SqlResult<()> {
    checks::require_room_for_database(&capacity::read()?, streams, workers)?;
    let (detail, hint) = if databases::further().len() >= databases::room() {
        let detail = format!(
            "It replicates {}, one for every three of max_worker_processes.",
            databases::room() + 1
        );
        (
            detail,
            "Raise max_worker_processes on each member, standbys first, and restart them.",
        )
    } else if logical::logical_slots().len() + streams > MAX_SLOTS {
        let detail = format!("At most {MAX_SLOTS} logical slots are copied to the standbys.");
        (
            detail,
            "Drop slots that are not used, or put the database on another group.",
        )
    } else {
        return Ok(());
    };
    let message = "this server has no room for another replicated database";
    Err(report!(ERRCODE_CONFIGURATION_LIMIT_EXCEEDED, message)
        .detail(detail)
        .hint(hint))
}

/// Fails unless this database can become a node of this name. Returns the members as the first database has them.
pub(crate) fn check(identity: &Identity, name: &str) -> SqlResult<Vec<Node>> {
    let own = &identity.node_name;
    if name != own {
        return Err(
            report!(ERRCODE_DUPLICATE_OBJECT, "this server is already node \"{own}\"")
                .detail(format!(
                    "The node is in database \"{}\". A server has one name in all of its databases.",
                    first_database(identity)
                ))
                .hint(format!(
                    "To replicate this database too, pass the name \"{own}\"."
                )),
        );
    }
    let template = "SELECT FROM pg_database WHERE datname = current_database() AND datistemplate";
    if spi::read_one(template, &[], |_| Ok(()))?.is_some() {
        return Err(report!(ERRCODE_WRONG_OBJECT_TYPE, "cannot replicate a template database")
        .detail(
            "Workers stay connected to a replicated database, so CREATE DATABASE could no longer copy it.",
        )
        .hint("If it is no longer a template, set IS_TEMPLATE to false with ALTER DATABASE."));
    }
    if !catalog::all()?.is_empty() {
        return Err(report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, "this database is a copy of a replicated database")
        .detail("It has the nodes of the original in ha.nodes, and may have its subscriptions.")
        .hint(
            "Create it from template0, and copy the contents with pg_dump. If it is the original, and the server has \
             lost its state directory, run: SELECT ha.rejoin()",
        ));
    }
    let members = first_members(identity)?;
    // This session counts as a supervisor already.
    require_room(1, databases::WORKERS_PER_DATABASE - 1)?;
    Ok(members)
}

/// Waits for the first database's supervisor, which may have just started or be behind the catalog.
fn first_members(identity: &Identity) -> SqlResult<Vec<Node>> {
    let is_current = || {
        databases::first_oid() == Some(identity.database_oid)
            && databases::first().is_some_and(|first| {
                first.seen_generation.load(Acquire) == first.catalog_generation.load(Acquire)
            })
    };
    shmem::wait_until(guc::connect_timeout(), is_current);
    let members = group_members::load(None)?.filter(|_| databases::first_oid().is_some());
    members.ok_or_else(|| {
        let first = first_database(identity);
        report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "the server's node is not running"
        )
        .detail(format!(
            "The supervisor has not found node \"{}\" in database \"{first}\".",
            identity.node_name
        ))
        .hint("Run ha.doctor() in that database.")
    })
}

/// Refuses an argument that differs from what the server has in its first database.
fn require_same(argument: &str, given: Option<String>, own: Option<String>) -> SqlResult<()> {
    if given.is_none() || given == own {
        return Ok(());
    }
    let message = format!("argument \"{argument}\" differs from that of this server's node");
    Err(report!(ERRCODE_INVALID_PARAMETER_VALUE, message)
        .detail(format!(
            "A server has one {argument} in all of its databases: {}.",
            own.as_deref().unwrap_or("NULL")
        ))
        .hint("Omit the argument."))
}

/// Makes this database a node.
pub(super) fn create(new: NewNode, identity: &Identity, lock: Lock) -> SqlResult<i32> {
    let members = check(identity, &new.name)?;
    let is_own = |member: &Node| member.node_uid == identity.node_uid;
    let region = members
        .iter()
        .find(|member| is_own(member))
        .and_then(|own| own.region.clone());
    require_same("group_name", new.group_name, Some(identity.group_name.clone()))?;
    require_same(
        "node_id",
        new.node_id.map(|id| id.to_string()),
        Some(identity.node_id.to_string()),
    )?;
    require_same("region", new.region, region)?;
    dsn_checks::require_local_dsn(&new.dsn)?;

    // The uid must differ from that in the first database.
    let salt = random::number() | 1;
    add(salt, lock)?;
    catalog::lock()?;
    for member in &members {
        let mut node = group_members::in_further_database(member, None, &new.dsn, salt);
        if is_own(member) {
            node.dsn.clone_from(&new.dsn);
            node.info = new.info.as_ref().map(|info| info.0.clone());
        }
        catalog::insert(&node)?;
    }
    // It may be a copy of a database that was once a node.
    origins::drop_all_of_further_database()?;
    conflict_rules::fix_triggers()?;
    let (name, node_id) = (new.name, identity.node_id);
    xact::after_commit(move || {
        let message = format!("node \"{name}\" was created");
        events::record(
            "node_created",
            Severity::Info,
            &message,
            json!({"node_id": node_id}),
        );
    });
    Ok(node_id)
}

/// Puts this database on the group's list. A rollback takes it off again.
fn add(salt: u64, lock: Lock) -> SqlResult<()> {
    let oid = server::database_oid();
    let name = server::database_name(oid).unwrap_or_default();
    xact::on_abort(move || remove(oid));
    xact::after_commit(move || {
        shmem::catalog_changed();
        drop(lock);
    });
    register(&Registration { oid, name, salt })
}

/// Takes a database off the list, and waits until its workers are gone, so that it can be dropped at once.
pub(super) fn remove(oid: u32) {
    let entry = databases::of(oid).filter(|_| databases::is_further());
    if let Err(report) = unregister(oid) {
        // Its supervisor tries again.
        return report.log();
    }
    if !shmem::wait_until(guc::connect_timeout(), || {
        entry.is_none_or(|entry| !entry.has_workers())
    }) {
        report!(ERRCODE_WARNING, "workers of the dropped node are still stopping").warn();
    }
}

/// This server's row, if the database was a further one before the server lost its state directory.
pub(crate) fn former_node() -> SqlResult<Option<(Node, u64)>> {
    let Some(identity) = server_identity()?.filter(|_| !databases::is_further() && !server::in_recovery())
    else {
        return Ok(None);
    };
    Ok(catalog::all()?.into_iter().find_map(|node| {
        let salt = uid::salt_between(&identity.node_uid, &node.node_uid).filter(|salt| *salt != 0)?;
        Some((node, salt))
    }))
}

/// Puts such a database on the list again. None for any other.
pub(super) fn recover() -> SqlResult<Option<String>> {
    let Some((node, salt)) = former_node()? else {
        return Ok(None);
    };
    // A copy is not the node.
    dsn_checks::require_local_dsn(&node.dsn)?;
    add(salt, identity::lock_for_change()?)?;
    Ok(Some(format!(
        "this database is node \"{}\" again; its subscriptions resume unless a provider rejects them: see \
         ha.status_subscriptions",
        node.node_name
    )))
}
