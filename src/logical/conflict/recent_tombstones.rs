//! Recent tombstones: single ones that are indexed by their transaction, and found through the [`TombstoneHash`].
#![allow(unsafe_code)]

use pg_ha_replication::conflict::tombstone_batch::Digest;
use pg_ha_replication::conflict::tombstone_hash::TombstoneHash;
use pgrx::pg_sys;

use super::tombstone_table::{self, EntryWriter, KEYS_COLUMN};
use super::tombstones::{self, column};
use crate::pg::lock::NamedLock;
use crate::shmem::tombstone_hints;

/// Held by the process that rebuilds the hash.
const REBUILD: NamedLock = NamedLock { kind: 50, key: 0 };

/// Records the tombstone of a row that the current transaction has deleted. False if the hash cannot take it.
pub(super) fn record(root: pg_sys::Oid, digest: &Digest) -> bool {
    let Some(hash) = tombstone_hints::hash() else {
        return false;
    };
    // SAFETY: in a transaction that writes.
    let transaction = unsafe { pg_sys::GetTopFullTransactionId() }.value;
    let is_entered = hash.insert(
        root.to_u32(),
        digest,
        transaction,
        tombstone_hints::oldest_batch_writer(),
    );
    if is_entered {
        EntryWriter::insert_one(root, &transaction.to_be_bytes(), 0, None, Some(digest));
    }
    is_entered
}

/// The indexed keys of the entries that may record a recent delete of this key. In a transaction.
pub(super) fn locators(root: pg_sys::Oid, digest: &Digest) -> impl Iterator<Item = [u8; 8]> {
    if tombstone_hints::hash().is_none() {
        REBUILD.lock(false);
        rebuild_and_unlock();
    }
    tombstone_hints::hash()
        .into_iter()
        .flat_map(move |hash| hash.writers(root.to_u32(), digest))
        .map(u64::to_be_bytes)
}

/// Rebuilds the hash, unless another process is doing that. In a transaction.
pub(crate) fn try_rebuild() {
    if tombstone_table::find().is_some() && REBUILD.try_lock() {
        rebuild_and_unlock();
    }
}

fn rebuild_and_unlock() {
    tombstone_hints::build_hash(restore_all);
    REBUILD.unlock(false);
}

/// Enters the stored entries, also those of prepared transactions. No process adds one while there is no hash.
fn restore_all(hash: &TombstoneHash) {
    let Some((table, _)) = tombstone_table::find() else {
        return;
    };
    let (mut dirty, lock) = (tombstones::dirty_snapshot(), pg_sys::AccessShareLock as i32);
    // SAFETY: the snapshot outlives the scan, whose slot holds its current row. The columns have these types.
    unsafe {
        let heap = pg_sys::table_open(table, lock);
        let scan = pg_sys::systable_beginscan(
            heap,
            pg_sys::InvalidOid,
            false,
            &raw mut dirty,
            0,
            core::ptr::null_mut(),
        );
        let slot = (*scan).slot;
        while !pg_sys::systable_getnext(scan).is_null() {
            if let Some(Ok(digest)) = column::<&[u8]>(slot, KEYS_COLUMN).map(Digest::try_from)
                && let Some(Ok(locator)) = column::<&[u8]>(slot, 2).map(<[u8; 8]>::try_from)
                && let Some(root) = column::<pg_sys::Oid>(slot, 1)
            {
                hash.restore(root.to_u32(), &digest, u64::from_be_bytes(locator));
            }
        }
        pg_sys::systable_endscan(scan);
        pg_sys::table_close(heap, lock);
    }
}
