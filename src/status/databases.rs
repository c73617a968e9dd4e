//! The rows of `ha.database_states()`: the server's replicated databases.

use std::sync::atomic::Ordering::Acquire;

use crate::node::identity;
use crate::pg::error::SqlResult;
use crate::pg::server;
use crate::shmem::{Status, databases};

pub(crate) struct DatabaseRow {
    pub(crate) oid: u32,
    pub(crate) is_first: bool,
    /// None on a standby, where no supervisor runs.
    pub(crate) supervisor_pid: Option<i32>,
    pub(crate) subscriptions: i32,
    /// The subscriptions that are down, have failed or are disabled.
    pub(crate) stopped: i32,
}

/// The first database, and then the further ones.
pub(crate) fn replicated() -> SqlResult<Vec<DatabaseRow>> {
    let own = server::system_identifier().to_string();
    let first = identity::on_disk()?.filter(|identity| identity.system_identifier == own);
    let first = first.map(|identity| identity.database_oid);
    let further = databases::further().into_iter().map(|further| further.oid);
    let row = |oid: u32| {
        let database = databases::of(oid)?;
        let subscriptions = database.subscriptions.iter();
        let stopped = subscriptions.filter(|entry| {
            entry.id.load(Acquire) != 0
                && !matches!(entry.status(), Status::Initializing | Status::Replicating)
        });
        Some(DatabaseRow {
            oid,
            is_first: first == Some(oid),
            supervisor_pid: Some(database.supervisor_pid.load(Acquire)).filter(|pid| *pid != 0),
            subscriptions: database.subscription_count() as i32,
            stopped: stopped.count() as i32,
        })
    };
    Ok(first.into_iter().chain(further).filter_map(row).collect())
}
