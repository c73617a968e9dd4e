//! The replay of another node's DDL, in the applier's transaction.

use std::cell::Cell;
use std::time::Duration;

use pg_ha_replication::ddl::text;
use pgrx::PgSqlErrorCode as Code;
use pgrx::pg_sys::{Oid, RelationRelationId};

use super::environment::{in_session_of, require_role};
use super::obstacles::{self, Obstacles};
use super::rerun::Rerun;
use super::{freezer, index, jobs};
use crate::logical::catalog::ddl_locks::REPLAY;
use crate::logical::catalog::ddl_log::{self, Action, Entry, Run, State, TableName};
use crate::logical::catalog::{ddl_jobs, leftovers, residency, rewritten_rows, schema_mode, write_sets};
use crate::logical::ddl::bookkeeping::{self, find_table};
use crate::logical::ddl::{
    context, local_identity, private, privileged, privileges, refusal, roles, sets, versions,
};
use crate::node::events::{self, Severity};
use crate::pg::error::{Report, SqlResult};
use crate::pg::scope::Scope;
use crate::pg::{bgworker, origin, relation, server, session, spi, storage, subxact, xact};

/// Unless it is a job, an index of a smaller table is built at once, which blocks its writers for a moment.
const CONCURRENT_BUILD_MIN_BYTES: i64 = 4 << 20;

/// How long an applier runs the query of a local materialized view, before it leaves that to a job.
const REFRESH_TIME_LIMIT: Duration = Duration::from_secs(1);

/// What a transaction that replays entries knows of the earlier ones.
struct Replayed {
    /// It took over its freeze when it replayed its first entry. Valid while it holds [`REPLAY`].
    has_freeze: Cell<bool>,
    /// The materialized view that the next messages fill. They are ignored without one: their entry was not replayed.
    awaited_view: Cell<Option<Oid>>,
}

thread_local! {
    static REPLAYED: Replayed = const {
        Replayed {
            has_freeze: Cell::new(false),
            awaited_view: Cell::new(None),
        }
    };
}

fn await_rows(view: Option<Oid>) {
    if view.is_some() {
        xact::after_commit(|| await_rows(None));
        xact::on_abort(|| await_rows(None));
    }
    REPLAYED.with(|replayed| replayed.awaited_view.set(view));
}

/// Applies an entry unless this node has it. `subscribed`: its statement is meant for this node. Returns its new state.
pub(crate) fn replay(entry: &Entry, subscribed: bool) -> SqlResult<Option<State>> {
    let entry = &*versions::translate(entry);
    await_rows(None);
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
            let has_freeze = entry.attempt.as_deref().is_some_and(freezer::begin_replay);
            REPLAYED.with(|replayed| replayed.has_freeze.set(has_freeze));
        }
        // A build that was interrupted, or has not begun yet.
        if let Some((id, unfinished)) = ddl_log::building()? {
            index::drop_unfinished(&unfinished)?;
            context::replaying(|| {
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
            Action::Run(run) if let Some(change) = &run.conflict_rule => {
                if automatic && context::replaying(|| change.store())? {
                    State::Applied
                } else {
                    State::Skipped
                }
            }
            Action::Run(run)
                if automatic
                    && run.sets.is_empty()
                    && let Some(change) = &run.residency =>
            {
                private::apply(change)?;
                let reset = change.table().filter(|_| run.resets_residency);
                reset.map(residency::remove).transpose()?;
                State::Applied
            }
            Action::Run(_) if !subscribed => State::Skipped,
            Action::Run(run) => run_statement(entry, run, automatic)?,
            _ if id != entry.id || !automatic && !joins_cluster(entry)? => State::Skipped,
            action => bookkeeping::perform(action).map(|()| State::Applied)?,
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
    Ok(groups.contains(&local_identity()?.group_name))
}

fn require_same(id: i64, entry: &Entry) -> SqlResult<()> {
    match ddl_log::by_id(id)? {
        Some(known) if known.attempt != entry.attempt => Err(report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "the DDL histories of the nodes have diverged"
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
    report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "DDL {} has not arrived",
        position + 1
    )
    .detail(format!("DDL {id} depends on it."))
    .hint("Check the other subscriptions. If its origin is lost, fetch it with ha.ddl_catch_up().")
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
            report_removed(entry, &obstacles::free_names(entry, run, &[])?);
            return Ok(State::Building);
        }
    }
    if context::replaying(|| replay_as_job(entry, run, role, automatic))? {
        return Ok(State::Applied);
    }
    let has_freeze = REPLAYED.with(|replayed| replayed.has_freeze.get());
    let run = &without_unusable_results(entry, run, automatic && (has_freeze || !run.needs_freeze))?;
    context::replaying(|| {
        if let Some(table) = &run.made_unlogged {
            bookkeeping::stop_sending(find_table(table)?)?;
        }
        match (&run.results.view, &run.local_view) {
            (Some(view), _) => prepare_view(entry, run, view)?,
            (_, Some(view)) => fill_local_view(entry, run, view)?,
            _ => run_and_empty(entry, run)?,
        }
        bgworker::with_latest_snapshot(|| finish_statement(run, role, automatic))
    })?;
    if automatic && run.needs_freeze && !has_freeze {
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
fn replay_as_job(entry: &Entry, run: &Run, role: Oid, automatic: bool) -> SqlResult<bool> {
    let owned = |index: &Option<ddl_log::ConcurrentIndex>| {
        let index = index.as_ref().and_then(jobs::find);
        index.filter(|index| Scope::of_replay(role, true).run(|| privileges::may_change(*index)))
    };
    if let Some((index, id)) = owned(&run.dropped_index).zip(entry.id.filter(|_| automatic)) {
        return jobs::drop_later(index, id, entry).map(|()| true);
    }
    match owned(&run.validated_index)
        .map(ddl_jobs::of_index)
        .transpose()?
        .flatten()
    {
        // Otherwise it is a leftover of this group that has the same name.
        Some(job) if job.entry.is_some() && !job.is_drop => jobs::complete(&job).map(|()| true),
        _ => Ok(false),
    }
}

/// A node that is not frozen may have rows of its own: it is outside the cluster, or its freeze has ended early. Where
/// the rows that follow replace its rows by their key, it keeps its tables and evaluates the statement by itself.
fn without_unusable_results(entry: &Entry, run: &Run, is_frozen: bool) -> SqlResult<Run> {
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
        return Err(refusal(
            &format!(
                "a statement that replaces the rows of table \"{}\"",
                relation::label(table)
            ),
            "It has private rows in this group, but not on the statement's origin.",
            "Give it one rule with ha.table_set_residency().",
        ));
    }
    if private::meets_own_rows(&run) {
        // Not the origin but the trial has seen these rows.
        run.is_tried = is_frozen && private::has_passed_trial(entry)?;
        (run.is_validated, run.trusts_foreign_keys) = (run.is_tried, run.is_tried);
    }
    run.is_validated &= is_frozen;
    Ok(run)
}

/// Runs a statement, and empties the tables whose rows follow. They are emptied first, so that nothing is computed here. But
/// a change of type checks the foreign keys of rows that only this group has, and those need the referenced rows.
fn run_and_empty(entry: &Entry, run: &Run) -> SqlResult<()> {
    let empty = || {
        let mut tables = run.results.emptied.iter();
        tables.try_for_each(empty_table)
    };
    let run_on_empty = || empty().and_then(|()| run_as_on_origin(entry, run));
    if run.results.emptied.is_empty()
        || run.results.skips_conversions
        || !text::has_word(&entry.command, "type")
    {
        return run_on_empty();
    }
    match subxact::run(run_on_empty).map_err(Report::from).flatten() {
        Err(error) if error.code() == Code::ERRCODE_FOREIGN_KEY_VIOLATION => {
            let mut computing = run.clone();
            computing.results.fill_values.clear();
            run_as_on_origin(entry, &computing).and_then(|()| empty())
        }
        outcome => outcome,
    }
}

fn empty_table(name: &TableName) -> SqlResult<()> {
    let table = find_table(name)?;
    leftovers::while_rebuilding(|| storage::empty(table))
}

/// Creates or empties a materialized view whose rows follow.
fn prepare_view(entry: &Entry, run: &Run, name: &TableName) -> SqlResult<()> {
    if entry.tag != "REFRESH MATERIALIZED VIEW" {
        run_as_on_origin(entry, run)?;
    } else if text::has_word(&entry.command, "concurrently") {
        storage::delete_all(find_table(name)?);
    } else {
        empty_table(name)?;
    }
    let view = find_table(name)?;
    storage::set_populated(view);
    await_rows(Some(view));
    Ok(())
}

/// Creates or refreshes a local materialized view from this group's rows. A query that takes long becomes a job.
fn fill_local_view(entry: &Entry, run: &Run, name: &TableName) -> SqlResult<()> {
    if entry.tag != "REFRESH MATERIALIZED VIEW" {
        run_as_on_origin(entry, run)?;
    }
    let view = find_table(name)?;
    let Some(id) = entry.id.filter(|_| !context::is_trial()) else {
        return refresh_local_view(entry, run, view);
    };
    // The query may read a view that is yet to be refreshed.
    if ddl_jobs::next_refresh()?.is_none()
        && server::with_time_limit(REFRESH_TIME_LIMIT, || refresh_local_view(entry, run, view)).is_ok()
    {
        return Ok(());
    }
    Ok(ddl_jobs::add_refresh(view, id, &entry.to_json()?)?)
}

/// Runs the query of a local materialized view. Its rows were not frozen, so it may fail; the view then stays as it was.
/// Returns an error only if the query should run again.
pub(super) fn refresh_local_view(entry: &Entry, run: &Run, view: Oid) -> SqlResult<()> {
    const TAG: &str = "REFRESH MATERIALIZED VIEW";
    let name = residency::quoted(view);
    let is_populated = || {
        let sql = "SELECT FROM pg_class WHERE oid = $1 AND relispopulated";
        spi::read_one(sql, &[view.into()], |_| Ok(()))
    };
    let refresh = || {
        let is_concurrent = entry.tag == TAG && text::has_word(&entry.command, "concurrently");
        let how = if is_concurrent && is_populated()?.is_some() {
            " CONCURRENTLY"
        } else {
            ""
        };
        let refresh = Entry {
            tag: TAG.to_owned(),
            command: format!("{TAG}{how} {name}"),
            ..entry.clone()
        };
        run_as_on_origin(&refresh, run)
    };
    match subxact::run(refresh).map_err(Report::from).flatten() {
        Err(error)
            if !matches!(
                error.code(),
                Code::ERRCODE_QUERY_CANCELED | Code::ERRCODE_T_R_DEADLOCK_DETECTED
            ) =>
        {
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
    let Some(view) = REPLAYED.with(|replayed| replayed.awaited_view.get()) else {
        return;
    };
    let insert = || storage::insert_texts(view, rewritten_rows::are_arriving(), message);
    context::replaying(|| bgworker::with_latest_snapshot(|| server::with_canonical(insert)));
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
    let mut obstacles = Obstacles::default();
    if obstacles::may_exist()? || !ddl_jobs::unfinished()?.is_empty() {
        let mut facts = in_session_of(entry, run, || rerun.facts())?;
        facts.scope.complete()?;
        jobs::complete_for(&entry.tag, &entry.command, &facts)?;
        report_removed(entry, &obstacles::free_names(entry, run, &facts.subjects)?);
        let copied = facts.copied.iter().map(|table| (RelationRelationId, *table));
        obstacles = Obstacles::find(&[facts.subjects, facts.scope.objects, copied.collect()].concat())?;
    }
    report_removed(entry, &obstacles.overcome(execute)?);
    Ok(())
}

fn report_removed(entry: &Entry, removed: &[String]) {
    if !removed.is_empty() {
        let message = format!(
            "{}, so that {} of node \"{}\" could run",
            removed.join(", "),
            entry.tag,
            entry.origin
        );
        warn(entry, message, State::Applied);
    }
}

fn finish_statement(run: &Run, role: Oid, automatic: bool) -> SqlResult<()> {
    for (table, column, value) in &run.missing_values {
        let table = find_table(table)?;
        // As the role, since reading the value runs the checks of the domains within its type.
        server::with_canonical(|| {
            Scope::of_role(role).run(|| session::set_missing_value(table, column, value))
        });
    }
    if let Some(rule) = run.residency.as_ref().filter(|_| automatic) {
        rule.store()?;
    }
    bookkeeping::record_late_columns(run)?;
    for table in &run.empty_tables {
        bookkeeping::require_empty(find_table(table)?)?;
    }
    for ((schema, name), is_new) in run.tables.iter().filter(|_| automatic) {
        if let Some(table) = session::find_relation(schema, name) {
            sets::assign(table, *is_new)?;
        }
    }
    Ok(())
}

fn warn(entry: &Entry, message: String, state: State) -> State {
    let details = serde_json::json!({ "ddl_id": entry.id, "origin_node": entry.origin });
    xact::after_commit(move || {
        pgrx::warning!("{message}");
        events::record("ddl", Severity::Warning, &message, details);
    });
    state
}
