//! The delete buffer: holds back the tombstones of a transaction that deletes many rows, and stores them in batches.
//!
//! A tombstone may wait until just before the commit if its transaction has deleted the row from the table. Any other
//! process that comes for that key waits for the row, and looks for tombstones afterwards.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32};

use pg_ha_replication::conflict::tombstone_batch::{self, DeleteBuffer, Digest, MIN_BATCHED};
use pgrx::pg_sys::{self, SubXactEvent, XactEvent};

use super::tombstone_table::{self, EntryWriter};
use super::{recent_tombstones, row_versions, tombstones};
use crate::pg::xact;
use crate::shmem::tombstone_hints;

/// A transaction stores this many tombstones at once, and buffers the rest.
const UNBUFFERED: u32 = 64;

/// Tombstones are stored singly while a lookup in their table would read this many batches.
const MAX_BATCHES_PER_LOOKUP: usize = 64;

thread_local! {
    // A backend has one thread, and PostgreSQL is not called while the buffer is borrowed.
    static BUFFER: RefCell<DeleteBuffer> = RefCell::default();
}

/// How many more tombstones the current transaction stores at once.
static UNBUFFERED_LEFT: AtomicU32 = AtomicU32::new(UNBUFFERED);
/// Whether the current transaction has used the buffer.
static IN_USE: AtomicBool = AtomicBool::new(false);

/// Records the tombstone of a row that the current transaction has deleted from a table without merge columns. The
/// digest may be a packed key.
pub(crate) fn record(root: pg_sys::Oid, digest: Digest) {
    if let Some(left) = UNBUFFERED_LEFT.load(Relaxed).checked_sub(1) {
        UNBUFFERED_LEFT.store(left, Relaxed);
        if !recent_tombstones::record(root, &digest) {
            tombstones::record_tombstone(root, &row_versions::expand(digest), 0, None);
        }
        return;
    }
    IN_USE.store(true, Relaxed);
    // SAFETY: reads this process's transaction state.
    let subtransaction = unsafe { pg_sys::GetCurrentSubTransactionId() };
    let (continues, is_full) = BUFFER.with_borrow_mut(|buffer| {
        let continues = buffer.push(subtransaction, root.to_u32(), digest);
        (continues, buffer.is_full())
    });
    if !continues {
        // This transaction's own lookups need the hint, and the lock keeps the supervisor from clearing it.
        tombstone_table::lock_for_writing();
        tombstone_hints::count_tombstone(root.to_u32());
    }
    if is_full {
        flush();
    }
}

/// Whether the current transaction has buffered a tombstone for this key.
pub(super) fn contains(root: pg_sys::Oid, key: &[u8]) -> bool {
    IN_USE.load(Relaxed)
        && Digest::try_from(key)
            .is_ok_and(|digest| BUFFER.with_borrow_mut(|buffer| buffer.contains(root.to_u32(), digest)))
}

/// Stores the tombstones of the current subtransaction. An error rolls that back, so none is lost.
fn flush() {
    let tables = BUFFER.with_borrow_mut(DeleteBuffer::take);
    // SAFETY: in a transaction that has written; the snapshot is popped again, or by the abort.
    unsafe {
        // They stand for earlier commands, so lookups within the current one must see them.
        let Some(writer) = EntryWriter::open(FIRST_COMMAND) else {
            return;
        };
        pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
        let transaction = pg_sys::GetTopFullTransactionId().value;
        for (table, mut digests) in tables {
            let root = pg_sys::Oid::from(table);
            let is_batched = digests.len() >= MIN_BATCHED
                && tombstone_table::TAKES_BATCHES
                && has_capacity(root, &digests[0]);
            if is_batched {
                tombstone_hints::count_batch(table);
                tombstone_batch::split(&digests, |bucket, batch| {
                    let locator = tombstone_batch::locator(bucket, transaction);
                    writer.insert(root, &locator, 0, None, Some(batch));
                });
            } else {
                digests = digests.into_iter().map(row_versions::expand).collect();
                // In the order of the index.
                digests.sort_unstable();
                for digest in &digests {
                    pgrx::check_for_interrupts();
                    writer.insert(root, digest, 0, None, None);
                }
            }
            // Now that the entries can be found, a process that read the counter earlier must recheck.
            tombstone_hints::count_tombstone(table);
        }
        pg_sys::PopActiveSnapshot();
        writer.close();
    }
}

/// `FirstCommandId` in PostgreSQL.
const FIRST_COMMAND: pg_sys::CommandId = 0;

/// Whether lookups in a table can afford more batches. One bucket stands for all, since digests are evenly spread.
fn has_capacity(root: pg_sys::Oid, sample: &Digest) -> bool {
    xact::require();
    let Some(entries) = tombstone_table::find() else {
        return false;
    };
    let (mut dirty, mut batches) = (tombstones::dirty_snapshot(), 0);
    // SAFETY: the snapshot outlives the scan.
    unsafe {
        tombstone_table::scan_bucket(entries, root, sample, &raw mut dirty, |_| {
            batches += 1;
            batches < MAX_BATCHES_PER_LOOKUP
        });
    }
    batches < MAX_BATCHES_PER_LOOKUP
}

/// Called at each transaction event: whether [`on_transaction_event`] has something to do. Cannot raise or panic.
pub(crate) fn awaits(event: XactEvent::Type) -> bool {
    // Callbacks that run after ours may still delete rows.
    let unbuffered = if precedes_commit(event) {
        u32::MAX
    } else {
        UNBUFFERED
    };
    UNBUFFERED_LEFT.store(unbuffered, Relaxed);
    IN_USE.load(Relaxed)
}

fn precedes_commit(event: XactEvent::Type) -> bool {
    matches!(
        event,
        XactEvent::XACT_EVENT_PRE_COMMIT | XactEvent::XACT_EVENT_PRE_PREPARE
    )
}

/// Stores the buffer before a commit or PREPARE TRANSACTION, and discards it at an abort.
pub(crate) fn on_transaction_event(event: XactEvent::Type) {
    while precedes_commit(event) && !BUFFER.with_borrow(DeleteBuffer::is_empty) {
        flush();
    }
    BUFFER.set(DeleteBuffer::default());
    IN_USE.store(false, Relaxed);
}

/// Passes the tombstones of a committed subtransaction to its parent, and discards those of an aborted one.
pub(crate) fn on_subtransaction_event(
    event: SubXactEvent::Type,
    subtransaction: pg_sys::SubTransactionId,
    parent: pg_sys::SubTransactionId,
) {
    if IN_USE.load(Relaxed) {
        BUFFER.with_borrow_mut(|buffer| match event {
            SubXactEvent::SUBXACT_EVENT_COMMIT_SUB => buffer.release(subtransaction, parent),
            SubXactEvent::SUBXACT_EVENT_ABORT_SUB => buffer.roll_back(subtransaction),
            _ => {}
        });
    }
}
