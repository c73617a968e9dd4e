//! `ha.doctor`: health checks of this server and of its connection to each peer. A problem is returned as a failed
//! check, not raised as an error.

mod access;
mod archive;
pub(crate) mod as_primary;
mod backup;
mod catalog_update;
mod clock;
mod compare;
mod consistency;
mod container;
mod databases;
mod decoding;
mod divergence;
mod forced_promotion;
pub(crate) mod group;
pub(crate) mod import;
mod join;
mod large_objects;
mod logins;
mod member;
mod other_groups;
mod other_tools;
mod outcomes;
mod passwords;
mod periodic;
mod progress;
mod regions;
mod rejoin;
mod replication;
mod residency;
mod restore;
mod retirement;
mod router;
mod runtime;
mod schema;
mod service;
mod shard;
mod slots;
mod storage;
pub(crate) mod stored;
mod tables;
pub(crate) mod takeover;
mod tls;
mod tokens;

use std::time::Duration;

use pg_ha_model::PgTimestamp;
use pg_ha_model::report::Fault;
use pg_ha_replication::origin::forwarding;

use crate::logical::catalog::subscriptions::{self, Subscription};
use crate::logical::catalog::{dormancy, origins, tombstones};
use crate::logical::compare::foreign_keys;
use crate::logical::conflict_rules as rules;
use crate::node::catalog::{self, Node};
use crate::node::local::local_node;
use crate::node::peer::connection::{Peer, Purpose};
use crate::node::peer::dsn_checks;
use crate::node::peer::handshake::{self, Request};
use crate::node::prerequisites::{self, Check, ReplicationLoad};
use crate::node::release::has_catalog;
use crate::node::{recover_identity, redaction};
use crate::pg::error::SqlResult;
use crate::pg::libpq::{FirstValue, InterruptMode};
use crate::pg::subxact::run_and_unlock;
use crate::pg::{self, server as pg_server};
use crate::shmem::{self, watermarks};
use crate::topology::further_database;
use crate::{guc, status};
use tables::TableChecks;

/// How far the checks reach. Each scope includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Scope {
    /// This server, and what its controller knows of the other members.
    Local,
    /// Its connection to itself.
    Server,
    /// Its connections to other groups.
    Connections,
    /// Comparisons with other members. A member leaves them to the primary that asks for its findings.
    Group,
}

/// All checks. On a primary they include the findings of the other members and of the other replicated databases.
pub(crate) fn doctor() -> SqlResult<Vec<Check>> {
    let mut checks = if !has_catalog() {
        on_outdated_catalog()?
    } else if pg::bgworker::is_own() {
        periodic::checks()?
    } else {
        let run = stored::Run::begin()?;
        let checks = all_checks(false)?;
        run.compare(&checks);
        checks
    };
    redact(&mut checks);
    stored::share(&checks);
    Ok(checks)
}

/// The last step, since the findings of other databases and members were read with the rights of a node.
fn redact(checks: &mut [Check]) {
    for check in checks {
        if check.name.ends_with(": status") || check.found.contains("[SQLSTATE ") {
            check.found = redaction::error(std::mem::take(&mut check.found));
        }
    }
}

/// The update, and the members whose majority it needs. The other checks need the catalog.
fn on_outdated_catalog() -> SqlResult<Vec<Check>> {
    let mut checks = vec![catalog_update::outdated()?, runtime::library()];
    if let Some(local) = local_node()? {
        let mut members = catalog::all()?;
        members.retain(|node| {
            node.group_name == local.group_name && node.node_uid != local.node_uid && node.kind != "former"
        });
        checks.extend(members.iter().map(member));
    }
    Ok(checks)
}

fn all_checks(is_periodic: bool) -> SqlResult<Vec<Check>> {
    TableChecks::around(is_periodic, |tables| {
        let mut checks = of_database(true, tables)?;
        checks.extend(databases::findings(&checks)?);
        Ok(checks)
    })
}

/// The checks of this database. Those of the server and of its group belong to the first database, which always checks the
/// connections to `other_groups`.
fn of_database(other_groups: bool, tables: &mut TableChecks) -> SqlResult<Vec<Check>> {
    let is_further = shmem::databases::is_further();
    let mut checks = checks(
        if other_groups || !is_further {
            Scope::Group
        } else {
            Scope::Server
        },
        tables,
    )?;
    if !is_further {
        checks.extend(group::checks(&checks));
    }
    other_groups::merge_findings(&mut checks)?;
    Ok(checks)
}

/// The checks of the server itself.
fn server_checks(subscriptions: &[Subscription], is_witness: bool) -> SqlResult<Vec<Check>> {
    let subscribers = catalog::provider_slots()?.len();
    let mut checks = prerequisites::server_checks(ReplicationLoad {
        subscriptions: subscriptions.len(),
        subscribers,
        origins: origins::count()?.max(origins_needed(subscriptions)?),
    });
    if dormancy::state() == dormancy::State::Dormant && !crate::group::sharded::is_member() {
        prerequisites::excuse_failover_only(&mut checks);
    }
    checks.extend(archive::all()?);
    if !is_witness {
        checks.extend(storage::checks());
        checks.extend(backup::all());
        checks.extend(crate::node::output_plugin::upcoming_list(
            subscribers > 0 || !subscriptions.is_empty(),
        ));
    }
    checks.extend([runtime::library(), runtime::data_directory()]);
    checks.extend(retirement::check());
    checks.extend(restore::check());
    checks.extend(router::checks());
    if !is_witness {
        checks.extend(router::logins()?);
    }
    checks.extend(tls::certificates());
    checks.extend(container::checks());
    if status::nodes().iter().any(|row| row.is_local) {
        checks.extend(access::of_member());
        checks.extend(access::of_exceptions());
        checks.extend(logins::of_clients());
        checks.extend(service::checks()?);
    }
    Ok(checks)
}

/// This server's own checks. A check that is added here and fails on a standby shows on its primary too.
fn checks(scope: Scope, tables: &mut TableChecks) -> SqlResult<Vec<Check>> {
    let (subscriptions, is_further) = (subscriptions::all()?, shmem::databases::is_further());
    // A witness has the group's entries, but no data to back up, and it is a member without being a node.
    let is_witness = status::nodes()
        .iter()
        .any(|row| row.is_local && row.role == "witness");
    let mut checks = if is_further {
        Vec::new()
    } else {
        server_checks(&subscriptions, is_witness)?
    };
    checks.extend(catalog_update::warnings()?);
    if subscriptions.iter().any(|known| known.options.two_phase()) {
        checks.push(prerequisites::can_prepare());
    }
    let local = match local_node() {
        Ok(local) => local,
        Err(report) => {
            checks.push(Check::failed("local node", "a node", &report));
            return Ok(checks);
        }
    };
    checks.push(match &local {
        Some(node) => Check::new(
            "local node",
            true,
            format!("\"{}\" with id {}", node.node_name, node.node_id),
            "a node",
            "",
        ),
        None if pg_server::in_recovery() => {
            Check::new("local node", true, "a server in recovery", "a node", "")
        }
        None if is_witness => Check::new("local node", true, "a witness", "a node", ""),
        None => no_node()?,
    });
    let Some(local) = local else {
        return Ok(checks);
    };
    checks.push(rules::check_triggers()?);
    checks.extend(tables.run(|| Ok([run_and_unlock(divergence::delete_triggers)?]))?);
    checks.extend(divergence::checks()?);
    checks.extend((scope >= Scope::Server).then(|| own_dsn(&local)));
    checks.extend(passwords::check(&local, &subscriptions)?);
    checks.extend((!is_further).then(clock::own));
    checks.extend(clock::needless_advance().filter(|_| !is_further));
    let known = catalog::all()?;
    pg::injection::point!("doctor_read_nodes");
    if !is_further {
        checks.extend(tls::clear_text(&local, &known)?);
        checks.extend(tls::verification(&local, &known));
        checks.extend(logins::between_nodes(&local, &known, &subscriptions));
        checks.extend(logins::of_routers(&local)?);
    }
    for peer in known
        .iter()
        .filter(|node| node.node_uid != local.node_uid && node.kind != "former")
    {
        // The controller monitors the local group's members, and a standby cannot respond to a node's handshake.
        if peer.group_name == local.group_name {
            let there = member(peer);
            let is_up = there.ok && peer.has_data();
            let can_be_asked = is_up && scope == Scope::Group;
            if is_further {
                checks.extend(can_be_asked.then(|| databases::on_member(peer)));
            } else {
                checks.push(there);
                checks.extend((is_up && scope >= Scope::Connections).then(|| takeover::stream_from(peer)));
                checks.extend(can_be_asked.then(|| member::same_capacity(peer)));
            }
        } else if peer.has_data() && scope >= Scope::Connections {
            checks.extend(peer_checks(peer, &known));
        }
    }
    if shmem::is_group_of_several() && !is_further {
        checks.extend(member_checks(scope, &local, &known)?);
    } else if !is_further && count_members(&local, &known) > 1 {
        // A forced promotion has detached all others.
        checks.extend(progress::commits());
    }
    if scope >= Scope::Connections {
        checks.extend(subscriptions.iter().map(slot_check));
    }
    if !pg_server::in_recovery() {
        checks.extend(primary_checks(scope, tables)?);
        if scope == Scope::Group && !is_further && group::reaches_all(&checks) {
            checks.extend(databases::on_some_groups(&local)?);
        }
    }
    // The watermarks are kept by the supervisor, which does not run on a standby.
    if !subscriptions.is_empty() && !pg_server::in_recovery() {
        checks.extend(tombstone_checks()?);
        checks.extend(tables.run(|| run_and_unlock(foreign_keys::check))?);
    }
    Ok(checks)
}

/// The checks of a node that is not in recovery.
fn primary_checks(scope: Scope, tables: &mut TableChecks) -> SqlResult<Vec<Check>> {
    let mut checks = vec![outcomes::check()?];
    checks.extend(join::checks()?);
    checks.extend(import::checks(scope >= Scope::Connections)?);
    checks.extend(replication::checks()?);
    checks.extend(slots::checks());
    checks.extend(decoding::checks());
    checks.extend(compare::checks()?);
    checks.extend(large_objects::check()?);
    checks.extend(tables.run(|| run_and_unlock(divergence::in_schema))?);
    checks.extend(other_tools::checks(scope >= Scope::Connections)?);
    checks.extend(consistency::checks(scope >= Scope::Connections)?);
    checks.extend(shard::checks()?);
    checks.extend(tables.run(|| schema::checks(scope >= Scope::Connections))?);
    Ok(checks)
}

/// The checks of a member of a group of several.
fn member_checks(scope: Scope, local: &Node, known: &[Node]) -> SqlResult<Vec<Check>> {
    let mut checks = Vec::new();
    checks.extend(member::all(local, count_members(local, known))?);
    checks.extend(runtime::member());
    checks.extend(progress::own());
    checks.extend(forced_promotion::own());
    if local.kind != "witness" && scope >= Scope::Server {
        checks.push(as_primary::check(scope >= Scope::Connections)?);
    }
    // The primary would show them once for each member.
    if scope == Scope::Group {
        checks.extend(regions::checks());
        checks.extend(slots::own_copies());
    }
    Ok(checks)
}

fn count_members(local: &Node, known: &[Node]) -> usize {
    let members = known.iter().filter(|node| node.group_name == local.group_name);
    members.count()
}

/// The check for a database that is not a node. It may have lost its identity.
fn no_node() -> SqlResult<Check> {
    let further = further_database::former_node()?.map(|(node, _)| node);
    let (found, hint) = match recover_identity::former_node(None)?.or(further) {
        Some(node) => (
            format!(
                "none, though the catalog has node \"{}\" of this server: its state directory was lost, \
                 or it was removed from its group",
                node.node_name
            ),
            format!(
                "If this server is that node, and neither a copy of it nor a removed member, run: \
                 SELECT ha.rejoin({})",
                pgrx::spi::quote_literal(&node.node_name)
            ),
        ),
        None => (
            "none".to_owned(),
            "Create the node: SELECT ha.node_create('<name>', '<connection string of this database>')"
                .to_owned(),
        ),
    };
    Ok(Check::new("local node", false, found, "a node", hint))
}

/// The minimum number of replication origins that the subscriptions need, including forwarded origins.
fn origins_needed(subscriptions: &[Subscription]) -> SqlResult<usize> {
    let others = catalog::all()?.len().saturating_sub(2);
    let of_one = |subscription: &Subscription| match subscription.forward_origins.as_slice() {
        names if names.iter().any(|name| name == forwarding::ALL) => 1 + others,
        names => 1 + names.len(),
    };
    Ok(subscriptions.iter().map(of_one).sum())
}

/// Checks another member's state, as the controller knows it.
fn member(node: &Node) -> Check {
    let rows = status::nodes();
    let lacks_majority = (rows.iter()).any(|row| row.is_local && ["isolated", "fenced"].contains(&row.state));
    let row = rows.into_iter().find(|row| row.node_name == node.node_name);
    if let Some(check) = row.as_ref().and_then(rejoin::under_way) {
        return check;
    }
    let state = row.as_ref().map_or("unknown", |row| row.state);
    let name = format!("member \"{}\"", node.node_name);
    let error = row.as_ref().and_then(|row| row.last_error.as_deref());
    if let Some(error) = error.filter(|_| row.as_ref().is_some_and(|row| row.faults.has(Fault::TooOld))) {
        let wanted = format!("pg_ha {} or later", pg_ha_model::Release::PREVIOUS);
        let hint = "It neither votes nor is promoted, and keeps its data. Install this server's release on it, and \
                    restart its server. Or remove it with \"pg_ha part\".";
        return Check::new(name, false, error, wanted, hint);
    }
    if let Some(check) = row.as_ref().and_then(|row| progress::of_member(&name, row)) {
        return check;
    }
    // That command needs a majority, and for a primary it removes the whole group.
    let is_standby = row.as_ref().is_some_and(|row| row.role != "primary");
    let if_lost = if state == "unreachable" && is_standby && !lacks_majority {
        " If it is gone for good, remove it with \"pg_ha part\" and add another."
    } else {
        ""
    };
    let readmission = forced_promotion::hint(node, row.as_ref());
    let mut found = match row.and_then(|row| row.last_error) {
        Some(error) => format!("{state}: {error}"),
        None => state.to_owned(),
    };
    if state == "unreachable"
        && let Some(retention) = slots::describe_member(node)
    {
        found.push_str(&format!(". Its slot {retention}"));
    }
    Check::new(
        name,
        matches!(state, "streaming" | "running" | "delayed"),
        found,
        "a streaming standby, the primary, or a witness",
        readmission.unwrap_or_else(|| format!(
            "Start its server if that is stopped. If it runs, check its network and its disk; its log and its ha.status have the cause.{if_lost} A new \
             member needs its own ha.node_name, a base backup of this group (unless it is a witness), and \
             connections in both directions."
        )),
    )
}

/// Checks that tombstones can be pruned in time, and that none was pruned too early.
fn tombstone_checks() -> SqlResult<Vec<Check>> {
    let acknowledged = watermarks::cluster_watermark();
    let behind = match acknowledged {
        PgTimestamp::BEGIN => None,
        time => u64::try_from(pg::now().saturating_sub(time.0)).ok(),
    };
    let retention = guc::tombstone_retention();
    let far = behind.is_none_or(|behind| Duration::from_micros(behind) > retention);
    let waits = far && tombstones::any()?;
    let mut checks = vec![Check::new(
        "deletes: remembered",
        !waits,
        match behind {
            None if watermarks::any_held().is_some() => "changes wait in quarantine".to_owned(),
            None => "not every provider has reported its watermark".to_owned(),
            Some(_) => format!(
                "every node has all changes up to {}",
                pg::time_text(acknowledged.0)
            ),
        },
        "every node has all changes older than ha.dead_row_retention",
        "Tombstones stay in ha.dead_rows until then. Look for lag in ha.status_subscriptions on each node, \
         and for pending changes in ha.exceptions. Drop the subscriptions of a node that is permanently lost.",
    )];
    let force_pruned = tombstones::load_force_pruned()?;
    if let Some(force_pruned) = force_pruned.iter().map(|force_pruned| force_pruned.up_to).max() {
        checks.push(Check::new(
            "deletes: forgotten",
            false,
            format!("tombstones up to {} were pruned early", pg::time_text(force_pruned)),
            "no tombstone pruned before every node had all older changes",
            "A change this old is quarantined if it would create a row in a table that ha.forgotten_deletes names. \
             Discard it, and repair that table with ha.table_repair(). Raise ha.max_dead_rows. Once no such \
             change can arrive, run DELETE FROM ha.forgotten_deletes and restart the server.",
        ));
    }
    Ok(checks)
}

fn own_dsn(local: &Node) -> Check {
    const NAME: &str = "local node: dsn";
    const WANTED: &str = "a connection string that points to this database";
    match dsn_checks::require_local_dsn(&local.dsn) {
        Ok(()) => Check::new(NAME, true, "points to this database", WANTED, ""),
        Err(report) => Check::failed(NAME, WANTED, &report),
    }
}

fn peer_checks(node: &Node, known: &[Node]) -> Vec<Check> {
    let name = |what: &str| other_groups::check_name(node, what);
    let mut checks = Vec::new();
    let mut peer = match Peer::connect(&node.dsn, Purpose::Sql, InterruptMode::Interruptible) {
        Ok(peer) => peer,
        Err(error) => return vec![Check::failed(name("connection"), "a connection", &error.into())],
    };
    checks.push(Check::new(
        name("connection"),
        true,
        "connected",
        "a connection",
        "",
    ));
    checks.push(match dsn_checks::require_role(&mut peer) {
        Ok(()) => Check::new(
            name("role"),
            true,
            "sufficient",
            "REPLICATION and ha_replication",
            "",
        ),
        Err(report) => Check::failed(name("role"), "REPLICATION and ha_replication", &report),
    });
    match handshake::ask(&mut peer, &Request::default()) {
        Err(report) => checks.push(Check::failed(name("identity"), "the node itself", &report)),
        Ok(answer) => {
            let found = answer.node.as_ref();
            checks.push(Check::new(
                name("identity"),
                found.is_some_and(|found| found.node_uid == node.node_uid),
                found.map_or("no node".to_owned(), |found| {
                    format!("\"{}\" (uid {})", found.node_name, found.node_uid)
                }),
                format!("\"{}\" (uid {})", node.node_name, node.node_uid),
                format!(
                    "Correct the DSN with ha.node_set(). If the node was dropped or re-created, remove it: \
                     SELECT ha.node_drop({})",
                    pgrx::spi::quote_literal(&node.node_name)
                ),
            ));
            checks.extend(other_groups::duplicates(&answer, known));
        }
    }
    checks.push(rules::check_against(
        &mut peer,
        &format!("node \"{}\"", node.node_name),
        name("merge rules and resolvers"),
    ));
    checks.extend(clock::of_peer(&mut peer, name("clock")));
    checks
}

/// Checks that a subscription's slot exists on the provider.
fn slot_check(subscription: &Subscription) -> Check {
    let slot = replication::check_name(&subscription.name, "slot");
    let wanted = format!("slot \"{}\" on the provider", subscription.slot_name);
    match Peer::connect(
        &subscription.provider_dsn,
        Purpose::Sql,
        InterruptMode::Interruptible,
    ) {
        Err(error) => Check::failed(slot, wanted, &error.into()),
        Ok(mut peer) => slot_of(subscription, &mut peer, slot, wanted),
    }
}

fn slot_of(subscription: &Subscription, peer: &mut Peer, name: String, wanted: String) -> Check {
    let found = peer.query(
        "SELECT CASE WHEN wal_status = 'lost' THEN 'lost' WHEN active THEN 'in use' ELSE 'not in use' END \
           FROM pg_catalog.pg_replication_slots WHERE slot_name = $1 AND plugin = 'pg_ha'",
        &[&subscription.slot_name],
    );
    match found {
        Err(error) => Check::failed(name, wanted, &error.into()),
        Ok(rows) => match rows.value() {
            Some(state) if state == "lost" => {
                let hint =
                    "It cannot catch up. See the HINT in its last_error, or ha.doctor() on the provider.";
                Check::new(name, false, state, wanted, hint)
            }
            Some(state) => Check::new(name, true, state, wanted, ""),
            None => Check::new(
                name,
                false,
                "no such slot",
                wanted,
                "The slot was dropped, so this subscription has lost the changes since then. Drop the \
                 subscription with ha.sub_drop(), create it again, and resynchronize its tables with \
                 ha.sub_resync_table().",
            ),
        },
    }
}
