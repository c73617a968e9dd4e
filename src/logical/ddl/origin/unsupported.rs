//! Statements and clauses that other nodes could not replay with the same result.
#![allow(unsafe_code)]

use pgrx::pg_sys::{self, NodeTag};

use crate::logical::catalog::leftovers;
use crate::logical::ddl::refusal;
use crate::logical::ddl::statement::{Facts, examine};
use crate::pg::error::SqlResult;
use crate::pg::utility::{Statement, is_on, members};
use crate::pg::{datum, relation, server, session};

/// Whether this is EXPLAIN ANALYZE of a statement that creates a table or a materialized view.
pub(super) fn is_explained_creation(statement: &Statement) -> bool {
    // SAFETY: the statement is about to run.
    statement.tag() == "EXPLAIN" && unsafe { explains_creation(statement.tree()) }
}

/// # Safety
/// `node` is a utility statement that is about to run.
unsafe fn explains_creation(node: *mut pg_sys::Node) -> bool {
    // SAFETY: the tags give the types; parse analysis has made the explained statement a Query, and a prepared
    // statement holds a list of them.
    unsafe {
        if (*node).type_ != NodeTag::T_ExplainStmt {
            return false;
        }
        let explain = &*node.cast::<pg_sys::ExplainStmt>();
        if !is_on(explain.options, c"analyze") {
            return false;
        }
        let inner = (*explain.query.cast::<pg_sys::Query>()).utilityStmt;
        if inner.is_null() || (*inner).type_ != NodeTag::T_ExecuteStmt {
            return creates_relation(inner);
        }
        let prepared = pg_sys::FetchPreparedStatement((*inner.cast::<pg_sys::ExecuteStmt>()).name, true);
        members((*(*prepared).plansource).query_list)
            .any(|query| creates_relation((*query.cast::<pg_sys::Query>()).utilityStmt))
    }
}

/// # Safety
/// `node` is null or an analyzed utility statement.
unsafe fn creates_relation(node: *mut pg_sys::Node) -> bool {
    // SAFETY: a node that is not null begins with its tag.
    unsafe {
        !node.is_null()
            && matches!(
                (*node).type_,
                NodeTag::T_CreateTableAsStmt | NodeTag::T_RefreshMatViewStmt
            )
            && examine(node).is_ok_and(|facts| !facts.is_local)
    }
}

/// Fails if ALTER TABLE or ALTER INDEX would make a leftover a part of the replicated schema.
pub(super) fn require_no_leftover(statement: &Statement, facts: &Facts) -> SqlResult<()> {
    // By itself the server refuses an invalid index for a constraint, but another command may rebuild it first.
    let may_rebuild = statement.alter_commands().nth(1).is_some();
    let used_index = |command: &pg_sys::AlterTableCmd| {
        // SAFETY: the kind of a command gives the type of its definition. Either name is null or terminated.
        let name = unsafe {
            let name = match command.subtype {
                pg_sys::AlterTableType::AT_ReplicaIdentity => {
                    (*command.def.cast::<pg_sys::ReplicaIdentityStmt>()).name
                }
                pg_sys::AlterTableType::AT_AddConstraint if may_rebuild => {
                    (*command.def.cast::<pg_sys::Constraint>()).indexname
                }
                _ => return None,
            };
            datum::identifier(name.as_ref()?)
        };
        let (schema, _) = server::relation_name(facts.table?)?;
        session::find_relation(&schema, &name)
    };
    for index in statement
        .alter_commands()
        .filter_map(used_index)
        .chain(facts.attached)
    {
        if leftovers::includes(index)? {
            return Err(refusal(
                &format!("the use of invalid index \"{}\"", relation::label(index)),
                "A concurrent statement that failed has left it, and other groups may not have it.",
                "Build it in all groups with REINDEX INDEX first.",
            ));
        }
    }
    Ok(())
}
