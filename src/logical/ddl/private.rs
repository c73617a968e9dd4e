//! DDL on tables with private rows, which only their own group can check or compute.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;

use pg_ha_replication::residency::names_only_objects;
use pgrx::pg_sys::Oid;

use super::observed::{CONSTRAINTS, Observed};
pub(crate) use super::privileges::owns_schema;
use super::statement::Facts;
pub(crate) use super::statement::is_new;
use super::targets::Target;
use super::{context, refusal, sets, traits, transaction};
use crate::logical::catalog::ddl_jobs::{self, Failure};
use crate::logical::catalog::ddl_log::{Entry, Run};
use crate::logical::catalog::repset_tables::{self, DEFAULT, Member};
use crate::logical::catalog::residency::{self, Change, Share};
use crate::logical::catalog::{dormancy, membership, schema_mode};
use crate::pg::error::SqlResult;
use crate::pg::lock::TableLock;
use crate::pg::run_as::Operation;
use crate::pg::{self, relation, server, session, spi, storage, systable};

thread_local! {
    /// A private relation that the statement which has just run has read.
    static SOURCE: Cell<Option<Oid>> = const { Cell::new(None) };
    /// The start time of a transaction, and the tables of [`note_replaced`].
    static REPLACED: RefCell<(i64, HashSet<Oid>)> = RefCell::default();
}

pub(crate) fn set_source(source: Option<Oid>) {
    SOURCE.set(source);
}

pub(super) fn take_source() -> Option<Oid> {
    SOURCE.take()
}

/// Whether a table is in no set only because the statement that has made it is still running.
fn awaits_set(table: Oid) -> bool {
    transaction::has_created(table) && membership::of(table).is_none()
}

/// [`residency::effective`], also within a statement.
pub(crate) fn share_of(table: Oid) -> Share {
    if awaits_set(table) {
        residency::by_rule(table)
    } else {
        residency::effective(table)
    }
}

/// [`residency::is_private`], also within a statement.
pub(crate) fn is_private(table: Oid) -> bool {
    if awaits_set(table) {
        !residency::by_rule(table).is_whole()
    } else {
        residency::is_private(table)
    }
}

/// Whether the running statement has committed on another node, so that it cannot be refused.
pub(crate) fn is_committed() -> bool {
    context::is_replaying() && !context::is_trial()
}

/// Gives a relation a rule, so that it stays as private as it or its source was. Needs a superuser.
pub(crate) fn keep(table: Oid, share: &Share) -> SqlResult<()> {
    keep_because(table, share, "It is as private as its source.")
}

/// [`keep`], with the reason for the user.
pub(crate) fn keep_because(table: Oid, share: &Share, reason: &str) -> SqlResult<()> {
    let name = relation::label(table);
    report!(ERRCODE_SUCCESSFUL_COMPLETION, "relation \"{name}\" is {share}")
        .detail(format!(
            "{reason} Other groups do not get the private rows of this one."
        ))
        .hint("To change that, call ha.table_set_residency().")
        .notice();
    residency::store(table, share)
}

/// Before a table becomes unlogged, after which its replication sets no longer tell what is private.
pub(crate) fn keep_unlogged(table: Oid) -> SqlResult<()> {
    let share = share_of(table);
    if share.is_partial() && !is_committed() {
        return Err(refusal(
            &format!("SET UNLOGGED of table \"{}\"", relation::label(table)),
            "It has both shared and private data, and SET LOGGED could not make the shared part equal again.",
            "Keep it logged, or make it local with ha.table_set_residency().",
        ));
    }
    if share == residency::by_rule(table) {
        Ok(())
    } else {
        keep(table, &share)
    }
}

/// Whether this transaction has changed rows of a table that other groups have yet to receive.
fn has_shared_writes(table: Oid) -> bool {
    let is_replaced = |leaf| {
        REPLACED.with_borrow(|(began, tables)| *began == session::start_times().0 && tables.contains(&leaf))
    };
    let is_written =
        |leaf: Oid| relation::kind(leaf) == 'r' && (pg::lock::is_held_for_rows(leaf) || is_replaced(leaf));
    residency::family(table)
        .into_iter()
        .any(|leaf| is_written(leaf) && !share_of(leaf).is_local)
}

/// TRUNCATE, or DDL whose rows are sent, replaces the rows of a table without the lock of a row change.
pub(crate) fn note_replaced(table: Oid) {
    REPLACED.with_borrow_mut(|(began, tables)| {
        let now = session::start_times().0;
        if std::mem::replace(began, now) != now {
            tables.clear();
        }
        tables.insert(table);
    });
}

/// Notes the tables whose rows a statement may check. If one is private, all groups must be frozen and try the statement.
/// Returns those that must be frozen although they are in no replication set.
pub(super) fn plan_checks(tag: &str, facts: &mut Facts, run: &mut Run) -> Vec<Target> {
    let reads_rows = tag == "CREATE INDEX" || facts.scope.needs_freeze && !tag.starts_with("DROP ");
    if !reads_rows || transaction::held().is_none_or(|held| held.groups == 0) {
        return Vec::new();
    }
    let named: Vec<Oid> = facts.subjects.iter().map(|(_, relation)| *relation).collect();
    let mut tables: Vec<Oid> = facts.scope.tables.iter().map(|lock| lock.table).collect();
    tables.retain(|table| matches!(relation::kind(*table), 'r' | 'p' | 'm'));
    tables.extend(named.iter().filter(|view| relation::kind(**view) == 'm'));
    run.meets_private_rows = tables.iter().any(|table| is_private(*table));
    facts.scope.needs_freeze |= run.meets_private_rows;
    // Also if none is private: a later statement may need the whole transaction tried.
    let describe = |table: &Oid| Some((server::relation_name(*table)?, has_shared_writes(*table)));
    run.checked_tables = tables.iter().filter_map(describe).collect();
    let mut targets = Vec::new();
    for lock in facts
        .scope
        .tables
        .iter()
        .filter(|lock| run.meets_private_rows && named.contains(&lock.table))
    {
        for table in residency::family(lock.table) {
            if membership::of(table).is_none() && !is_new(table) && is_private(table) {
                let lock = TableLock { table, ..*lock };
                targets.extend(server::relation_name(table).map(|name| Target { lock, name }));
            }
        }
    }
    targets
}

/// The tables whose rows decide whether these constraints of a table hold.
pub(super) fn validated_tables(table: Oid, constraints: &[String]) -> SqlResult<Vec<Oid>> {
    let sql = "SELECT $1 UNION SELECT confrelid FROM pg_constraint \
                WHERE conrelid = $1 AND conname::text = ANY ($2) AND contype = 'f'";
    Ok(spi::read(
        sql,
        &[table.into(), constraints.to_vec().into()],
        |row| row.get(1),
    )?)
}

/// Whether each group can validate a constraint on its private rows in a trial, without a freeze. Each checks its own writes
/// already. The trial would have to remove shared rows that this transaction has changed, which needs the freeze.
pub(super) fn can_validate_unfrozen(tables: &[Oid]) -> bool {
    tables.iter().any(|table| is_private(*table)) && !tables.iter().any(|table| has_shared_writes(*table))
}

/// Notes the tables of a VALIDATE CONSTRAINT that runs without a freeze. If one is private, all groups must try it.
pub(super) fn plan_validation(facts: &Facts, run: &mut Run) -> SqlResult<()> {
    let tables = validated_tables(facts.table.unwrap_or_default(), &facts.only_validates)?;
    if can_validate_unfrozen(&tables) {
        run.meets_private_rows = true;
        run.checked_tables = Vec::from_iter(
            tables
                .iter()
                .filter_map(|table| Some((server::relation_name(*table)?, false))),
        );
    }
    Ok(())
}

/// Whether an entry that is replayed for real has run on this node's rows in a trial. Needs a superuser.
pub(super) fn has_passed_trial(entry: &Entry) -> SqlResult<bool> {
    let attempt = entry.attempt.as_deref().filter(|_| !context::is_trial());
    Ok(matches!(
        attempt.map(ddl_jobs::trial_result).transpose()?,
        Some(Some(Ok(())))
    ))
}

fn checked_tables(run: &Run) -> impl Iterator<Item = (Oid, bool)> {
    run.checked_tables
        .iter()
        .filter_map(|((schema, name), is_written)| Some((session::find_relation(schema, name)?, *is_written)))
}

/// Whether a statement meets other rows here than on its origin.
pub(super) fn meets_own_rows(run: &Run) -> bool {
    run.meets_private_rows || checked_tables(run).any(|(table, _)| residency::is_private(table))
}

/// The first of the tables that a statement empties which has private rows here.
pub(super) fn first_emptied(run: &Run) -> Option<Oid> {
    let mut emptied = run
        .results
        .emptied
        .iter()
        .filter_map(|(schema, name)| session::find_relation(schema, name));
    emptied.find(|table| !residency::effective(*table).is_whole())
}

/// In a trial, which lacks the transaction's changes: removes the shared rows that may be outdated. The origin has checked
/// them as they are now. Returns false if there are none. Needs a superuser.
pub(super) fn remove_outdated_rows(run: &Run) -> SqlResult<bool> {
    let (is_exact, mut has_removed) = (meets_own_rows(run), false);
    let outdated = checked_tables(run).filter(|(_, is_written)| *is_written || !is_exact);
    for table in outdated.flat_map(|(table, _)| residency::family(table)) {
        let share = residency::effective(table);
        // Under a column list, shared rows hold private values.
        if !matches!(relation::kind(table), 'r' | 'm')
            || share.is_local
            || share.columns.is_some()
            || relation::is_temporary(table)
        {
            continue;
        }
        has_removed = true;
        if let Some(filter) = residency::rows(table, &share) {
            let sql = format!("DELETE FROM ONLY {} WHERE {filter}", residency::quoted(table));
            residency::as_owner(table, Operation::Delete, || spi::execute(&sql, &[]))?;
        } else {
            storage::empty(table);
        }
    }
    Ok(has_removed)
}

/// Refuses a new constraint between other groups' private rows and rows that this transaction has changed. No group has both.
pub(super) fn require_checkable(observed: &Observed) -> SqlResult<()> {
    let pairs: Vec<(Oid, Oid)> = spi::read(
        "SELECT conrelid, confrelid FROM pg_constraint \
          WHERE oid = ANY ($1) AND contype = 'f' AND convalidated \
          UNION SELECT indrelid, indrelid FROM pg_index JOIN pg_class c ON c.oid = indrelid \
                 WHERE indexrelid = ANY ($2) AND (indisunique OR indisexclusion) AND relkind = 'r'",
        &[
            observed.of_class(CONSTRAINTS).into(),
            observed.relations.clone().into(),
        ],
        columns!(_, _),
    )?;
    for (child, parent) in pairs {
        let written = if has_shared_writes(parent) && is_private(child) && !is_new(child) {
            parent
        } else if child != parent && has_shared_writes(child) && is_private(parent) {
            child
        } else {
            continue;
        };
        return Err(refusal(
            &format!(
                "a constraint on private rows after a change of table \"{}\"",
                relation::label(written)
            ),
            "Other groups must check their private rows against that change, which they receive only after the commit.",
            "Commit the change first, or add a foreign key as NOT VALID and validate it afterwards.",
        ));
    }
    Ok(())
}

/// Refuses a statement whose values for private rows would differ between the two groups of an upgrade.
pub(super) fn require_no_partner(run: &Run) -> SqlResult<()> {
    if !run.computes_private_rows || residency::partner().is_none() {
        return Ok(());
    }
    Err(refusal(
        "new values for private rows during a major upgrade",
        "The old and the new group would each compute their own.",
        "Finish the upgrade first, or fill the column with UPDATE.",
    ))
}

/// Refuses a statement whose function has read private rows for values that are sent.
pub(super) fn require_shared_source(source: Option<Oid>) -> SqlResult<()> {
    source.map_or(Ok(()), |source| {
        Err(refusal(
            &format!(
                "values that are computed from private table \"{}\"",
                relation::label(source)
            ),
            "The statement would send them to all groups.",
            "Add the column without a default, and fill it with UPDATE.",
        ))
    })
}

/// An error about private rows, as another group may see it.
pub(super) fn without_values(mut failure: Failure) -> Failure {
    if !names_only_objects(&failure.sqlstate, &failure.message) {
        "statement fails".clone_into(&mut failure.message);
    }
    failure.detail =
        Some("The full error may show private values, and is in the server log of that group.".to_owned());
    failure
}

/// Whether this transaction has created a table, and sent rows of it.
pub(crate) fn is_new_with_rows(table: Oid) -> bool {
    is_new(table) && has_shared_writes(table)
}

/// Records that this group alone has changed what it sends, so that it tries the DDL of others.
pub(crate) fn note_own_choice() -> SqlResult<()> {
    if schema_mode::is_automatic() {
        traits::note_local_ddl()
    } else {
        Ok(())
    }
}

/// Sets a user's rule on this node. It replaces what the user had chosen for the table in the set `default`.
pub(crate) fn apply(change: &Change) -> SqlResult<()> {
    change.store()?;
    let is_root =
        |table: &Oid| systable::partition_root(*table) == *table && relation::is_ordinary_table(*table);
    let Some(table) = change
        .table()
        .filter(is_root)
        .filter(|table| schema_mode::is_automatic() && !awaits_set(*table))
    else {
        return Ok(());
    };
    let sql = "UPDATE ha.replication_set_tables SET row_filter = NULL, columns = NULL WHERE relation = $1::regclass AND set_id = $2";
    spi::execute(sql, &[table.into(), DEFAULT.into()])?;
    spi::execute(
        "DELETE FROM ha.exempt_tables WHERE relation = $1::regclass",
        &[table.into()],
    )?;
    if repset_tables::member(DEFAULT, table)?.is_some_and(|member| !member.include_partitions) {
        repset_tables::delete(DEFAULT, table)?;
        repset_tables::insert(DEFAULT, &Member::whole(table))?;
    } else if membership::of(table).is_none() && !dormancy::is_due(table)? {
        sets::assign(table, true)?;
    }
    // Again, so that decoding sees the sets as they are now.
    change.store()
}
