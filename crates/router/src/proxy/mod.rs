//! The proxy for PostgreSQL clients: the I/O around `pg_ha_routing`.
//!
//! Each event loop serves its clients and the backends that they hold. Free backends and the limits are shared. Whatever
//! is rare and may block runs on a short-lived thread: opening a backend, sending a cancel request, cleaning up after a
//! client, and console commands.

mod acceptor;
mod admission;
mod backend;
mod cancel;
mod certificate;
mod clear_password;
mod client;
mod connection;
mod console;
mod directory;
mod event_loop;
mod login;
mod other_group;
mod shared;
mod shared_listener;
mod standalone;
mod statistics;

use std::io;
use std::net::TcpListener;
use std::sync::Arc;

use pg_ha_router_api::statistics::{ClientRow, Statistics};
use pg_ha_router_api::topology::Member;
use pg_ha_routing::discovery::Seeds;

use self::acceptor::Acceptor;
pub(crate) use self::acceptor::set_client_options;
use self::event_loop::EventLoop;
use self::shared::Shared;
use self::standalone::{Health, Standalone};
use crate::host::{Host, PortKind};

pub(crate) struct Proxy(Arc<Shared>);

impl Proxy {
    pub(crate) fn start(host: Arc<Host>) -> io::Result<Proxy> {
        let polls = (0..host.config().threads.max(1))
            .map(|_| mio::Poll::new())
            .collect::<io::Result<Vec<_>>>()?;
        let shared = Arc::new(Shared::new(host, &polls)?);
        shared.refresh();
        for (index, poll) in polls.into_iter().enumerate() {
            let event_loop = EventLoop::new(Arc::clone(&shared), index);
            std::thread::Builder::new()
                .name(format!("proxy {index}"))
                .spawn(move || event_loop.run(poll))?;
        }
        Ok(Proxy(shared))
    }

    /// Makes it find its group by itself. Called before it has a client.
    pub(crate) fn stand_alone(&self, seeds: Seeds) {
        Standalone::start(&self.0, seeds);
    }

    /// None for a member's router.
    pub(crate) fn health(&self) -> Option<Health> {
        self.0.standalone.get().map(Standalone::health)
    }

    /// Accepts clients from this socket until it is shut down.
    pub(crate) fn listen(&self, listener: Arc<TcpListener>, port: PortKind) -> io::Result<()> {
        Acceptor::start(&self.0, listener, port)
    }

    /// The settings or the topology have changed.
    pub(crate) fn changed(&self) {
        self.0.refresh();
    }

    pub(crate) fn statistics(&self) -> Statistics {
        statistics::statistics(&self.0)
    }

    /// Why the clients of a database could not be moved to this member of another group.
    pub(crate) fn try_logins(&self, database: &[u8], member: &Member) -> Vec<String> {
        other_group::try_logins(&self.0, database, member)
    }

    pub(crate) fn clients(&self) -> Vec<ClientRow> {
        statistics::snapshot(&self.0).clients
    }
}
