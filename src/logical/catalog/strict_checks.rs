//! What strict tables need: of their group, of their replication sets, and of their foreign keys.

use std::sync::atomic::Ordering::Acquire;

use pgrx::PgSqlErrorCode as Code;
use pgrx::pg_sys::Oid;

use super::residency;
use super::write_sets;
use crate::node::capacity;
use crate::pg::error::{Report, SqlResult};
use crate::pg::spi::{read, read_one};
use crate::pg::utility::as_extension_owner;
use crate::pg::{bgworker, relation, session, xact};
use crate::shmem::{self, tokens};

/// Whether a failover of this group can lose a handover that another group has received.
pub(crate) fn can_lose_commits() -> SqlResult<bool> {
    if !shmem::is_group_of_several()
        || shmem::area().is_some_and(|area| area.fence.commits_wait.load(Acquire) != 0)
    {
        return Ok(false);
    }
    let sql = "SELECT FROM ha.config WHERE option = 'sync_policy' AND value = 'async'";
    Ok(read_one(sql, &[], |_| Ok(()))?.is_some())
}

/// Fails unless this group can have strict tables.
pub(crate) fn require_group() -> SqlResult<()> {
    let refusal = |code| Report::new(code, "cannot have strict tables");
    if can_lose_commits()? {
        return Err(refusal(Code::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE)
            .detail("The sync policy is async, so a failover could bring back a token that was handed over.")
            .hint("Run ha.config_set('sync_policy', 'quorum') there."));
    }
    let workers = capacity::read()?.workers;
    if workers.used >= workers.value
        && tokens::get().is_some_and(|tokens| tokens.worker_pid.load(Acquire) == 0)
    {
        return Err(refusal(Code::ERRCODE_CONFIGURATION_LIMIT_EXCEEDED)
            .detail("They need one more background worker.")
            .hint("Raise max_worker_processes there."));
    }
    Ok(())
}

/// Fails if other groups would not get the changes of one of these tables as they were made.
pub(crate) fn require_tables(tables: Vec<Oid>) -> SqlResult<()> {
    let partial = tables
        .iter()
        .find(|table| residency::summary(**table, residency::by_rule) == "partial");
    let partial = partial.map(|table| (*table, "Only a part of it is shared.".to_owned()));
    let found = read_one(
        "SELECT * FROM (SELECT t, CASE \
             WHEN EXISTS (SELECT FROM ha.column_merge_rules WHERE relation = t) THEN 'It has merge columns.' \
             WHEN EXISTS (SELECT FROM ha.replication_set_tables \
                           WHERE relation = t AND (row_filter IS NOT NULL OR columns IS NOT NULL OR NOT include_partitions)) \
                 THEN 'A replication set sends only some of its rows or columns.' \
             WHEN NOT EXISTS (SELECT FROM ha.replication_set_tables JOIN ha.replication_sets USING (set_id) \
                               WHERE relation = t AND replicate_insert AND replicate_update AND replicate_delete \
                                 AND replicate_truncate) THEN 'No replication set sends all of its changes.' END AS reason \
           FROM unnest($1) t) checked WHERE reason IS NOT NULL LIMIT 1",
        &[tables.into()],
        columns!(Oid, String),
    )?;
    found.or(partial).map_or(Ok(()), |(table, reason)| {
        Err(report!(
            ERRCODE_FEATURE_NOT_SUPPORTED,
            "table \"{}\" cannot be strict",
            relation::label(table)
        )
        .detail(reason)
        .hint("Change that, or keep the table eventual with ha.table_set_consistency()."))
    })
}

/// Refuses a change of a strict table's replication. `change` completes "cannot".
pub(crate) fn require_eventual(table: Oid, change: &str) -> SqlResult<()> {
    let Some(set) = write_sets::of(table) else {
        return Ok(());
    };
    Err(report!(
        ERRCODE_FEATURE_NOT_SUPPORTED,
        "cannot {change} strict table \"{}\"",
        relation::label(table)
    )
    .detail(format!(
        "The holder of the token of write set \"{}\" must have every change as it was made.",
        set.name
    ))
    .hint("Make the table eventual first, with ha.table_set_consistency()."))
}

/// The same for each table of a replication set.
pub(crate) fn require_eventual_set(set: &str, change: &str) -> SqlResult<()> {
    let sql = "SELECT relation::oid FROM ha.replication_set_tables JOIN ha.replication_sets USING (set_id) \
                WHERE set_name = $1::name";
    let tables: Vec<Oid> = read(sql, &[set.into()], |row| row.get(1))?;
    tables
        .into_iter()
        .try_for_each(|table| require_eventual(table, change))
}

/// Checks the foreign keys of these tables at the commit, so that one transaction can move both ends of a key. With
/// `only_new`, just those that the transaction has created.
pub(crate) fn check_foreign_keys_at_commit(tables: Vec<Oid>, only_new: bool) {
    if !tables.is_empty() && write_sets::may_exist() && !write_sets::all().is_empty() {
        xact::before_commit(move || {
            bgworker::with_latest_snapshot(|| as_extension_owner(|| check_foreign_keys(tables, only_new)))
        });
    }
}

fn check_foreign_keys(tables: Vec<Oid>, only_new: bool) -> SqlResult<()> {
    let keys = read(
        "SELECT conname::text, conrelid, confrelid FROM pg_constraint \
          WHERE contype = 'f' AND conparentid = 0 AND (conrelid = ANY ($1) OR NOT $2 AND confrelid = ANY ($1)) \
            AND (NOT $2 OR age(xmin) <= 0) ORDER BY conrelid, conname",
        &[tables.into(), only_new.into()],
        columns!(String, Oid, Oid),
    )?;
    let mut warnings = Vec::new();
    for (key, child, parent) in keys {
        let message = |what: &str| {
            format!(
                "foreign key \"{key}\" of table \"{}\" {what}",
                relation::label(child)
            )
        };
        let warning = |what| {
            report!(ERRCODE_WARNING, message(what))
                .hint("Give both tables the same consistency with ha.table_set_consistency().")
        };
        match (write_sets::of(child), write_sets::of(parent)) {
            (Some(own), Some(other)) if own.id != other.id => {
                return Err(report!(
                    ERRCODE_FEATURE_NOT_SUPPORTED,
                    message("cannot connect two write sets")
                )
                .detail(format!(
                    "The table is in write set \"{}\", and table \"{}\" in \"{}\".",
                    own.name,
                    relation::label(parent),
                    other.name
                ))
                .hint("Put both into one with ha.table_set_consistency(), in the same transaction."));
            }
            (Some(_), None) => warnings.push(
                warning("is not enforced across groups").detail("It references a table that is not strict."),
            ),
            (None, Some(_)) => warnings.push(
                warning("needs a token for each check")
                    .detail("It references a strict table from one that is not."),
            ),
            _ => {}
        }
    }
    warnings.into_iter().for_each(Report::warn);
    Ok(())
}

/// Warns if a table that was attached or detached is no longer in its write set.
pub(crate) fn warn_if_left(table: Oid, former: &write_sets::WriteSet) {
    session::next_command();
    let detail = match write_sets::of(table) {
        Some(set) if set.id == former.id => return,
        Some(set) => format!("It is now in write set \"{}\".", set.name),
        None => {
            "It is now eventual, so its constraints and row locks hold only within each group.".to_owned()
        }
    };
    let message = format!(
        "table \"{}\" has left write set \"{}\"",
        relation::label(table),
        former.name
    );
    report!(ERRCODE_WARNING, message)
        .detail(detail)
        .hint("Call ha.table_set_consistency() for it, or for its partitioned table.")
        .warn();
}
