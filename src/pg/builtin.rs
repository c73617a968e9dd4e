//! The server's table of built-in functions, in this process's memory.
//!
//! The function manager finds a built-in function there, without a look at `pg_proc` and without a hook. Replacing an
//! entry is therefore the only way to see the arguments of fast-path calls that changes no catalog. Code that the JIT
//! compiler generates, and C code, call the original by its symbol.

use std::ffi::{c_char, c_int};
use std::{fs, io};

use pgrx::pg_sys;

pub(crate) type Function = unsafe extern "C-unwind" fn(pg_sys::FunctionCallInfo) -> pg_sys::Datum;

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

/// The code that runs for a built-in function.
pub(crate) fn find(oid: u32) -> Option<Function> {
    // SAFETY: an entry of the table.
    entry(oid).map(|entry| unsafe { (*entry).function })
}

/// Has other code run for a built-in function, in this process and in those that it forks later.
///
/// # Safety
/// The process has one thread, and `function` accepts the same calls.
pub(crate) unsafe fn replace(oid: u32, function: Function) -> io::Result<()> {
    let entry = entry(oid).ok_or_else(|| io::Error::other(format!("there is no function {oid}")))?;
    // SAFETY: the pointer is aligned, so it lies within one page. That page is private to the process, and gets its
    // protection back.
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
