//! Facts about this machine: the user, permissions, free space, addresses and ports.

use std::ffi::{CStr, CString, OsStr};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, TcpListener, ToSocketAddrs};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use crate::error::{Context, Error, Result};

#[derive(Default)]
pub(crate) struct Account {
    pub(crate) name: String,
    pub(crate) home: PathBuf,
}

pub(crate) fn user_id() -> u32 {
    // SAFETY: geteuid has no preconditions.
    unsafe { libc::geteuid() }
}

/// The user that this process runs as. Empty if the system does not know it.
pub(crate) fn account() -> Account {
    let mut buffer: Vec<libc::c_char> = vec![0; 16384];
    let mut found = std::ptr::null_mut();
    // SAFETY: passwd is plain data. On success its strings point into `buffer`, and are copied before that is dropped.
    unsafe {
        let mut entry: libc::passwd = std::mem::zeroed();
        libc::getpwuid_r(
            user_id(),
            &mut entry,
            buffer.as_mut_ptr(),
            buffer.len(),
            &mut found,
        );
        if found.is_null() {
            return Account::default();
        }
        Account {
            name: CStr::from_ptr(entry.pw_name).to_string_lossy().into_owned(),
            home: OsStr::from_bytes(CStr::from_ptr(entry.pw_dir).to_bytes()).into(),
        }
    }
}

pub(crate) fn refuse_root() -> Result<()> {
    if user_id() != 0 {
        return Ok(());
    }
    Err(Error::new("cannot be run as root")
        .hint("Run it as the user that owns the server, for example: sudo -iu postgres pg_ha ..."))
}

pub(crate) fn is_writable(path: &Path) -> bool {
    // SAFETY: the argument is a C string.
    CString::new(path.as_os_str().as_bytes())
        .is_ok_and(|path| unsafe { libc::access(path.as_ptr(), libc::W_OK) } == 0)
}

/// The path itself or its nearest ancestor that exists.
pub(crate) fn existing_ancestor(path: &Path) -> &Path {
    path.ancestors().find(|path| path.exists()).unwrap_or(path)
}

/// The bytes that this user may still write below `path`, which need not exist.
pub(crate) fn free_space(path: &Path) -> Option<i64> {
    let path = CString::new(existing_ancestor(path).as_os_str().as_bytes()).ok()?;
    // SAFETY: statvfs is plain data, which the call fills.
    let space = unsafe {
        let mut space: libc::statvfs = std::mem::zeroed();
        (libc::statvfs(path.as_ptr(), &mut space) == 0).then_some(space)?
    };
    i64::try_from(u128::from(space.f_bavail) * u128::from(space.f_frsize)).ok()
}

pub(crate) fn runs_systemd() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Whether the name means "this machine" wherever it is used. A host's own name may resolve to loopback only on itself.
pub(crate) fn is_loopback(host: &str) -> bool {
    host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

pub(crate) fn resolve(host: &str) -> Result<Vec<IpAddr>> {
    let found = (host, 0).to_socket_addrs();
    let found = found.context(|| format!("could not resolve host name \"{host}\""))?;
    Ok(found.map(|address| address.ip()).collect())
}

/// Fails if something listens on the port. The host `*` means every address.
pub(crate) fn require_free_port(host: &str, port: u16) -> Result<()> {
    let address = if host == "*" { "0.0.0.0" } else { host };
    TcpListener::bind((address, port)).map(drop).map_err(|error| {
        Error::new(format!("cannot listen on port {port}: {error}"))
            .hint("Choose another port with --port, or stop the program that uses it.")
    })
}

/// This machine's addresses, each with the length of its network's prefix.
pub(crate) fn interfaces() -> Vec<(IpAddr, u32)> {
    let mut found = Vec::new();
    let mut list = std::ptr::null_mut();
    // SAFETY: on success the list and its addresses are valid until freeifaddrs.
    unsafe {
        if libc::getifaddrs(&mut list) != 0 {
            return found;
        }
        let mut next = list;
        while let Some(entry) = next.as_ref() {
            if let (Some(address), Some(mask)) = (ip(entry.ifa_addr), ip(entry.ifa_netmask)) {
                found.push(match mask {
                    IpAddr::V4(mask) => (address, mask.to_bits().count_ones()),
                    IpAddr::V6(mask) => (address, mask.to_bits().count_ones()),
                });
            }
            next = entry.ifa_next;
        }
        libc::freeifaddrs(list);
    }
    found
}

/// # Safety
/// `address` is null or points to the struct that its family stands for.
unsafe fn ip(address: *const libc::sockaddr) -> Option<IpAddr> {
    // SAFETY: by this function's contract.
    unsafe {
        match libc::c_int::from(address.as_ref()?.sa_family) {
            libc::AF_INET => {
                let address = address.cast::<libc::sockaddr_in>().read_unaligned();
                Some(Ipv4Addr::from(u32::from_be(address.sin_addr.s_addr)).into())
            }
            libc::AF_INET6 => {
                let address = address.cast::<libc::sockaddr_in6>().read_unaligned();
                Some(Ipv6Addr::from(address.sin6_addr.s6_addr).into())
            }
            _ => None,
        }
    }
}
