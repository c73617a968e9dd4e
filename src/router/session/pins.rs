//! The tests for session state that ties a client to its backend.
#![allow(unsafe_code)]

use std::collections::BTreeSet;
use std::ffi::{CStr, CString, c_char};
use std::ptr::null_mut;

use pg_ha_router_api::backend::{Pin, Pins};
use pgrx::pg_sys::{self, Oid};

use crate::pg::process_cell::ProcessRefCell;

const DEPEND: Oid = Oid::from_u32(2608);
/// The index of `pg_depend` on the referenced object, whose class and id are columns 4 and 5.
const DEPEND_REFERENCE_INDEX: Oid = Oid::from_u32(2674);

/// The names that PREPARE and DECLARE ... WITH HOLD have used, and that may still exist.
static STATEMENTS: ProcessRefCell<BTreeSet<CString>> = ProcessRefCell::new(BTreeSet::new());
static CURSORS: ProcessRefCell<BTreeSet<CString>> = ProcessRefCell::new(BTreeSet::new());

/// # Safety
/// `name` is zero-terminated.
pub(super) unsafe fn watch_statement(name: *const c_char) {
    // SAFETY: the name ends with a zero byte, and is copied.
    STATEMENTS.with_borrow_mut(|names| names.insert(unsafe { CStr::from_ptr(name) }.to_owned()));
}

/// # Safety
/// `name` is zero-terminated.
pub(super) unsafe fn watch_cursor(name: *const c_char) {
    // SAFETY: the name ends with a zero byte, and is copied.
    CURSORS.with_borrow_mut(|names| names.insert(unsafe { CStr::from_ptr(name) }.to_owned()));
}

/// Pins the session while a watched statement or cursor exists.
pub(super) fn examine_names(pins: &mut Pins) {
    // One that exists is enough; the others are looked up when it is gone.
    let any_exists = |names: &mut BTreeSet<CString>, exists: &dyn Fn(&CStr) -> bool| {
        while names.first().is_some_and(|name| !exists(name)) {
            names.pop_first();
        }
        !names.is_empty()
    };
    // SAFETY: a lookup in a hash table of this process.
    let statement = |name: &CStr| unsafe {
        pg_sys::FetchPreparedStatement(name.as_ptr(), false)
            .as_ref()
            .is_some_and(|found| found.from_sql)
    };
    // SAFETY: as above.
    let cursor = |name: &CStr| unsafe { !pg_sys::GetPortalByName(name.as_ptr()).is_null() };
    pins.set(
        Pin::Prepare,
        STATEMENTS.with_borrow_mut(|names| any_exists(names, &statement)),
    );
    pins.set(
        Pin::Cursor,
        CURSORS.with_borrow_mut(|names| any_exists(names, &cursor)),
    );
}

/// # Safety
/// In a transaction that has taken no advisory lock itself.
pub(super) unsafe fn holds_advisory_lock() -> bool {
    // SAFETY: a copy of the lock table in the transaction's memory, with as many elements as it says.
    unsafe {
        let table = &*pg_sys::GetLockStatusData();
        (0..table.nelements as usize)
            .map(|index| &*table.locks.add(index))
            .any(|lock| {
                lock.pid == { pg_sys::MyProcPid }
                    && u32::from(lock.locktag.locktag_type) == pg_sys::LockTagType::LOCKTAG_ADVISORY
            })
    }
}

/// Whether anything is in the session's temporary schema.
///
/// # Safety
/// In a transaction.
pub(super) unsafe fn has_temporary_object() -> bool {
    let (mut schema, mut toast_schema) = (pg_sys::InvalidOid, pg_sys::InvalidOid);
    let lock = pg_sys::AccessShareLock as i32;
    // SAFETY: the caller's promise; a catalog scan by the first two columns of an index.
    unsafe {
        pg_sys::GetTempNamespaceState(&mut schema, &mut toast_schema);
        if schema == pg_sys::InvalidOid {
            return false;
        }
        let mut keys = [(4, pg_sys::NamespaceRelationId), (5, schema)].map(|(column, value)| {
            let mut key = pg_sys::ScanKeyData::default();
            pg_sys::ScanKeyInit(
                &mut key,
                column,
                pg_sys::BTEqualStrategyNumber as u16,
                pg_sys::F_OIDEQ.into(),
                value.into(),
            );
            key
        });
        let table = pg_sys::table_open(DEPEND, lock);
        let scan = pg_sys::systable_beginscan(
            table,
            DEPEND_REFERENCE_INDEX,
            true,
            null_mut(),
            2,
            keys.as_mut_ptr(),
        );
        let found = !pg_sys::systable_getnext(scan).is_null();
        pg_sys::systable_endscan(scan);
        pg_sys::table_close(table, lock);
        found
    }
}
