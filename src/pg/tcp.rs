//! The kernel's view of a TCP connection, and probes of a port.

use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::time::Duration;

use socket2::{Domain, Socket, Type};

/// Times are milliseconds.
pub(crate) struct TcpState {
    /// Since bytes last arrived, even if they complete no message.
    pub(crate) since_data: u64,
    /// Since the other host last acknowledged anything.
    pub(crate) since_ack: u64,
    /// The delay between retransmissions, if what was written has timed out and is not acknowledged yet.
    pub(crate) retransmit_delay: Option<u64>,
}

/// None for another kind of socket.
pub(super) fn state(socket: BorrowedFd<'_>) -> Option<TcpState> {
    // SAFETY: all-zero is a valid `tcp_info`, and the call writes at most `size` bytes into it.
    let (info, result) = unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        let (mut size, place) = (size_of_val(&info) as libc::socklen_t, (&raw mut info).cast());
        let result = libc::getsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            place,
            &raw mut size,
        );
        (info, result)
    };
    let since_ack = info.tcpi_last_ack_recv.into();
    // Without a route the kernel counts probes instead, and leaves its timeout unchanged.
    let is_retransmitting = info.tcpi_retransmits > 0 || info.tcpi_probes > 1;
    (result == 0).then(|| TcpState {
        since_data: info.tcpi_last_data_recv.into(),
        since_ack,
        retransmit_delay: is_retransmitting.then(|| u64::from(info.tcpi_rto / 1000).max(since_ack)),
    })
}

/// Changes what libpq's `tcp_user_timeout` has set. Does nothing for another kind of socket.
pub(super) fn set_user_timeout(socket: BorrowedFd<'_>, milliseconds: u32) {
    let (value, size) = (
        (&raw const milliseconds).cast(),
        size_of::<u32>() as libc::socklen_t,
    );
    // SAFETY: reads `size` bytes of a variable that outlives the call.
    unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_USER_TIMEOUT,
            value,
            size,
        )
    };
}

/// Checks that a port answers a request to connect. Calls nothing of PostgreSQL, so it can run in a thread.
///
/// The handshake's last packet is held back and replaced by a reset. The server then accepts no connection, and so
/// starts no process for it.
pub(crate) fn probe(address: SocketAddr, timeout: Duration) -> io::Result<()> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    let _optional = socket.set_tcp_quickack(false);
    socket.connect_timeout(&address.into(), timeout)?;
    // A server would log the reset of a connection that it has accepted.
    if segments_sent(&socket) == 1 {
        let _optional = socket.set_linger(Some(Duration::ZERO));
    }
    Ok(())
}

/// 0 if the kernel does not say.
fn segments_sent(socket: &Socket) -> u32 {
    /// The place of `tcpi_segs_out` in the kernel's `tcp_info`, in words. The C library's structure ends before it.
    const SEGMENTS_OUT: usize = 34;
    let mut info = [0_u32; SEGMENTS_OUT + 1];
    let mut size = size_of_val(&info) as libc::socklen_t;
    // SAFETY: the call writes at most `size` bytes into the array.
    unsafe {
        let place = info.as_mut_ptr().cast();
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            place,
            &raw mut size,
        );
    }
    info[SEGMENTS_OUT]
}
