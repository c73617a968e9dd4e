//! Local relations: unlogged ones and invalid indexes, whose contents or existence other nodes do not share.
//!
//! The catalogs have no index on either property. So a process reads them whole once, and afterwards looks only at the
//! relations that have been invalidated.

use pgrx::pg_sys::{self, Oid};
use rustc_hash::{FxBuildHasher, FxHashSet};

use super::process_cell::{ProcessCell, ProcessRefCell};
use super::systable;

/// Beyond this many invalidated relations, reading the catalogs again costs no more.
const LIMIT: usize = 10_000;

static IS_REGISTERED: ProcessCell<bool> = ProcessCell::new(false);
/// Whether [`CANDIDATES`] has all local relations.
static IS_COMPLETE: ProcessCell<bool> = ProcessCell::new(false);
/// No catalog is read while it is borrowed.
static CANDIDATES: ProcessRefCell<FxHashSet<Oid>> =
    ProcessRefCell::new(FxHashSet::with_hasher(FxBuildHasher));
/// Counts the invalidations of all relations.
static RESETS: ProcessCell<u64> = ProcessCell::new(0);

/// Whether the database has one. In a transaction.
pub(crate) fn any_exists() -> bool {
    // SAFETY: in a transaction. The callback is registered once, since it cannot be taken back, and needs no argument.
    unsafe {
        if !IS_REGISTERED.replace(true) {
            pg_sys::CacheRegisterRelcacheCallback(Some(on_invalidation), 0.into());
        }
        pg_sys::AcceptInvalidationMessages();
    }
    // An error from here on must not leave it complete.
    let was_complete = IS_COMPLETE.replace(false);
    let resets = RESETS.get();
    let mut candidates = CANDIDATES.take();
    if !was_complete {
        candidates = read_all();
    }
    // One that exists is enough; the rest stay candidates.
    let mut any_exists = false;
    candidates.retain(|relation| {
        any_exists = any_exists || is_local(*relation);
        any_exists
    });
    CANDIDATES.with_borrow_mut(|invalidated| invalidated.extend(candidates));
    IS_COMPLETE.set(RESETS.get() == resets);
    any_exists
}

fn read_all() -> FxHashSet<Oid> {
    let mut found = FxHashSet::default();
    systable::each(pg_sys::RelationRelationId, |row| {
        if row.letter(c"relpersistence") == 'u' {
            found.insert(row.oid(c"oid"));
        }
    });
    systable::each(pg_sys::IndexRelationId, |row| {
        if !row.boolean(c"indisvalid") {
            found.insert(row.oid(c"indexrelid"));
        }
    });
    found
}

fn is_local(relation: Oid) -> bool {
    let mut is_local = false;
    let by_oid = Oid::from_u32(pg_sys::ClassOidIndexId);
    systable::each_with(pg_sys::RelationRelationId, by_oid, relation, |row| {
        is_local = row.letter(c"relpersistence") == 'u';
    });
    let by_oid = Oid::from_u32(pg_sys::IndexRelidIndexId);
    systable::each_with(pg_sys::IndexRelationId, by_oid, relation, |row| {
        is_local |= !row.boolean(c"indisvalid");
    });
    is_local
}

/// Not guarded: it raises nothing.
extern "C-unwind" fn on_invalidation(_argument: pg_sys::Datum, relation: Oid) {
    CANDIDATES.with_borrow_mut(|candidates| {
        if relation == Oid::INVALID || candidates.len() >= LIMIT {
            candidates.clear();
            IS_COMPLETE.set(false);
            RESETS.set(RESETS.get() + 1);
        } else {
            candidates.insert(relation);
        }
    });
}
