//! The kernel's view of a TCP connection.

use std::os::fd::{AsRawFd, BorrowedFd};

/// Times are milliseconds before now.
pub(crate) struct TcpState {
    /// When bytes last arrived, even if they complete no message.
    pub(crate) since_data: u64,
    /// When the other host last acknowledged anything.
    pub(crate) since_ack: u64,
    /// Some of what was written is not acknowledged.
    pub(crate) has_unacknowledged: bool,
}

/// None for another kind of socket.
pub(super) fn state(socket: BorrowedFd<'_>) -> Option<TcpState> {
    let (socket, mut queued): (_, libc::c_int) = (socket.as_raw_fd(), 0);
    // SAFETY: all-zero is a valid `tcp_info`. Each call writes only into the variable that it is given, within its size.
    let (info, has_worked) = unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        let mut size = size_of_val(&info) as libc::socklen_t;
        let place = (&raw mut info).cast();
        let has_worked = libc::getsockopt(socket, libc::IPPROTO_TCP, libc::TCP_INFO, place, &raw mut size)
            == 0
            && libc::ioctl(socket, libc::TIOCOUTQ, &raw mut queued) == 0;
        (info, has_worked)
    };
    has_worked.then(|| TcpState {
        since_data: info.tcpi_last_data_recv.into(),
        since_ack: info.tcpi_last_ack_recv.into(),
        has_unacknowledged: queued > 0,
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
