//! The roles and databases, read from the shared catalogs by a process that has no database.
#![allow(unsafe_code)]

use std::ffi::{CStr, c_char};
use std::ptr::null_mut;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use data_encoding::HEXLOWER;
use pgrx::pg_sys::ffi::pg_guard_ffi_boundary;
use pgrx::pg_sys::{self, Oid};

use crate::pg::compat;

const PG_MONITOR: Oid = Oid::from_u32(3373);
/// The `datconnlimit` of a database whose DROP was interrupted.
const INVALID_DATABASE: i32 = -2;

unsafe extern "C-unwind" {
    fn get_role_password(role: *const c_char, detail: *mut *const c_char) -> *mut c_char;
}

/// The row has TOAST values. Reading them without a database would end the process.
pub(super) struct RowTooLarge;

pub(super) struct Role {
    pub(super) oid: Oid,
    pub(super) is_superuser: bool,
    pub(super) can_log_in: bool,
    pub(super) limit: Option<u32>,
    /// Empty if it has none, or it has expired.
    pub(super) password: String,
    /// When that password expires, as a TimestampTz.
    pub(super) valid_until: Option<i64>,
    pub(super) is_monitor: bool,
}

pub(super) struct Database {
    pub(super) accepts_connections: bool,
    pub(super) limit: Option<u32>,
    /// The role has the privilege CONNECT. None if the privileges are a TOAST value, which only a backend can read.
    pub(super) admits_role: Option<bool>,
}

/// Reads the fixed part of the row with this name in its second column. No index can be opened without a database.
/// Also tells whether the row has TOAST values.
///
/// # Safety
/// In a transaction; `Row` is the struct of the table's rows, and `read` touches only its fixed-size columns.
unsafe fn by_name<Row, T>(table: Oid, name: &CStr, read: impl Fn(&Row) -> T) -> Option<(T, bool)> {
    let lock = pg_sys::AccessShareLock as i32;
    // SAFETY: the caller's promise; this is how the server finds a database by name, without its caches.
    unsafe {
        let mut key = pg_sys::ScanKeyData::default();
        let equal = pg_sys::BTEqualStrategyNumber as u16;
        pg_sys::ScanKeyInit(&mut key, 2, equal, pg_sys::F_NAMEEQ.into(), name.as_ptr().into());
        let relation = pg_sys::table_open(table, lock);
        let scan = pg_sys::systable_beginscan(relation, pg_sys::InvalidOid, false, null_mut(), 1, &mut key);
        let found = pg_sys::systable_getnext(scan).as_ref().map(|tuple| {
            let header = &*tuple.t_data;
            let row = &*tuple.t_data.byte_add(header.t_hoff.into()).cast::<Row>();
            (
                read(row),
                u32::from(header.t_infomask) & pg_sys::HEAP_HASEXTERNAL != 0,
            )
        });
        pg_sys::systable_endscan(scan);
        pg_sys::table_close(relation, lock);
        found
    }
}

/// # Safety
/// In a transaction.
pub(super) unsafe fn role(name: &CStr) -> Result<Option<Role>, RowTooLarge> {
    static WATCHES_MEMBERSHIPS: AtomicBool = AtomicBool::new(false);
    // The server does this only for a process with a database. Without it, the cached memberships outlive a REVOKE.
    if !WATCHES_MEMBERSHIPS.load(Relaxed) {
        // SAFETY: the caller's promise; it registers callbacks for cache invalidation.
        unsafe { pg_sys::initialize_acl() };
        WATCHES_MEMBERSHIPS.store(true, Relaxed);
    }
    let read = |row: &pg_sys::FormData_pg_authid| (row.oid, row.rolsuper, row.rolcanlogin, row.rolconnlimit);
    // SAFETY: the caller's promise; the password is null or a text in the transaction's memory.
    unsafe {
        let row = by_name(pg_sys::AuthIdRelationId, name, read);
        if row.is_some_and(|(_, is_toasted)| is_toasted) {
            return Err(RowTooLarge);
        }
        Ok(row.map(|((oid, is_superuser, can_log_in, limit), _)| {
            let mut detail = std::ptr::null();
            let password = pg_guard_ffi_boundary(|| get_role_password(name.as_ptr(), &raw mut detail));
            Role {
                oid,
                is_superuser,
                can_log_in,
                limit: limit.try_into().ok(),
                password: if password.is_null() {
                    String::new()
                } else {
                    CStr::from_ptr(password).to_string_lossy().into_owned()
                },
                valid_until: valid_until(name).filter(|_| !password.is_null()),
                is_monitor: pg_sys::has_privs_of_role(oid, PG_MONITOR),
            }
        }))
    }
}

/// # Safety
/// In a transaction; the role's row has no TOAST values.
unsafe fn valid_until(role: &CStr) -> Option<i64> {
    let (cache, mut is_null) = (pg_sys::SysCacheIdentifier::AUTHNAME as _, true);
    // SAFETY: the caller's promise; the value is passed by value, so it outlives the row.
    unsafe {
        let row = pg_sys::SearchSysCache1(cache, role.as_ptr().into());
        if row.is_null() {
            return None;
        }
        let value = pg_sys::SysCacheGetAttr(
            cache,
            row,
            pg_sys::Anum_pg_authid_rolvaliduntil as i16,
            &raw mut is_null,
        );
        pg_sys::ReleaseSysCache(row);
        <i64 as pgrx::FromDatum>::from_datum(value, is_null)
    }
}

/// # Safety
/// In a transaction.
pub(super) unsafe fn database(name: &CStr, role: &Role) -> Option<Database> {
    let read = |row: &pg_sys::FormData_pg_database| (row.oid, row.datallowconn, row.datconnlimit);
    // SAFETY: in the caller's transaction; the privileges are read only from a row without TOAST values.
    unsafe {
        let row = by_name(pg_sys::DatabaseRelationId, name, read);
        row.map(|((oid, allows, limit), is_toasted)| Database {
            accepts_connections: allows && limit != INVALID_DATABASE,
            limit: limit.try_into().ok(),
            admits_role: (!is_toasted).then(|| compat::session::may_connect(role.oid, oid)),
        })
    }
}

/// The server's secret from which it makes up the salts of roles that do not exist.
pub(super) fn mock_seed() -> String {
    // SAFETY: a field of 32 bytes in the control file's copy in shared memory, which never changes.
    let nonce = unsafe { std::slice::from_raw_parts(pg_sys::GetMockAuthenticationNonce().cast::<u8>(), 32) };
    HEXLOWER.encode(nonce)
}

/// Whether the server, and so the router, runs as the operating system user of this name.
pub(super) fn is_own_account(name: &CStr) -> bool {
    static ACCOUNT: std::sync::OnceLock<Option<std::ffi::CString>> = std::sync::OnceLock::new();
    // SAFETY: no other thread of this process reads the user database; the entry is copied at once.
    let read = || unsafe {
        libc::getpwuid(libc::geteuid())
            .as_ref()
            .map(|entry| CStr::from_ptr(entry.pw_name).to_owned())
    };
    ACCOUNT.get_or_init(read).as_deref() == Some(name)
}
