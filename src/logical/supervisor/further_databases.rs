//! The supervisor's tasks for further databases. That of the first database starts their supervisors, and each of those
//! keeps the members of the local group in its catalog.

use std::collections::HashMap;
use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use pg_ha_model::uid;
use pgrx::PgSqlErrorCode as Code;

use crate::group::databases::unregister;
use crate::node::catalog::{self, Node};
use crate::node::peer::handshake::{self, NodeMergePlan};
use crate::node::{group_members, identity};
use crate::pg::error::{LastLogged, SqlResult};
use crate::pg::{bgworker, injection, server, spi};
use crate::shmem::databases::{self, Registration};
use crate::shmem::{self, fence};

/// The shortest time between two starts of one supervisor, and between two attempts to change the members.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Keeps a supervisor running for each further database.
#[derive(Default)]
pub(super) struct SupervisorLauncher {
    /// By OID and salt.
    started: HashMap<(u32, u64), Instant>,
    last_logged: LastLogged,
}

impl SupervisorLauncher {
    /// Returns when to check again.
    pub(super) fn maintain(&mut self) -> Option<Duration> {
        self.started.retain(|_, at| at.elapsed() < RETRY_INTERVAL);
        let mut waiting = databases::further();
        waiting.retain(|further| {
            databases::of(further.oid).is_some_and(|entry| entry.supervisor_pid.load(Acquire) == 0)
        });
        for further in &waiting {
            if self.started.contains_key(&(further.oid, further.salt)) {
                continue;
            }
            self.started.insert((further.oid, further.salt), Instant::now());
            if let Err(error) = start(further) {
                let context = format!("pg_ha could not start to replicate database \"{}\"", further.name);
                self.last_logged.log(&context, error);
            }
        }
        (!waiting.is_empty()).then_some(RETRY_INTERVAL)
    }
}

fn start(further: &Registration) -> SqlResult<()> {
    // A failover under the policy async may have lost its creation.
    if bgworker::in_transaction(|| server::database_name(further.oid))?.is_none() {
        return unregister(further.oid);
    }
    bgworker::start_supervisor(further.oid).map(drop).ok_or_else(|| {
        report!(
            ERRCODE_CONFIGURATION_LIMIT_EXCEEDED,
            "all max_worker_processes are in use"
        )
    })
}

/// Takes this database off the group's list if its catalog has no node, and no session is creating or dropping one.
pub(super) fn unregister_if_empty(further: &Registration) -> SqlResult<()> {
    let Ok(_no_change_under_way) = identity::lock_for_change() else {
        return Ok(());
    };
    if bgworker::read(nodes)?.is_empty() {
        unregister(further.oid)
    } else {
        Ok(())
    }
}

fn nodes() -> Result<Vec<Node>, spi::Error> {
    if server::has_extension() {
        catalog::all()
    } else {
        Ok(Vec::new())
    }
}

/// Copies the members of the local group from the first database.
#[derive(Default)]
pub(super) struct MemberMirror {
    /// The catalog generation at which both agreed. The first database raises it when its members change.
    compared: Option<u64>,
    tried_at: Option<Instant>,
    last_logged: LastLogged,
}

impl MemberMirror {
    /// Updates the catalog if necessary. Returns when to try again.
    pub(super) fn maintain(&mut self, generation: u64, salt: u64) -> Option<Duration> {
        if self.compared == Some(generation) {
            return None;
        }
        if fence::closed(&shmem::area()?.fence).is_some()
            || self.tried_at.is_some_and(|at| at.elapsed() < RETRY_INTERVAL)
        {
            return Some(RETRY_INTERVAL);
        }
        match bgworker::with_setting(c"lock_timeout", c"100ms", || bgworker::read(|| mirror(salt))) {
            Ok(()) => {
                (self.compared, self.tried_at) = (Some(generation), None);
                None
            }
            Err(error) => {
                self.tried_at = Some(Instant::now());
                if error.code() != Code::ERRCODE_LOCK_NOT_AVAILABLE {
                    let context = "pg_ha could not copy the group's members to a further database";
                    self.last_logged.log(context, error);
                }
                Some(RETRY_INTERVAL)
            }
        }
    }
}

fn mirror(salt: u64) -> SqlResult<()> {
    let first = group_members::load(None)?.unwrap_or_default();
    if changes(&first, salt)?.is_empty() {
        return Ok(());
    }
    injection::point!("mirror_found_changes");
    // The rows keep their connection strings, which ha.node_set() may have changed before this lock.
    catalog::lock()?;
    changes(&first, salt)?.perform().map(drop)
}

/// What gives this database the members of the `first`.
fn changes(first: &[Node], salt: u64) -> SqlResult<NodeMergePlan> {
    let known = nodes()?;
    let row_of = |member: &Node| {
        let uid = uid::salted(&member.node_uid, salt);
        known.iter().find(|node| node.node_uid == uid)
    };
    // Without any member the node is being created or dropped.
    let Some(model) = first
        .iter()
        .filter(|member| member.kind != "witness")
        .find_map(row_of)
    else {
        return Ok(NodeMergePlan::default());
    };
    let wanted: Vec<Node> = first
        .iter()
        .map(|member| group_members::in_further_database(member, row_of(member), &model.dsn, salt))
        .collect();
    let from = wanted.first().map(|member| member.node_uid.as_str());
    handshake::plan(&known, &wanted, from, "the server's first database")
}
