//! `CREATE TABLESPACE`, which every standby must be able to replay.

use std::ffi::CStr;

use pgrx::pg_sys;

use crate::group::tablespace;
use crate::pg::error::or_raise;
use crate::pg::utility::{AfterStep, Statement};

/// Rejects a location that another member cannot use.
pub(super) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    let create = statement.node::<pg_sys::CreateTableSpaceStmt>()?;
    // SAFETY: the grammar requires a location, and a utility statement runs in a transaction.
    let (location, is_superuser) = unsafe { (CStr::from_ptr(create.location), pg_sys::superuser()) };
    // PostgreSQL rejects other roles, which must learn nothing about the members' files.
    if is_superuser {
        or_raise(tablespace::require_on_members(location.to_bytes()));
    }
    None
}
