//! Invalidation tracking, for caches of facts about relations.
//!
//! The callback can run in the middle of any catalog read, so it only records the relation. A cache checks for
//! invalidations before it uses an entry.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys;
use pgrx::pg_sys::SysCacheIdentifier::{COLLOID, OPEROID, PROCOID, TYPEOID};
use pgrx::prelude::*;

use super::process_cell::ProcessCell;

static REGISTERED: ProcessCell<bool> = ProcessCell::new(false);

thread_local! {
    // A backend is single-threaded, and nothing that holds one of these reads a catalog.
    static INVALIDATED: RefCell<HashSet<pg_sys::Oid>> = RefCell::new(HashSet::new());
    static ALL: Cell<bool> = const { Cell::new(false) };
}

static GENERATION: AtomicU64 = AtomicU64::new(0);
/// The generation at the last call of [`take`].
static TAKEN: AtomicU64 = AtomicU64::new(0);

/// Beyond this many recorded relations, all count as changed.
const LIMIT: usize = 10_000;

/// The relations that changed since the last call.
pub(crate) enum Invalidated {
    Nothing,
    All,
    /// Empty if only types, functions, operators or collations have changed.
    Relations(HashSet<pg_sys::Oid>),
}

/// Starts recording invalidations in this process.
#[inline]
pub(crate) fn register() {
    if !REGISTERED.get() {
        register_callbacks();
    }
}

#[cold]
fn register_callbacks() {
    REGISTERED.set(true);
    // SAFETY: registered once, since callbacks cannot be taken back; they need no argument.
    unsafe {
        pg_sys::CacheRegisterRelcacheCallback(Some(on_relcache_invalidation), pg_sys::Datum::from(0));
        // A renamed schema renames its tables without touching them; what a role is and what it is a member of
        // decides what may be done with tables.
        for cache in [
            pg_sys::SysCacheIdentifier::NAMESPACEOID,
            pg_sys::SysCacheIdentifier::AUTHOID,
            pg_sys::SysCacheIdentifier::AUTHMEMROLEMEM,
        ] {
            pg_sys::CacheRegisterSyscacheCallback(cache as _, Some(all_changed), pg_sys::Datum::from(0));
        }
        // A table is not invalidated when an object changes that its columns, indexes or constraints use.
        for cache in [TYPEOID, PROCOID, OPEROID, COLLOID] {
            pg_sys::CacheRegisterSyscacheCallback(cache as _, Some(other_changed), 0.into());
        }
    }
}

extern "C-unwind" fn other_changed(
    _argument: pg_sys::Datum,
    _cache: core::ffi::c_int,
    _hash: pg_sys::uint32,
) {
    GENERATION.fetch_add(1, Relaxed);
}

/// Returns and clears the recorded invalidations.
pub(crate) fn take() -> Invalidated {
    let generation = GENERATION.load(Relaxed);
    if TAKEN.swap(generation, Relaxed) == generation {
        return Invalidated::Nothing;
    }
    let relations = INVALIDATED.take();
    if ALL.replace(false) {
        Invalidated::All
    } else {
        Invalidated::Relations(relations)
    }
}

/// A number that grows with every change of any relation, type, function, operator or collation.
pub(crate) fn generation() -> u64 {
    GENERATION.load(Relaxed)
}

/// Whether nothing has changed since that generation, and no invalidation is pending.
pub(crate) fn nothing_since(generation: u64) -> bool {
    let now = GENERATION.load(Relaxed);
    now == generation && now == TAKEN.load(Relaxed)
}

#[pg_guard]
unsafe extern "C-unwind" fn on_relcache_invalidation(_argument: pg_sys::Datum, relation: pg_sys::Oid) {
    GENERATION.fetch_add(1, Relaxed);
    INVALIDATED.with_borrow_mut(|relations| {
        if relation == pg_sys::InvalidOid || relations.len() >= LIMIT {
            ALL.set(true);
        } else {
            relations.insert(relation);
        }
    });
}

#[pg_guard]
unsafe extern "C-unwind" fn all_changed(
    _argument: pg_sys::Datum,
    _cache: core::ffi::c_int,
    _hash: pg_sys::uint32,
) {
    GENERATION.fetch_add(1, Relaxed);
    ALL.set(true);
}
