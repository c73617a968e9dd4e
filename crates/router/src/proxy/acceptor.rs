//! An acceptor: a listening socket in the first event loop, which deals the clients out to all loops.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, SystemTime};

use mio::unix::SourceFd;
use mio::{Interest, Token};
use nix::libc::{SOCK_CLOEXEC, SOCK_NONBLOCK};
use pg_ha_routing::login;
use socket2::{SockRef, Socket};

use super::connection::{self, Connection};
use super::context::Context;
use super::mail::Mail;
use super::peer::{Arrival, Peer, Ticket};
use super::shared::Shared;
use crate::host::PortKind;

const KEEPALIVE: Duration = Duration::from_secs(60);
/// The clients that are accepted in one turn, so that a flood of them does not stall the others.
const TURN: usize = 32;
/// The connections that may be logging in beyond `ha.router_max_clients`, which leaves room for cancel requests.
const EXTRA_LOGINS: usize = 256;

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
        shared.registries()[0].register(&mut SourceFd(&fd), Token(fd as usize), Interest::READABLE)?;
        shared.post(0, Mail::Listen(listener, port));
        Ok(())
    }

    pub(super) fn new(listener: Arc<TcpListener>, port: PortKind) -> Acceptor {
        Acceptor {
            listener,
            port,
            must_retry: false,
        }
    }

    pub(super) fn deregister(&self, context: &Context) {
        // It fails only for a socket that is not registered.
        _ = context.registry().deregister(&mut SourceFd(&self.fd()));
    }

    pub(super) fn fd(&self) -> RawFd {
        self.listener.as_raw_fd()
    }

    pub(super) fn serve(mut self: Box<Self>, context: &mut Context) -> Option<Box<Acceptor>> {
        for _ in 0..TURN {
            match SockRef::from(&*self.listener).accept4(SOCK_NONBLOCK | SOCK_CLOEXEC) {
                Ok((client, remote)) => {
                    if let Some(remote) = remote.as_socket() {
                        deal_out(context, client, remote, self.port);
                    }
                }
                // The port has been closed.
                Err(error) if error.kind() == ErrorKind::InvalidInput => return None,
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    self.must_retry = error.kind() != ErrorKind::WouldBlock;
                    return Some(self);
                }
            }
        }
        context.again.push(self.fd());
        Some(self)
    }
}

/// Hands a new connection to an event loop.
fn deal_out(context: &mut Context, socket: Socket, remote: SocketAddr, port: PortKind) {
    let shared = &context.shared;
    if shared.logging_in.load(Relaxed) >= context.config.max_clients as usize + EXTRA_LOGINS {
        let mut out = Vec::new();
        login::too_many_clients().put_fatal(&mut out);
        _ = Connection::new(socket).send(&out);
        return;
    }
    let address = shared.new_address(socket.as_raw_fd());
    let arrival = Arrival {
        socket,
        peer: Peer {
            address,
            remote,
            is_read_only: port == PortKind::Read,
            connected_at: SystemTime::now(),
        },
        accepted_at: shared.now(),
        ticket: Ticket::take(&shared.logging_in),
    };
    context.post(address.thread, Mail::Accept(arrival));
}
