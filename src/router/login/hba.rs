//! The server's own `pg_hba.conf` and `pg_ident.conf`, as the postmaster has loaded them.
//!
//! A worker frees the postmaster's memory before any extension code runs, and the server's pointers to the rules then
//! dangle. So every child of the postmaster moves the rules to a context that stays. They take a few kilobytes.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_char, c_int};
use std::net::IpAddr;
use std::ptr::null;
use std::sync::atomic::AtomicU8;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys;
use pgrx::pg_sys::ffi::pg_guard_ffi_boundary;

/// The names of the memory contexts that hold the two files.
const CONTEXTS: [&CStr; 2] = [c"hba parser context", c"ident parser context"];
/// A bit for each of [`CONTEXTS`] that this process has kept.
static KEPT: AtomicU8 = AtomicU8::new(0);

/// A line of `pg_hba.conf`. It is valid until the next [`reload`].
#[repr(C)]
pub(super) struct Rule {
    method: *const c_char,
    user_map: *const c_char,
    line: *const c_char,
    /// No line matches.
    pub(super) is_implicit: bool,
    pub(super) needs_certificate: bool,
    /// The certificate must name the role.
    pub(super) checks_name: bool,
    pub(super) uses_distinguished_name: bool,
    /// This line or an earlier one has a host name, which was looked up.
    pub(super) has_resolved_name: bool,
}

unsafe extern "C-unwind" {
    fn pg_ha_find_rule(
        family: c_int,
        address: *const u8,
        user: *const c_char,
        database: *const c_char,
        tls: bool,
        rule: *mut Rule,
    );
    fn pg_ha_network_role(port: *mut pg_sys::Port) -> *const c_char;
    fn load_hba() -> bool;
    fn load_ident() -> bool;
    fn check_usermap(
        map: *const c_char,
        role: *const c_char,
        name: *const c_char,
        ignore_case: bool,
    ) -> c_int;
    // Declared here to be called without the guard that pgrx puts around each call.
    fn MemoryContextSetParent(context: pg_sys::MemoryContext, parent: pg_sys::MemoryContext);
}

/// Called once, in `_PG_init`.
pub(crate) fn register() {
    // SAFETY: the handler is a function of a library that is never unloaded.
    unsafe { libc::pthread_atfork(None, None, Some(keep_rules)) };
}

/// The role as which a client logs in, unless it comes through the Unix socket.
///
/// # Safety
/// `port` is that of this process, whose startup packet has been read.
pub(super) unsafe fn network_role(port: *mut pg_sys::Port) -> Option<CString> {
    // SAFETY: the caller's promise; the name is null or zero-terminated.
    let name = unsafe { CStr::from_ptr(pg_ha_network_role(port).as_ref()?) };
    Some(name.to_owned())
}

/// Runs in each new child process.
unsafe extern "C" fn keep_rules() {
    // SAFETY: the postmaster has one thread and does not fork while it changes its contexts; this only relinks them.
    unsafe {
        if pg_sys::IsUnderPostmaster || pg_sys::PostmasterContext.is_null() {
            return;
        }
        let mut child = (*pg_sys::PostmasterContext).firstchild;
        while !child.is_null() {
            let next = (*child).nextchild;
            if let Some(index) = CONTEXTS
                .iter()
                .position(|name| *name == CStr::from_ptr((*child).name))
            {
                MemoryContextSetParent(child, pg_sys::TopMemoryContext);
                KEPT.fetch_or(1 << index, Relaxed);
            }
            child = next;
        }
    }
}

/// Reads both files again. Like the postmaster, it keeps the old rules if a file has an error.
pub(super) fn reload() {
    if KEPT.load(Relaxed) & 1 == 0 {
        return;
    }
    // SAFETY: the server puts the new rules below PostmasterContext, and frees the old ones, which were kept alive. If
    // the postmaster had no context for pg_ident.conf, it has loaded none and has no pointer to one.
    unsafe {
        let previous = pg_sys::PostmasterContext;
        pg_sys::PostmasterContext = pg_sys::TopMemoryContext;
        pg_guard_ffi_boundary(|| (load_hba(), load_ident()));
        pg_sys::PostmasterContext = previous;
    }
}

/// The rule for a client; one without an address comes through the Unix socket. None if the rules are not available.
///
/// # Safety
/// In a transaction.
pub(super) unsafe fn find(address: Option<IpAddr>, user: &CStr, database: &CStr, tls: bool) -> Option<Rule> {
    if KEPT.load(Relaxed) & 1 == 0 {
        return None;
    }
    let (family, octets) = match address {
        Some(IpAddr::V4(address)) => (libc::AF_INET, address.octets().to_vec()),
        Some(IpAddr::V6(address)) => (libc::AF_INET6, address.octets().to_vec()),
        None => (libc::AF_UNIX, Vec::new()),
    };
    let mut rule = Rule {
        method: c"reject".as_ptr(),
        user_map: null(),
        line: null(),
        is_implicit: true,
        needs_certificate: false,
        checks_name: false,
        uses_distinguished_name: false,
        has_resolved_name: false,
    };
    let (octets, out) = (octets.as_ptr(), &raw mut rule);
    // SAFETY: the caller's promise; the address has the length of its family, and the rules are alive.
    unsafe {
        pg_guard_ffi_boundary(|| pg_ha_find_rule(family, octets, user.as_ptr(), database.as_ptr(), tls, out))
    };
    Some(rule)
}

impl Rule {
    /// The method, as it is written in the file.
    pub(super) fn method(&self) -> &str {
        // SAFETY: a constant of the server.
        unsafe { CStr::from_ptr(self.method) }
            .to_str()
            .unwrap_or_default()
    }

    /// The words of its line from the method on. Two rules with the same words authenticate alike.
    pub(super) fn method_with_options(&self) -> Option<&[u8]> {
        // SAFETY: null or part of the loaded rules.
        let line = unsafe { CStr::from_ptr(self.line.as_ref()?) }.to_bytes();
        let is_method = |start: &usize| {
            line[*start..].split(u8::is_ascii_whitespace).next() == Some(self.method().as_bytes())
        };
        (1..line.len())
            .filter(|start| line[start - 1].is_ascii_whitespace())
            .find(is_method)
            .map(|start| &line[start..])
    }

    pub(super) fn has_map(&self) -> bool {
        !self.user_map.is_null()
    }

    /// Whether an external name may log in as this role. The server logs a mismatch.
    ///
    /// # Safety
    /// In a transaction.
    pub(super) unsafe fn maps(&self, name: &CStr, role: &CStr) -> bool {
        // SAFETY: the caller's promise; the map's name is null or part of the loaded rules.
        unsafe {
            pg_guard_ffi_boundary(|| check_usermap(self.user_map, role.as_ptr(), name.as_ptr(), false)) == 0
        }
    }
}
