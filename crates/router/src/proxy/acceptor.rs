//! An acceptor: a listening socket in the first event loop, which deals the clients out to all loops.

use std::io::{self, ErrorKind};
use std::net::TcpListener;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use mio::unix::SourceFd;
use mio::{Interest, Token};
use nix::libc::{SOCK_CLOEXEC, SOCK_NONBLOCK};
use socket2::{SockRef, Socket};

use super::event_loop::{EventLoop, Slot};
use super::shared::{Mail, Shared};
use super::{connection, login};
use crate::host::PortKind;

const KEEPALIVE: Duration = Duration::from_secs(60);
/// The clients that are accepted in one turn, so that a flood of them does not stall the others.
const TURN: usize = 32;

/// Gives a socket that is about to listen the options that its clients inherit.
pub(crate) fn set_client_options(listener: &Socket) -> io::Result<()> {
    connection::set_tcp_options(listener, KEEPALIVE)
}

pub(super) struct Acceptor {
    listener: Arc<TcpListener>,
    port: PortKind,
    /// Clients wait with no further event, as after running out of descriptors.
    pub(super) must_retry: bool,
}

impl Acceptor {
    pub(super) fn start(shared: &Shared, listener: Arc<TcpListener>, port: PortKind) -> io::Result<()> {
        listener.set_nonblocking(true)?;
        let fd = listener.as_raw_fd();
        shared
            .registry(0)
            .register(&mut SourceFd(&fd), Token(fd as usize), Interest::READABLE)?;
        shared.post(
            0,
            Mail::Listen(Box::new(Acceptor {
                listener,
                port,
                must_retry: false,
            })),
        );
        Ok(())
    }

    pub(super) fn fd(&self) -> RawFd {
        self.listener.as_raw_fd()
    }

    pub(super) fn serve(mut self: Box<Self>, context: &mut EventLoop) -> Slot {
        for _ in 0..TURN {
            match SockRef::from(&*self.listener).accept4(SOCK_NONBLOCK | SOCK_CLOEXEC) {
                Ok((client, remote)) => {
                    if let Some(remote) = remote.as_socket() {
                        login::accept(context, client, remote, self.port);
                    }
                }
                // The port has been closed.
                Err(error) if error.kind() == ErrorKind::InvalidInput => return Slot::Empty,
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    self.must_retry = error.kind() != ErrorKind::WouldBlock;
                    return Slot::Acceptor(self);
                }
            }
        }
        context.again.push(self.fd());
        Slot::Acceptor(self)
    }
}
