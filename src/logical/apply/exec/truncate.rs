//! TRUNCATE: applies it as one command, running as the tables' owners.
#![allow(unsafe_code)]

pub(crate) mod delete_rows;
pub(crate) mod scan;

use std::collections::HashSet;
use std::time::{Duration, Instant};

use pgrx::pg_sys;

use super::ApplyError;
use super::target::Target;
use crate::logical::catalog::{leftovers, schema_mode, write_sets};
use crate::logical::conflict::tombstones;
use crate::logical::sequence;
use crate::pg::error::or_raise;
use crate::pg::relation::inheritors;
use crate::pg::run_as::{self, ApplyUser, Operation};
use crate::pg::scope::Scope;
use crate::pg::{bgworker, compat, latch, lock, lock_group, relation, server, spi, xact};
use crate::shmem::tombstone_hints;

/// Whether foreign keys of other tables reference one of these. Those tables are not truncated along with them, because
/// the provider did not ask for that.
pub(crate) fn is_referenced_by_others(tables: &[&Target]) -> bool {
    let mut oids: Vec<pg_sys::Oid> = Vec::new();
    for table in tables {
        if table.partitioned {
            oids.extend(inheritors(table.oid, pg_sys::AccessExclusiveLock as i32))
        } else {
            oids.push(table.oid)
        }
    }
    // SAFETY: in a transaction; lists of oids, which belong to its memory.
    unsafe {
        let list = oids
            .iter()
            .fold(core::ptr::null_mut(), |list, oid| pg_sys::lappend_oid(list, *oid));
        !pg_sys::heap_truncate_find_FKs(list).is_null()
    }
}

/// Truncates tables as one command.
///
/// # Errors
/// The apply user lacks a privilege. PostgreSQL's own errors arrive as panics.
pub(crate) fn truncate(tables: &[&Target], restart_sequences: bool) -> Result<(), ApplyError> {
    for table in tables {
        table.check(Operation::Truncate)?;
    }
    // SAFETY: in a transaction; relations are locked as TRUNCATE locks them, until the transaction ends.
    unsafe {
        pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
        let lock = pg_sys::AccessExclusiveLock as i32;
        let mut wanted: Vec<pg_sys::Oid> = Vec::new();
        let mut visited = HashSet::new();
        for table in tables {
            // A partitioned table means all that is below it.
            let below = if table.partitioned {
                inheritors(table.oid, lock)
            } else {
                vec![table.oid]
            };
            for oid in below {
                if visited.insert(oid) {
                    wanted.push(oid);
                }
            }
        }
        for (scope, oids) in parts(wanted, lock) {
            or_raise(leftovers::while_rebuilding(|| {
                scope.truncating().run(|| command(&oids, restart_sequences, lock))
            }));
        }
        if restart_sequences {
            sequence::after_restart();
        }
        pg_sys::PopActiveSnapshot();
    }
    Ok(())
}

/// Locks a table and its partitions as TRUNCATE does, which blocks all other writers.
pub(crate) fn lock_to_truncate(table: &Target) {
    // The trial starts again after this transaction.
    lock_group::stop();
    lock_with_partitions(table, pg_sys::AccessExclusiveLock);
}

fn lock_with_partitions(table: &Target, mode: u32) {
    let lock = mode as i32;
    // SAFETY: in a transaction; locking an oid that is gone is harmless.
    unsafe { pg_sys::LockRelationOid(table.oid, lock) };
    if table.partitioned {
        inheritors(table.oid, lock);
    }
}

/// Whether others have locked this table, so that its rows are better deleted. Locks it for that.
///
/// Waiting for a reader would hold up all other tables. A session that waits for the token of a strict table has locked
/// it, and the token follows the TRUNCATE in the stream, so waiting for that session would be a deadlock.
pub(crate) fn is_in_use(table: &Target) -> bool {
    /// Deleting more would hold the stream up for many seconds.
    const MAX_BYTES: u64 = 64 << 20;
    if !schema_mode::is_automatic() {
        return false;
    }
    let parts = with_partitions(table);
    let blocks = parts.iter().map(|part| u64::from(server::blocks_of(*part)));
    if blocks.sum::<u64>() * u64::from(pg_sys::BLCKSZ) > MAX_BYTES {
        return false;
    }
    if write_sets::may_exist() && write_sets::of(table.oid).is_some() {
        return (has_trial() || !parts.into_iter().all(server::try_lock_exclusively))
            && lock::lock_for_rows(table.oid, true);
    }
    // Without a token, only a lock keeps new rows out between the scan and the delete.
    lock_with_partitions(table, pg_sys::ExclusiveLock);
    (has_trial() || has_lasting_readers(&parts)) && !has_publications()
}

/// Whether a worker tries DDL for this applier. It may read any table, whatever the applier has locked.
fn has_trial() -> bool {
    lock_group::is_member_running() == Some(true)
}

/// Whether these tables cannot be locked for a TRUNCATE within a moment.
fn has_lasting_readers(tables: &[pg_sys::Oid]) -> bool {
    const MAX_WAIT: Duration = Duration::from_millis(100);
    let started = Instant::now();
    while !tables.iter().copied().all(server::try_lock_exclusively) {
        if started.elapsed() > MAX_WAIT {
            return true;
        }
        latch::wait(MAX_WAIT / 20);
    }
    false
}

/// Whether the database has a publication, which may refuse a DELETE or leave it out.
fn has_publications() -> bool {
    let find = || spi::read_one("SELECT FROM pg_catalog.pg_publication LIMIT 1", &[], |_| Ok(()));
    !matches!(bgworker::with_latest_snapshot(find), Ok(None))
}

/// Records a TRUNCATE tombstone for a table and its partitions, if older changes may still arrive.
pub(crate) fn record_truncated(table: &Target) {
    if !tombstone_hints::records_remote() && table.merges.is_empty() {
        return;
    }
    with_partitions(table)
        .into_iter()
        .for_each(tombstones::record_truncate);
}

/// A table and its partitions.
pub(crate) fn with_partitions(table: &Target) -> Vec<pg_sys::Oid> {
    if table.partitioned {
        inheritors(table.oid, pg_sys::AccessShareLock as i32)
    } else {
        vec![table.oid]
    }
}

/// The commands that truncate these relations, each with its scope.
///
/// Tables that a foreign key connects must be truncated together, whatever their owners. The server switches to each owner
/// for the expressions of indexes, so only triggers of several roles can make it necessary to split the command.
fn parts(oids: Vec<pg_sys::Oid>, lock: pg_sys::LOCKMODE) -> Vec<(Scope, Vec<pg_sys::Oid>)> {
    let owner_of = |table| ApplyUser::for_owner(relation::owner(table).unwrap_or_default());
    let by_owner = group_by(&oids, owner_of);
    let with_triggers: Vec<_> = oids
        .iter()
        .copied()
        .filter(|oid| has_triggers(*oid, lock))
        .collect();
    let authors = group_by(&with_triggers, ApplyUser::for_table);
    match (by_owner.as_slice(), authors.as_slice()) {
        ([(owner, _)], []) => vec![(owner.scope(), oids)],
        ([(owner, _)], [(author, _)]) if owner == author => vec![(owner.scope(), oids)],
        (_, []) => vec![(run_as::for_several(None), oids)],
        (_, [(author, _)]) => vec![(run_as::for_several(Some(*author)), oids)],
        _ if compat::TRUNCATES_AS_OWNER => vec![(run_as::for_several(None), oids)],
        _ => group_by(&oids, ApplyUser::for_table)
            .into_iter()
            .flat_map(|(_, tables)| parts(tables, lock))
            .collect(),
    }
}

fn group_by(
    tables: &[pg_sys::Oid],
    user_of: impl Fn(pg_sys::Oid) -> ApplyUser,
) -> Vec<(ApplyUser, Vec<pg_sys::Oid>)> {
    let mut groups: Vec<(ApplyUser, Vec<pg_sys::Oid>)> = Vec::new();
    for table in tables.iter().copied() {
        let user = user_of(table);
        match groups.iter_mut().find(|(other, _)| *other == user) {
            Some((_, members)) => members.push(table),
            None => groups.push((user, vec![table])),
        }
    }
    groups
}

/// Whether a TRUNCATE of the table fires a trigger here.
fn has_triggers(table: pg_sys::Oid, lock: pg_sys::LOCKMODE) -> bool {
    xact::require();
    let fires = |trigger: &pg_sys::Trigger| {
        u32::from(trigger.tgtype.cast_unsigned()) & pg_sys::TRIGGER_TYPE_TRUNCATE != 0
            && super::deferred_triggers::fires(trigger)
    };
    // SAFETY: the array has as many members as the descriptor says, and is read while the relation is open.
    unsafe {
        let relation = pg_sys::table_open(table, lock);
        let found = (*relation).trigdesc.as_ref().is_some_and(|all| {
            core::slice::from_raw_parts(all.triggers, all.numtriggers as usize)
                .iter()
                .any(fires)
        });
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        found
    }
}

/// # Safety
/// In a transaction with an active snapshot.
unsafe fn command(oids: &[pg_sys::Oid], restart_sequences: bool, lock: pg_sys::LOCKMODE) {
    // SAFETY: the relations are opened with the lock that TRUNCATE takes, and closed again with the locks kept.
    unsafe {
        let (mut relations, mut list, mut logged) = (
            core::ptr::null_mut(),
            core::ptr::null_mut(),
            core::ptr::null_mut(),
        );
        for oid in oids {
            let relation = pg_sys::table_open(*oid, lock);
            relations = pg_sys::lappend(relations, relation.cast());
            list = pg_sys::lappend_oid(list, *oid);
            if compat::is_logically_logged(relation) {
                logged = pg_sys::lappend_oid(logged, *oid);
            }
        }
        let opened: Vec<pg_sys::Relation> = (0..oids.len())
            .map(|index| pg_sys::list_nth(relations, index as i32).cast())
            .collect();
        compat::truncate(
            relations,
            list,
            logged,
            pg_sys::DropBehavior::DROP_RESTRICT,
            restart_sequences,
            ApplyUser::switches(),
        );
        for relation in opened {
            pg_sys::table_close(relation, pg_sys::NoLock as i32);
        }
        pg_sys::CommandCounterIncrement();
    }
}
