//! The capture of DDL in the session that runs it: the feature of the utility hook.
//!
//! It sees each statement by itself, also within DO blocks, functions and strings of several statements. The entry is a
//! transactional message, so it keeps its place among the rows and disappears with a savepoint that is rolled back.
#![allow(unsafe_code)]

use std::cell::RefCell;

use pg_ha_replication::ddl::tags::{self, Class};
use pg_ha_replication::ddl::text;
use pgrx::pg_sys::{self, Oid};

use super::effects::{self, Created};
use super::statement::{self, Facts};
use super::{ON_EACH_NODE, expressions, freeze, lock, privileged, refusal, replay, sets};
use crate::guc;
use crate::logical::catalog::ddl_log::{self, Action, DEFAULT_SET, ENTRY_MESSAGE, Entry, Run, State};
use crate::logical::catalog::{membership, schema_mode};
use crate::pg::error::{Report, SqlResult, or_raise};
use crate::pg::utility::{AfterStep, Statement};
use crate::pg::{bgworker, origin, relation, server, session, spi, xact};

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
];

/// A captured statement that is running.
#[derive(Default)]
struct Frame {
    /// The tables whose replication set is checked after it.
    tables: Vec<Oid>,
    /// It runs on all nodes, and the rows of those tables are replicated already.
    has_replicated_tables: bool,
    created: Created,
    /// The statements that event triggers ran within it. They are logged after it.
    nested: Vec<Captured>,
}

thread_local! {
    static FRAMES: RefCell<Vec<Frame>> = const { RefCell::new(Vec::new()) };
    /// The relations that were created since CREATE INDEX CONCURRENTLY began. A frame would outlast its errors, which
    /// happen in later transactions.
    static CONCURRENT: RefCell<Option<Created>> = const { RefCell::new(None) };
    /// The replication sets of the running `ha.replicate_ddl()`.
    static EXPLICIT_SETS: RefCell<Option<Vec<String>>> = const { RefCell::new(None) };
}

/// A statement that has run.
struct Captured {
    entry: Entry,
    /// The tables whose replication set may change, and whether each needs its first one.
    tables: Vec<(Oid, bool)>,
    /// Statements that send rows after the entry.
    updates: Vec<String>,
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
            .map(|frame| frame.created.relations.clone())
            .unwrap_or_default()
    })
}

/// Whether a captured statement is running that names this table or may create a partition of it.
pub(super) fn is_altering(table: Oid) -> bool {
    FRAMES.with_borrow(|frames| frames.iter().any(|frame| frame.tables.contains(&table)))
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

/// The server has created an object or a column, or has altered a role.
pub(crate) fn object_changed(class: Oid, object: Oid, column: i32) {
    let note = |created: &mut Created| match (class, column) {
        (pg_sys::RelationRelationId, 0) => created.relations.push(object),
        (pg_sys::RelationRelationId, _) => created.columns.push((object, column)),
        (pg_sys::AuthIdRelationId, _) => created.role = Some(object),
        _ => {}
    };
    if FRAMES
        .with_borrow_mut(|frames| frames.last_mut().map(|frame| note(&mut frame.created)))
        .is_none()
    {
        CONCURRENT.with_borrow_mut(|created| created.as_mut().filter(|it| it.relations.is_empty()).map(note));
    }
}

/// The feature of the utility hook.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    or_raise(before(statement)).map(|after| AfterStep::new(move || or_raise(after())))
}

fn before(statement: &mut Statement) -> SqlResult<Option<impl FnOnce() -> SqlResult<()> + use<>>> {
    let Some((tag, sets)) = select(statement)? else {
        return Ok(None);
    };
    // SAFETY: the statement is about to run.
    let examine = |statement: &Statement| unsafe { statement::examine(statement.tree()) };
    let mut command = statement.text();
    if examine(statement)?.is_local || is_local_by_text(tag, &command)? {
        return Ok(None);
    }
    let automatic = schema_mode::is_automatic();
    // Elsewhere the server rejects CONCURRENTLY.
    let commits = statement.may_commit();
    let mut across_commits = None;
    if automatic && commits && examine(statement)?.builds_concurrently {
        across_commits = Some(lock::acquire_across_commits()?);
    } else if automatic {
        lock::acquire(None)?;
    }
    // The lock may have waited for DDL of other nodes.
    let mut facts = examine(statement)?;
    let mut run = Run {
        sets,
        settings: settings(),
        ..Run::default()
    };
    if facts.concurrently && commits {
        command = text::without_concurrently(&command);
    }
    if facts.concurrently && commits && across_commits.is_none() {
        // It needs the freeze, which ends with its first commit.
        statement.make_writable();
        // SAFETY: our own copy.
        unsafe { statement::clear_concurrently(statement.tree()) };
    }
    let mut is_late = false;
    if automatic && across_commits.is_none() && (commits || !facts.concurrently) {
        run.needs_freeze = privileged(|| {
            facts.scope.complete()?;
            let targets = facts.scope.targets(statement::is_new)?;
            // Late rows can be given the new columns, but a freeze keeps them from existing.
            is_late = facts.only_adds_columns && freeze::misses_a_group(&targets);
            facts.scope.needs_freeze &= !is_late;
            freeze::freeze(&targets, facts.scope.needs_freeze)?;
            Ok(facts.scope.needs_freeze && !targets.is_empty())
        })?;
    }
    let mut converted = Vec::new();
    if let (Some(alter), Some(table)) = (statement.node::<pg_sys::AlterTableStmt>(), facts.table) {
        // SAFETY: the statement is about to run.
        let columns = unsafe { expressions::mutable_conversions(alter, table) };
        converted.extend(columns.into_iter().map(|column| (table, column)));
    }
    let entry = entry(tag, command, Action::Run(Box::default()))?;
    let has_replicated_tables =
        automatic && facts.altered.iter().all(|table| membership::of(*table).is_some());
    let depth = FRAMES.with_borrow(Vec::len);
    if across_commits.is_some() {
        CONCURRENT.set(Some(Created::default()));
    } else {
        FRAMES.with_borrow_mut(|frames| {
            frames.push(Frame {
                has_replicated_tables,
                tables: facts.altered.iter().copied().chain(facts.scope.parent).collect(),
                ..Frame::default()
            })
        });
        xact::on_abort(move || FRAMES.with_borrow_mut(|frames| frames.truncate(depth)));
    }
    Ok(Some(move || {
        let frame = match across_commits {
            Some(held) => {
                lock::resume(held);
                Frame {
                    created: CONCURRENT.take().unwrap_or_default(),
                    ..Frame::default()
                }
            }
            None => FRAMES.with_borrow_mut(Vec::pop).unwrap_or_default(),
        };
        session::next_command();
        let own = privileged(|| {
            if is_late {
                effects::late_columns(&frame.created, &mut run)?;
                replay::record_late_columns(&run)?;
            }
            complete(entry, run, &facts, &frame.created, &converted)
        })?;
        let mut all = own.into_iter().chain(frame.nested);
        if depth == 0 {
            return all.try_for_each(log);
        }
        FRAMES.with_borrow_mut(|frames| frames.last_mut().map(|outer| outer.nested.extend(all)));
        Ok(())
    }))
}

/// The tag and the replication sets of a statement that is to be replicated.
fn select(statement: &Statement) -> SqlResult<Option<(&'static str, Vec<String>)>> {
    if let Some(control) = statement.node::<pg_sys::TransactionStmt>() {
        if control.kind == pg_sys::TransactionStmtKind::TRANS_STMT_PREPARE && lock::held().is_some() {
            let detail = "The DDL lock and the freeze end with this session.";
            return Err(refusal(
                "a prepared transaction that contains DDL",
                detail,
                "Use COMMIT.",
            ));
        }
        return Ok(None);
    }
    let tag = statement.tag();
    let class = tags::class(tag);
    if class == Some(Class::Local) && tag != "EXPLAIN"
        || statement.is_subcommand()
        || server::runs_extension_script()
        || spi::is_running()
        || replay::is_running()
        || bgworker::is_own()
        || session::is_read_only()
        || !server::is_ordinary()
    {
        return Ok(None);
    }
    let sets = match EXPLICIT_SETS.with_borrow(Clone::clone) {
        Some(sets) => sets,
        None if guc::replicate_ddl() && schema_mode::is_automatic() && !is_repack() => {
            vec![DEFAULT_SET.to_owned()]
        }
        None => return Ok(None),
    };
    match class {
        Some(Class::Replicated) => Ok(Some((tag, sets))),
        // SAFETY: the statement is about to run.
        Some(Class::Local) if !unsafe { super::unsupported::explains_creation(statement.tree()) } => Ok(None),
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
    if text::names_temporary_schema(command) && !matches!(object, "TABLE AS" | "INTO") {
        return match tag {
            "CREATE TABLE" | "ALTER TABLE" => Err(refusal(
                &format!("{tag} that uses a temporary object"),
                "Other nodes do not have that object.",
                "Create the object in an ordinary schema, and drop it afterwards.",
            )),
            _ => Ok(true),
        };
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
    let names_roles = matches!(
        object,
        "GRANT" | "REVOKE" | "ROLE" | "OWNED" | "SCHEMA" | "DEFAULT PRIVILEGES" | "USER MAPPING"
    );
    if (names_roles || text::has_word(command, "owner")) && text::has_word(command, "session_user") {
        let detail = "Other nodes run the statement in a session of another user.";
        return Err(refusal(
            "SESSION_USER as a role name",
            detail,
            "Name the role, or use CURRENT_USER.",
        ));
    }
    Ok(false)
}

fn settings() -> std::collections::BTreeMap<String, String> {
    let known = SETTINGS
        .iter()
        .filter_map(|name| Some(((*name).to_owned(), server::setting(name)?)));
    known
        .chain([("search_path".to_owned(), session::resolved_search_path())])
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

/// Adds what the statement has done to its entry. None if other nodes have nothing to do.
fn complete(
    mut entry: Entry,
    mut run: Run,
    facts: &Facts,
    created: &Created,
    converted: &[(Oid, String)],
) -> SqlResult<Option<Captured>> {
    // Event triggers and extension scripts may create temporary tables within any statement.
    let (temporary, relations): (Vec<_>, Vec<_>) = created
        .existing_relations()?
        .into_iter()
        .partition(|relation| relation.persistence == 't');
    let creates_relation = matches!(
        entry.tag.as_str(),
        "CREATE TABLE"
            | "CREATE VIEW"
            | "CREATE MATERIALIZED VIEW"
            | "CREATE SEQUENCE"
            | "CREATE FOREIGN TABLE"
            | "CREATE TYPE"
    );
    // A view of a temporary table is temporary, and so is what a search path puts into pg_temp.
    if creates_relation && relations.is_empty() && !temporary.is_empty() {
        return Ok(None);
    }
    let mut updates = effects::filled_columns(created, converted, &mut run)?;
    match (entry.tag.as_str(), relations.first()) {
        ("CREATE TABLE AS" | "SELECT INTO" | "CREATE INDEX", None) => return Ok(None),
        ("CREATE TABLE AS" | "SELECT INTO", Some(table)) => {
            entry.command = effects::definition(table)?;
            if table.persistence == 'p' && server::holds_rows(table.oid) {
                if !schema_mode::is_automatic() {
                    let detail = "In schema mode manual the new table is in no replication set, so its rows are not sent.";
                    return Err(refusal(
                        &entry.tag,
                        detail,
                        "Create the table, add it to a set, and then fill it.",
                    ));
                }
                updates.push(effects::reinsert(table));
            }
        }
        ("CREATE INDEX", Some(index)) if facts.builds_concurrently => {
            run.concurrent_index = effects::concurrent_index(index)?;
            // A failed build leaves an index on this node only, so other nodes could choose another name.
            entry.command = text::name_index(&entry.command, &pgrx::spi::quote_identifier(&index.name));
        }
        ("DROP INDEX", _) => entry.command = text::drop_index_if_exists(&entry.command),
        ("CREATE ROLE" | "ALTER ROLE", _) => {
            entry.command = effects::hide_password(&entry.command, &entry.tag, created.role, &mut run)?;
        }
        _ => {}
    }
    if let Some(extension) = &facts.unpinned_extension {
        entry.command = effects::pin_version(&entry.command, &entry.tag, extension)?;
    }
    if let Some(table) = facts
        .made_logged
        .map(relation::by_oid)
        .transpose()?
        .flatten()
        .filter(|it| it.kind == 'r')
    {
        require_empty(table.oid)?;
        run.empty_tables.push(effects::name_of(&table));
    }
    let new = relations
        .iter()
        .filter(|relation| matches!(relation.kind, 'r' | 'p'));
    let new = new
        .map(|table| table.oid)
        .chain(facts.detached)
        .chain(facts.made_logged);
    let mut tables: Vec<(Oid, bool)> = new.map(|table| (table, true)).collect();
    tables.extend(facts.altered.iter().map(|table| (*table, false)));
    let named = tables
        .iter()
        .filter_map(|(table, is_new)| Some((server::relation_name(*table)?, *is_new)));
    run.tables = named.collect();
    entry.action = Action::Run(Box::new(run));
    Ok(Some(Captured {
        entry,
        tables,
        updates,
    }))
}

/// Fails if a table that was unlogged has rows, which no other node has.
pub(super) fn require_empty(table: Oid) -> SqlResult<()> {
    if !server::holds_rows(table) {
        return Ok(());
    }
    Err(refusal(
        &format!(
            "SET LOGGED of table \"{}\" because it has rows",
            relation::label(table)
        ),
        "Each node has its own rows in an unlogged table.",
        "Empty it on every node, or copy its rows into a new table.",
    ))
}

fn log(captured: Captured) -> SqlResult<()> {
    privileged(|| {
        append(captured.entry)?;
        match schema_mode::is_automatic() {
            true => captured
                .tables
                .iter()
                .try_for_each(|(table, is_new)| sets::assign(*table, *is_new)),
            false => Ok(()),
        }
    })?;
    // As the user, since constraints and index expressions run. Triggers must not see a change.
    let settings = [("session_replication_role", "replica"), ("row_security", "off")];
    for update in &captured.updates {
        session::with_any_settings(&settings, || {
            server::with_settings(&[(c"extra_float_digits", c"3"), (c"datestyle", c"ISO")], || {
                spi::execute(update, &[])
            })
        })
        .map_err(Report::from)?;
    }
    Ok(())
}

/// Gives an entry its place in the log, stores it and sends it. Returns its id. Needs a superuser.
pub(crate) fn append(mut entry: Entry) -> SqlResult<i64> {
    let held = lock::held();
    let id = ddl_log::position().max(held.as_ref().map_or(0, |held| held.position)) + 1;
    if let Some(held) = held {
        (entry.id, entry.attempt) = (Some(id), Some(held.attempt.id));
    }
    ddl_log::append(Some(id), &entry, State::Applied)?;
    origin::log_message(ENTRY_MESSAGE, &entry.to_json()?, true);
    Ok(id)
}

/// Whether an entry may set this setting, and this server has it.
pub(super) fn is_sent_setting(name: &str) -> bool {
    name == "search_path" || SETTINGS.contains(&name) && server::setting(name).is_some()
}
