//! `ha.set_consistency` and `ha.table_set_consistency`. A change is DDL with a freeze, so no write meets two levels.

use pgrx::pg_sys::Oid;

use super::require_automatic;
use crate::logical::catalog::ddl_log::{Action, Run};
use crate::logical::catalog::dormancy::{State, is_due, state};
use crate::logical::catalog::write_sets::{self, Change};
use crate::logical::catalog::{choices, conflict_remains, schema_mode, strict_checks};
use crate::logical::ddl::divergence::{Before, Triggers};
use crate::logical::ddl::protocol::Request;
use crate::logical::ddl::{self, entries, links, lock, privileged};
use crate::logical::dormancy;
use crate::node::local::{require_origin, require_updated_primary};
use crate::pg::error::SqlResult;
use crate::pg::{bgworker, permissions, relation, server, session, spi};

const SYNCHRONOUS: &str = "synchronous";

fn is_strict(level: &str) -> SqlResult<bool> {
    match level {
        "strict" | SYNCHRONOUS => Ok(true),
        "eventual" => Ok(false),
        _ => Err(report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "unrecognized consistency level \"{level}\""
        )
        .detail("Nothing was changed.")
        .hint("Valid levels are eventual and strict, and for a database synchronous.")),
    }
}

/// Sets the level of all tables that have none of their own.
pub(crate) fn set_for_database(level: &str) -> SqlResult<()> {
    let write_set = is_strict(level)?.then(|| write_sets::DEFAULT.to_owned());
    if write_set.is_none() && !schema_mode::is_automatic() {
        require_writable_node()?;
        return privileged(|| Ok(choices::note_level()?));
    }
    begin(write_set.is_some(), tables_without_level)?;
    let is_named = choices::get().is_none_or(|choices| choices.has_level && !choices.defers_level);
    if write_sets::database_level() == level && (is_named || !choices::has_provider()) {
        return privileged(|| Ok(choices::note_level()?));
    }
    let tables = privileged(tables_without_level)?;
    change(
        None,
        tables,
        write_set,
        level == SYNCHRONOUS,
        format!("database: {level}"),
    )?;
    if level == "strict" {
        report!(
            ERRCODE_SUCCESSFUL_COMPLETION,
            "under the consistency strict, a plain read can miss what another group has just committed"
        )
        .hint("For software that was written for one server, choose synchronous.")
        .notice();
    }
    Ok(())
}

/// Fails unless this group's database could be strict.
pub(crate) fn require_possible() -> SqlResult<()> {
    strict_checks::require_group()?;
    let tables = tables_without_level()?;
    strict_checks::require_tables(tables.clone())?;
    conflict_remains::require_none_recorded(&tables)
}

fn tables_without_level() -> SqlResult<Vec<Oid>> {
    Ok(spi::read(
        "SELECT DISTINCT c.oid FROM ha.replication_set_tables t JOIN pg_class c ON c.oid = coalesce(pg_partition_root(relation), relation) \
          WHERE c.relnamespace <> 'ha'::regnamespace AND c.oid NOT IN (SELECT relation FROM ha.table_consistency) ORDER BY 1",
        &[],
        |row| row.get(1),
    )?)
}

/// Sets a table's own level, which later changes of the database's leave alone.
pub(crate) fn set_for_table(table: Oid, level: &str, write_set: String) -> SqlResult<()> {
    if level == SYNCHRONOUS {
        return Err(report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "only a database can have the consistency level synchronous"
        )
        .detail("All its strict tables are then synchronous.")
        .hint("Use ha.set_consistency(), or make the table strict and set ha.commit_groups to live."));
    }
    let write_set = is_strict(level)?.then_some(write_set);
    let found = privileged(|| Ok(relation::by_oid(table)?))?;
    let Some(found) = found.filter(|found| matches!(found.kind, 'r' | 'p') && !found.is_system) else {
        return Err(report!(
            ERRCODE_WRONG_OBJECT_TYPE,
            "\"{}\" is not a user's table",
            relation::label(table)
        )
        .detail("Only tables have a consistency level.")
        .hint("See ha.tables."));
    };
    if !permissions::is_owner(table) {
        return Err(report!(
            ERRCODE_INSUFFICIENT_PRIVILEGE,
            "must be owner of table {}",
            found.name
        ));
    }
    if let Some(root) = found.partition_root {
        return Err(report!(
            ERRCODE_WRONG_OBJECT_TYPE,
            "table {} is a partition",
            found.quoted()
        )
        .detail("A partition has the consistency of its partitioned table.")
        .hint(format!("Set it for \"{}\".", relation::label(root))));
    }
    // For an unlogged table, the level eventual tells the doctor that each node's own rows are intended.
    if found.persistence == 't' || found.persistence == 'u' && write_set.is_some() {
        return Err(report!(
            ERRCODE_WRONG_OBJECT_TYPE,
            "table {} is not replicated",
            found.quoted()
        )
        .detail("Each node has its own rows of a temporary or unlogged table.")
        .hint("Use a logged table."));
    }
    begin(write_set.is_some(), || {
        Ok(Vec::from_iter((!is_due(table)?).then_some(table)))
    })?;
    let in_set = write_set
        .as_ref()
        .map(|name| format!(" in write set {name}"))
        .unwrap_or_default();
    let command = format!("table {}: {level}{in_set}", found.quoted());
    change(Some(table), vec![table], write_set, false, command)
}

fn require_writable_node() -> SqlResult<()> {
    require_updated_primary("change the consistency")?;
    if session::is_read_only() {
        return Err(report!(
            ERRCODE_READ_ONLY_SQL_TRANSACTION,
            "cannot change the consistency in a read-only transaction"
        ));
    }
    privileged(require_origin).map(drop)
}

/// Takes the DDL lock. A strict level wakes multi-master first, unless it will be refused for one of `chosen_tables`, whose
/// replication sets waking does not change.
fn begin(is_strict: bool, chosen_tables: impl FnOnce() -> SqlResult<Vec<Oid>>) -> SqlResult<()> {
    require_writable_node()?;
    require_automatic("change the consistency")?;
    if is_strict && state() != State::Awake {
        privileged(|| {
            strict_checks::require_group()?;
            strict_checks::require_tables(chosen_tables()?)
        })?;
        dormancy::wake()?;
    }
    lock::acquire(None)
}

fn change(
    table: Option<Oid>,
    tables: Vec<Oid>,
    write_set: Option<String>,
    is_synchronous: bool,
    command: String,
) -> SqlResult<()> {
    let mut entry = entries::new("SET CONSISTENCY", command, Action::Run(Box::default()))?;
    privileged(|| {
        let strict = write_set.is_some().then_some(&tables[..]);
        require_on_all_groups(strict)?;
        strict.map(conflict_remains::require_no_orphans).transpose()?;
        let needs_freeze = ddl::freeze_writers(&tables)?;
        if strict.is_some() {
            // The changes that were on their way may have conflicted.
            bgworker::with_latest_snapshot(|| require_on_all_groups(strict))?;
        }
        let before = Before::note(&tables, Triggers::All)?;
        let change = Change {
            table: table.and_then(server::relation_name),
            write_set,
            holder: require_origin()?.node_id,
            is_synchronous,
        };
        // Without replication sets, no subscriber takes it for a statement.
        entry.action = Action::Run(Box::new(Run {
            needs_freeze,
            consistency: Some(change.clone()),
            ..Run::default()
        }));
        write_sets::apply(&change, entries::append(entry)?)?;
        before.require_no_more(&[])
    })?;
    strict_checks::check_foreign_keys_at_commit(tables, false);
    Ok(())
}

/// Fails unless every group answers, and can have these tables strict.
fn require_on_all_groups(strict: Option<&[Oid]>) -> SqlResult<()> {
    if let Some(tables) = strict {
        strict_checks::require_group()?;
        strict_checks::require_tables(tables.to_vec())?;
        conflict_remains::require_none_recorded(tables)?;
    }
    let request = Request::Consistency(strict.map(|tables| {
        tables
            .iter()
            .filter_map(|table| server::relation_name(*table))
            .collect()
    }));
    links::with(|links| links.iter_mut().try_for_each(|link| link.ask(&request).map(drop)))
}
