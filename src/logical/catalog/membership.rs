//! The changes of a table that its replication sets send, cached for the triggers of the writing session.
#![allow(unsafe_code)]

use std::ffi::CStr;

use pgrx::pg_sys;
use rustc_hash::{FxBuildHasher, FxHashMap};

use crate::pg::inval;
use crate::pg::process_cell::{ProcessCell, ProcessRefCell};
use crate::pg::systable::{scan, with_ancestors};

/// The operations that a table's sets send, taken together.
#[derive(Clone, Copy)]
pub(crate) struct Membership {
    /// The table itself if it is a member of a set, otherwise the nearest partitioned table above it that is.
    pub(crate) member: pg_sys::Oid,
    pub(crate) update: bool,
    pub(crate) delete: bool,
    pub(crate) truncate: bool,
}

// A backend has one thread, and no catalog is read while the map is borrowed.
static CACHE: ProcessRefCell<FxHashMap<pg_sys::Oid, Option<Membership>>> =
    ProcessRefCell::new(FxHashMap::with_hasher(FxBuildHasher));
static GENERATION: ProcessCell<u64> = ProcessCell::new(0);

/// None if the table is in no set. In a transaction.
pub(crate) fn of(table: pg_sys::Oid) -> Option<Membership> {
    inval::register();
    let generation = inval::generation();
    if GENERATION.replace(generation) != generation {
        CACHE.with_borrow_mut(FxHashMap::clear);
    }
    if let Some(cached) = CACHE.with_borrow(|cache| cache.get(&table).copied()) {
        return cached;
    }
    let found = read(table);
    CACHE.with_borrow_mut(|cache| cache.insert(table, found));
    found
}

/// A table or index in schema `ha`; None if it is absent, as it may be from the past catalog that decoding sees. In a
/// transaction.
pub(crate) fn extension_relation(name: &CStr) -> Option<pg_sys::Oid> {
    // SAFETY: lookups by nul-terminated names.
    let oid =
        unsafe { pg_sys::get_relname_relid(name.as_ptr(), pg_sys::get_namespace_oid(c"ha".as_ptr(), true)) };
    (oid != pg_sys::InvalidOid).then_some(oid)
}

fn read(table: pg_sys::Oid) -> Option<Membership> {
    let sets = extension_relation(c"replication_sets")?;
    let members = extension_relation(c"replication_set_tables")?;
    let index = extension_relation(c"replication_set_tables_pkey")?;
    let (mut set_ids, mut member) = (Vec::new(), None);
    // SAFETY: catalog scans in a transaction.
    unsafe {
        for holder in with_ancestors(table) {
            scan(members, index, Some(holder), |row| {
                if holder == table || row.boolean(c"include_partitions") {
                    set_ids.push(row.integer(c"set_id"));
                    member.get_or_insert(holder);
                }
            });
        }
        let mut found = Membership {
            member: member?,
            update: false,
            delete: false,
            truncate: false,
        };
        scan(sets, pg_sys::InvalidOid, None, |row| {
            if set_ids.contains(&row.integer(c"set_id")) {
                found.update |= row.boolean(c"replicate_update");
                found.delete |= row.boolean(c"replicate_delete");
                found.truncate |= row.boolean(c"replicate_truncate");
            }
        });
        Some(found)
    }
}
