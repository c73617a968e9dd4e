//! Replicated DDL.
//!
//! On the node that runs a statement, [`capture`] takes the DDL [`lock`], has the other groups [`freeze`] the tables
//! that [`statement`] names, and logs the statement with its [`effects`]. On the other nodes a backend [`serve`]s those
//! requests, and the applier locks the tables as the [`freezer`] and [`replay`]s the log. What takes long is
//! [`deferred`] on the origin, and left to [`jobs`] elsewhere.

mod address;
pub(crate) mod capture;
pub(crate) mod commit_check;
mod deferred;
mod effects;
pub(crate) mod expressions;
pub(crate) mod extension;
mod foreign;
mod freeze;
pub(crate) mod freezer;
pub(crate) mod jobs;
pub(crate) mod links;
pub(crate) mod lock;
mod locked;
pub(crate) mod lost;
pub(crate) mod observed;
mod obstacles;
mod prepare;
pub(crate) mod private;
mod privileges;
pub(crate) mod protocol;
mod repeated;
pub(crate) mod replay;
mod requirements;
mod rerun;
pub(crate) mod roles;
mod rows;
pub(crate) mod serve;
pub(crate) mod sets;
pub(crate) mod shared_objects;
pub(crate) mod skip;
mod statement;
mod targets;
mod temporary;
pub(crate) mod trial;
pub(crate) mod uncaptured;
mod unsupported;
mod versions;
mod waits;

use crate::pg::error::{Report, SqlResult};
use crate::pg::lock::TableLock;
use crate::pg::utility::as_extension_owner;
use crate::pg::{bgworker, session};

/// Runs our own work in a user's transaction: as a superuser, with a fixed search path, and on current catalogs.
pub(crate) fn privileged<R>(work: impl FnOnce() -> SqlResult<R>) -> SqlResult<R> {
    as_extension_owner(|| {
        session::with_any_settings(&[("check_function_bodies", "on")], || {
            bgworker::with_latest_snapshot(work)
        })
    })
}

/// Stops the writers of these tables in all groups until the commit. Returns whether there is such a table. Needs the DDL
/// lock and a superuser.
pub(crate) fn freeze_writers(tables: &[pgrx::pg_sys::Oid]) -> SqlResult<bool> {
    let tables = tables
        .iter()
        .map(|table| TableLock {
            table: *table,
            exclusive: false,
        })
        .collect();
    let targets = targets::Scope {
        tables,
        ..Default::default()
    }
    .targets(statement::is_new)?;
    freeze::freeze(&targets, true)?;
    // Without another group the freeze locks nothing.
    targets
        .iter()
        .for_each(|target| target.lock.lock(crate::guc::ddl_lock_timeout()));
    Ok(!targets.is_empty())
}

/// Whether another node's statement is being replayed.
pub(crate) fn is_replaying() -> bool {
    replay::is_running()
}

/// The error for a statement that cannot be replicated.
fn refusal(what: &str, detail: impl Into<String>, hint: impl Into<String>) -> Report {
    Report::new(
        pgrx::PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED,
        format!("cannot replicate {what}"),
    )
    .detail(detail)
    .hint(hint)
}

/// The advice for a statement that can only be run by hand.
const ON_EACH_NODE: &str = "Run it on each node, after SET ha.replicate_ddl = off.";
