//! The short path of the utility hook, for the statements that a client sends in every transaction: BEGIN, COMMIT and EXECUTE.
//!
//! A feature that acts on one of these must do so here too, or be named in the conditions. A build with assertions
//! runs all other features as well, and checks that they leave the statement alone.

use pgrx::pg_sys::TransactionStmtKind::{TRANS_STMT_BEGIN, TRANS_STMT_COMMIT, TRANS_STMT_START};
use pgrx::pg_sys::{self, NodeTag};

use super::Feature;
use crate::logical::consistency::commit;
use crate::logical::ddl;
use crate::logical::join::gate;
use crate::logical::large_object::wrappers;
use crate::logical::residency::{labels, reads};
use crate::pg::utility::Statement;
use crate::router::session;

/// The features whose work [`before_utility`] does by itself.
pub(super) const MIRRORED: [Feature; 3] = [
    commit::before_utility,
    session::before_utility,
    wrappers::before_utility,
];

/// Does all that the features would do for such a statement. False if it must pass their list instead. Needs no guard.
#[inline]
pub(super) fn before_utility(statement: &Statement) -> bool {
    if !statement.is_top_level() || ddl::lock::is_due() || labels::has_changes() {
        return false;
    }
    if statement.node_tag() == NodeTag::T_ExecuteStmt {
        return !(session::is_active() || gate::may_be_closed() || reads::is_active());
    }
    let Some(node) = statement.node::<pg_sys::TransactionStmt>() else {
        return false;
    };
    match node.kind {
        TRANS_STMT_BEGIN | TRANS_STMT_START => {
            commit::note_begin();
            if wrappers::may_be_missing() {
                wrappers::expect_fast_path();
            }
            true
        }
        TRANS_STMT_COMMIT => {
            if session::is_active() {
                session::tags::before_commit_statement(statement, node.chain);
            }
            true
        }
        _ => false,
    }
}
