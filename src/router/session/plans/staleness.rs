//! Which kept plans are stale: the invalidations that PostgreSQL's plan cache obeys, and those of the columns' statistics.
//!
//! A callback can run within any read of a catalog, so it only notes the change.
#![allow(unsafe_code)]

use std::ffi::c_int;

use pgrx::pg_sys::SysCacheIdentifier as Cache;
use pgrx::pg_sys::{self, Datum, Oid};

use crate::pg::process_cell::{ProcessCell, ProcessRefCell};
use crate::pg::utility::members;

/// Beyond this many changes, all counts as changed.
const MAX_CHANGES: usize = 256;

/// Something that a plan depends on.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Object {
    Relation(Oid),
    /// The row of a catalog, by its cache and the hash of its key.
    Row(c_int, u32),
    /// As a change: any may have changed.
    All,
}

static IS_REGISTERED: ProcessCell<bool> = ProcessCell::new(false);
static CHANGES: ProcessRefCell<Vec<Object>> = ProcessRefCell::new(Vec::new());

#[derive(Default)]
pub(super) struct Dependencies(Vec<Object>);

impl Dependencies {
    /// # Safety
    /// The planner has made this plan.
    pub(super) unsafe fn of(plan: &pg_sys::PlannedStmt) -> Dependencies {
        // SAFETY: the first list holds OIDs, and the second such items.
        unsafe {
            let count = plan.relationOids.as_ref().map_or(0, |list| list.length);
            let relations =
                (0..count).map(|place| Object::Relation(pg_sys::list_nth_oid(plan.relationOids, place)));
            let items = members(plan.invalItems).map(|item| &*item.cast::<pg_sys::PlanInvalItem>());
            Dependencies(Vec::from_iter(
                relations.chain(items.map(|item| Object::Row(item.cacheId, item.hashValue))),
            ))
        }
    }

    pub(super) fn add(&mut self, object: Object) {
        self.0.push(object);
    }

    pub(super) fn append(&mut self, others: Dependencies) {
        self.0.extend(others.0);
    }

    pub(super) fn are_among(&self, changes: &[Object]) -> bool {
        changes.contains(&Object::All) || self.0.iter().any(|object| changes.contains(object))
    }
}

/// The changes since the last call, if there are any.
#[inline]
pub(super) fn take() -> Option<Vec<Object>> {
    (!CHANGES.with_borrow(Vec::is_empty)).then(|| CHANGES.take())
}

/// Starts to note changes.
pub(super) fn register() {
    if IS_REGISTERED.replace(true) {
        return;
    }
    // SAFETY: registered once, since callbacks cannot be taken back. The library is never unloaded.
    unsafe {
        pg_sys::CacheRegisterRelcacheCallback(Some(on_relation), Datum::null());
        for cache in [Cache::PROCOID, Cache::TYPEOID, Cache::STATRELATTINH] {
            pg_sys::CacheRegisterSyscacheCallback(cache as _, Some(on_row), Datum::null());
        }
        // The planner computes `to_tsvector` of constants.
        for cache in [
            Cache::NAMESPACEOID,
            Cache::OPEROID,
            Cache::AMOPOPID,
            Cache::TSCONFIGMAP,
            Cache::TSDICTOID,
        ] {
            pg_sys::CacheRegisterSyscacheCallback(cache as _, Some(on_any), Datum::null());
        }
    }
}

fn note(change: Object) {
    CHANGES.with_borrow_mut(|changes| {
        if changes.len() >= MAX_CHANGES {
            *changes = vec![Object::All];
        } else if changes.first() != Some(&Object::All) {
            changes.push(change);
        }
    });
}

// The callbacks are not guarded: they raise nothing.

extern "C-unwind" fn on_relation(_: Datum, relation: Oid) {
    note(if relation == Oid::INVALID {
        Object::All
    } else {
        Object::Relation(relation)
    });
}

extern "C-unwind" fn on_row(_: Datum, cache: c_int, hash: u32) {
    note(if hash == 0 {
        Object::All
    } else {
        Object::Row(cache, hash)
    });
}

extern "C-unwind" fn on_any(_: Datum, _cache: c_int, _hash: u32) {
    note(Object::All);
}
