//! What a transaction has read before a token came, and whether it may still write.
//!
//! Under `REPEATABLE READ` and `SERIALIZABLE` the server takes the one snapshot before any hook runs, so it may lack writes that
//! were acknowledged before the transaction began. So may any snapshot of a group that has no read lease. Such a transaction
//! fails if it has missed a write to one of its tables, and the group keeps the token for the retry.

use std::rc::Rc;
use std::sync::atomic::Ordering::{AcqRel, Acquire};

use pg_ha_model::Millis;
use pgrx::pg_sys::Oid;

use super::{stale_reads, transaction};
use crate::logical::catalog::applied_tables::{self, Classes};
use crate::logical::catalog::write_sets::{self, WriteSet};
use crate::pg::error::SqlResult;
use crate::pg::{self, boottime, session, snapshot};
use crate::shmem::tokens;

/// How long a client may take to begin a retry.
const RETRY_DELAY: Millis = Millis(250);

/// A transaction's reads of one write set.
#[derive(Clone, Copy)]
pub(super) struct Read {
    write_set: i64,
    tables: Classes,
    /// The oldest transaction that a read without a lease may have missed.
    unleased_from: Option<u32>,
}

fn with_reads<R>(work: impl FnOnce(&mut Vec<Read>) -> R) -> R {
    transaction::with(|state| work(&mut state.reads))
}

/// Notes that the transaction reads these tables. `unleased_from`: the horizon of a query that needs a lease, and may lack it.
pub(super) fn note_reads(tables: &[Oid], unleased_from: Option<u32>) {
    // A serializable transaction also conflicts with the refresh of a materialized view that it reads.
    let set_of = if snapshot::is_serializable() {
        stale_reads::lease_for
    } else {
        write_sets::of
    };
    for (set, table) in tables.iter().filter_map(|table| Some((set_of(*table)?, *table))) {
        let has_lease = || {
            set.lock().is_shared_here()
                || tokens::slot(set.slot)
                    .is_some_and(|slot| slot.lease.has_held_since(session::start_times().1))
        };
        let unleased_from = unleased_from.filter(|_| !has_lease());
        if unleased_from.is_some() || snapshot::is_per_transaction() {
            note(&set, applied_tables::class_of(table), unleased_from);
        }
    }
}

/// Notes that the transaction may read any table of these write sets.
pub(super) fn note_any_read(sets: &[Rc<WriteSet>]) {
    sets.iter().for_each(|set| note(set, applied_tables::ALL, None));
}

fn note(set: &WriteSet, tables: Classes, unleased_from: Option<u32>) {
    with_reads(
        |reads| match reads.iter_mut().find(|read| read.write_set == set.id) {
            Some(read) => {
                read.tables |= tables;
                read.unleased_from = read.unleased_from.or(unleased_from);
            }
            None => reads.push(Read {
                write_set: set.id,
                tables,
                unleased_from,
            }),
        },
    );
}

/// The write sets that a writer needs because it has read them. The server cannot see what another group writes to those of a
/// serializable one, and only a token shows what a read without a lease has missed.
pub(super) fn needed_to_write() -> Vec<Rc<WriteSet>> {
    let mut reads = with_reads(|reads| reads.clone());
    reads.retain(|read| read.unleased_from.is_some() || snapshot::is_serializable());
    let is_read = |set: &&Rc<WriteSet>| reads.iter().any(|read| read.write_set == set.id);
    write_sets::all().iter().filter(is_read).cloned().collect()
}

/// Fails if the transaction has missed a write under a token that it has now. `waits_since`: when it began to wait for one.
pub(super) fn verify(waits_since: Option<i64>) -> SqlResult<()> {
    let reads = with_reads(|reads| reads.clone());
    if reads.is_empty() && !snapshot::is_serializable() {
        return Ok(());
    }
    let sets = write_sets::all();
    let held = sets.iter().filter(|set| set.lock().is_shared_here());
    let held: Vec<_> = held
        .filter_map(|set| Some((set, tokens::slot(set.slot)?)))
        .collect();
    for (set, slot) in &held {
        let read = reads.iter().find(|read| read.write_set == set.id);
        let tables = read.map_or(0, |read| read.tables);
        let lacks = snapshot::transaction_began_before;
        // A serializable transaction that began before the token left has a past here which the other group could not see.
        let is_stale = lacks(slot.arrival.load(Acquire))
            && (applied_tables::any(tables, lacks)
                || snapshot::is_serializable() && lacks(slot.departure.load(Acquire)));
        let follows =
            |from: u32| applied_tables::any(tables, |xid| xid.wrapping_sub(from).cast_signed() >= 0);
        let detail = if is_stale {
            format!(
                "The token of write set \"{}\" has arrived after this transaction began.",
                set.name
            )
        } else if read.and_then(|read| read.unleased_from).is_some_and(follows) {
            format!(
                "This transaction has read write set \"{}\" while its group had no read lease.",
                set.name
            )
        } else {
            continue;
        };
        let ran_ms = waits_since
            .unwrap_or_else(pg::now)
            .abs_diff(session::start_times().0)
            / 1000;
        for (_, slot) in &held {
            slot.retry_by
                .fetch_max(boottime::now_ms() + RETRY_DELAY.0 + 2 * ran_ms, AcqRel);
        }
        tokens::wake_worker();
        let message = "could not serialize access due to writes of another group";
        return Err(report!(ERRCODE_T_R_SERIALIZATION_FAILURE, message)
            .detail(detail)
            .hint("The transaction might succeed if retried."));
    }
    Ok(())
}
