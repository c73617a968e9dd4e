//! The replay of another node's DDL, in the applier's transaction.

use std::cell::{Cell, OnceCell};

use pg_ha_replication::ddl::text;
use pgrx::PgSqlErrorCode as Code;
use pgrx::spi::quote_qualified_identifier;

use super::obstacles::{self, Obstacles};
use super::private;
use super::rerun::Rerun;
use super::{capture, effects, jobs, privileged, privileges, roles, rows, sets};
use crate::logical::catalog::ddl_locks::REPLAY;
use crate::logical::catalog::ddl_log::{self, Action, Entry, POSITION_MESSAGE, Run, State, TableName};
use crate::logical::catalog::residency;
use crate::logical::catalog::{ddl_jobs, schema_mode, write_sets};
use crate::node::events::{self, Severity};
use crate::pg::error::{Report, SqlResult};
use crate::pg::run_as::user_path;
use crate::pg::search_path::Path;
use crate::pg::session::SessionUser;
use crate::pg::subxact;
use crate::pg::{
    bgworker, encoding, index_build, origin, raised, relation, server, session, spi, storage, xact,
};

/// How long an applier waits for the table of a new index. Autovacuum gives way after `deadlock_timeout`.
const INDEX_LOCK_TIMEOUT: &str = "1500ms";

/// Unless it is a job, an index of a smaller table is built at once, which blocks its writers for a moment.
const CONCURRENT_BUILD_MIN_BYTES: i64 = 4 << 20;

thread_local! {
    static RUNNING: Cell<bool> = const { Cell::new(false) };
    /// Whether the transaction took over its freeze when it replayed its first entry.
    static HAS_FREEZE: Cell<bool> = const { Cell::new(false) };
}

/// Whether a statement is being replayed.
pub(super) fn is_running() -> bool {
    RUNNING.get()
}

/// Applies an entry unless this node has it. `subscribed`: its statement is meant for this node. Returns its new state.
pub(crate) fn replay(entry: &Entry, subscribed: bool) -> SqlResult<Option<State>> {
    if !ddl_log::exists() && !subscribed {
        return Ok(None);
    }
    if !ddl_log::exists() {
        return Err(Report::new(
            Code::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "this version of the extension cannot apply DDL",
        )
        .hint("Run ALTER EXTENSION pg_ha UPDATE."));
    }
    let entry = &*super::versions::translate(entry);
    rows::await_rows(None);
    let is_first = REPLAY.lock(false);
    privileged(|| {
        let automatic = schema_mode::is_automatic();
        let position = ddl_log::position();
        let id = match entry.id {
            Some(id) if automatic && id <= position => return require_same(id, entry).map(|()| None),
            Some(id) if automatic && id > position + 1 => return Err(gap(position, id)),
            Some(id) if automatic || entry.run().is_none() && joins_cluster(entry)? => Some(id),
            // In mode manual each node counts by itself.
            _ => (!automatic).then_some(position + 1),
        };
        if is_first {
            HAS_FREEZE.set(entry.attempt.as_deref().is_some_and(super::freezer::begin_replay));
        }
        // A build that was interrupted, or has not begun yet.
        if let Some((id, unfinished)) = ddl_log::building()? {
            drop_unfinished(&unfinished)?;
            running(|| {
                unfinished
                    .run()
                    .map_or(Ok(()), |run| run_as_on_origin(&unfinished, run))
            })?;
            ddl_log::set_applied(id)?;
        }
        let state = match &entry.action {
            Action::Run(run) if automatic && let Some((change, id)) = run.consistency.as_ref().zip(id) => {
                write_sets::apply(change, id).map(|()| State::Applied)?
            }
            Action::Run(run)
                if automatic
                    && run.sets.is_empty()
                    && let Some(change) = &run.residency =>
            {
                private::apply(change).map(|()| State::Applied)?
            }
            Action::Run(_) if !subscribed => State::Skipped,
            Action::Run(run) => run_statement(entry, run, automatic)?,
            _ if id != entry.id || !automatic && !joins_cluster(entry)? => State::Skipped,
            action => perform(action).map(|()| State::Applied)?,
        };
        ddl_log::append(id, entry, state)?;
        if let Some(id) = id.filter(|id| entry.id == Some(*id)) {
            roles::record(id, entry)?;
        }
        session::next_command();
        Ok(Some(state))
    })
}

/// Whether the entry switches this node to mode automatic. A node that merely subscribes to the cluster is not named.
fn joins_cluster(entry: &Entry) -> SqlResult<bool> {
    let Action::SetMode {
        automatic: true,
        groups,
    } = &entry.action
    else {
        return Ok(false);
    };
    Ok(groups.contains(&super::lock::local_identity()?.group_name))
}

/// Does what an entry without a statement says, on its origin and on the other nodes.
pub(crate) fn perform(action: &Action) -> SqlResult<()> {
    match action {
        Action::SetMode { automatic, .. } => {
            if *automatic {
                sets::add_all_tables()?;
            }
            schema_mode::set(*automatic)?;
        }
        Action::Suspend { node } => ddl_log::set_suspended_by(node.as_deref())?,
        Action::Run(_) => {}
    }
    Ok(())
}

fn require_same(id: i64, entry: &Entry) -> SqlResult<()> {
    match ddl_log::by_id(id)? {
        Some(known) if known.attempt != entry.attempt => Err(Report::new(
            Code::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "the DDL histories of the nodes have diverged",
        )
        .detail(format!(
            "Here DDL {id} is {} of node \"{}\".",
            known.tag, known.origin
        ))
        .hint("Compare ha.ddl_history and ha.schema_diff(). Part one of the nodes, and join it again.")),
        _ => Ok(()),
    }
}

fn gap(position: i64, id: i64) -> Report {
    Report::new(
        Code::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("DDL {} has not arrived", position + 1),
    )
    .detail(format!("DDL {id} depends on it."))
    .hint("Check the other subscriptions. If its origin is lost, fetch it with ha.ddl_catch_up().")
}

fn find_table((schema, name): &TableName) -> SqlResult<pgrx::pg_sys::Oid> {
    session::find_relation(schema, name).ok_or_else(|| {
        Report::new(
            Code::ERRCODE_UNDEFINED_TABLE,
            format!("table \"{schema}.{name}\" does not exist"),
        )
    })
}

fn run_statement(entry: &Entry, run: &Run, automatic: bool) -> SqlResult<State> {
    let role = require_role(entry)?;
    if run.has_password && run.with_verifier.is_none() {
        let message = format!(
            "{} of node \"{}\" was skipped: the log holds no passwords",
            entry.tag, entry.origin
        );
        return Ok(warn(entry, message, State::Skipped));
    }
    if run.new_role.as_deref().and_then(session::find_role).is_some() {
        return Ok(State::Skipped);
    }
    if let Some(index) = run
        .concurrent_index
        .as_ref()
        .filter(|_| origin::of_changes().is_some())
    {
        let size = spi::read_one(
            "SELECT pg_relation_size($1)",
            &[find_table(&index.table)?.into()],
            |row| row.get(1),
        )?;
        if run.is_job || size >= Some(CONCURRENT_BUILD_MIN_BYTES) {
            return Ok(State::Building);
        }
    }
    if running(|| replay_as_job(entry, run, role, automatic))? {
        return Ok(State::Applied);
    }
    let run = &without_unusable_results(run, automatic && (HAS_FREEZE.get() || !run.needs_freeze))?;
    running(|| {
        if let Some(table) = &run.made_unlogged {
            rows::stop_sending(find_table(table)?)?;
        }
        for table in &run.results.emptied {
            storage::empty(find_table(table)?);
        }
        match (&run.results.view, &run.local_view) {
            (Some(view), _) => prepare_view(entry, run, view)?,
            (_, Some(view)) => fill_local_view(entry, run, view)?,
            _ => run_as_on_origin(entry, run)?,
        }
        bgworker::with_latest_snapshot(|| finish_statement(run, role, automatic))
    })?;
    if automatic && run.needs_freeze && !HAS_FREEZE.get() {
        let message = format!(
            "{} of node \"{}\" was applied after its freeze had ended; rows that were written meanwhile may differ \
             between the nodes",
            entry.tag, entry.origin
        );
        return Ok(warn(entry, message, State::Unfrozen));
    }
    Ok(State::Applied)
}

/// Does what an entry asks of jobs. Returns false if its statement must still run.
fn replay_as_job(entry: &Entry, run: &Run, role: pgrx::pg_sys::Oid, automatic: bool) -> SqlResult<bool> {
    let owned = |index: &Option<ddl_log::ConcurrentIndex>| {
        let index = index.as_ref().and_then(jobs::find);
        index.filter(|index| {
            ddl_jobs::are_supported() && session::as_role(role, true, || privileges::may_change(*index))
        })
    };
    if let Some((index, id)) = owned(&run.dropped_index).zip(entry.id.filter(|_| automatic)) {
        return jobs::drop_later(index, id, entry).map(|()| true);
    }
    match owned(&run.validated_index)
        .map(ddl_jobs::of_index)
        .transpose()?
        .flatten()
    {
        Some(job) => jobs::complete(&job).map(|()| true),
        None => jobs::complete_for(entry).map(|()| false),
    }
}

/// The schemas that the origin has searched.
fn path_of(entry: &Entry) -> Path {
    let schemas = entry.run().and_then(|run| run.settings.get(Run::SCHEMAS));
    Path::of(schemas.map_or("", String::as_str))
}

/// The origin's settings, as far as this server has them.
fn settings_of<'a>(entry: &'a Entry, path: &'a Path) -> Vec<(&'a str, &'a str)> {
    let sent = entry.run().into_iter().flat_map(|run| &run.settings);
    sent.filter(|(name, _)| capture::is_sent_setting(name))
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .chain([path.setting()])
        .collect()
}

/// The origin's session user, and whether it is a superuser. A login role may exist on the origin alone.
fn session_user_of(entry: &Entry) -> Option<(pgrx::pg_sys::Oid, bool)> {
    let login = entry.run().and_then(|run| run.session_user.as_ref());
    login
        .into_iter()
        .chain([&entry.role])
        .find_map(|name| session::find_role(name))
}

/// A node that is not frozen may have rows of its own: it is outside the cluster, or its freeze has ended early. Where
/// the rows that follow replace its rows by their key, it keeps its tables and evaluates the statement by itself.
fn without_unusable_results(run: &Run, is_frozen: bool) -> SqlResult<Run> {
    let is_frozen = is_frozen && private::first_emptied(run).is_none();
    let mut run = run.clone();
    let mut keeps_rows = !is_frozen && !run.results.emptied.is_empty() && !run.results.skips_conversions;
    for table in run.results.emptied.iter().filter(|_| !is_frozen) {
        keeps_rows &= relation::by_oid(find_table(table)?)?.is_some_and(|table| table.has_primary_key);
    }
    if keeps_rows {
        run.results = Default::default();
    }
    if let Some(table) = private::first_emptied(&run) {
        return Err(super::refusal(
            &format!(
                "a statement that replaces the rows of table \"{}\"",
                relation::label(table)
            ),
            "It has private rows in this group, but not on the statement's origin.",
            "Give it one rule with ha.table_set_residency().",
        ));
    }
    run.is_validated &= is_frozen && !private::meets_own_rows(&run);
    Ok(run)
}

/// Creates or empties a materialized view whose rows follow.
fn prepare_view(entry: &Entry, run: &Run, name: &TableName) -> SqlResult<()> {
    if entry.tag != "REFRESH MATERIALIZED VIEW" {
        run_as_on_origin(entry, run)?;
    } else if text::has_word(&entry.command, "concurrently") {
        storage::delete_all(find_table(name)?);
    } else {
        storage::empty(find_table(name)?);
    }
    let view = find_table(name)?;
    storage::set_populated(view);
    rows::await_rows(Some(view));
    Ok(())
}

/// Runs the query of a local materialized view on this group's rows. They were not frozen, so it may fail; the view then
/// stays as it was.
fn fill_local_view(entry: &Entry, run: &Run, name: &TableName) -> SqlResult<()> {
    const TAG: &str = "REFRESH MATERIALIZED VIEW";
    let (mut refresh, name) = (entry.clone(), quote_qualified_identifier(&name.0, &name.1));
    if entry.tag != TAG {
        run_as_on_origin(entry, run)?;
        (refresh.tag, refresh.command) = (TAG.to_owned(), format!("{TAG} {name}"));
    }
    match subxact::run(|| run_as_on_origin(&refresh, run))
        .map_err(Report::from)
        .flatten()
    {
        Err(error) if error.code() != Code::ERRCODE_QUERY_CANCELED => {
            let message = format!("could not refresh local materialized view {name}");
            error.log_as(&format!("pg_ha {message}"));
            warn(entry, format!("{message}; see the server log"), State::Applied);
            Ok(())
        }
        outcome => outcome,
    }
}

/// Applies a message with rows of the materialized view of the last entry.
pub(crate) fn receive_rows(message: &[u8]) {
    running(|| bgworker::with_latest_snapshot(|| rows::receive(message)));
}

fn running<R>(work: impl FnOnce() -> R) -> R {
    struct Running;
    impl Drop for Running {
        fn drop(&mut self) {
            RUNNING.set(false);
        }
    }
    RUNNING.set(true);
    let _running = Running;
    work()
}

/// Runs an entry's statement. If it fails, and this node has obstacles of its own, it runs again without them.
fn run_as_on_origin(entry: &Entry, run: &Run) -> SqlResult<()> {
    let rerun = Rerun {
        command: run.with_verifier.as_ref().unwrap_or(&entry.command),
        run,
        role: require_role(entry)?,
        // REFRESH restricts the owner's code by itself, and CONCURRENTLY needs a temporary table.
        restricted: !entry.superuser && entry.tag != "REFRESH MATERIALIZED VIEW",
    };
    let execute = || in_session_of(entry, run, || rerun.execute());
    let obstacles = match obstacles::may_exist()? {
        true => Obstacles::find(&in_session_of(entry, run, || rerun.subjects())?)?,
        false => Obstacles::default(),
    };
    let removed = obstacles.overcome(execute)?;
    if !removed.is_empty() {
        let message = format!(
            "{}, so that {} of node \"{}\" could run",
            removed.join(", "),
            entry.tag,
            entry.origin
        );
        warn(entry, message, State::Applied);
    }
    Ok(())
}

/// Runs `work` with the session user and the settings of an entry, and at its time.
pub(super) fn in_session_of<R>(entry: &Entry, run: &Run, work: impl FnOnce() -> R) -> R {
    let path = path_of(entry);
    let mut settings = settings_of(entry, &path);
    // The origin has checked the body, perhaps against temporary tables.
    let is_function = matches!(entry.tag.as_str(), "CREATE FUNCTION" | "CREATE PROCEDURE");
    settings.push(("check_function_bodies", if is_function { "off" } else { "on" }));
    settings.extend([
        ("max_parallel_maintenance_workers", "0"),
        ("session_replication_role", "replica"),
    ]);
    let custom: Vec<_> = run
        .custom_settings
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()))
        .collect();
    let work = || user_path::disabled_for(work);
    let work = || session::with_user_settings(&custom, || session::with_start_times(entry.times, work));
    session::with_any_settings(&settings, || match session_user_of(entry) {
        Some(user) => session::with_session_user(user, work),
        None => work(),
    })
}

pub(super) fn record_late_columns(run: &Run) -> SqlResult<()> {
    for (table, column, value) in &run.late_columns {
        ddl_log::record_late_column(find_table(table)?, column, value.as_deref())?;
    }
    Ok(())
}

fn finish_statement(run: &Run, role: pgrx::pg_sys::Oid, automatic: bool) -> SqlResult<()> {
    for (table, column, value) in &run.missing_values {
        let table = find_table(table)?;
        // As the role, since reading the value runs the checks of the domains within its type.
        server::with_canonical(|| {
            session::as_owner(role, || session::set_missing_value(table, column, value))
        });
    }
    if let Some(rule) = run
        .residency
        .as_ref()
        .filter(|_| automatic && residency::is_supported())
    {
        rule.store()?;
    }
    record_late_columns(run)?;
    for table in &run.empty_tables {
        effects::require_empty(find_table(table)?)?;
    }
    for ((schema, name), is_new) in run.tables.iter().filter(|_| automatic) {
        if let Some(table) = session::find_relation(schema, name) {
            sets::assign(table, *is_new)?;
        }
    }
    Ok(())
}

/// The role that ran the statement. It must not have more rights here than it had there.
fn require_role(entry: &Entry) -> SqlResult<pgrx::pg_sys::Oid> {
    let name = &entry.role;
    let hint = "Give the role the same attributes on all nodes, after SET ha.replicate_ddl = off.";
    match session::find_role(name) {
        Some((role, superuser)) if entry.superuser || !superuser => Ok(role),
        Some(_) => Err(Report::new(
            Code::ERRCODE_INSUFFICIENT_PRIVILEGE,
            format!("role \"{name}\" is a superuser here, but not on the origin"),
        )
        .hint(hint)),
        None => Err(Report::new(
            Code::ERRCODE_UNDEFINED_OBJECT,
            format!("role \"{name}\" does not exist"),
        )
        .hint("Create the role on this node, after SET ha.replicate_ddl = off.")),
    }
}

fn warn(entry: &Entry, message: String, state: State) -> State {
    let details = serde_json::json!({ "ddl_id": entry.id, "origin_node": entry.origin });
    xact::after_commit(move || {
        pgrx::warning!("{message}");
        events::record("ddl", Severity::Warning, &message, details);
    });
    state
}

/// Tells this node's subscribers that what it writes after this transaction needs the DDL that is applied so far.
pub(crate) fn announce_position() {
    if schema_mode::is_automatic() {
        let position = ddl_log::position().to_string();
        origin::as_local(|| origin::log_message(POSITION_MESSAGE, &position, false));
    }
}

/// An interrupted build leaves an invalid index behind.
fn drop_unfinished(entry: &Entry) -> Result<(), spi::Error> {
    let Some(index) = entry.run().and_then(|run| run.concurrent_index.as_ref()) else {
        return Ok(());
    };
    if !jobs::find(index).is_some_and(index_build::is_invalid) {
        return Ok(());
    }
    spi::run_script(&format!(
        "DROP INDEX {}",
        quote_qualified_identifier(&index.table.0, &index.name)
    ))
}

/// Runs `work`, which commits, under settings. A nest level would end with the first commit.
fn with_lasting_settings<R>(settings: &[(&str, &str)], work: &dyn Fn() -> R) -> R {
    let Some(((name, value), others)) = settings.split_first() else {
        return work();
    };
    let [name, value] = [name, value].map(|text| encoding::c_string(text).unwrap_or_default());
    bgworker::with_setting(&name, &value, || with_lasting_settings(others, work))
}

/// Creates the index of an entry in state [`State::Building`], and leaves its build to a job. A catalog without jobs has it
/// built here. Returns false if the table is locked. Between transactions.
pub(crate) fn begin_index() -> SqlResult<bool> {
    let pending = || {
        bgworker::read(|| {
            if ddl_log::exists() {
                ddl_log::building()
            } else {
                Ok(None)
            }
        })
    };
    if pending()?.is_none() {
        return Ok(true);
    }
    // Without a snapshot, for which another applier's build would wait.
    while !bgworker::in_transaction(|| {
        REPLAY.try_lock() && {
            REPLAY.lock(true);
            true
        }
    })? {
        crate::pg::latch::wait(super::waits::BLOCKER_CHECK_INTERVAL);
    }
    let outcome = pending()?.map_or(Ok(()), |(id, entry)| {
        // The statement's later transactions begin as its role, and an abort returns to that role.
        raised::as_superuser(|| create_index(id, &entry))
            .map_err(|error| error.prefixed(&format!("could not build the index of DDL {id}")))
    });
    // An abort has released it.
    if REPLAY.is_locked_here() {
        REPLAY.unlock(true);
    }
    match outcome {
        Err(error) if error.code() == Code::ERRCODE_LOCK_NOT_AVAILABLE => Ok(false),
        outcome => outcome.map(|()| true),
    }
}

fn create_index(id: i64, entry: &Entry) -> SqlResult<()> {
    let (role, has_jobs) =
        bgworker::read(|| SqlResult::Ok((require_role(entry)?, ddl_jobs::are_supported())))?;
    let statement = encoding::c_string(&text::with_concurrently(&entry.command)).unwrap_or_default();
    let path = path_of(entry);
    let mut settings = settings_of(entry, &path);
    // As the role, since even parsing a constant can run its code.
    let run = |at_start: &dyn Fn()| {
        // The switch needs a transaction, and lasts through the statement's commits.
        let session_user = OnceCell::new();
        let at_start = || {
            session_user.get_or_init(|| {
                session_user_of(entry).map(|(user, is_super)| SessionUser::switch(user, is_super))
            });
            at_start();
        };
        user_path::disabled_for(|| {
            session::as_role(role, !entry.superuser, || {
                session::run_at_top_level(&statement, &at_start)
            });
        });
    };
    if !has_jobs {
        bgworker::read(|| drop_unfinished(entry))?;
        with_lasting_settings(&settings, &|| bgworker::catch(|| run(&|| ())))?;
        return bgworker::read(|| ddl_log::set_applied(id));
    }
    let (index, stored) = (
        entry.run().and_then(|run| run.concurrent_index.clone()),
        entry.to_json()?,
    );
    let add_job = move || {
        privileged(|| {
            session::next_command();
            if let Some(index) = index
                .as_ref()
                .and_then(jobs::find)
                .filter(|index| index_build::is_invalid(*index))
            {
                ddl_jobs::add(index, false, id, &stored)?;
            }
            Ok(ddl_log::set_applied(id)?)
        })
    };
    settings.push(("lock_timeout", INDEX_LOCK_TIMEOUT));
    with_lasting_settings(&settings, &|| {
        bgworker::read(|| drop_unfinished(entry))?;
        index_build::create_entry(run, add_job.clone())
    })
}
