//! The capture of DDL in the session that runs it: the feature of the utility hook.
//!
//! It sees each statement by itself, also within DO blocks, functions and strings of several statements. The entry is a
//! transactional message, so it keeps its place among the rows and disappears with a savepoint that is rolled back.
#![allow(unsafe_code)]

use std::time::{Duration, Instant};

use pg_ha_replication::ddl::give_way::TurnTimeout;
use pg_ha_replication::ddl::tags::{self, Class};
use pg_ha_replication::ddl::text;
use pgrx::pg_sys;

use super::deferred::{self, Kind};
use super::effects::Finished;
use super::lock::{self, Turn};
use super::prepare::{self, Prepared};
use super::{entries, expressions, reparse, rows, unlogged, unsupported};
use crate::guc;
use crate::logical::catalog::ddl_log::{self, Action, DEFAULT_SET, Entry};
use crate::logical::catalog::{membership, schema_mode, strict_checks, write_sets};
use crate::logical::ddl::copied_indexes;
use crate::logical::ddl::divergence::{Before, Triggers};
use crate::logical::ddl::frame::{Captured, Frame, Rows};
use crate::logical::ddl::observed::{Access, Observed};
use crate::logical::ddl::replay::rerun;
use crate::logical::ddl::statement::Facts;
use crate::logical::ddl::{
    ON_EACH_NODE, address, bookkeeping, context, privileged, refusal, sets, traits, transaction,
};
use crate::pg::compat::repack::Repack;
use crate::pg::error::{Report, SqlResult, or_raise};
use crate::pg::utility::{AfterStep, Statement};
use crate::pg::{server, session, snapshot, spi};

/// A plain CREATE INDEX that has taken so long is built as a job by the other groups.
const SLOW_BUILD: Duration = Duration::from_secs(1);

/// Whether [`note`] has anything to do. Raises nothing.
#[inline]
pub(crate) fn is_observing() -> bool {
    context::is_replaying() || transaction::has_statement()
}

/// A report of the object access hook.
pub(crate) fn note(access: Access) {
    if context::is_replaying() {
        return rerun::note(access);
    }
    transaction::note(access);
    if let Access::Dropped(pg_sys::RelationRelationId, index) = access
        && let Some(step) = transaction::with_concurrent(|it| it.before_drop.take()).flatten()
    {
        or_raise(step(index));
    }
}

/// The feature of the utility hook.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    // CLUSTER is local, but the index that it remembers is a part of the schema.
    if let Some(mark) = statement.node::<Repack>().and_then(address::cluster_mark)
        && context::is_users()
        && context::is_automatic_for_session()
    {
        or_raise(session::run_sql(&mark));
    }
    or_raise(before(statement)).map(|after| AfterStep::new(move || or_raise(after())))
}

/// Whether a REFRESH should first be tried without the DDL lock. If other DDL is in its way then, it runs again under the lock.
pub(crate) fn may_defer_refresh() -> bool {
    context::would_replicate()
        && context::is_automatic_for_session()
        && !transaction::is_held()
        && !transaction::is_capturing()
        && !snapshot::is_per_transaction()
}

fn before(statement: &mut Statement) -> SqlResult<Option<impl FnOnce() -> SqlResult<()> + use<>>> {
    let Some((tag, sets)) = select(statement)? else {
        return Ok(None);
    };
    let mut command = statement.text();
    if prepare::examine(statement)?.is_local || is_local_by_text(tag, &command)? {
        return Ok(None);
    }
    reparse::require_same_reading(statement, &command)?;
    unlogged::make_logged(statement, &mut command);
    let automatic = schema_mode::is_automatic();
    // Elsewhere the server rejects CONCURRENTLY.
    let commits = statement.may_commit();
    let parsed_at = ddl_log::position();
    let needs_lock = automatic && !(prepare::query_kind(statement).is_some() && lock::is_with_neighbour());
    let mut prepare = |turn_timeout: &mut TurnTimeout| {
        prepare::prepare(
            statement,
            tag,
            &mut command,
            &sets,
            automatic,
            commits,
            turn_timeout,
        )
    };
    let prepared = if needs_lock {
        lock::with_lock(|turn_timeout| {
            prepare(turn_timeout).map(|prepared| {
                if prepared.as_ref().is_some_and(|it| it.deferred.is_some()) {
                    Turn::Release(prepared)
                } else {
                    Turn::Keep(prepared)
                }
            })
        })?
    } else {
        prepare(&mut TurnTimeout::Unlimited)?
    };
    let Some(mut prepared) = prepared else {
        return Ok(None);
    };
    let facts = &prepared.facts;
    unsupported::require_no_leftover(statement, facts)?;
    if let Some(table) = facts.made_unlogged.filter(|_| automatic) {
        prepared.run.made_unlogged = server::relation_name(table);
        privileged(|| bookkeeping::stop_sending(table))?;
    }
    let converted = match (statement.node::<pg_sys::AlterTableStmt>(), facts.table) {
        // SAFETY: the statement is about to run.
        (Some(alter), Some(table)) => unsafe {
            expressions::require_no_parked_rows(alter, table)?;
            expressions::mutable_conversions(alter, table)
        },
        _ => Vec::new(),
    };
    let before = automatic.then(|| note_schema(tag, facts)).transpose()?;
    if prepared.is_concurrent() {
        transaction::begin_concurrent()
    } else {
        transaction::push_frame(frame_of(&prepared, automatic))
    }
    if let Some(deferred) = &mut prepared.deferred {
        deferred.parsed_at(parsed_at);
        deferred.begin(&prepared.entry, &prepared.run);
    }
    let moved = facts.detached.or(facts.attached);
    let was_strict = moved.and_then(|table| Some((table, write_sets::of(table)?)));
    let (tree, began) = (statement.tree(), Instant::now());
    Ok(Some(move || {
        // SAFETY: the hook's caller keeps the tree until the hook returns.
        unsafe { after(prepared, tree, &converted, before, began.elapsed()) }?;
        was_strict.inspect(|(table, former)| strict_checks::warn_if_left(*table, former));
        Ok(())
    }))
}

/// Notes what could make the groups differ, as far as a statement may change that.
fn note_schema(tag: &str, facts: &Facts) -> SqlResult<Before> {
    let tables = Vec::from_iter(facts.scope.tables.iter().map(|lock| lock.table));
    let triggers = match tag {
        "ALTER TABLE" if !tables.is_empty() => Triggers::OfTables,
        "ALTER TABLE" | "ALTER EVENT TRIGGER" => Triggers::All,
        _ => Triggers::None,
    };
    privileged(|| Before::note(&tables, triggers))
}

/// Logs a statement that has run for this long.
///
/// # Safety
/// `tree` is its parse tree.
unsafe fn after(
    prepared: Prepared,
    tree: *mut pg_sys::Node,
    converted: &[String],
    before: Option<Before>,
    took: Duration,
) -> SqlResult<()> {
    let frame = if prepared.is_concurrent() {
        let concurrent = transaction::end_concurrent();
        if prepared
            .deferred
            .as_ref()
            .is_some_and(|it| matches!(it.kind, Kind::Drop { .. }))
        {
            return concurrent.logged.map_or(Ok(()), deferred::conclude_drop);
        }
        concurrent
            .locked
            .into_iter()
            .for_each(crate::pg::lock::release_at_commit);
        Frame {
            observed: concurrent.observed,
            ..Frame::default()
        }
    } else {
        transaction::pop_frame()
    };
    let Prepared {
        facts,
        mut entry,
        mut run,
        is_automatic,
        is_late,
        deferred,
        locked,
    } = prepared;
    session::next_command();
    if let Some(before) = before {
        // The tables of an extension are its own.
        let created = frame.observed.relations.iter().filter(|_| !facts.runs_script);
        let new_tables = Vec::from_iter(created.copied().chain(facts.made_logged));
        privileged(|| before.require_no_more(&new_tables))?;
    }
    if let Some(deferred) = &deferred {
        if !deferred.resume(&entry, frame.observed.relations.first().copied())? {
            return finish(frame.with_own(entry, None));
        }
        if !deferred.began_under_lock {
            privileged(|| prepare::check_requirements(&entry, &run, &facts, &[]))?;
        }
    }
    privileged(|| {
        locked.freeze_the_rest()?;
        // Statements within it are replayed after it, and may have changed its indexes.
        let are_listed = !facts.copied.is_empty() && frame.nested.is_empty() && schema_mode::is_automatic();
        copied_indexes::remove_unwanted(&facts.copied, &frame.observed.relations, are_listed)?;
        if are_listed {
            run.copied_indexes = Some(copied_indexes::describe(&frame.observed.relations)?);
        }
        Ok(())
    })?;
    let is_slow = took >= SLOW_BUILD && !facts.scope.needs_freeze && frame.observed.relations.len() == 1;
    let finished = Finished {
        facts: &facts,
        observed: &frame.observed,
        converted,
        // SAFETY: it is the statement's parse tree.
        unreported: &unsafe { address::unreported(tree) },
        nested_columns: &frame
            .nested
            .iter()
            .flat_map(|done| done.columns.clone())
            .collect::<Vec<_>>(),
        is_late,
        is_automatic,
        builds_concurrently: is_automatic && is_slow
            || deferred
                .as_ref()
                .is_some_and(|it| matches!(it.kind, Kind::Build { .. })),
    };
    let rows = privileged(|| finished.describe(&mut entry, &mut run))?;
    let deferred = deferred.filter(|_| rows.is_some());
    if let Some(deferred) = &deferred {
        privileged(|| deferred.revise(&mut entry, &mut run))?;
    }
    entry.action = Action::Run(Box::new(run));
    let concluding = deferred.map(|deferred| (deferred, entry.clone()));
    finish(frame.with_own(entry, rows))?;
    concluding.map_or(Ok(()), |(deferred, entry)| deferred.conclude(&entry))
}

fn frame_of(prepared: &Prepared, automatic: bool) -> Frame {
    let facts = &prepared.facts;
    Frame {
        has_replicated_tables: automatic
            && facts.altered.iter().all(|table| membership::of(*table).is_some()),
        tables: facts.altered.iter().copied().chain(facts.scope.parent).collect(),
        needs_freeze: facts.scope.needs_freeze || prepared.is_late,
        runs_query: prepared.deferred.as_ref().is_some_and(|it| it.kind.runs_query()),
        observed: Observed::begin(),
        nested: Vec::new(),
    }
}

/// Logs an entry that has no statement. Within an event trigger it follows the statement that has fired that.
pub(crate) fn log_without_rows(entry: Entry) -> SqlResult<()> {
    finish(Frame::default().with_own(entry, Some(Rows::default())))
}

/// Logs statements that have run, or leaves that to the statement that they ran in.
fn finish(mut all: Vec<Captured>) -> SqlResult<()> {
    transaction::leave_to_outer(&mut all);
    let (mut tables, mut updates) = (Vec::new(), Vec::new());
    for Captured { entry, rows, .. } in all {
        privileged(|| {
            entries::append(entry)?;
            let mut assigned = rows.assigned.iter().filter(|_| schema_mode::is_automatic());
            assigned.try_for_each(|(table, is_new)| sets::assign(*table, *is_new))
        })?;
        strict_checks::check_foreign_keys_at_commit(
            rows.assigned.iter().map(|(table, _)| *table).collect(),
            true,
        );
        rows.view.map(rows::send_view).transpose()?;
        tables.extend(rows.tables);
        updates.extend(rows.updates);
    }
    // Last, since the rows have the form that the last statement has given them.
    rows::send_tables(tables)?;
    // As the user, since constraints and index expressions run. Triggers must not see a change.
    let settings = [("session_replication_role", "replica"), ("row_security", "off")];
    for update in &updates {
        session::with_any_settings(&settings, || {
            server::with_settings(&[(c"extra_float_digits", c"3"), (c"datestyle", c"ISO")], || {
                spi::execute_for_user(update, &[])
            })
        })
        .map_err(Report::from)?;
    }
    Ok(())
}

/// Refuses to prepare a transaction that has run DDL. Called as it is being prepared, so that the error rolls it back
/// as any failure of PREPARE TRANSACTION does.
pub(crate) fn before_prepare() {
    if transaction::held().is_some() && context::is_users() {
        let detail = "The DDL lock and the freeze end with this session.";
        refusal("a prepared transaction that contains DDL", detail, "Use COMMIT.").raise();
    }
}

/// The tag and the replication sets of a statement that is to be replicated.
fn select(statement: &Statement) -> SqlResult<Option<(&'static str, Vec<String>)>> {
    if statement.node::<pg_sys::TransactionStmt>().is_some() {
        return Ok(None);
    }
    let tag = statement.tag();
    let class = tags::class(tag);
    let is_local = class == Some(Class::Local) && !unsupported::is_explained_creation(statement);
    if is_local || statement.is_subcommand() || !context::is_users() {
        return Ok(None);
    }
    let sets = match context::explicit_sets() {
        Some(sets) => sets,
        None if context::is_automatic_for_session() => vec![DEFAULT_SET.to_owned()],
        None => {
            let is_own =
                class == Some(Class::Replicated) && !guc::replicate_ddl() && !context::is_uncaptured();
            // DROP INDEX CONCURRENTLY must be the first write of its transaction.
            let is_concurrent = statement
                .node::<pg_sys::DropStmt>()
                .is_some_and(|drop| drop.concurrent);
            // Roles are compared as requirements.
            if is_own && !is_concurrent && !tag.ends_with(" ROLE") && schema_mode::is_automatic() {
                traits::note_local_ddl()?;
            }
            return Ok(None);
        }
    };
    match class {
        Some(Class::Replicated) => Ok(Some((tag, sets))),
        Some(Class::Local) => Err(refusal(
            "EXPLAIN ANALYZE of a statement that creates or refreshes a relation",
            "Other nodes would not run the statement.",
            "Explain its query alone.",
        )),
        _ => Err(refusal(tag, "Its result may differ between nodes.", ON_EACH_NODE)),
    }
}

/// Whether the text shows that the statement stays local. Fails if it shows that it cannot be replicated.
fn is_local_by_text(tag: &str, command: &str) -> SqlResult<bool> {
    let object = tag.split_once(' ').map_or(tag, |(_, object)| object);
    if object == "TRIGGER"
        && [
            "ha.remember_delete",
            "ha_remember_delete_",
            "ha.merge_columns",
            "~ha_merge_columns",
        ]
        .iter()
        .any(|ours| command.contains(ours))
    {
        return Ok(true);
    }
    if object == "SERVER" && text::has_word(command, "password") {
        let what = format!("{tag} with a password");
        return Err(refusal(
            &what,
            "The password would appear in ha.ddl_history.",
            ON_EACH_NODE,
        ));
    }
    let has_escapes =
        command.contains('\\') && server::setting("standard_conforming_strings").as_deref() == Some("off");
    if object == "ROLE" && has_escapes {
        let detail = "The statement has a backslash, and standard_conforming_strings is off.";
        return Err(refusal(tag, detail, "Turn standard_conforming_strings on."));
    }
    Ok(false)
}
