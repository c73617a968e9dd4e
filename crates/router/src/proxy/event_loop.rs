//! An event loop: one thread, and the connections that it serves.

use std::os::fd::RawFd;
use std::sync::Arc;
use std::time::Duration;

use mio::{Events, Poll};
use pg_ha_routing::pool::{Hold, Usage};
use pg_ha_routing::time::micros;

use super::acceptor::Acceptor;
use super::client::{self, Client};
use super::connection::READ_SIZE;
use super::console::Console;
use super::context::{Cause, Context};
use super::counts::ClientCounts;
use super::login::{Login, Next};
use super::mail::{ClientEvent, Eviction, MAILBOX, Mail};
use super::peer::Address;
use super::{opener, stalls};

/// The interval at which timeouts are checked. Only a deferred `BEGIN` sets a timer of its own.
const TICK: Duration = Duration::from_millis(200);

/// What a file descriptor belongs to.
#[derive(Default)]
enum Slot {
    #[default]
    Empty,
    Acceptor(Box<Acceptor>),
    Login(Box<Login>),
    Client(Box<Client>),
    Console(Box<Console>),
}

pub(super) struct EventLoop {
    context: Context,
    slots: Vec<Slot>,
    /// The thread that reports stalled pools has a clone.
    reporter: Arc<()>,
}

impl EventLoop {
    pub(super) fn new(context: Context) -> EventLoop {
        EventLoop {
            context,
            slots: Vec::new(),
            reporter: Arc::default(),
        }
    }

    pub(super) fn run(mut self, mut poll: Poll) {
        let (mut events, mut next_tick) = (Events::with_capacity(512), 0);
        loop {
            let next_begin = self.context.deferred_begins.front();
            let wake_at = next_begin.map_or(next_tick, |(due, _)| next_tick.min(*due));
            let timeout = if self.context.again.is_empty() {
                wake_at.saturating_sub(self.context.now)
            } else {
                0
            };
            // With a valid descriptor it fails only if a signal interrupts it.
            _ = poll.poll(&mut events, Some(Duration::from_micros(timeout)));
            for event in &events {
                match event.token() {
                    MAILBOX => self
                        .context
                        .shared
                        .collect_mail(self.context.index, &mut self.context.mail),
                    token => self.on_socket(token.0 as RawFd, event.is_read_closed() || event.is_error()),
                }
                self.read_mail();
            }
            for fd in std::mem::take(&mut self.context.again) {
                self.serve(fd, Cause::Again);
            }
            self.context.now = self.context.shared.now();
            if self.context.now >= next_tick {
                next_tick = self.context.now + micros(TICK);
                self.tick();
            }
            self.send_due_begins();
            self.read_mail();
        }
    }

    /// Also forgets those that have been sent, so that they do not wake the loop.
    fn send_due_begins(&mut self) {
        while let Some(&(due, fd)) = self.context.deferred_begins.front() {
            let slot = self.slots.get(fd as usize);
            let is_unsent = matches!(slot, Some(Slot::Client(client)) if client.begin.due() == Some(due));
            if is_unsent && due > self.context.now {
                return;
            }
            self.context.deferred_begins.pop_front();
            if is_unsent {
                self.serve(fd, Cause::Again);
            }
        }
    }

    fn set_slot(&mut self, fd: RawFd, slot: Slot) {
        let index = fd as usize;
        if index >= self.slots.len() {
            self.slots.resize_with(index + 1, Slot::default);
        }
        self.slots[index] = slot;
    }

    fn on_socket(&mut self, fd: RawFd, has_hung_up: bool) {
        if let Some(client) = self.context.holder(fd) {
            return self.serve(client, Cause::Socket(fd, has_hung_up));
        }
        match self.slots.get(fd as usize) {
            // A free backend has nothing to say, unless it is exiting.
            Some(Slot::Empty) | None => {
                let exiting = self.context.with_state(|state| {
                    state
                        .pools
                        .remove_idle(|backend| backend.connection.fd() == fd && backend.connection.has_news())
                });
                let Some(mut backend) = exiting else { return };
                backend.read_last_words(&mut self.context.buffer);
                self.context.shared.crashes.note(&backend.link);
                if backend.link.is_terminated {
                    let (pool, last_user) = (backend.pool, backend.last_user);
                    self.context
                        .shared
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
        self.context.now = self.context.shared.now();
        let context = &mut self.context;
        let next = match std::mem::take(slot) {
            Slot::Empty => Slot::Empty,
            Slot::Acceptor(acceptor) => acceptor.serve(context).map_or(Slot::Empty, Slot::Acceptor),
            Slot::Login(login) => match login.serve(cause, context) {
                Next::Login(login) => Slot::Login(login),
                Next::Client(client) => Slot::Client(client),
                Next::Console(console) => Slot::Console(console),
                Next::Closed => Slot::Empty,
            },
            Slot::Client(client) => client.serve(cause, context).map_or(Slot::Empty, Slot::Client),
            Slot::Console(console) => console.serve(cause, context).map_or(Slot::Empty, Slot::Console),
        };

        self.slots[fd as usize] = next;
    }

    fn address_at(&self, fd: RawFd) -> Option<Address> {
        match self.slots.get(fd as usize)? {
            Slot::Login(login) => Some(login.peer.address),
            Slot::Client(client) => Some(client.peer.address),
            Slot::Console(console) => Some(console.address),
            Slot::Empty | Slot::Acceptor(_) => None,
        }
    }

    fn read_mail(&mut self) {
        while let Some(mail) = self.context.mail.pop_front() {
            match mail {
                Mail::Listen(listener, port) => {
                    let acceptor = Box::new(Acceptor::new(listener, port));
                    // Its first event may have come before it.
                    self.context.again.push(acceptor.fd());
                    self.set_slot(acceptor.fd(), Slot::Acceptor(acceptor));
                }
                Mail::StopAccepting => {
                    for slot in &mut self.slots {
                        if let Slot::Acceptor(acceptor) = slot {
                            acceptor.deregister(&self.context);
                            *slot = Slot::Empty;
                        }
                    }
                }
                Mail::Open(subpool, pool, evicted) => {
                    let authority = Arc::clone(&self.context.authority);
                    self.context
                        .shared
                        .spawn(move |shared| opener::open(shared, &*authority, subpool, &pool, evicted));
                }
                Mail::Accept(arrival) => {
                    let mut login = Box::new(Login::new(arrival, &self.context));
                    if login.connection.register(self.context.registry()).is_ok() {
                        self.set_slot(login.peer.address.fd, Slot::Login(login));
                    }
                }
                Mail::To(to, client_event) if self.address_at(to.fd) == Some(to) => {
                    self.serve(to.fd, Cause::Event(client_event))
                }
                Mail::To(_, ClientEvent::Backend(subpool, backend)) => {
                    let now = self.context.now;
                    self.context.with_state(|state| {
                        state
                            .pools
                            .release(subpool, Hold::default(), Some(backend), Usage::default(), now)
                    });
                }
                Mail::To(..) => {}
                Mail::Changed(is_rerouted) => {
                    (self.context.config, self.context.topology) = (
                        self.context.shared.host.config(),
                        self.context.shared.host.topology(),
                    );
                    self.context
                        .absences
                        .update(&self.context.topology, self.context.shared.now());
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
                    client.report_silence(&self.context);
                    client.is_due(is_rerouted, &self.context)
                }
                _ => false,
            };
            if is_due {
                self.serve(fd as RawFd, Cause::Tick(is_rerouted));
            }
        }
    }

    fn tick(&mut self) {
        let now = self.context.now;
        self.context.avoided.retain(|avoided| now < avoided.until);
        if self.context.index == 0 {
            let is_stalled = self.context.with_state(|state| {
                state.pools.maintain(now);
                state.review_limits();
                stalls::stalled(state, now).next().is_some()
            });
            if is_stalled && Arc::strong_count(&self.reporter) == 1 {
                let running = Arc::clone(&self.reporter);
                self.context.shared.spawn(move |shared| {
                    stalls::report(shared);
                    drop(running);
                });
            }
        }
        self.serve_all(false);
        for buffer in [&mut self.context.to_client, &mut self.context.to_server] {
            buffer.shrink_to(4 * READ_SIZE);
        }
    }

    fn counts(&self, with_rows: bool) -> ClientCounts {
        let mut counts = ClientCounts {
            timings: self.context.timings.clone(),
            ..ClientCounts::default()
        };
        for slot in &self.slots {
            match slot {
                Slot::Client(client) => client::count(client, &mut counts, with_rows, &self.context),
                Slot::Login(login) if with_rows => counts.clients.push(login.row()),
                _ => {}
            }
        }
        counts
    }
}
