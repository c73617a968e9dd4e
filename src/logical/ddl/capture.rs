//! The capture of DDL in the session that runs it: the feature of the utility hook.
//!
//! It sees each statement by itself, also within DO blocks, functions and strings of several statements. The entry is a
//! transactional message, so it keeps its place among the rows and disappears with a savepoint that is rolled back.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::time::{Duration, Instant};

use pg_ha_replication::ddl::tags::{self, Class};
use pg_ha_replication::ddl::text;
use pgrx::pg_sys::{self, Oid};

use super::deferred::Kind;
use super::effects::{Finished, Rows};
use super::lock::Turn;
use super::observed::{Access, Observed};
use super::prepare::{self, Prepared};
use super::statement::Facts;
use super::{
    ON_EACH_NODE, address, expressions, jobs, lock, privileged, refusal, replay, rerun, roles, rows, sets,
    trial, uncaptured, unsupported,
};
use crate::guc;
use crate::logical::catalog::ddl_log::{self, Action, DEFAULT_SET, ENTRY_MESSAGE, Entry, Run, State};
use crate::logical::catalog::{membership, schema_mode, strict_checks, write_sets};
use crate::pg::error::{Report, SqlResult, or_raise};
use crate::pg::utility::{AfterStep, Statement};
use crate::pg::{bgworker, origin, server, session, snapshot, spi, xact};

/// The settings that change the meaning of DDL. The search path is sent in its resolved form.
const SETTINGS: &[&str] = &[
    "TimeZone",
    "DateStyle",
    "IntervalStyle",
    "extra_float_digits",
    "bytea_output",
    "lc_monetary",
    "xmloption",
    "array_nulls",
    "standard_conforming_strings",
    "transform_null_equals",
    "default_table_access_method",
    "default_toast_compression",
    "default_text_search_config",
    "createrole_self_grant",
    "timezone_abbreviations",
    "lc_numeric",
    "lc_time",
    "xmlbinary",
    "backslash_quote",
    "allow_system_table_mods",
];

/// A plain CREATE INDEX that has taken so long is built as a job by the other groups.
const SLOW_BUILD: Duration = Duration::from_secs(1);

pub(super) const DEFAULT_TABLESPACE: &str = "default_tablespace";

/// A captured statement that is running.
#[derive(Default)]
struct Frame {
    /// The tables whose replication set is checked after it.
    tables: Vec<Oid>,
    /// It runs on all nodes, and the rows of those tables are replicated already.
    has_replicated_tables: bool,
    /// Rows that were written before it might not fit afterwards.
    needs_freeze: bool,
    observed: Observed,
    /// The statements that event triggers and functions ran within it. They are logged with it.
    nested: Vec<Captured>,
}

thread_local! {
    static FRAMES: RefCell<Vec<Frame>> = const { RefCell::new(Vec::new()) };
    /// What was reported since CREATE INDEX CONCURRENTLY began. A frame would outlast its errors, which happen in later
    /// transactions.
    static CONCURRENT: RefCell<Option<Observed>> = const { RefCell::new(None) };
    /// The replication sets of the running `ha.replicate_ddl()`.
    static EXPLICIT_SETS: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

/// A statement that has run.
struct Captured {
    entry: Entry,
    rows: Rows,
    /// The tables whose rows may not fit their earlier definition, and the columns that it has added.
    changed: Vec<Oid>,
    columns: Vec<(Oid, i32)>,
    /// It ran within a statement that had done nothing yet.
    is_early: bool,
}

impl Frame {
    fn changed_tables(&self) -> Vec<Oid> {
        let mut changed = self.observed.of_class(pg_sys::RelationRelationId);
        changed.retain(|table| self.needs_freeze || self.observed.relations.contains(table));
        changed
    }
}

/// Whether a captured statement is running.
pub(super) fn is_running() -> bool {
    FRAMES.with_borrow(|frames| !frames.is_empty())
}

/// The relations that the innermost captured statement has created so far.
pub(super) fn created_relations() -> Vec<Oid> {
    FRAMES.with_borrow(|frames| {
        frames
            .last()
            .map(|frame| frame.observed.relations.clone())
            .unwrap_or_default()
    })
}

/// Whether a statement that is not logged yet has created this relation.
pub(super) fn has_created(table: Oid) -> bool {
    let has = |frame: &Frame| {
        frame.observed.relations.contains(&table)
            || frame
                .nested
                .iter()
                .any(|done| done.rows.assigned.contains(&(table, true)))
    };
    FRAMES.with_borrow(|frames| frames.iter().any(has))
}

/// Whether a captured statement is running that names this table or may create a partition of it.
pub(super) fn is_altering(table: Oid) -> bool {
    FRAMES.with_borrow(|frames| frames.iter().any(|frame| frame.tables.contains(&table)))
}

/// Whether a statement that is not logged yet has created a table, or changed the form of its rows.
pub(super) fn has_pending_change_of(table: Oid) -> bool {
    let has_changed = |frame: &Frame| {
        frame.changed_tables().contains(&table)
            || frame.nested.iter().any(|done| done.changed.contains(&table))
    };
    FRAMES.with_borrow(|frames| frames.iter().any(has_changed))
}

/// Whether the running ATTACH PARTITION attaches a table whose rows the other nodes have, and attach too.
pub(crate) fn attaches_replicated_table() -> bool {
    FRAMES.with_borrow(|frames| frames.last().is_some_and(|frame| frame.has_replicated_tables))
}

/// Runs `work` so that its DDL is sent through these sets, in either schema mode.
pub(crate) fn explicitly<R>(sets: Vec<String>, work: impl FnOnce() -> R) -> R {
    struct Restore(Option<Vec<String>>);
    impl Drop for Restore {
        fn drop(&mut self) {
            EXPLICIT_SETS.set(self.0.take());
        }
    }
    let _restore = Restore(EXPLICIT_SETS.replace(Some(sets)));
    work()
}

/// A report of the object access hook.
pub(crate) fn note(access: Access) {
    if replay::is_running() {
        return rerun::note(access);
    }
    if FRAMES
        .with_borrow_mut(|frames| frames.last_mut().map(|frame| frame.observed.note(access)))
        .is_some()
    {
        return;
    }
    CONCURRENT.with_borrow_mut(|observed| {
        let is_wanted = |it: &&mut Observed| it.relations.is_empty() || matches!(access, Access::Called(_));
        observed
            .as_mut()
            .filter(is_wanted)
            .map(|observed| observed.note(access))
    });
}

/// The feature of the utility hook.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    // CLUSTER is local, but the index that it remembers is a part of the schema.
    if let Some(mark) = statement
        .node::<pg_sys::ClusterStmt>()
        .and_then(address::cluster_mark)
        && is_users()
        && is_automatic_for_session()
    {
        or_raise(session::run_sql(&mark));
    }
    if let Some(reindex) = statement.node::<pg_sys::ReindexStmt>()
        && is_users()
        && is_automatic_for_session()
    {
        or_raise(unsupported::require_valid_index(reindex));
    }
    or_raise(before(statement)).map(|after| AfterStep::new(move || or_raise(after())))
}

/// Whether the session expects its DDL to be replicated without being asked.
pub(super) fn would_replicate() -> bool {
    is_users() && guc::replicate_ddl() && EXPLICIT_SETS.with_borrow(Option::is_none)
}

/// Whether a REFRESH should first be tried without the DDL lock. If other DDL is in its way then, it runs again under the lock.
pub(crate) fn may_defer_refresh() -> bool {
    would_replicate()
        && is_automatic_for_session()
        && !lock::is_held()
        && !is_running()
        && !snapshot::is_per_transaction()
        && or_raise(privileged(jobs::are_everywhere))
}

fn before(statement: &mut Statement) -> SqlResult<Option<impl FnOnce() -> SqlResult<()> + use<>>> {
    let Some((tag, sets)) = select(statement)? else {
        return Ok(None);
    };
    let mut command = statement.text();
    if prepare::examine(statement)?.is_local || is_local_by_text(tag, &command)? {
        return Ok(None);
    }
    let automatic = schema_mode::is_automatic();
    // Elsewhere the server rejects CONCURRENTLY.
    let commits = statement.may_commit();
    let parsed_at = ddl_log::position();
    let needs_lock = automatic && !(prepare::query_kind(statement).is_some() && lock::is_with_neighbour());
    let mut prepare = || prepare::prepare(statement, tag, &mut command, &sets, automatic, commits);
    let prepared = match needs_lock {
        true => lock::with_lock(|| {
            prepare().map(
                |prepared| match prepared.as_ref().is_some_and(|it| it.deferred.is_some()) {
                    true => Turn::Release(prepared),
                    false => Turn::Keep(prepared),
                },
            )
        })?,
        false => prepare()?,
    };
    let Some(mut prepared) = prepared else {
        return Ok(None);
    };
    let facts = &prepared.facts;
    if let Some(table) = facts.made_unlogged.filter(|_| prepared.is_current) {
        prepared.run.made_unlogged = server::relation_name(table);
        privileged(|| rows::stop_sending(table))?;
    }
    let converted = match (statement.node::<pg_sys::AlterTableStmt>(), facts.table) {
        // SAFETY: the statement is about to run.
        (Some(alter), Some(table)) => unsafe {
            unsupported::require_valid_indexes(alter, table)?;
            expressions::require_no_parked_rows(alter, table)?;
            expressions::mutable_conversions(alter, table)
        },
        _ => Vec::new(),
    };
    match prepared.is_concurrent() {
        true => CONCURRENT.set(Some(Observed::begin())),
        false => push_frame(facts, automatic, prepared.is_late),
    }
    if let Some(deferred) = &mut prepared.deferred {
        deferred.parsed_at(parsed_at);
        deferred.begin(|| CONCURRENT.with_borrow(|observed| observed.as_ref()?.relations.first().copied()));
    }
    let moved = facts.detached.or(facts.attached);
    let was_strict = moved.and_then(|table| Some((table, write_sets::of(table)?)));
    let (tree, began) = (statement.tree(), Instant::now());
    Ok(Some(move || {
        // SAFETY: the hook's caller keeps the tree until the hook returns.
        unsafe { after(prepared, tree, &converted, began.elapsed()) }?;
        was_strict.inspect(|(table, former)| strict_checks::warn_if_left(*table, former));
        Ok(())
    }))
}

/// Logs a statement that has run for this long.
///
/// # Safety
/// `tree` is its parse tree.
unsafe fn after(
    prepared: Prepared,
    tree: *mut pg_sys::Node,
    converted: &[String],
    took: Duration,
) -> SqlResult<()> {
    let frame = match prepared.is_concurrent() {
        true => Frame {
            observed: CONCURRENT.take().unwrap_or_default(),
            ..Frame::default()
        },
        false => FRAMES.with_borrow_mut(Vec::pop).unwrap_or_default(),
    };
    let Prepared {
        facts,
        mut entry,
        mut run,
        is_current,
        has_jobs,
        is_late,
        deferred,
        locked,
    } = prepared;
    session::next_command();
    if let Some(deferred) = &deferred {
        if !deferred.resume(&entry, frame.observed.relations.first().copied())? {
            return finish(frame.with_own(entry, None));
        }
        if !deferred.began_under_lock {
            privileged(|| prepare::check_requirements(&entry, &run, &facts, &[]))?;
        }
    }
    privileged(|| locked.freeze_the_rest())?;
    let is_slow = took >= SLOW_BUILD && !facts.scope.needs_freeze && frame.observed.relations.len() == 1;
    let finished = Finished {
        facts: &facts,
        observed: &frame.observed,
        converted,
        // SAFETY: the caller's promise.
        unreported: &unsafe { address::unreported(tree) },
        nested_columns: &frame
            .nested
            .iter()
            .flat_map(|done| done.columns.clone())
            .collect::<Vec<_>>(),
        is_late,
        is_current,
        builds_concurrently: has_jobs && is_slow
            || deferred
                .as_ref()
                .is_some_and(|it| matches!(it.kind, Kind::Build { .. })),
        has_jobs,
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

fn push_frame(facts: &Facts, automatic: bool, is_late: bool) {
    let frame = Frame {
        has_replicated_tables: automatic
            && facts.altered.iter().all(|table| membership::of(*table).is_some()),
        tables: facts.altered.iter().copied().chain(facts.scope.parent).collect(),
        needs_freeze: facts.scope.needs_freeze || is_late,
        observed: Observed::begin(),
        nested: Vec::new(),
    };
    let depth = FRAMES.with_borrow(Vec::len);
    FRAMES.with_borrow_mut(|frames| frames.push(frame));
    xact::on_abort(move || FRAMES.with_borrow_mut(|frames| frames.truncate(depth)));
}

/// Logs an entry that has no statement. Within an event trigger it follows the statement that has fired that.
pub(crate) fn log_without_rows(entry: Entry) -> SqlResult<()> {
    finish(Frame::default().with_own(entry, Some(Rows::default())))
}

/// Logs statements that have run, or leaves that to the statement that they ran in.
fn finish(mut all: Vec<Captured>) -> SqlResult<()> {
    FRAMES.with_borrow_mut(|frames| {
        if let Some(outer) = frames.last_mut() {
            all.iter_mut()
                .for_each(|done| done.is_early = !outer.observed.has_begun);
            outer.nested.append(&mut all);
        }
    });
    let (mut tables, mut updates) = (Vec::new(), Vec::new());
    for Captured { entry, rows, .. } in all {
        privileged(|| {
            append(entry)?;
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

/// Whether a user's session runs the statement, rather than an extension script or pg_ha itself.
pub(super) fn is_users() -> bool {
    !(server::runs_extension_script()
        || spi::is_running()
        || replay::is_running()
        || bgworker::is_own()
        || session::is_read_only()
        || !server::is_ordinary())
}

pub(super) fn is_automatic_for_session() -> bool {
    guc::replicate_ddl() && !uncaptured::is_in_force() && schema_mode::is_automatic() && !is_repack()
}

/// Refuses to prepare a transaction that has run DDL. Called as it is being prepared, so that the error rolls it back
/// as any failure of PREPARE TRANSACTION does.
pub(crate) fn before_prepare() {
    if lock::held().is_some() && is_users() {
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
    if is_local || statement.is_subcommand() || !is_users() {
        return Ok(None);
    }
    let sets = match EXPLICIT_SETS.with_borrow(Clone::clone) {
        Some(sets) => sets,
        None if is_automatic_for_session() => vec![DEFAULT_SET.to_owned()],
        None => {
            let is_own =
                class == Some(Class::Replicated) && !guc::replicate_ddl() && !uncaptured::is_in_force();
            // DROP INDEX CONCURRENTLY must be the first write of its transaction.
            let is_concurrent = statement
                .node::<pg_sys::DropStmt>()
                .is_some_and(|drop| drop.concurrent);
            // Roles are compared as requirements.
            if is_own && !is_concurrent && !tag.ends_with(" ROLE") && schema_mode::is_automatic() {
                trial::note_local_ddl()?;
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

/// Whether this is a session of pg_repack, whose tables and triggers serve the rewrite on this node alone.
fn is_repack() -> bool {
    server::setting("application_name").as_deref() == Some("pg_repack") && session::current_user().1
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

/// The state of the session that gives a statement its meaning.
pub(super) fn context(tag: &str, command: &str, sets: Vec<String>) -> Run {
    let mut settings = settings();
    let creates_storage = matches!(
        tag,
        "CREATE TABLE"
            | "CREATE TABLE AS"
            | "SELECT INTO"
            | "ALTER TABLE"
            | "CREATE INDEX"
            | "CREATE MATERIALIZED VIEW"
            | "CREATE SCHEMA"
    );
    // A server's own default may differ between nodes.
    if creates_storage && session::has_own_value(c"default_tablespace") {
        settings
            .extend(server::setting(DEFAULT_TABLESPACE).map(|name| (DEFAULT_TABLESPACE.to_owned(), name)));
    }
    Run {
        sets,
        settings,
        session_user: Some(session::session_user()),
        major_version: Some(super::versions::own()),
        written_search_path: server::setting("search_path").filter(|_| text::has_word(command, "current")),
        ..Run::default()
    }
}

fn settings() -> std::collections::BTreeMap<String, String> {
    let known = SETTINGS
        .iter()
        .filter_map(|name| Some(((*name).to_owned(), server::setting(name)?)));
    known
        .chain([(Run::SCHEMAS.to_owned(), session::resolved_search_path())])
        .collect()
}

/// An entry of the current user, without its place in the log.
pub(crate) fn entry(tag: &str, command: String, action: Action) -> SqlResult<Entry> {
    let (role, superuser) = session::current_user();
    Ok(Entry {
        id: None,
        attempt: None,
        times: session::start_times(),
        origin: lock::local_identity()?.node_name,
        role,
        superuser,
        tag: tag.to_owned(),
        command,
        action,
    })
}

/// Gives an entry its place in the log, stores it and sends it. Returns its id. Needs a superuser.
pub(crate) fn append(mut entry: Entry) -> SqlResult<i64> {
    let held = lock::held();
    let id = ddl_log::position().max(held.as_ref().map_or(0, |held| held.position)) + 1;
    if let Some(held) = held {
        (entry.id, entry.attempt) = (Some(id), Some(held.attempt.id));
        let classes = roles::record(id, &entry)?;
        if let Action::Run(run) = &mut entry.action {
            run.after = roles::dependencies(&classes);
            if held.groups > 0 {
                trial::remember(&entry);
            }
        }
    }
    ddl_log::append(Some(id), &entry, State::Applied)?;
    origin::log_message(ENTRY_MESSAGE, &entry.to_json()?, true);
    Ok(id)
}

/// Whether an entry may set this setting as it is, and this server has it. The search path is not among them.
pub(super) fn is_sent_setting(name: &str) -> bool {
    name == DEFAULT_TABLESPACE || SETTINGS.contains(&name) && server::setting(name).is_some()
}

impl Frame {
    /// The statement and those that it has run, in the order in which they must be replayed.
    fn with_own(self, entry: Entry, rows: Option<Rows>) -> Vec<Captured> {
        let own = rows.map(|rows| Captured {
            entry,
            rows,
            changed: self.changed_tables(),
            columns: self.observed.columns.clone(),
            is_early: false,
        });
        // An event trigger at the start may have prepared what the statement needs.
        let has_begun = self.observed.has_begun;
        let (early, late): (Vec<_>, Vec<_>) = self
            .nested
            .into_iter()
            .partition(|done| done.is_early && has_begun);
        early.into_iter().chain(own).chain(late).collect()
    }
}
