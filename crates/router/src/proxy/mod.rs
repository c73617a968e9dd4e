//! The proxy for PostgreSQL clients: the I/O around `pg_ha_routing`.
//!
//! Each event loop serves its clients and the backends that they hold. Free backends and the limits are shared. Whatever
//! is rare and may block runs on a short-lived thread: opening a backend, sending a cancel request, cleaning up after a
//! client, and console commands.

mod acceptor;
mod admission;
mod agent;
mod authority;
mod backend;
mod backlog;
mod cancel;
mod cancel_request;
mod certificate;
mod clear_password;
mod client;
mod connection;
mod console;
mod context;
mod counts;
mod dial;
mod directory;
mod event_loop;
mod login;
mod mail;
mod opener;
mod other_group;
mod peer;
mod pool;
mod server_tls;
mod shared;
mod shared_listener;
mod stalls;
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
use self::agent::Agent;
use self::authority::Authority;
use self::context::Context;
use self::counts::Activity;
use self::event_loop::EventLoop;
use self::mail::Mail;
use self::shared::Shared;
pub(crate) use self::standalone::Members;
use crate::host::{Host, PortKind};

pub(crate) struct Proxy {
    shared: Arc<Shared>,
    authority: Arc<dyn Authority>,
}

impl Proxy {
    /// Starts the proxy of a member's router.
    pub(crate) fn start(host: Arc<Host>) -> io::Result<Proxy> {
        let (proxy, _) = Proxy::start_with(host, Agent)?;
        Ok(proxy)
    }

    /// Starts a proxy that finds its group by itself.
    pub(crate) fn start_standalone(host: Arc<Host>, seeds: Seeds) -> io::Result<(Proxy, Arc<Members>)> {
        Proxy::start_with(host, |shared| Members::start(shared, seeds))
    }

    fn start_with<A: Authority + 'static>(
        host: Arc<Host>,
        authority: impl FnOnce(Arc<Shared>) -> A,
    ) -> io::Result<(Proxy, Arc<A>)> {
        let polls = (0..host
            .config()
            .threads_on(std::thread::available_parallelism()?.get()))
            .map(|_| mio::Poll::new())
            .collect::<io::Result<Vec<_>>>()?;
        let shared = Arc::new(Shared::new(host, &polls)?);
        shared.refresh();
        let authority = Arc::new(authority(Arc::clone(&shared)));
        let proxy = Proxy {
            shared,
            authority: Arc::<A>::clone(&authority),
        };
        for (index, poll) in polls.into_iter().enumerate() {
            let context = Context::new(Arc::clone(&proxy.shared), Arc::clone(&proxy.authority), index);
            std::thread::Builder::new()
                .name(format!("proxy {index}"))
                .spawn(move || EventLoop::new(context).run(poll))?;
        }
        Ok((proxy, authority))
    }

    /// Accepts clients from this socket until it is shut down.
    pub(crate) fn listen(&self, listener: Arc<TcpListener>, port: PortKind) -> io::Result<()> {
        Acceptor::start(&self.shared, listener, port)
    }

    /// Leaves further clients in the backlog of each socket.
    pub(crate) fn stop_accepting(&self) {
        self.shared.post(0, Mail::StopAccepting);
        // Each event loop reads its mail in order.
        self.activity();
    }

    pub(crate) fn activity(&self) -> Activity {
        statistics::activity(&self.shared)
    }

    /// The settings or the topology have changed.
    pub(crate) fn changed(&self) {
        self.shared.refresh();
    }

    pub(crate) fn statistics(&self) -> Statistics {
        statistics::statistics(&self.shared)
    }

    /// Why the clients of a database could not be moved to this member of another group.
    pub(crate) fn try_logins(&self, database: &[u8], member: &Member) -> Vec<String> {
        other_group::try_logins(&self.shared, &*self.authority, database, member)
    }

    pub(crate) fn clients(&self) -> Vec<ClientRow> {
        statistics::snapshot(&self.shared).clients
    }
}
