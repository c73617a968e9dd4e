//! Statements on databases that would break the local node.

use pgrx::pg_sys;

use crate::api::node::drop_checks;
use crate::pg::error::answer;
use crate::pg::utility::{AfterStep, Statement};

/// Rejects `ALTER DATABASE … RENAME` of the node's database.
pub(super) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    let rename = statement.node::<pg_sys::RenameStmt>()?;
    if rename.renameType == pg_sys::ObjectType::OBJECT_DATABASE {
        // SAFETY: `subname` is the database's name; the lookup returns 0 for an unknown one.
        let database = unsafe { pg_sys::get_database_oid(rename.subname, true) };
        answer(drop_checks::rename(database.to_u32()));
    }
    None
}
