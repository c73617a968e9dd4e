//! A backend: the router's connection to a server. Cleaning up after a client blocks, on a thread of its own.

use std::io;
use std::net::Shutdown;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mio::Registry;
use pg_ha_routing::pool::{Access, PoolId, Pooled};
use pg_ha_routing::session::{Link, Session};
use pg_ha_routing::wire::{self, HEADER};

use super::connection::{Connection, Received};
use super::{cancel, dial};

/// The longest message from a server during a login.
pub(super) const MAX_MESSAGE: usize = 256 << 10;
/// How often the query of a vanished client is cancelled, and when the router stops waiting for its backend.
const CANCEL_INTERVAL: Duration = Duration::from_millis(250);
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct Backend {
    pub(super) connection: Connection,
    pub(super) link: Link,
    pub(super) target: Arc<cancel::Target>,
    /// The event loop with which its socket is registered.
    pub(super) thread: Option<usize>,
    /// How far its standby is known to have replayed.
    pub(super) replayed: u64,
    /// The client whose request it ran last; 0 if there was none.
    pub(super) last_user: u64,
    pub(super) pool: PoolId,
    pub(super) opened_at: u64,
}

impl Pooled for Box<Backend> {
    fn opened_at(&self) -> u64 {
        self.opened_at
    }

    fn pool_limit(&self) -> usize {
        self.link.pool_limit as usize
    }
}

impl Backend {
    /// Asks a backend that owes nothing to exit.
    pub(super) fn terminate(&mut self) {
        // If this fails, closing the socket does the same.
        _ = self.connection.send(b"X\0\0\0\x04");
    }

    /// Reads the last words of a free backend into its link.
    pub(super) fn read_last_words(&mut self, buffer: &mut [u8]) {
        self.connection.wake(true);
        while let Received::Bytes(_) = self.connection.fill(buffer) {}
        let mut rest = &self.connection.input[..];
        while let Ok(Some((tag, body))) = wire::message(rest, MAX_MESSAGE) {
            if tag == b'S' {
                // The backend is closed whatever it has sent.
                _ = self.link.note_parameter(body);
            } else if tag == b'N' {
                self.link.note_notice(body);
            }
            rest = &rest[HEADER + body.len()..];
        }
    }

    /// Ends a backend that has served nobody, and waits until its connection slot is free.
    pub(super) fn close(mut self: Box<Self>) {
        self.terminate();
        if self.connection.socket().set_nonblocking(false).is_ok()
            && dial::set_timeout(self.connection.socket(), CANCEL_INTERVAL).is_ok()
        {
            self.await_exit(false, Some(CANCEL_INTERVAL));
        }
    }

    /// Takes it from its event loop, for use on a thread that blocks.
    pub(super) fn detach(&mut self, registries: &[Registry]) -> io::Result<()> {
        if let Some(thread) = self.thread.take() {
            self.connection.deregister(&registries[thread]);
        }
        self.connection.socket().set_nonblocking(false)?;
        dial::set_timeout(self.connection.socket(), CANCEL_INTERVAL)
    }

    /// Waits until the process has exited, so that its connection slot is free. With `cancels` its queries are cancelled.
    pub(super) fn await_exit(&mut self, cancels: bool, limit: Option<Duration>) {
        let (began, mut cancelled_at) = (Instant::now(), None::<Instant>);
        while limit.is_none_or(|limit| began.elapsed() < limit) {
            if cancels && cancelled_at.is_none_or(|time| time.elapsed() >= CANCEL_INTERVAL) {
                cancel::send(&self.target);
                cancelled_at = Some(Instant::now());
            }
            if cancels || !self.connection.flush() || !self.connection.is_stalled() {
                _ = self.connection.socket().shutdown(Shutdown::Write);
            }
            self.connection.input.clear();
            if self.connection.fill_blocking() == Received::Closed {
                return;
            }
        }
    }

    /// Rolls back a session's transaction and with `discard` resets it. Returns whether it can serve another client.
    fn reset(&mut self, session: &mut Session, discard: bool) -> bool {
        let (mut bytes, began) = (Vec::new(), Instant::now());
        session.reset(&mut self.link, discard, &mut bytes);
        let mut is_alive = self.connection.send(&bytes).is_ok();
        while is_alive && !session.is_quiet() && began.elapsed() < CLEANUP_TIMEOUT {
            is_alive = self.connection.fill_blocking() != Received::Closed;
            match session.replies(&mut self.link, &self.connection.input, &mut Vec::new()) {
                Ok(used) if self.link.fatal.is_none() => self.connection.consume(used),
                _ => return false,
            }
        }
        is_alive && session.is_quiet() && !self.link.pins.any() && self.connection.input.is_empty()
    }

    /// Cleans up after a client that has left. Gives the backend back if it can serve another.
    pub(super) fn clean(
        mut self: Box<Self>,
        registries: &[Registry],
        mut session: Session,
        discard: bool,
    ) -> Option<Box<Backend>> {
        self.detach(registries).ok()?;
        let is_quiet = session.is_quiet() && !self.connection.is_stalled();
        if is_quiet && !self.link.is_tainted && self.reset(&mut session, discard) {
            return self.connection.socket().set_nonblocking(true).ok().map(|()| self);
        }
        // The server finishes what a client has sent before its Terminate.
        if session.is_terminated && !is_quiet {
            self.await_exit(false, None)
        } else {
            self.await_exit(!session.is_quiet(), Some(CLEANUP_TIMEOUT))
        }
        None
    }
}

/// What a backend is opened for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Clients(Access),
    /// A shared listener, which may start on a standby that is about to be promoted.
    Listener,
    /// A standalone router's check of a login, or its question for the topology.
    Check,
}
