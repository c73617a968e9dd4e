//! Peeking at a socket that another library reads.

use std::os::fd::RawFd;

/// The next byte that a read would return, if one has arrived.
pub(crate) fn first_byte(socket: RawFd) -> Option<u8> {
    let (mut waiting, mut byte): (libc::c_int, u8) = (0, 0);
    // SAFETY: each call writes only to its variable, which is large enough. Neither blocks or consumes input. `recv` is
    // not called without input, because it would take a pending error away from the socket's owner.
    let has_byte = unsafe {
        libc::ioctl(socket, libc::FIONREAD, &raw mut waiting) == 0
            && waiting > 0
            && libc::recv(
                socket,
                (&raw mut byte).cast(),
                1,
                libc::MSG_PEEK | libc::MSG_DONTWAIT,
            ) == 1
    };
    has_byte.then_some(byte)
}

/// The address at the other end of a TCP socket, if it is connected.
pub(crate) fn peer_address(socket: i32) -> Option<std::net::SocketAddr> {
    // SAFETY: the caller keeps the descriptor open during this call, and the stream is never dropped, so never closes it.
    let stream = unsafe { <std::net::TcpStream as std::os::fd::FromRawFd>::from_raw_fd(socket) };
    std::mem::ManuallyDrop::new(stream).peer_addr().ok()
}
