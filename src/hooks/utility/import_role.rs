//! The role of `pg_ha import`, as which the owners' checks and index functions run while their rows arrive.

use pgrx::pg_sys::NodeTag;

use crate::node::catalog_access::IMPORT_ROLE;
use crate::pg::session;
use crate::pg::utility::{AfterStep, Statement};

/// Refuses the utility statements of a function that runs as that role. Any role may change its own password and alter its
/// subscriptions, which would take an owner's code into the other databases.
pub(super) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    let is_harmless = statement.is_top_level()
        || matches!(
            statement.node_tag(),
            NodeTag::T_VariableSetStmt | NodeTag::T_VariableShowStmt
        );
    if !is_harmless && session::is_current_user(IMPORT_ROLE) {
        report!(
            ERRCODE_INSUFFICIENT_PRIVILEGE,
            "cannot run {} in a function during an import",
            statement.tag()
        )
        .detail(format!("The function runs as role \"{IMPORT_ROLE}\"."))
        .hint("Change the function on the source, and run \"pg_ha import\" again.")
        .raise();
    }
    None
}
