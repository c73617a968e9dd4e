//! ALTER TABLE that writes all rows of a table anew.
//!
//! For the server they are all changed then, and by this node: changes of other nodes that are still on their way would lose
//! against rows that nobody has changed.

use pgrx::pg_sys::Oid;

use crate::logical::apply::conflict::tombstones;
use crate::pg::utility;
use crate::shmem::watermarks;
use crate::{guc, pg};

/// Notes that the rows of a table are as old as they were; false where the transaction may have changed some besides.
///
/// The table cannot be read any more: its definition is the new one already, its rows are not. So its rows are not told
/// apart: all count as older than whatever still arrives.
pub(crate) fn note(relation: Oid) -> bool {
    if !utility::runs_alone() {
        return false;
    }
    let retained = i64::try_from(guc::conflict_horizon().as_micros()).unwrap_or(i64::MAX);
    let oldest = pg::now().saturating_sub(retained);
    tombstones::note_rewrite(relation, watermarks::settled().0.max(oldest));
    true
}
