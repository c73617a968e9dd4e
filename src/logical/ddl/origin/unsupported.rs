//! Statements and clauses that other nodes could not replay with the same result.
#![allow(unsafe_code)]

use pgrx::pg_sys::{self, NodeTag, Oid};

use crate::logical::ddl::replay::jobs;
use crate::logical::ddl::statement::{examine, is_invalid_index, is_left_over};
use crate::logical::ddl::{privileged, refusal};
use crate::pg::error::{Report, SqlResult};
use crate::pg::utility::{Statement, find_table, members, option};
use crate::pg::{relation, spi};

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
        if !option(explain.options, c"analyze").is_some_and(|analyze| pg_sys::defGetBoolean(analyze)) {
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

fn invalid_index(index: Oid) -> Report {
    refusal(
        &format!("the use of invalid index \"{}\"", relation::label(index)),
        "A concurrent build that has failed leaves its index on this node only.",
        "Drop that index, and create it again.",
    )
}

/// Fails for REINDEX of an invalid index, which would then be valid on this node and missing on the others.
pub(super) fn require_valid_index(reindex: &pg_sys::ReindexStmt) -> SqlResult<()> {
    // SAFETY: the statement is about to run, so there is a transaction; its relation is null or a name.
    let (found, concurrently) = unsafe {
        (
            find_table(reindex.relation),
            option(reindex.params, c"concurrently"),
        )
    };
    match found {
        Some(index) if is_invalid_index(index) && !has_failed_job(index)? => Err(invalid_index(index)),
        // The concurrent form skips invalid indexes.
        Some(table) if concurrently.is_none() => require_no_failed_unique_build(table),
        _ => Ok(()),
    }
}

/// Fails if a change of type may rebuild an invalid unique index.
pub(super) fn require_valid_indexes(alter: &pg_sys::AlterTableStmt, table: Oid) -> SqlResult<()> {
    // SAFETY: the list holds the statement's commands.
    let changes_type = unsafe {
        members(alter.cmds).any(|command| {
            (*command.cast::<pg_sys::AlterTableCmd>()).subtype == pg_sys::AlterTableType::AT_AlterColumnType
        })
    };
    if changes_type {
        require_no_failed_unique_build(table)
    } else {
        Ok(())
    }
}

/// Once rebuilt, its index would park rows that the other nodes keep.
fn require_no_failed_unique_build(table: Oid) -> SqlResult<()> {
    let sql = "SELECT indexrelid FROM pg_index WHERE indrelid = $1 AND indisunique AND NOT indisvalid";
    let invalid = privileged(|| Ok(spi::read(sql, &[table.into()], |row| row.get::<Oid>(1))?))?;
    let left_over = invalid.into_iter().find(|index| is_left_over(*index));
    left_over.map_or(Ok(()), |index| Err(invalid_index(index)))
}

/// Whether it is another group's index, whose build has failed here. A unique one would be valid on this node alone.
fn has_failed_job(index: Oid) -> SqlResult<bool> {
    privileged(|| {
        let job = crate::logical::catalog::ddl_jobs::of_index(index)?;
        Ok(job.is_some_and(|job| job.failure.is_some() && !job.is_drop) && !jobs::is_unique(index)?)
    })
}

/// Fails if an invalid index has become a partition of one of these. Other nodes would have to build it.
pub(super) fn require_valid_partitions(indexes: Vec<Oid>) -> SqlResult<()> {
    let sql = "SELECT indexrelid FROM unnest($1) parent, pg_partition_tree(parent) JOIN pg_index ON indexrelid = relid \
                WHERE level > 0 AND isleaf AND NOT indisvalid";
    match spi::read_one(sql, &[indexes.into()], |row| row.get(1))? {
        Some(index) => Err(invalid_index(index)),
        None => Ok(()),
    }
}
