//! Checks of the server's other databases: the findings of the replicated ones, and those that only some groups have.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::replication::is_down;
use super::schema::none_of;
use pg_ha_model::marker::LOCAL_DATABASE;

use crate::logical::catalog::schema_mode;
use crate::node::catalog::Node;
use crate::node::peer::connection::{Peer, Purpose};
use crate::node::peer::groups;
use crate::node::prerequisites::Check;
use crate::node::{group_members, identity};
use crate::pg::error::SqlResult;
use crate::pg::libpq::InterruptMode;
use crate::pg::{self, bgworker, server, spi};
use crate::shmem;
use crate::status::databases::{self, DatabaseRow};

/// How long the checks of one database may take. They wait for each node that does not answer.
const TIMEOUT: Duration = Duration::from_secs(120);

const WANTED: &str = "no findings of that database's own checks";

/// The findings of the other replicated databases, on a primary. `own` are this database's checks.
pub(super) fn findings(own: &[Check]) -> SqlResult<Vec<Check>> {
    let mut replicated = databases::replicated()?;
    let count = replicated.len();
    replicated.retain(|database| database.oid != server::database_oid());
    if replicated.len() == count || server::in_recovery() {
        return Ok(Vec::new());
    }
    // Checking all takes too much CPU for the HTTP server's periodic run, so it takes the healthy ones in turn.
    let healthy_at = |database: &DatabaseRow| {
        let at = shmem::databases::of(database.oid)?.healthy_at.load(Relaxed);
        (at != 0 && database.supervisor_pid.is_some() && database.stopped == 0).then_some(at)
    };
    let oldest = replicated.iter().filter_map(healthy_at).min();
    let mut checks = Vec::new();
    for database in &replicated {
        let name = server::database_name(database.oid).unwrap_or_default();
        let named = |check: &str| format!("database \"{name}\": {check}");
        let fetched = if bgworker::is_own() && healthy_at(database) > oldest {
            Ok(Some(Vec::new()))
        } else {
            let fetched = fetch(database, super::group::reaches_all(own));
            let is_healthy = matches!(&fetched, Ok(Some(found)) if found.is_empty());
            let at = if is_healthy { pg::now() } else { 0 };
            shmem::databases::of(database.oid).inspect(|entry| entry.healthy_at.store(at, Relaxed));
            fetched
        };
        let found = match fetched {
            Ok(Some(found)) => found,
            Ok(None) => {
                let hint = "It does not replicate meanwhile. See the server log; max_worker_processes may be too low.";
                checks.push(Check::new(
                    named("supervisor"),
                    false,
                    "not running",
                    "running",
                    hint,
                ));
                continue;
            }
            Err(report) => {
                checks.push(Check::failed(named("findings"), WANTED, &report));
                continue;
            }
        };
        if found.is_empty() {
            checks.push(Check::new(named("findings"), true, "none", WANTED, ""));
        }
        // A group that is down is down for every database.
        let is_new =
            |check: &Check| !(is_down(check) && own.iter().any(|own| is_down(own) && own.name == check.name));
        checks.extend(found.into_iter().filter(is_new).map(|check| Check {
            name: named(&check.name),
            hint: format!("In database \"{name}\": {}", check.hint),
            ..check
        }));
    }
    Ok(checks)
}

/// None if the database has no supervisor that has published its node.
fn fetch(database: &DatabaseRow, other_groups: bool) -> SqlResult<Option<Vec<Check>>> {
    let members = group_members::load((!database.is_first).then_some(database.oid))?;
    let id = identity::on_disk()?.map(|identity| identity.node_id);
    let own = members
        .into_iter()
        .flatten()
        .find(|node| Some(node.node_id) == id);
    let Some(own) = own.filter(|_| database.supervisor_pid.is_some()) else {
        return Ok(None);
    };
    let mut peer = Peer::connect(&own.dsn, Purpose::Sql, InterruptMode::Interruptible)?;
    peer.set_timeout(TIMEOUT)?;
    super::group::fetch_from_database(&mut peer, other_groups).map(Some)
}

/// Checks that other groups could reach this further database on a member, should that become primary.
pub(super) fn on_member(member: &Node) -> Check {
    let (name, wanted) = (
        format!("member \"{}\": connection", member.node_name),
        "a connection",
    );
    match Peer::connect(&member.dsn, Purpose::Sql, InterruptMode::Interruptible) {
        Ok(_) => Check::new(name, true, "connected", wanted, ""),
        Err(error) => Check::failed(name, wanted, &error.into()),
    }
}

/// Each database and its kind: `local` by accident, a node that is `alone`, a `node` with peers, or `meant` to be local.
const LIST: &str = "SELECT database::text, CASE WHEN subscriptions > 0 THEN 'node' \
                                                WHEN declared_local OR database = 'postgres' THEN 'meant' \
                                                WHEN NOT replicated AND database IN ( \
                                                    SELECT datname FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase \
                                                     WHERE $1::text || '=on' = ANY (setconfig)) THEN 'meant' \
                                                WHEN replicated THEN 'alone' ELSE 'local' END \
                      FROM ha.status_databases";

/// Names the databases that reach no other group, although a group lacks them or replicates them. In mode `manual` that
/// is an ordinary choice.
pub(super) fn on_some_groups(local: &Node) -> SqlResult<Option<Check>> {
    if !schema_mode::is_automatic() {
        return Ok(None);
    }
    let own = spi::read(LIST, &[LOCAL_DATABASE.into()], columns!(_, _))?;
    let mut lists: Vec<(String, BTreeMap<String, String>)> =
        vec![(local.group_name.clone(), own.into_iter().collect())];
    for other in groups::others()? {
        // Other checks report a group that cannot be reached.
        if let Ok(rows) =
            groups::connect(&other).and_then(|mut group| Ok(group.peer.query(LIST, &[LOCAL_DATABASE])?))
        {
            let rows = rows
                .iter()
                .filter_map(|row| Some((row.first()?.clone()?, row.get(1)?.clone()?)));
            lists.push((other.group_name, rows.collect()));
        }
    }
    let mut found = Vec::new();
    for (group, databases) in &lists {
        for (name, _) in databases
            .iter()
            .filter(|(_, kind)| matches!(kind.as_str(), "local" | "alone"))
        {
            let mut elsewhere = lists
                .iter()
                .filter(|(other, _)| other != group)
                .map(|(_, others)| others.get(name));
            if elsewhere.any(|kind| kind.is_none_or(|kind| matches!(kind.as_str(), "node" | "alone"))) {
                found.push(format!("\"{name}\" on group \"{group}\""));
            }
        }
    }
    Ok(Some(none_of(
        "databases: on some groups only",
        &found,
        "no database whose rows another group lacks",
        "Its rows are lost with that group, and stay behind in an upgrade. Replicate it with \"pg_ha database add\". If it \
         is meant to be local, list it in ha.local_databases on that group's members.",
    )))
}
