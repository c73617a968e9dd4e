//! SQL functions for the local group: members, settings and changes of primary. The backend sends a request to the
//! controller and waits for the response.

pub(super) mod member_id;
pub(crate) mod parameters;
pub(crate) mod restart;
pub(crate) mod witness;

use std::sync::atomic::Ordering::Acquire;
use std::time::Duration;

use pg_ha_model::NodeId;
use pg_ha_model::group::Entries;
use pgrx::datum::TimestampWithTimeZone;
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;
use serde_json::{Value, json};

use super::node::recover_identity;
use super::{arguments, reject_in_recovery, require_local_node, status};
use crate::group::entries;
use crate::guc;
use crate::node::catalog::{self, Node};
use crate::node::events::{self, Severity};
use crate::node::peer::connection::parse_dsn;
use crate::pg::error::{Report, SqlResult};
use crate::pg::{latch, server, spi, xact};
use crate::router::session;
use crate::shmem::mailbox::request::{
    self, FROM_PEER, LOCAL_TIMEOUT, MemberFault, NewMember, Request, unreadable,
};
use crate::shmem::mailbox::{self};
use crate::shmem::{self, fence};

pub(crate) use super::doctor::group::explain_failover;

/// Timeout for a change of primary, which may first need slot sync and a checkpoint.
const PRIMARY_CHANGE_TIMEOUT: Duration = Duration::from_secs(180);
/// Timeout for a decision of the group's quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);

/// Passes a message from another member's controller to the local controller and returns the response.
pub(crate) fn control(message: Option<&[u8]>) -> SqlResult<Vec<u8>> {
    let message = arguments::required("message", message)?;
    let mut content = Vec::with_capacity(message.len() + 1);
    content.push(FROM_PEER);
    content.extend_from_slice(message);
    if server::is_stopping() {
        // `pg_ctl stop -m smart` waits for all sessions, and this one would never end.
        latch::terminate(server::process_id());
    }
    mailbox::call(&content, LOCAL_TIMEOUT).map_err(request::no_response)
}

/// The arguments of `ha.standby_create`.
pub(crate) struct NewStandby {
    pub(crate) node_name: Option<String>,
    pub(crate) dsn: Option<String>,
    pub(crate) priority: Option<i32>,
    pub(crate) region: Option<String>,
}

/// Registers a physical standby of the local group. The standby need not exist yet.
pub(crate) fn standby_create(new: NewStandby) -> SqlResult<i32> {
    let name = arguments::node_name("node_name", new.node_name)?;
    let dsn = arguments::required("dsn", new.dsn)?;
    let priority = arguments::priority(arguments::required("priority", new.priority)?)?;
    parse_dsn(&dsn)?;
    reject_in_recovery("create a standby")?;
    let local = require_local_node()?;
    let region = arguments::region(new.region)?;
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
    register(&local, &node, "standby")
}

/// Registers a witness of the local group. Its server must be running.
pub(crate) fn witness_create(
    node_name: Option<String>,
    dsn: Option<String>,
    region: Option<String>,
) -> SqlResult<i32> {
    let name = arguments::node_name("node_name", node_name)?;
    let dsn = arguments::required("dsn", dsn)?;
    let region = arguments::region(region)?;
    parse_dsn(&dsn)?;
    reject_in_recovery("create a witness")?;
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
    register(&local, &node, "witness")
}

/// Adds a node of the catalog to the local group.
fn register(local: &Node, node: &Node, kind: &'static str) -> SqlResult<i32> {
    let id = node.node_id.unsigned_abs();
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

/// Removes a member from the local group, for `ha.node_drop`.
pub(crate) fn remove_member(node: &Node) -> SqlResult<()> {
    if node.kind == "former" {
        return Ok(());
    }
    request::call_controller(
        &Request::RemoveMember {
            node_id: node.node_id.unsigned_abs(),
        },
        QUORUM_TIMEOUT,
    )
    .map(drop)
}

/// Sends a changed option to the group, for `ha.node_set`. Does nothing for a node of another group.
pub(crate) fn set_member(node: &Node, option: &str) -> SqlResult<()> {
    if option == "weight" {
        return set_weight(node);
    }
    if !is_member(node) {
        // A group of one needs its DSN once members rejoin after a forced promotion. It may not be bootstrapped yet.
        if option == "dsn"
            && !shmem::is_group_of_several()
            && super::local_node()?.is_some_and(|local| local.node_id == node.node_id)
        {
            let _best_effort = set(node.node_id, option, node.dsn.clone());
        }
        return Ok(());
    }
    let value = match option {
        "dsn" => node.dsn.clone(),
        "region" => node.region.clone().unwrap_or_default(),
        "priority" => node.priority.to_string(),
        other => node
            .options
            .get(other)
            .and_then(Value::as_bool)
            .unwrap_or_default()
            .to_string(),
    };
    set(node.node_id, option, value)
}

/// The weight is an entry, because release 0.1.0 could not read it in a member's record.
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
    Report::new(Code::ERRCODE_SUCCESSFUL_COMPLETION, message)
        .detail(
            "The change reaches the other members and ha.nodes once the group has a quorum. A rollback does \
             not undo it.",
        )
        .notice();
    Ok(())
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

/// Makes a standby the primary.
pub(crate) fn promote(node_name: Option<String>, force: Option<bool>) -> SqlResult<String> {
    let force = arguments::required("force", force)?;
    let node_name = match node_name {
        Some(name) => Some(name),
        // A forced promotion always applies to this server.
        None if force => None,
        None => Some(guc::node_name().ok_or_else(|| {
            Report::new(
                Code::ERRCODE_NULL_VALUE_NOT_ALLOWED,
                "could not determine which node to promote",
            )
            .detail("No name was given, and ha.node_name is not set on this server.")
            .hint("Name a standby: SELECT ha.promote('<name>').")
        })?),
    };
    session::exempt_from_drain();
    text(request::call_controller(
        &Request::Promote { node_name, force },
        PRIMARY_CHANGE_TIMEOUT,
    )?)
}

/// Performs or schedules a switchover.
pub(crate) fn switchover(target: Option<String>, at: Option<TimestampWithTimeZone>) -> SqlResult<String> {
    session::exempt_from_drain();
    text(request::call_controller(
        &Request::Switchover {
            target,
            at: at.map(i64::from),
        },
        PRIMARY_CHANGE_TIMEOUT,
    )?)
}

/// Pauses or resumes automatic failover.
pub(crate) fn set_paused(paused: bool) -> SqlResult<bool> {
    request::call_controller(&Request::SetPaused(paused), QUORUM_TIMEOUT)
        .map(|changed| changed.as_bool().unwrap_or(true))
}

/// Rejoins a detached member, or recovers the identity of a node that lost its state directory.
pub(crate) fn rejoin(node_name: Option<String>) -> SqlResult<String> {
    if let Some(node) = recover_identity::former_node(node_name.as_deref())? {
        return recover_identity::recover(&node);
    }
    text(request::call_controller(
        &Request::Rejoin { node_name },
        PRIMARY_CHANGE_TIMEOUT,
    )?)
}

/// Changes a setting of the group.
pub(crate) fn config_set(option: Option<String>, value: Option<String>) -> SqlResult<()> {
    let name = arguments::required("option", option)?;
    let value = arguments::required("value", value)?;
    request::call_controller(&Request::SetSetting { name, value }, QUORUM_TIMEOUT).map(drop)
}

/// The column `pending_restart` of `ha.status`. It is not known of other groups.
pub(crate) fn is_restart_pending(node_name: &str) -> Option<bool> {
    let member = shmem::area()?.group.read(|group| {
        let mut members = group.members.iter().take(group.count as usize);
        members
            .find(|member| member.node_name.as_str() == node_name)
            .copied()
    });
    match member {
        Some(member) if !member.is_local => member.reports_restart.then_some(member.pending_restart),
        None if !status::nodes()
            .iter()
            .any(|row| row.is_local && row.node_name == node_name) =>
        {
            None
        }
        _ => Some(crate::group::recovery_settings::is_restart_pending()),
    }
}

/// A row of `ha.config`: option, value, default, description.
pub(crate) type SettingRow = (String, Option<String>, String, String);

/// The group's settings.
pub(crate) fn config_read() -> SqlResult<Vec<SettingRow>> {
    let rows = request::call_controller(&Request::Settings, LOCAL_TIMEOUT)?;
    serde_json::from_value(rows).map_err(unreadable)
}

/// A row of `ha.history`.
#[derive(Debug, serde::Deserialize)]
pub(crate) struct HistoryRow {
    pub(crate) epoch: i64,
    pub(crate) node_name: String,
    pub(crate) timeline: i32,
    pub(crate) start_lsn: u64,
    pub(crate) started_at: i64,
    pub(crate) reason: String,
    pub(crate) generation: i32,
}

/// The epochs of the group, oldest first.
pub(crate) fn history_read() -> SqlResult<Vec<HistoryRow>> {
    let rows = request::call_controller(&Request::History, LOCAL_TIMEOUT)?;
    serde_json::from_value(rows).map_err(unreadable)
}

/// A row of `ha.explain_failover`.
#[derive(Debug, serde::Deserialize)]
pub(crate) struct CandidateRow {
    pub(crate) node_name: String,
    pub(crate) eligible: bool,
    pub(crate) reason: String,
    pub(crate) timeline: Option<i32>,
    pub(crate) flush_lsn: Option<u64>,
    pub(crate) bytes_behind: Option<i64>,
    pub(crate) priority: i32,
}

/// Each member's eligibility for promotion, with the reason, given additional faults of members.
pub(crate) fn candidates(faults: Vec<(u32, MemberFault)>) -> SqlResult<Vec<CandidateRow>> {
    let rows = request::call_controller(&Request::Explain(faults), LOCAL_TIMEOUT)?;
    serde_json::from_value(rows).map_err(unreadable)
}

fn text(value: Value) -> SqlResult<String> {
    Ok(value.as_str().unwrap_or_default().to_owned())
}
