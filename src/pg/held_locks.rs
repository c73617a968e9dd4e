//! The relation locks that this process holds. `pg_locks` has them too, but stops every other process's locking while it
//! is read.

use std::mem::offset_of;

use pgrx::pg_sys::{self, Oid};

use super::compat::fast_path;
use super::lock;
use super::shmem::{LWLockAcquire, LWLockRelease};

/// The relations of this database that `wanted` accepts, and that are locked in this mode. In the order of their oids.
/// Reads no catalog, unless `wanted` does.
pub(crate) fn relations(mode: u32, mut wanted: impl FnMut(Oid) -> bool) -> Vec<Oid> {
    let is_held = |relation| fast_path::is_held(&lock::relation_tag(relation), mode as pg_sys::LOCKMODE);
    // In this order: another process can move a lock from a slot to the shared table, but never back.
    let mut is_found = |relation: Oid| wanted(relation) && is_held(relation);
    let (mut found, mut shared) = (Vec::new(), Vec::new());
    // A commit calls this and mostly finds nothing, so only what is found takes memory. A lock that `wanted` takes meanwhile
    // displaces none that is held.
    for relation in fast_path::relations() {
        if is_found(relation) {
            found.push(relation);
        }
    }
    add_from_shared_table(&mut shared);
    for relation in shared {
        if is_found(relation) {
            found.push(relation);
        }
    }
    found.sort_unstable_by_key(|relation| relation.to_u32());
    found.dedup();
    found
}

/// Adds the relations of this process's entries in the shared lock table.
fn add_from_shared_table(found: &mut Vec<Oid>) {
    for partition in 0..pg_sys::NUM_LOCK_PARTITIONS as usize {
        // SAFETY: as LockReleaseAll() walks these lists: it tests for an empty one without a lock, and holds the
        // partition's lock otherwise. The SHM_QUEUE of PostgreSQL 15 is a ring with the layout of a dlist_node.
        unsafe {
            let head = (&raw mut (*pg_sys::MyProc).myProcLocks[partition]).cast::<pg_sys::dlist_node>();
            if (&raw const (*head).next).read_volatile() == head {
                continue;
            }
            let number = pg_sys::LOCK_MANAGER_LWLOCK_OFFSET as usize + partition;
            let lock = &raw mut (*pg_sys::MainLWLockArray.add(number)).lock;
            LWLockAcquire(lock, pg_sys::LWLockMode::LW_SHARED);
            let mut link = (*head).next;
            while link != head {
                let entry = link
                    .byte_sub(offset_of!(pg_sys::PROCLOCK, procLink))
                    .cast::<pg_sys::PROCLOCK>();
                let tag = (*(*entry).tag.myLock).tag;
                if tag.locktag_type == pg_sys::LockTagType::LOCKTAG_RELATION as u8 {
                    found.push(tag.locktag_field2.into());
                }
                link = (*link).next;
            }
            LWLockRelease(lock);
        }
    }
}
