//! Consistency between groups: what one server gives an application beyond equal rows.
//!
//! A user sets the [`levels`] of tables. A session passes [`admission`] before it writes to a strict one, and the token
//! [`worker`] moves the right to do so between groups. [`advisory`] locks and [`notify`] reach all groups through calls
//! that the planner [`redirect`]s. A [`commit`] can wait for other groups, and a read for a [`position`].

pub(crate) mod admission;
pub(crate) mod advisory;
pub(crate) mod commit;
pub(crate) mod deadlock;
mod isolation;
mod key_checks;
pub(crate) mod levels;
pub(crate) mod notify;
pub(crate) mod position;
mod readers;
pub(crate) mod redirect;
mod stale_reads;
mod transaction;
pub(crate) mod worker;
pub(crate) mod writer;

use crate::logical::catalog::schema_mode;
use crate::pg::error::SqlResult;
use crate::pg::{bgworker, server};

/// Whether this is a user's session on a primary. What pg_ha's workers do has happened on another group already.
fn is_session() -> bool {
    !bgworker::is_own() && server::is_ordinary() && !server::in_recovery()
}

/// Fails unless the schema mode is automatic. Only this mode ensures that all groups subscribe to each other. `what`
/// completes "cannot".
fn require_automatic(what: &str) -> SqlResult<()> {
    if schema_mode::is_automatic() {
        return Ok(());
    }
    Err(report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "cannot {what} in schema mode manual"
    )
    .detail("It needs subscriptions between all groups, and the same tables on each.")
    .hint("Run ha.set_schema_mode('automatic') first."))
}
