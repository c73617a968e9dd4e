//! Replicated DDL, in three parts. Each may use those before it, and all use the modules of this folder.
//!
//! 1. [`replay`]: the applier locks tables for another group's DDL, and runs its entries.
//! 2. [`serving`]: a backend answers the requests of another group's session.
//! 3. [`origin`]: the session that runs a statement takes the DDL lock, has tables frozen, and logs an entry.

mod address;
pub(crate) mod bookkeeping;
pub(crate) mod context;
mod copied_indexes;
pub(crate) mod divergence;
mod frame;
pub(crate) mod links;
mod names;
pub(crate) mod observed;
mod origin;
pub(crate) mod private;
mod privileges;
pub(crate) mod protocol;
pub(crate) mod replay;
mod requirements;
pub(crate) mod roles;
mod serving;
pub(crate) mod sets;
mod settings;
mod statement;
mod targets;
mod temporary;
mod traits;
pub(crate) mod transaction;
mod versions;
mod waits;

pub(crate) use context::is_replaying;
pub(crate) use origin::freeze::freeze_writers;
pub(crate) use origin::{
    capture, entries, expressions, extension, lock, rebuilds, replica_triggers, rules, shared_objects,
    uncaptured, unlogged,
};
pub(crate) use replay::{freezer, jobs, local_views, lost, skip, trial};
pub(crate) use serving::commit_check;
pub(crate) use serving::requests::serve;

use crate::node::identity::{self, Identity};
use crate::pg::error::{Report, SqlResult};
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

fn local_identity() -> SqlResult<Identity> {
    identity::current()?.ok_or_else(|| {
        report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, "cannot replicate DDL because this server is not a node")
            .detail("The database is in schema mode automatic, but the server has no identity. It may be a copy of a node.")
            .hint("If it is the node, run ha.rejoin(). Otherwise run: SELECT ha.ddl_start_at(0, 'manual')")
    })
}

fn freeze_lost() -> Report {
    report!(
        ERRCODE_T_R_SERIALIZATION_FAILURE,
        "lost the freeze of another group during DDL"
    )
    .detail("That group may have changed the tables that this transaction alters.")
    .hint("Retry the transaction.")
}

/// The error for a statement that cannot be replicated.
fn refusal(what: &str, detail: impl Into<String>, hint: impl Into<String>) -> Report {
    report!(ERRCODE_FEATURE_NOT_SUPPORTED, "cannot replicate {what}")
        .detail(detail)
        .hint(hint)
}

/// The advice for a statement that can only be run by hand.
const ON_EACH_NODE: &str = "Run it on each node, after SET ha.replicate_ddl = off.";
