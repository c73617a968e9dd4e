//! Role statements on a server with several databases: their order with the DDL of the others.
//!
//! An entry lists the entries of other databases that it [depends on](pg_ha_replication::ddl::roles), and an applier waits
//! for those. Two groups could still change one role at the same time, under the DDL locks of two databases. So the origin
//! locks the role, and asks the other groups about it.

use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use pg_ha_model::Millis;
use pg_ha_replication::ddl::roles::RoleClasses;

use super::links;
use super::protocol::{Reply, Request};
use super::waits::{BLOCKER_CHECK_INTERVAL, Deadline, Wait};
use crate::logical::catalog::ddl_locks;
use crate::logical::catalog::ddl_log::{Dependency, Entry, Run};
use crate::pg::error::{Report, SqlResult};
use crate::pg::{self, latch, spi, xact};
use crate::shmem::layout::{Database, NodeView};
use crate::shmem::{self, databases};

/// How long the other databases' supervisors may take to publish their state, after a start or a promotion.
const START_WAIT: Duration = Duration::from_secs(10);

/// A stream that has brought commits so much later will not bring the entry: a failover has lost it.
const LOST_AFTER: Millis = Millis(2_000);

/// How long a role statement waits for that of another group, which may be waiting for this one.
const CONFLICT_WAIT: Duration = Duration::from_secs(1);

/// The roles of a statement. Needs a superuser.
pub(super) fn of(entry: &Entry, run: &Run) -> SqlResult<RoleClasses> {
    let mut inherited = Vec::new();
    if databases::are_several() && !entry.superuser {
        let sql = "WITH RECURSIVE above (oid) AS (SELECT oid FROM pg_authid WHERE rolname::text = $1 \
                       UNION SELECT roleid FROM above JOIN pg_auth_members ON member = above.oid) \
                   SELECT pg_get_userbyid(oid)::text FROM above";
        inherited = spi::read(sql, &[entry.role.as_str().into()], |row| row.get(1))?;
    }
    let acting = [
        entry.role.as_str(),
        run.session_user.as_deref().unwrap_or(&entry.role),
    ];
    Ok(RoleClasses::of(&entry.tag, &entry.command, &acting, &inherited))
}

/// Adds an entry to the database's role history when it commits, and returns its roles. Needs a superuser.
pub(super) fn record(id: i64, entry: &Entry) -> SqlResult<RoleClasses> {
    let roles = entry
        .run()
        .map(|run| of(entry, run))
        .transpose()?
        .unwrap_or_default();
    let recorded = roles.clone();
    xact::after_commit(move || {
        shmem::database().inspect(|database| database.roles.record(id, &recorded));
        pg::injection::point!("ddl_committed");
    });
    Ok(roles)
}

/// The other databases that replicate their DDL.
fn others() -> impl Iterator<Item = &'static Database> {
    latch::poll(START_WAIT, || {
        databases::others().all(|other| other.has_been_read.load(Acquire))
    });
    databases::others().filter(|other| other.roles.is_replicated())
}

/// What a statement with these roles must follow, as far as this server knows.
pub(super) fn dependencies(roles: &RoleClasses) -> Vec<Dependency> {
    let of = |other: &Database| {
        Some(Dependency {
            position: Some(other.roles.last_before(roles)).filter(|position| *position > 0)?,
            group_uid: other.local_node()?.origin_uid.as_str().to_owned(),
            at: pg::now(),
        })
    };
    others().filter_map(of).collect()
}

/// The first dependency that has not arrived here, as a phrase. One on a database in which this server does not subscribe
/// to that group does not count.
pub(crate) fn missing(dependencies: &[Dependency]) -> Option<String> {
    let in_database = |wanted: &Dependency, database: &Database| {
        if database.roles.position() >= wanted.position {
            return None;
        }
        let is_group = |node: &NodeView| node.uid.as_str() == wanted.group_uid;
        let nodes = database.known_nodes();
        let group = nodes.iter().find(|node| is_group(node))?;
        let mut members = nodes
            .iter()
            .filter(|node| node.group_name.as_str() == group.group_name.as_str());
        if !members.any(|member| database.subscribes_to(member.node_id)) {
            return None;
        }
        let reached = database.reached.get(group.node_id as usize)?.load(Acquire);
        let local = database
            .local_node()
            .filter(|_| reached < wanted.at + LOST_AFTER.micros())?;
        Some(format!(
            "DDL {} of database \"{}\"",
            wanted.position,
            local.database.as_str()
        ))
    };
    dependencies
        .iter()
        .find_map(|wanted| others().find_map(|database| in_database(wanted, database)))
}

/// Keeps sessions in other databases and groups from changing these roles until the transaction ends, and waits for the
/// changes that they have made.
pub(super) fn lock(roles: &RoleClasses) -> SqlResult<()> {
    if roles.changed.is_empty() {
        return Ok(());
    }
    for class in &roles.changed {
        ddl_locks::role(*class).lock(false);
    }
    let request = Request::Roles(roles.changed.clone());
    let mut earlier = Vec::new();
    links::with(|links| {
        for link in links {
            let began = Instant::now();
            while !link.has_failed_recently() {
                match link.ask(&request)? {
                    Reply::After(theirs) => {
                        earlier.extend(theirs);
                        break;
                    }
                    _ if began.elapsed() > CONFLICT_WAIT => return Err(concurrent_change(&link.group)),
                    _ => latch::pause(BLOCKER_CHECK_INTERVAL),
                }
            }
        }
        Ok(())
    })?;
    let mut deadline = Deadline::configured();
    while let Some(entry) = missing(&earlier) {
        deadline.check(Wait::Stall, || {
            format!("This node has not applied {entry} yet, which concerns the same role.")
        })?;
        latch::pause(BLOCKER_CHECK_INTERVAL);
    }
    pg::session::accept_catalog_changes();
    Ok(())
}

fn concurrent_change(group: &str) -> Report {
    report!(
        ERRCODE_T_R_SERIALIZATION_FAILURE,
        "could not change role due to concurrent change in another group"
    )
    .detail(format!(
        "A session of group \"{group}\" is changing it in another database."
    ))
    .hint("Retry the transaction.")
}

/// The answer to [`Request::Roles`].
pub(super) fn serve(changed: Vec<usize>) -> Reply {
    if !changed.iter().all(|class| ddl_locks::role(*class).try_lock()) {
        return Reply::Busy;
    }
    let used = changed.clone();
    Reply::After(dependencies(&RoleClasses { changed, used }))
}
