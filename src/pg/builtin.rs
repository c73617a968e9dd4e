//! The server's table of built-in functions, in this process's memory.
//!
//! The function manager finds a built-in function there, without a look at `pg_proc` and without a hook. Replacing an
//! entry is therefore the only way to see the arguments of fast-path calls that changes no catalog. Code that the JIT
//! compiler generates, and C code, call the original by its symbol.
//!
//! [`WRAPPED`] lists every function that pg_ha may wrap. No other file changes the table, or keeps an original.

use std::ffi::{c_char, c_int};
use std::sync::OnceLock;
use std::{fs, io};

use pgrx::pg_sys;

pub(crate) type Function = unsafe extern "C-unwind" fn(pg_sys::FunctionCallInfo) -> pg_sys::Datum;

/// The functions for large objects. The OIDs of built-in functions never change.
pub(crate) mod large_object {
    pub(crate) const CREAT: u32 = 957;
    pub(crate) const CREATE: u32 = 715;
    pub(crate) const FROM_BYTEA: u32 = 3457;
    pub(crate) const IMPORT: u32 = 764;
    pub(crate) const IMPORT_WITH_OID: u32 = 767;
    pub(crate) const OPEN: u32 = 952;
    pub(crate) const WRITE: u32 = 955;
    pub(crate) const TRUNCATE: u32 = 1004;
    pub(crate) const TRUNCATE64: u32 = 3172;
    pub(crate) const PUT: u32 = 3460;
    pub(crate) const UNLINK: u32 = 964;
    pub(crate) const GET: u32 = 3458;
    pub(crate) const GET_FRAGMENT: u32 = 3459;
    pub(crate) const EXPORT: u32 = 765;
}

/// The functions that may get a wrapper. Keep the table in `SECURITY.md` true.
const WRAPPED: [u32; 30] = [
    // In a router's backends, whose session state follows their clients.
    pg_sys::F_NEXTVAL,
    pg_sys::F_SETVAL_REGCLASS_INT8,
    pg_sys::F_SETVAL_REGCLASS_INT8_BOOL,
    pg_sys::F_CURRVAL,
    pg_sys::F_LASTVAL,
    pg_sys::F_PG_PREPARED_STATEMENT,
    pg_sys::F_SET_CONFIG,
    // In a walsender that calls it.
    pg_sys::F_PG_REPLICATION_SLOT_ADVANCE,
    // In a backend of a group's member that calls one.
    pg_sys::F_PG_LOGICAL_SLOT_GET_CHANGES,
    pg_sys::F_PG_LOGICAL_SLOT_GET_BINARY_CHANGES,
    pg_sys::F_PG_LOGICAL_SLOT_PEEK_CHANGES,
    pg_sys::F_PG_LOGICAL_SLOT_PEEK_BINARY_CHANGES,
    pg_sys::F_PG_CREATE_LOGICAL_REPLICATION_SLOT,
    pg_sys::F_PG_COPY_LOGICAL_REPLICATION_SLOT_NAME_NAME,
    pg_sys::F_PG_COPY_LOGICAL_REPLICATION_SLOT_NAME_NAME_BOOL,
    pg_sys::F_PG_COPY_LOGICAL_REPLICATION_SLOT_NAME_NAME_BOOL_NAME,
    pg_sys::F_PG_DROP_REPLICATION_SLOT,
    // In backends of a database with strict tables, from PostgreSQL 19 on.
    pg_sys::F_RI_FKEY_CHECK_INS,
    pg_sys::F_RI_FKEY_CHECK_UPD,
    // In backends of a database that replicates large objects.
    large_object::CREAT,
    large_object::CREATE,
    large_object::FROM_BYTEA,
    large_object::IMPORT,
    large_object::IMPORT_WITH_OID,
    large_object::OPEN,
    large_object::WRITE,
    large_object::TRUNCATE,
    large_object::TRUNCATE64,
    large_object::PUT,
    large_object::UNLINK,
];

/// The server's own code, in the order of [`WRAPPED`]. Each is set before its wrapper is installed.
static ORIGINALS: [OnceLock<Function>; WRAPPED.len()] = [const { OnceLock::new() }; WRAPPED.len()];

/// `FmgrBuiltin` of `utils/fmgrtab.h`, which pgrx does not bind.
#[repr(C)]
struct Entry {
    oid: u32,
    arguments: i16,
    is_strict: bool,
    returns_set: bool,
    name: *const c_char,
    function: Function,
}

unsafe extern "C" {
    static mut fmgr_builtins: [Entry; 0];
    static fmgr_nbuiltins: c_int;
}

fn entry(oid: u32) -> Option<*mut Entry> {
    // SAFETY: the table has as many entries as the server says.
    unsafe {
        let first = (&raw mut fmgr_builtins).cast::<Entry>();
        let mut all = (0..fmgr_nbuiltins as usize).map(|index| first.add(index));
        all.find(|entry| (**entry).oid == oid)
    }
}

/// The place of a function in [`WRAPPED`], or that list's length.
const fn position(oid: u32) -> usize {
    let mut index = 0;
    while index < WRAPPED.len() && WRAPPED[index] != oid {
        index += 1;
    }
    index
}

/// The server's own code of a function that this process has wrapped.
pub(crate) fn original(oid: u32) -> Option<Function> {
    ORIGINALS.get(position(oid))?.get().copied()
}

/// Calls the server's own code. It has no guard: an ERROR jumps over the wrapper's frame, which must have nothing to drop.
///
/// # Safety
/// `call` is a call of that function, and has reached its wrapper.
#[inline]
pub(crate) unsafe fn pass_on<const OID: u32>(call: pg_sys::FunctionCallInfo) -> pg_sys::Datum {
    // A function that is not on the list does not compile.
    let index = const {
        assert!(position(OID) < WRAPPED.len());
        position(OID)
    };
    match ORIGINALS[index].get() {
        // SAFETY: the caller's promise.
        Some(original) => unsafe { original(call) },
        None => pg_sys::Datum::null(),
    }
}

/// Installs wrappers in this process. It can be repeated.
///
/// # Safety
/// Each wrapper accepts the calls of its function.
pub(crate) unsafe fn wrap(wrappers: &[(u32, Function)]) -> io::Result<()> {
    for &(oid, wrapper) in wrappers {
        let (Some(original), Some(entry)) = (ORIGINALS.get(position(oid)), entry(oid)) else {
            return Err(io::Error::other(format!("function {oid} cannot be wrapped")));
        };
        // SAFETY: an entry of the table, and the caller's promise.
        unsafe {
            original.get_or_init(|| (*entry).function);
            replace(entry, wrapper)?;
        }
    }
    Ok(())
}

/// # Safety
/// `entry` is in the table, and `function` accepts its calls.
unsafe fn replace(entry: *mut Entry, function: Function) -> io::Result<()> {
    // SAFETY: the pointer is aligned, so it lies within one page. That page is private to the process, and gets its
    // protection back. No helper thread reads the table.
    unsafe {
        let place = &raw mut (*entry).function;
        let size = libc::sysconf(libc::_SC_PAGESIZE) as usize;
        let page = place.map_addr(|address| address / size * size).cast();
        let protect = |protection| match libc::mprotect(page, size, protection) {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        };
        let before = protection(place.addr())?;
        protect(before | libc::PROT_WRITE)?;
        place.write_volatile(function);
        protect(before)
    }
}

/// The protection of the page at an address. The linker decides what shares a page with the table.
fn protection(address: usize) -> io::Result<c_int> {
    let of_line = |line: &str| {
        let mut fields = line.split(' ');
        let (start, end) = fields.next()?.split_once('-')?;
        let range = usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?;
        let flags = fields.next().filter(|_| range.contains(&address))?;
        let bits = [
            ('r', libc::PROT_READ),
            ('w', libc::PROT_WRITE),
            ('x', libc::PROT_EXEC),
        ];
        let set = bits.into_iter().filter(|(letter, _)| flags.contains(*letter));
        Some(set.fold(0, |all, (_, bit)| all | bit))
    };
    let maps = fs::read("/proc/self/maps")?;
    let found = String::from_utf8_lossy(&maps).lines().find_map(of_line);
    found.ok_or_else(|| io::Error::other("the table is not in /proc/self/maps"))
}
