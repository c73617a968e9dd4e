//! An event loop: one thread, its clients, and the buffers that it lends to whichever of them it serves.

use std::collections::VecDeque;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::Duration;

use mio::{Events, Poll};
use pg_ha_router_api::config::Config;
use pg_ha_router_api::topology::Topology;
use pg_ha_routing::absence::Absences;
use pg_ha_routing::pool::{Hold, PoolId, Usage};
use pg_ha_routing::time::micros;

use super::acceptor::Acceptor;
use super::client::Client;
use super::connection::READ_SIZE;
use super::console::Console;
use super::login::Login;
use super::shared::{Address, ClientEvent, Eviction, MAILBOX, Mail, Shared, State};
use super::statistics::{ClientCounts, Timings};

/// The interval at which timeouts are checked. No query sets a timer.
const TICK: Duration = Duration::from_millis(200);

/// What a file descriptor belongs to.
#[derive(Default)]
pub(super) enum Slot {
    #[default]
    Empty,
    Acceptor(Box<Acceptor>),
    Login(Box<Login>),
    Client(Box<Client>),
    Console(Box<Console>),
    /// A backend that the client with this descriptor holds.
    Backend(RawFd),
}

/// Why a connection is served.
pub(super) enum Cause {
    /// An event on this descriptor; true if its peer has hung up.
    Socket(RawFd, bool),
    Event(ClientEvent),
    /// Time has passed; true if the routes have changed.
    Tick(bool),
    /// It had more to do than one turn allows.
    Again,
}

/// A standby that a pool's reads keep away from for a while, unless it is known to have reached a position.
pub(super) struct Avoided {
    pub(super) pool: PoolId,
    pub(super) node: u32,
    pub(super) position: u64,
    pub(super) until: u64,
}

pub(super) struct EventLoop {
    pub(super) shared: Arc<Shared>,
    pub(super) index: usize,
    pub(super) config: Arc<Config>,
    pub(super) topology: Arc<Topology>,
    pub(super) absences: Absences,
    pub(super) now: u64,
    pub(super) buffer: Vec<u8>,
    pub(super) to_client: Vec<u8>,
    pub(super) to_server: Vec<u8>,
    pub(super) timings: Timings,
    pub(super) avoided: Vec<Avoided>,
    /// Counts the reads that were balanced.
    pub(super) reads: u64,
    /// The connections that get another turn.
    pub(super) again: Vec<RawFd>,
    mail: VecDeque<Mail>,
    slots: Vec<Slot>,
}

impl EventLoop {
    pub(super) fn new(shared: Arc<Shared>, index: usize) -> EventLoop {
        EventLoop {
            config: shared.host.config(),
            topology: shared.host.topology(),
            absences: Absences::default(),
            now: shared.now(),
            shared,
            index,
            buffer: vec![0; READ_SIZE],
            to_client: Vec::new(),
            to_server: Vec::new(),
            timings: Timings::default(),
            avoided: Vec::new(),
            reads: 0,
            again: Vec::new(),
            mail: VecDeque::new(),
            slots: Vec::new(),
        }
    }

    pub(super) fn run(mut self, mut poll: Poll) {
        let (mut events, mut next_tick) = (Events::with_capacity(512), 0);
        loop {
            let timeout = if self.again.is_empty() {
                next_tick - self.now.min(next_tick)
            } else {
                0
            };
            // With a valid descriptor it fails only if a signal interrupts it.
            _ = poll.poll(&mut events, Some(Duration::from_micros(timeout)));
            for event in &events {
                match event.token() {
                    MAILBOX => self.shared.collect_mail(self.index, &mut self.mail),
                    token => self.on_socket(token.0 as RawFd, event.is_read_closed() || event.is_error()),
                }
                self.read_mail();
            }
            for fd in std::mem::take(&mut self.again) {
                self.serve(fd, Cause::Again);
            }
            self.now = self.shared.now();
            if self.now >= next_tick {
                next_tick = self.now + micros(TICK);
                self.tick();
            }
            self.read_mail();
        }
    }

    pub(super) fn registry(&self) -> &mio::Registry {
        self.shared.registry(self.index)
    }

    pub(super) fn with_state<R>(&mut self, change: impl FnOnce(&mut State) -> R) -> R {
        self.shared
            .with_state_on(Some((self.index, &mut self.mail)), change)
    }

    /// Mail to itself needs no system call.
    pub(super) fn post(&mut self, thread: usize, mail: Mail) {
        if thread == self.index {
            self.mail.push_back(mail);
        } else {
            self.shared.post(thread, mail);
        }
    }

    pub(super) fn set_slot(&mut self, fd: RawFd, slot: Slot) {
        let index = fd as usize;
        if index >= self.slots.len() {
            self.slots.resize_with(index + 1, Slot::default);
        }
        self.slots[index] = slot;
    }

    fn on_socket(&mut self, fd: RawFd, has_hung_up: bool) {
        match self.slots.get(fd as usize) {
            Some(&Slot::Backend(client)) => self.serve(client, Cause::Socket(fd, has_hung_up)),
            // A free backend has nothing to say, unless it is exiting.
            Some(Slot::Empty) | None => {
                let exiting = self.with_state(|state| {
                    state
                        .pools
                        .remove_idle(|backend| backend.connection.fd() == fd && backend.connection.has_news())
                });
                if let Some(mut backend) = exiting
                    && backend.was_terminated(&mut self.buffer)
                {
                    let (pool, last_user) = (backend.pool, backend.last_user);
                    self.shared
                        .broadcast(|| Mail::Evict(Eviction::Backend { pool, last_user }));
                }
            }
            Some(_) => self.serve(fd, Cause::Socket(fd, has_hung_up)),
        }
    }

    fn serve(&mut self, fd: RawFd, cause: Cause) {
        let Some(slot) = self.slots.get_mut(fd as usize) else {
            return;
        };
        self.now = self.shared.now();
        let next = match std::mem::take(slot) {
            Slot::Acceptor(acceptor) => acceptor.serve(self),
            Slot::Login(login) => login.serve(cause, self),
            Slot::Client(client) => client.serve(cause, self),
            Slot::Console(console) => console.serve(cause, self),
            other => other,
        };
        // A descriptor that has been closed may already belong to a backend of another thread, but never of this one.
        self.slots[fd as usize] = next;
    }

    fn address_at(&self, fd: RawFd) -> Option<Address> {
        match self.slots.get(fd as usize)? {
            Slot::Login(login) => Some(login.peer.address),
            Slot::Client(client) => Some(client.peer.address),
            Slot::Console(console) => Some(console.address),
            Slot::Empty | Slot::Acceptor(_) | Slot::Backend(_) => None,
        }
    }

    fn read_mail(&mut self) {
        while let Some(mail) = self.mail.pop_front() {
            match mail {
                Mail::Listen(acceptor) => {
                    // Its first event may have come before it.
                    self.again.push(acceptor.fd());
                    self.set_slot(acceptor.fd(), Slot::Acceptor(acceptor));
                }
                Mail::Accept(mut login) => {
                    if login.connection.register(self.registry()).is_ok() {
                        self.set_slot(login.peer.address.fd, Slot::Login(login));
                    }
                }
                Mail::To(to, client_event) if self.address_at(to.fd) == Some(to) => {
                    self.serve(to.fd, Cause::Event(client_event))
                }
                Mail::To(_, ClientEvent::Backend(subpool, backend)) => {
                    let now = self.now;
                    self.with_state(|state| {
                        state
                            .pools
                            .release(subpool, Hold::default(), Some(backend), Usage::default(), now)
                    });
                }
                Mail::To(..) => {}
                Mail::Changed(is_rerouted) => {
                    (self.config, self.topology) = (self.shared.host.config(), self.shared.host.topology());
                    self.absences.update(&self.topology, self.shared.now());
                    if is_rerouted {
                        self.serve_all(true);
                    }
                }
                Mail::AtLimit => self.serve_all(false),
                Mail::Evict(eviction) => {
                    for fd in 0..self.slots.len() {
                        if let Slot::Client(client) = &self.slots[fd]
                            && let Some(client_event) = client.client_event_for(&eviction)
                        {
                            self.serve(fd as RawFd, Cause::Event(client_event));
                        }
                    }
                }
                // The asker may have stopped waiting.
                Mail::ClientCounts(with_rows, reply) => _ = reply.send(self.counts(with_rows)),
            }
        }
    }

    fn serve_all(&mut self, is_rerouted: bool) {
        for fd in 0..self.slots.len() {
            let is_due = match &self.slots[fd] {
                Slot::Acceptor(acceptor) => acceptor.must_retry,
                Slot::Login(_) => true,
                Slot::Client(client) => {
                    client.report_silence(self);
                    client.is_waiting()
                        || (is_rerouted && client.has_backend())
                        || client.waits_in_vain(self)
                        || client.has_idled_out(self.now)
                        || client.is_dismissed(self)
                        || client.shares_wrongly()
                        || client.is_recheck_overdue(self.now)
                        || client.rests_after_preparing(self.now)
                }
                _ => false,
            };
            if is_due {
                self.serve(fd as RawFd, Cause::Tick(is_rerouted));
            }
        }
    }

    fn tick(&mut self) {
        let now = self.now;
        self.avoided.retain(|avoided| now < avoided.until);
        if self.index == 0 {
            self.with_state(|state| {
                state.pools.maintain(now);
                state.review_limits();
            });
        }
        self.serve_all(false);
        for buffer in [&mut self.to_client, &mut self.to_server] {
            buffer.shrink_to(4 * READ_SIZE);
        }
    }

    fn counts(&self, with_rows: bool) -> ClientCounts {
        let mut counts = ClientCounts {
            timings: self.timings.clone(),
            ..ClientCounts::default()
        };
        for slot in &self.slots {
            match slot {
                Slot::Client(client) => client.count(&mut counts, with_rows, self),
                Slot::Login(login) if with_rows => counts.clients.push(login.row()),
                _ => {}
            }
        }
        counts
    }
}
