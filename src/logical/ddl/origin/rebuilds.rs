//! Statements that rebuild indexes. On one server they make its [`leftovers`] valid, and they run in one group only, or meet
//! other leftovers in each.
//!
//! REINDEX asks for the index, so it becomes a replicated CREATE INDEX. After any other statement the index is invalid again.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::rc::Rc;

use pg_ha_replication::ddl::text;
use pgrx::pg_sys::{self, Oid, ReindexObjectType as Kind};
use pgrx::spi::{quote_literal, quote_qualified_identifier};

use crate::logical::catalog::leftovers::{self, Extent};
use crate::logical::catalog::{ddl_jobs, residency};
use crate::logical::ddl::replay::jobs;
use crate::logical::ddl::{context, copied_indexes, privileged, privileges};
use crate::pg::compat::repack::Repack;
use crate::pg::error::{Report, SqlResult, or_raise};
use crate::pg::process_cell::ProcessCell;
use crate::pg::utility::{AfterStep, Statement, find_table, is_on, may_rewrite_table, members};
use crate::pg::{bgworker, datum, index_build, relation, server, session, spi, xact};

/// A feature of the utility hook. It follows the capture, so that its step comes before the entry.
pub(crate) fn keep_leftovers_invalid(statement: &mut Statement) -> Option<AfterStep> {
    /// VACUUM FULL, CLUSTER and REINDEX commit after each table.
    fn at_each_commit(since: Rc<Cell<Option<pg_sys::CommandId>>>) {
        let current = Rc::clone(&since);
        xact::before_commit(move || current.get().map_or(Ok(()), leftovers::keep_invalid));
        xact::after_commit(move || {
            if since.get().is_some() {
                since.set(Some(0));
                at_each_commit(since);
            }
        });
    }
    if !may_rebuild(statement) || !leftovers::matter() {
        return None;
    }
    // The statement's first command in the current transaction, until it has ended.
    let since = Rc::new(Cell::new(Some(index_build::current_command())));
    if statement.may_commit() {
        at_each_commit(Rc::clone(&since));
    }
    // ADD COLUMN rebuilds indexes only with a new relation for the rows. The search for them reads all of pg_index.
    let created = only_adds_columns(statement).then(|| CREATED_RELATIONS.get());
    Some(AfterStep::new(move || {
        let since = since.take().filter(|_| created != Some(CREATED_RELATIONS.get()));
        or_raise(since.map_or(Ok(()), leftovers::keep_invalid));
    }))
}

/// How many relations this process has created.
static CREATED_RELATIONS: ProcessCell<u64> = ProcessCell::new(0);

/// A report of the object access hook.
pub(crate) fn note_created_relation() {
    CREATED_RELATIONS.set(CREATED_RELATIONS.get() + 1);
}

/// Whether it is an ALTER TABLE of whose commands only ADD COLUMN may rewrite the table.
fn only_adds_columns(statement: &Statement) -> bool {
    let mut kinds = statement.alter_commands().map(|command| command.subtype);
    statement.node::<pg_sys::AlterTableStmt>().is_some()
        && kinds.all(|kind| kind == pg_sys::AlterTableType::AT_AddColumn || !may_rewrite_table(kind))
}

fn may_rebuild(statement: &Statement) -> bool {
    if let Some(reindex) = statement.node::<pg_sys::ReindexStmt>() {
        // The concurrent form skips invalid indexes that it does not name. pg_ha's own statements complete theirs.
        return !is_concurrent(reindex) && !spi::is_running() && context::is_automatic_for_session();
    }
    // SAFETY: the statement has a list of options.
    let is_full = |vacuum: &pg_sys::VacuumStmt| unsafe { is_on(vacuum.options, c"full") };
    statement.node::<pg_sys::VacuumStmt>().is_some_and(is_full)
        || statement
            .node::<Repack>()
            .is_some_and(|repack| !repack.is_concurrent())
        || statement.node::<pg_sys::TruncateStmt>().is_some()
        || statement.node::<pg_sys::RefreshMatViewStmt>().is_some()
        || statement
            .alter_commands()
            .any(|command| may_rewrite_table(command.subtype))
}

fn is_concurrent(reindex: &pg_sys::ReindexStmt) -> bool {
    // SAFETY: the statement has a list of options.
    unsafe { is_on(reindex.params, c"concurrently") }
}

/// A feature of the utility hook.
pub(crate) fn replace_leftovers(statement: &mut Statement) -> Option<AfterStep> {
    let is_replicated = || context::is_users() && context::is_automatic_for_session();
    if let Some(create) = statement
        .node::<pg_sys::IndexStmt>()
        .filter(|it| it.if_not_exists && is_replicated())
    {
        or_raise(discard_rebuilt(create));
    } else if let Some(reindex) = statement
        .node::<pg_sys::ReindexStmt>()
        .copied()
        .filter(|_| is_replicated())
    {
        or_raise(create_again(statement, &reindex));
    }
    None
}

/// IF NOT EXISTS must not be content with an index that one server would have made valid by now.
fn discard_rebuilt(create: &pg_sys::IndexStmt) -> SqlResult<()> {
    // SAFETY: with IF NOT EXISTS the statement names its index.
    let (table, name) = unsafe { (find_table(create.relation), datum::identifier(create.idxname)) };
    let schema = table
        .filter(|table| privileges::owns(*table))
        .and_then(server::relation_name);
    let index = schema.and_then(|(schema, _)| session::find_relation(&schema, &name));
    let Some(index) = index.filter(|it| index_build::is_invalid(*it) && index_build::table_of(*it) == table)
    else {
        return Ok(());
    };
    privileged(|| match ddl_jobs::of_index(index)? {
        Some(job) if job.is_rebuilt => jobs::discard(index),
        _ => Ok(()),
    })
}

/// Whether a REINDEX would rebuild this invalid index.
fn covers(reindex: &pg_sys::ReindexStmt, index: Oid, may_commit: bool) -> bool {
    // SAFETY: each name is null or from the statement.
    let (named, schema) = unsafe {
        (
            find_table(reindex.relation),
            reindex.name.as_ref().map(|it| datum::identifier(it)),
        )
    };
    let table = index_build::table_of(index).unwrap_or_default();
    match (reindex.kind, named) {
        (Kind::REINDEX_OBJECT_INDEX, _) => named == Some(index) && (may_commit || !is_concurrent(reindex)),
        _ if is_concurrent(reindex) => false,
        (Kind::REINDEX_OBJECT_TABLE, Some(named)) if relation::kind(named) == 'p' => {
            may_commit && residency::family(named).contains(&table)
        }
        (Kind::REINDEX_OBJECT_TABLE, _) => named == Some(table),
        (Kind::REINDEX_OBJECT_SCHEMA, _) => {
            may_commit && server::relation_name(index).map(|name| name.0) == schema
        }
        (kind, _) => may_commit && kind == Kind::REINDEX_OBJECT_DATABASE,
    }
}

/// Replaces each leftover of a REINDEX by a new index in all groups.
fn create_again(statement: &mut Statement, reindex: &pg_sys::ReindexStmt) -> SqlResult<()> {
    let is_named = reindex.kind == Kind::REINDEX_OBJECT_INDEX;
    let mut indexes = leftovers::all()?;
    indexes.retain(|index| covers(reindex, *index, statement.may_commit()));
    for index in indexes {
        let sql = "SELECT FROM pg_catalog.pg_class WHERE oid = $1 AND pg_catalog.has_schema_privilege(relnamespace, 'CREATE')";
        if !privileges::owns(index) || spi::read_one(sql, &[index.into()], |_| Ok(()))?.is_none() {
            if is_named {
                return Err(may_not_create(index));
            }
            continue;
        }
        // Its build may still be running.
        index_build::table_of(index)
            .into_iter()
            .for_each(index_build::exclude_builds);
        let is_discarded =
            server::relation_name(index).is_none_or(|(_, name)| name == ddl_jobs::dropped_name(index));
        if !leftovers::includes(index)? || is_discarded && !is_named {
            continue;
        }
        let (create, comment) = statements_for(index)?;
        privileged(|| jobs::discard(index))?;
        if is_concurrent(reindex) {
            statement.precede_by(&text::with_concurrently(&create));
        } else {
            statement.precede_by(&create);
            privileged(|| copied_indexes::drop_index(index))?;
        }
        // SAFETY: the statement has a list of options.
        let has_other_options =
            unsafe { members(reindex.params) }.count() > usize::from(is_concurrent(reindex));
        let run_comment = || comment.as_deref().map(session::run_sql).transpose();
        bgworker::with_latest_snapshot(run_comment)?;
        if is_named && !has_other_options {
            statement.finish(0);
        } else if is_concurrent(reindex) {
            // SAFETY: the server expects the snapshot of its statement, and removes it.
            unsafe {
                if !pg_sys::ActiveSnapshotSet() {
                    pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
                }
            }
        }
    }
    Ok(())
}

/// The CREATE INDEX and the COMMENT that replace a leftover.
fn statements_for(index: Oid) -> SqlResult<(String, Option<String>)> {
    let mut create = index_build::definition(index);
    if leftovers::extent(index)? == Extent::Unknown {
        create = create.replacen("INDEX ", "INDEX IF NOT EXISTS ", 1);
    }
    let (schema, name) = server::relation_name(index).unwrap_or_default();
    let sql = "SELECT pg_catalog.obj_description($1, 'pg_class')";
    let comment = spi::read_one(sql, &[index.into()], |row| row.maybe::<String>(1))?.flatten();
    let name = quote_qualified_identifier(schema, name);
    Ok((
        create,
        comment.map(|text| format!("COMMENT ON INDEX {name} IS {}", quote_literal(text))),
    ))
}

fn may_not_create(index: Oid) -> Report {
    report!(
        ERRCODE_INSUFFICIENT_PRIVILEGE,
        "permission denied to rebuild invalid index \"{}\"",
        relation::label(index)
    )
    .detail("It must be created in the other groups.")
    .hint("Run the statement as the table's owner, with the privilege CREATE on its schema.")
}
