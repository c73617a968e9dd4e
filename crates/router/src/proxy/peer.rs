//! A peer: who is at the other end of a client's connection, and where it is served.

use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::SystemTime;

use pg_ha_router_api::statistics::ClientRow;
use socket2::Socket;

use super::connection::Connection;

/// Where a client is served. The id tells it from a later client with the same descriptor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Address {
    pub(super) thread: usize,
    pub(super) fd: RawFd,
    pub(super) id: u64,
}

/// Who is at the other end of a connection.
#[derive(Clone, Copy)]
pub(super) struct Peer {
    pub(super) address: Address,
    /// Its real address.
    pub(super) remote: SocketAddr,
    pub(super) is_read_only: bool,
    pub(super) connected_at: SystemTime,
}

impl Peer {
    /// Its row of `ha.status_router_clients`, as far as it is known before the login.
    pub(super) fn row(&self, connection: &Connection) -> ClientRow {
        let connected_at = self
            .connected_at
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default();
        ClientRow {
            id: self.address.id,
            client_addr: self.remote.ip().to_string(),
            client_port: self.remote.port(),
            read_only: self.is_read_only,
            ssl: connection.tls().is_some(),
            state: "login".to_owned(),
            connected_at_us: connected_at.as_micros() as u64,
            ..ClientRow::default()
        }
    }
}

/// A connection on its way from the acceptor to its event loop.
pub(super) struct Arrival {
    pub(super) socket: Socket,
    pub(super) peer: Peer,
    pub(super) accepted_at: u64,
    /// Its place among the connections that are logging in.
    pub(super) ticket: Ticket,
}

/// Counts its holder for as long as that lives.
pub(super) struct Ticket(Arc<AtomicUsize>);

impl Ticket {
    pub(super) fn take(counter: &Arc<AtomicUsize>) -> Ticket {
        counter.fetch_add(1, Relaxed);
        Ticket(Arc::clone(counter))
    }

    pub(super) fn is_of(&self, counter: &Arc<AtomicUsize>) -> bool {
        Arc::ptr_eq(&self.0, counter)
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

pub(super) fn lossy(name: &[u8]) -> String {
    String::from_utf8_lossy(name).into_owned()
}
