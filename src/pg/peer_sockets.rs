//! Shutting down other processes' sockets to a server that has stopped answering.
//!
//! A backend that waits for a frozen server cannot be canceled or terminated: it then sends a cancel request to that
//! server, and waits for the response. So it gets SIGWINCH, which PostgreSQL does not use, and the handler shuts down
//! its sockets to the listed addresses. The wait ends with a connection error.

use std::ffi::c_int;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::{Acquire, Release};

use super::compat;

/// Descriptors from this number on are not looked at. A backend keeps at most 1,000 files open by default.
const DESCRIPTORS: c_int = 4096;

/// Addresses in shared memory: each is its port, or 0 if unused, and the two halves of its IPv6 form.
#[repr(C)]
pub(crate) struct AddressList([[AtomicU64; 3]; 64]);

/// Finds the list. It must be safe in a signal handler.
static LIST: OnceLock<fn() -> Option<&'static AddressList>> = OnceLock::new();

impl AddressList {
    /// For the list's only writer.
    pub(crate) fn set(&self, addresses: &[SocketAddr]) {
        let wanted = addresses.iter().map(words).chain(std::iter::repeat([0; 3]));
        for (entry, words) in self
            .0
            .iter()
            .zip(wanted)
            .filter(|(entry, words)| load(entry) != *words)
        {
            // The port comes last, so that an entry is unused while it changes.
            for (index, word) in [(0, 0), (1, words[1]), (2, words[2]), (0, words[0])] {
                entry.get(index).inspect(|cell| cell.store(word, Release));
            }
        }
    }

    fn contains(&self, address: &SocketAddr) -> bool {
        self.0.iter().any(|entry| load(entry) == words(address))
    }
}

fn load(entry: &[AtomicU64; 3]) -> [u64; 3] {
    entry.each_ref().map(|cell| cell.load(Acquire))
}

fn words(address: &SocketAddr) -> [u64; 3] {
    let bits = match address.ip() {
        IpAddr::V4(ip) => ip.to_ipv6_mapped().to_bits(),
        IpAddr::V6(ip) => ip.to_bits(),
    };
    [address.port().into(), (bits >> 64) as u64, bits as u64]
}

/// Installs the handler, which every child inherits. Called once, in `_PG_init`.
pub(crate) fn register(list: fn() -> Option<&'static AddressList>) {
    if LIST.set(list).is_ok() {
        // SAFETY: the handler reads atomics and makes system calls that are safe in one.
        unsafe { compat::install_signal_handler(libc::SIGWINCH, on_signal) };
    }
}

/// Makes the process shut down its sockets to the listed addresses.
pub(crate) fn shut_down_in(process_id: i32) {
    if process_id > 0 {
        // SAFETY: has no memory effects. A process without the handler ignores this signal.
        unsafe { libc::kill(process_id, libc::SIGWINCH) };
    }
}

unsafe extern "C-unwind" fn on_signal(_signal: c_int) {
    let Some(list) = LIST.get().and_then(|find| find()) else {
        return;
    };
    // SAFETY: errno is this thread's own. The descriptor stays open, so its owner only sees the connection end.
    unsafe {
        let errno = *libc::__errno_location();
        for descriptor in 0..DESCRIPTORS {
            if peer_of(descriptor).is_some_and(|peer| list.contains(&peer)) {
                libc::shutdown(descriptor, libc::SHUT_RDWR);
            }
        }
        *libc::__errno_location() = errno;
    }
}

/// The other end of a TCP socket. Unlike `getpeername`, this also knows it while the connection is being opened.
fn peer_of(descriptor: c_int) -> Option<SocketAddr> {
    /// `SO_PEERNAME` fails unless the buffer is at most as long as the address.
    fn peer<T>(descriptor: c_int) -> Option<T> {
        let (mut address, mut length) = (
            std::mem::MaybeUninit::<T>::zeroed(),
            size_of::<T>() as libc::socklen_t,
        );
        let buffer = address.as_mut_ptr().cast();
        // SAFETY: the buffer has that length. `T` is a socket address, for which all bytes are valid.
        unsafe {
            (libc::getsockopt(
                descriptor,
                libc::SOL_SOCKET,
                libc::SO_PEERNAME,
                buffer,
                &raw mut length,
            ) == 0)
                .then(|| address.assume_init())
        }
    }
    let short: libc::sockaddr_in = peer(descriptor)?;
    let ip = match c_int::from(short.sin_family) {
        libc::AF_INET => Ipv4Addr::from_bits(u32::from_be(short.sin_addr.s_addr)).into(),
        libc::AF_INET6 => Ipv6Addr::from(peer::<libc::sockaddr_in6>(descriptor)?.sin6_addr.s6_addr).into(),
        _ => return None,
    };
    Some(SocketAddr::new(ip, u16::from_be(short.sin_port)))
}
