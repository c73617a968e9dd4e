//! Registers, changes and removes the members of the local group, in the catalog and in the group's state.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Acquire;

use pg_ha_model::NodeId;
use pg_ha_model::group::{Entries, REPORTING};
use pg_ha_model::report::Fault;
use serde_json::json;

use super::{awaited, commands, further_database, member_id, witness};
use crate::group::access;
use crate::node::catalog::{self, Node};
use crate::node::entries;
use crate::node::events::{self, Severity};
use crate::node::local::{local_node, reject_in_recovery, require_local_node};
use crate::node::peer::connection::parse_dsn;
use crate::pg::error::{SqlResult, quoted_list, sentence};
use crate::pg::{server, spi, xact};
use crate::shmem::mailbox::request::{self, NewMember, QUORUM_TIMEOUT, Request};
use crate::shmem::{self, fence};
use crate::status;

/// The default of `ha.standby_create`.
const DEFAULT_PRIORITY: u32 = 100;

/// The arguments of `ha.standby_create`.
pub(crate) struct NewStandby {
    pub(crate) name: String,
    pub(crate) dsn: String,
    pub(crate) priority: u32,
    pub(crate) region: Option<String>,
}

/// Registers a physical standby of the local group. The standby need not exist yet.
pub(crate) fn standby_create(new: NewStandby) -> SqlResult<i32> {
    let NewStandby {
        name,
        dsn,
        priority,
        region,
    } = new;
    parse_dsn(&dsn)?;
    reject_in_recovery("create a standby")?;
    further_database::require_first("create a standby")?;
    let local = require_local_node()?;
    let elsewhere = member_id::ask_other_groups(&local)?;
    catalog::lock()?;
    // The node that created the group returns with its id and uid, which the group's changes and backups carry.
    let is_founder = |node: &Node| node.kind == "former" && node.group_name == local.group_name;
    if let Some(founder) = catalog::by_name(&name)?.filter(is_founder) {
        let node = Node {
            kind: "data".to_owned(),
            dsn,
            region,
            priority: priority as i32,
            options: json!({}),
            ..founder
        };
        catalog::update_settings(&node)?;
        return register(&local, &node, "standby");
    }
    let node = Node {
        node_id: member_id::choose(&name, &elsewhere)?,
        node_name: name,
        group_name: local.group_name.clone(),
        kind: "standby".to_owned(),
        dsn,
        region,
        priority: priority as i32,
        options: json!({}),
        info: None,
        created_at: spi::now_text()?,
        node_uid: spi::new_uid()?,
        system_identifier: server::system_identifier().to_string(),
    };
    catalog::insert(&node)?;
    let id = register(&local, &node, "standby")?;
    let is_open = |option: &str| match option {
        "priority" => priority == DEFAULT_PRIORITY,
        "region" => node.region.is_none(),
        _ => true,
    };
    awaited::apply(&node.node_name, is_open).map(|()| id)
}

/// Registers a witness of the local group. Its server must be running.
pub(crate) fn witness_create(name: String, dsn: String, region: Option<String>) -> SqlResult<i32> {
    parse_dsn(&dsn)?;
    reject_in_recovery("create a witness")?;
    further_database::require_first("create a witness")?;
    let local = require_local_node()?;
    // Before the lock: this waits for another server.
    let system_identifier = witness::validate_server(&name, &dsn)?;
    let elsewhere = member_id::ask_other_groups(&local)?;
    catalog::lock()?;
    let node = Node {
        node_id: member_id::choose(&name, &elsewhere)?,
        node_name: name,
        group_name: local.group_name.clone(),
        kind: "witness".to_owned(),
        dsn,
        region,
        priority: 0,
        options: json!({}),
        info: None,
        created_at: spi::now_text()?,
        node_uid: spi::new_uid()?,
        system_identifier,
    };
    catalog::insert(&node)?;
    let id = register(&local, &node, "witness")?;
    awaited::apply(&node.node_name, |option| {
        option == "region" && node.region.is_none()
    })
    .map(|()| id)
}

/// Adds a node of the catalog to the local group.
fn register(local: &Node, node: &Node, kind: &'static str) -> SqlResult<i32> {
    let id = node.node_id.unsigned_abs();
    // Until the new member answers, its lines are not known. The supervisor reports a failure.
    let _adopted = access::adopt();
    // A group of one is bootstrapped without these, because no other member had to reach it.
    set(local.node_id, "dsn", local.dsn.clone())?;
    set(local.node_id, "region", local.region.clone().unwrap_or_default())?;
    // The group may have this member although the catalog does not: an earlier registration was decided late, or never
    // committed. If it is in the sync set already it cannot be removed, so set nosync first.
    set(node.node_id, "nosync", "true".to_owned())?;
    request::call_controller(&Request::RemoveMember { node_id: id }, QUORUM_TIMEOUT)?;
    request::call_controller(
        &Request::AddMember(NewMember {
            node_id: id,
            node_name: node.node_name.clone(),
            node_uid: node.node_uid.clone(),
            dsn: node.dsn.clone(),
            region: node.region.clone().unwrap_or_default(),
            priority: node.priority.unsigned_abs(),
            witness: node.kind == "witness",
        }),
        QUORUM_TIMEOUT,
    )?;
    // The group has the member before this transaction commits, so a rollback must remove it.
    xact::on_abort(move || {
        if let Err(report) = request::call_controller(&Request::RemoveMember { node_id: id }, QUORUM_TIMEOUT)
        {
            report.log();
        }
    });
    announce_new_region(node)?;
    let name = node.node_name.clone();
    xact::after_commit(move || {
        events::record(
            &format!("{kind}_created"),
            Severity::Info,
            &format!("{kind} \"{name}\" was registered"),
            json!({"node_id": id, "node_name": name}),
        );
        shmem::catalog_changed();
    });
    Ok(node.node_id)
}

/// Tells the user if a member is the first of its region while a setting depends on regions. The name may be mistyped.
fn announce_new_region(node: &Node) -> SqlResult<()> {
    let Some(region) = &node.region else { return Ok(()) };
    let mut others = catalog::all()?;
    others.retain(|other| {
        other.group_name == node.group_name && other.kind != "former" && other.node_id != node.node_id
    });
    let known: BTreeSet<&str> = others
        .iter()
        .filter_map(|other| other.region.as_deref())
        .collect();
    if known.is_empty() || known.contains(region.as_str()) || !commands::has_region_setting()? {
        return Ok(());
    }
    let name = &node.node_name;
    report!(
        ERRCODE_SUCCESSFUL_COMPLETION,
        "member \"{name}\" begins the new region \"{region}\""
    )
    .detail(format!("Regions of the other members: {}.", quoted_list(known)))
    .hint(format!(
        "If the name is mistyped, correct it with ha.node_set({}, 'region', ...).",
        pgrx::spi::quote_literal(name)
    ))
    .notice();
    Ok(())
}

/// Removes a member from the local group, for `ha.node_drop`.
pub(crate) fn remove_member(node: &Node) -> SqlResult<()> {
    if node.kind == "former" {
        return Ok(());
    }
    check_lost_commits(node)?;
    request::call_controller(
        &Request::RemoveMember {
            node_id: node.node_id.unsigned_abs(),
        },
        QUORUM_TIMEOUT,
    )
    .map(drop)
}

/// Protects a member that a forced promotion has left behind. Once it is dropped it forgets its lost commits, and is
/// rewound if it is added again. One that does not answer can be dropped, because it may be gone for good.
fn check_lost_commits(node: &Node) -> SqlResult<()> {
    let name = &node.node_name;
    let was_forced = shmem::area().is_some_and(|area| area.group.read(|group| group.generation) > 1);
    let row = status::nodes().into_iter().find(|row| row.node_name == *name);
    let is_left_behind = |row: &status::NodeRow| row.state == "detached" && row.last_seen.is_none();
    let Some(row) = row.filter(|row| was_forced && node.has_data() && is_left_behind(row)) else {
        return Ok(());
    };
    if let Some(error) = row.last_error.filter(|_| row.faults.has(Fault::AwaitsRejoin)) {
        return Err(report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, "cannot drop node \"{name}\" because it alone has lost commits")
        .detail(sentence(&error))
        .hint(format!(
            "See ha.lost_commits there, and copy the rows that you need. Then run \"pg_ha rejoin {name}\", or stop its \
             server, and try again."
        )));
    }
    report!(
        ERRCODE_WARNING,
        "node \"{name}\" may have commits that the primary lacks"
    )
    .detail("A forced promotion has left it behind, and it has not rejoined since.")
    .hint("If you need those commits, keep its files. Adding that server to the group again discards them.")
    .warn();
    Ok(())
}

/// Sends a changed option to the group, for `ha.node_set`. Does nothing for a node of another group.
pub(crate) fn set_member(node: &Node, option: &str) -> SqlResult<()> {
    if option == "weight" {
        return set_weight(node);
    }
    let is_own = || require_local_node().is_ok_and(|local| local.node_id == node.node_id);
    if option == REPORTING && is_own() {
        // The controller of a group of one may not run yet.
        return match node.options[REPORTING].as_bool() {
            Some(true) => Err(report!(
                ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                "cannot make \"{}\" a reporting standby",
                node.node_name
            )
            .detail("It is the primary.")
            .hint("Switch over first.")),
            _ if is_member(node) => set(node.node_id, option, "false".to_owned()),
            _ => Ok(()),
        };
    }
    if !is_member(node) {
        // A group of one needs its DSN once members rejoin after a forced promotion. It may not be bootstrapped yet.
        if option == "dsn"
            && !shmem::is_group_of_several()
            && local_node()?.is_some_and(|local| local.node_id == node.node_id)
        {
            let _best_effort = set(node.node_id, option, node.dsn.clone());
        }
        return Ok(());
    }
    set(node.node_id, option, option_value(node, option))?;
    match option {
        "region" => announce_new_region(node),
        _ => Ok(()),
    }
}

/// An option other than the weight, as the controller takes it.
pub(super) fn option_value(node: &Node, option: &str) -> String {
    match option {
        "dsn" => node.dsn.clone(),
        "region" => node.region.clone().unwrap_or_default(),
        "priority" => node.priority.to_string(),
        other => node.options[other].as_bool().unwrap_or_default().to_string(),
    }
}

/// Stores a member's weight in the group's state. It is an entry, and no part of the member's record.
fn set_weight(node: &Node) -> SqlResult<()> {
    let is_ours = node.kind != "former" && require_local_node()?.group_name == node.group_name;
    match NodeId::new(node.node_id.unsigned_abs()).ok().filter(|_| is_ours) {
        Some(id) => entries::set(
            &Entries::member_key(id, "weight"),
            Some(&node.options["weight"].to_string()),
        ),
        None => Ok(()),
    }
}

/// Whether `node` is a member whose DSN has to be changed without a commit: on a standby, and on a primary that lacks its
/// quorum or the standbys that commits wait for.
pub(crate) fn needs_dsn_repair(node: &Node) -> bool {
    let Some(area) = shmem::area().filter(|_| is_member(node)) else {
        return false;
    };
    let mut members = status::nodes();
    members.retain(|row| row.group_name == node.group_name && row.epoch.is_some());
    let count = |states: &[&str]| members.iter().filter(|row| states.contains(&row.state)).count();
    server::in_recovery()
        || fence::closed(&area.fence).is_some()
        || 2 * count(&["unknown", "unreachable"]) >= members.len()
        || area.fence.commits_wait.load(Acquire) != 0 && count(&["streaming"]) == 0
}

/// Gives the local controller a member's new DSN. The group and the catalog get it when they can.
pub(crate) fn repair_dsn(node: &Node) -> SqlResult<()> {
    let (node_id, dsn) = (node.node_id.unsigned_abs(), node.dsn.clone());
    request::call_controller(&Request::RepairDsn { node_id, dsn }, QUORUM_TIMEOUT)?;
    let name = &node.node_name;
    let message = format!("DSN of node \"{name}\" was changed on this member");
    let details = json!({"node_name": name, "option": "dsn"});
    events::record("node_changed", Severity::Info, &message, details);
    report!(ERRCODE_SUCCESSFUL_COMPLETION, message)
        .detail(
            "The change reaches the other members and ha.nodes once the group has a quorum. A rollback does \
             not undo it.",
        )
        .notice();
    Ok(())
}

/// Tells a group of one its member's region, which otherwise only the first registration of another member does.
pub(super) fn send_own_region() -> SqlResult<()> {
    match local_node()?.filter(|_| !shmem::is_group_of_several()) {
        Some(local) => set(local.node_id, "region", local.region.unwrap_or_default()),
        None => Ok(()),
    }
}

fn set(node_id: i32, option: &str, value: String) -> SqlResult<()> {
    request::call_controller(
        &Request::SetMember {
            node_id: node_id.unsigned_abs(),
            option: option.to_owned(),
            value,
        },
        QUORUM_TIMEOUT,
    )
    .map(drop)
}

/// Whether the node is a member of the local group and that group has several members.
fn is_member(node: &Node) -> bool {
    shmem::area().is_some_and(|area| {
        area.group.read(|group| {
            group.count > 1
                && group
                    .members
                    .iter()
                    .take(group.count as usize)
                    .any(|member| member.node_id == node.node_id.unsigned_abs())
        })
    })
}
