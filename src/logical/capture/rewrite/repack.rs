//! Row versions across pg_repack.
//!
//! pg_repack fills `repack.table_<oid>`, locks the original, and calls `repack.repack_swap()` to exchange their storage.
//! At that call both have the same rows, and the original still has their versions.
#![allow(unsafe_code)]

use std::collections::{HashMap, HashSet};
use std::ffi::{CStr, CString};
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys;

use super::{Layout, each_row, has_subscriptions};
use crate::pg::stored_row::StoredRow;
use crate::pg::utility::{AfterStep, Statement, find_table, members};
use crate::pg::{relation, server};

/// The table that this session locked last while pg_repack had a copy of it; 0 if there is none. The hook for function
/// calls does not see their arguments.
static LOCKED: AtomicU32 = AtomicU32::new(0);

/// The feature of the utility hook: watches `LOCK TABLE … IN ACCESS EXCLUSIVE MODE`.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    let lock = statement.node::<pg_sys::LockStmt>()?;
    if lock.mode != pg_sys::AccessExclusiveLock as i32 || !server::has_extension() {
        return None;
    }
    // SAFETY: the statement has a list of RangeVar; the setting is a nul-terminated text.
    unsafe {
        for table in members(lock.relations).filter_map(|table| find_table(table.cast())) {
            // At its first lock, before it has created anything.
            if CStr::from_ptr(pg_sys::application_name) == c"pg_repack" {
                reject_own_table(table);
            }
            if copy_of(table).is_some() {
                LOCKED.store(table.to_u32(), Relaxed);
            }
        }
    }
    None
}

/// Logical decoding reads pg_ha's tables as of the past, and would find none of their rows after pg_repack. Other tables
/// of pg_ha keep a version in each row's `xmin`.
fn reject_own_table(table: pg_sys::Oid) {
    if server::relation_name(table).is_some_and(|(schema, _)| schema == "ha") {
        report!(
            ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot repack table \"{}\"",
            relation::label(table)
        )
        .detail("It belongs to pg_ha, which depends on the transaction IDs of its rows.")
        .hint("Run pg_repack with --exclude-extension=pg_ha. VACUUM FULL is safe for this table.")
        .raise();
    }
}

fn schema() -> pg_sys::Oid {
    // SAFETY: a lookup by a nul-terminated name, in a transaction.
    unsafe { pg_sys::get_namespace_oid(c"repack".as_ptr(), true) }
}

fn copy_of(table: pg_sys::Oid) -> Option<pg_sys::Oid> {
    let name = CString::new(format!("table_{}", table.to_u32())).ok()?;
    // SAFETY: as above.
    let copy = unsafe { pg_sys::get_relname_relid(name.as_ptr(), schema()) };
    (copy != pg_sys::InvalidOid).then_some(copy)
}

/// Whether this session has locked a table that pg_repack has copied. Raises nothing.
#[inline]
pub(crate) fn has_locked() -> bool {
    LOCKED.load(Relaxed) != 0
}

/// A query is about to call a function, while [`has_locked`] is true.
pub(crate) fn function_called(function: pg_sys::Oid) {
    // SAFETY: lookups of a function that exists.
    let is_swap = unsafe {
        pg_sys::get_func_namespace(function) == schema()
            && CStr::from_ptr(pg_sys::get_func_name(function)) == c"repack_swap"
    };
    if !is_swap {
        return;
    }
    let table = LOCKED.swap(0, Relaxed).into();
    reject_own_table(table);
    if let Some(copy) = copy_of(table).filter(|_| has_subscriptions()) {
        // SAFETY: the lock is held already, unless the function is misused.
        unsafe {
            pg_sys::LockRelationOid(table, pg_sys::AccessExclusiveLock as i32);
            transfer(table, copy);
        }
    }
}

/// Stores the versions of a table's rows for the same rows in its copy.
///
/// # Safety
/// The table is locked exclusively. The copy has the same columns and rows.
unsafe fn transfer(table: pg_sys::Oid, copy: pg_sys::Oid) {
    // SAFETY: the copy has the table's columns, so both are read with one layout.
    unsafe {
        let layout = Layout::of(table);
        let versions = layout.versions();
        let root = layout.root();
        let mut rows: HashMap<_, _> = versions
            .rows
            .iter()
            .map(|row| (row.key.as_slice(), row))
            .collect();
        // One transaction copied most rows; the others come from pg_repack's log. Only those need a digest.
        let (mut main_writer, mut writers) = (None, HashSet::new());
        each_row(copy, None, |_, slot| {
            let writer = StoredRow::new(slot).writer();
            if main_writer == Some(writer) {
                return true;
            }
            if writers.insert(u32::from(writer)) {
                versions.store_bound(writer);
            }
            if *main_writer.get_or_insert(writer) != writer
                && let Some(digest) = layout.key.as_ref().and_then(|key| key.digest_of_row(slot))
                && let Some(row) = rows.remove(digest.exact.as_slice())
            {
                versions.store_row(row, (root, &row.key), writer);
            }
            true
        });
        if let Some(writer) = main_writer {
            for row in rows.into_values() {
                versions.store_row(row, (root, &row.key), writer);
            }
        }
    }
}
