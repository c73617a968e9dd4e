//! What the proxy's threads share: the pools, and a mailbox for each event loop. It calls none of those threads' code.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::RawFd;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use mio::{Poll, Registry, Waker};
use openssl::ssl::SslContext;
use pg_ha_router_api::config::Config;
use pg_ha_routing::pool::Action;
use pg_ha_routing::time::micros;
use pg_ha_routing::{proxy_header, session};

use super::backlog::Backlogs;
use super::cancel::CancelKeys;
use super::clear_password::ClearPasswords;
use super::mail::{ClientEvent, Eviction, MAILBOX, Mail};
use super::peer::Address;
use super::pool::{PoolLogin, PoolState};
use crate::host::{Host, lock};

struct Mailbox {
    mail: Mutex<VecDeque<Mail>>,
    waker: Waker,
}

/// The TLS context for clients, and the reload at which it was made.
#[derive(Default)]
struct Tls {
    reload: Option<u64>,
    context: Option<SslContext>,
}

pub(super) struct Shared {
    pub(super) host: Arc<Host>,
    /// The value of [`Config::late_rules`] for which the clients were last rechecked.
    late_rules: AtomicU64,
    pub(super) backlogs: Backlogs,
    pub(super) cancel_keys: CancelKeys,
    pub(super) passwords: ClearPasswords,
    pub(super) statements: session::Registry,
    pub(super) crashes: session::Crashes,
    /// Connections that have not finished their login.
    pub(super) logging_in: Arc<AtomicUsize>,
    pub(super) logins: AtomicU64,
    pub(super) login_failures: AtomicU64,
    state: Mutex<PoolState>,
    mailboxes: Vec<Mailbox>,
    registries: Vec<Registry>,
    tls: Mutex<Tls>,
    last_id: AtomicU64,
    started: Instant,
}

impl Shared {
    pub(super) fn new(host: Arc<Host>, polls: &[Poll]) -> io::Result<Shared> {
        let (mut mailboxes, mut registries) = (Vec::new(), Vec::new());
        for poll in polls {
            mailboxes.push(Mailbox {
                mail: Mutex::default(),
                waker: Waker::new(poll.registry(), MAILBOX)?,
            });
            registries.push(poll.registry().try_clone()?);
        }
        Ok(Shared {
            host,
            late_rules: AtomicU64::new(0),
            backlogs: Backlogs::default(),
            cancel_keys: CancelKeys::default(),
            passwords: ClearPasswords::default(),
            statements: session::Registry::default(),
            crashes: session::Crashes::default(),
            logging_in: Arc::default(),
            logins: AtomicU64::new(0),
            login_failures: AtomicU64::new(0),
            state: Mutex::default(),
            mailboxes,
            registries,
            tls: Mutex::default(),
            last_id: AtomicU64::new(0),
            started: Instant::now(),
        })
    }

    /// Microseconds since the start.
    pub(super) fn now(&self) -> u64 {
        micros(self.started.elapsed())
    }

    /// The address of a new client.
    pub(super) fn new_address(&self, fd: RawFd) -> Address {
        let id = self.last_id.fetch_add(1, Relaxed) + 1;
        Address {
            thread: id as usize % self.mailboxes.len(),
            fd,
            id,
        }
    }

    /// The registry of each event loop.
    pub(super) fn registries(&self) -> &[Registry] {
        &self.registries
    }

    pub(super) fn tls_context(&self) -> Option<SslContext> {
        lock(&self.tls).context.clone()
    }

    pub(super) fn post(&self, thread: usize, mail: Mail) {
        let mailbox = &self.mailboxes[thread];
        let mut queue = lock(&mailbox.mail);
        queue.push_back(mail);
        if queue.len() == 1 {
            drop(queue);
            // A write to an eventfd cannot fail.
            _ = mailbox.waker.wake();
        }
    }

    pub(super) fn send(&self, to: Address, client_event: ClientEvent) {
        self.post(to.thread, Mail::To(to, client_event));
    }

    pub(super) fn broadcast(&self, mail: impl Fn() -> Mail) {
        (0..self.mailboxes.len()).for_each(|thread| self.post(thread, mail()));
    }

    pub(super) fn collect_mail(&self, thread: usize, into: &mut VecDeque<Mail>) {
        into.append(&mut lock(&self.mailboxes[thread].mail));
    }

    /// Runs work that may block. If there is no thread for it, the router ends and its keeper starts another: the work
    /// holds a slot of a pool or a client's answer, which would be lost.
    pub(super) fn spawn(self: &Arc<Self>, work: impl FnOnce(&Arc<Shared>) + Send + 'static) {
        let shared = Arc::clone(self);
        if let Err(error) = std::thread::Builder::new()
            .stack_size(512 << 10)
            .spawn(move || work(&shared))
        {
            self.host.log(format!("could not start a thread: {error}"));
            std::process::abort();
        }
    }

    /// Changes the pools and carries out what follows from it.
    pub(super) fn with_state<R>(&self, change: impl FnOnce(&mut PoolState) -> R) -> R {
        self.with_state_on(None, change)
    }

    /// Changes the pools like [`Self::with_state`], on an event loop, whose own mail needs no system call.
    pub(super) fn with_state_on<R>(
        &self,
        mut own: Option<(usize, &mut VecDeque<Mail>)>,
        change: impl FnOnce(&mut PoolState) -> R,
    ) -> R {
        let mut guard = lock(&self.state);
        let result = change(&mut guard);
        let PoolState {
            pools, data, drains, ..
        } = &mut *guard;
        let (mut opening, mut closing) = (Vec::new(), Vec::new());
        for action in pools.actions.drain(..) {
            match action {
                Action::Grant(to, subpool, backend) => match &mut own {
                    Some((thread, mail)) if *thread == to.thread => {
                        mail.push_back(Mail::To(to, ClientEvent::Backend(subpool, backend)))
                    }
                    _ => self.send(to, ClientEvent::Backend(subpool, backend)),
                },
                Action::Open(subpool, evicted) => opening.extend(
                    data.get(&subpool.pool)
                        .map(|pool| (subpool, Arc::clone(pool), evicted)),
                ),
                Action::Close(backend) => closing.push(backend),
                Action::Unused(id) => {
                    if let Some(pool) = data.get(&id) {
                        *lock(&pool.access) = PoolLogin::default();
                        *lock(&pool.greetings) = VecDeque::new();
                        *lock(&pool.refused) = HashMap::new();
                    }
                }
                Action::Forget(id) => _ = data.remove(&id),
            }
        }
        drains.retain(|&(node, request)| {
            let is_drained = pools.is_drained(|subpool| subpool.node == node);
            if is_drained {
                self.host.drained(node, request);
            }
            !is_drained
        });
        drop(guard);
        closing.into_iter().for_each(|mut backend| backend.terminate());
        for (subpool, pool, evicted) in opening {
            match &mut own {
                Some((_, mail)) => mail.push_back(Mail::Open(subpool, pool, evicted)),
                None => self.post(0, Mail::Open(subpool, pool, evicted)),
            }
        }
        result
    }

    /// Applies the host's present settings and topology.
    pub(super) fn refresh(&self) {
        let config = self.host.config();
        self.reload(&config);
        if self.late_rules.swap(config.late_rules, Relaxed) != config.late_rules {
            self.broadcast(|| Mail::Evict(Eviction::AllLapsed));
        }
        let is_rerouted = self.with_state(|state| {
            // Read under the lock, so that the later of two callers applies the later topology.
            let (config, topology) = (self.host.config(), self.host.topology());
            state.follow(&config, &topology, self.now())
        });
        self.broadcast(|| Mail::Changed(is_rerouted));
        let concerned = self.with_state(|state| {
            if is_rerouted || !state.drains.is_empty() {
                state.data.values().cloned().collect()
            } else {
                Vec::new()
            }
        });
        for pool in concerned {
            if let Some(listener) = lock(&pool.listener).upgrade() {
                listener.wake();
            }
        }
    }

    /// Follows a reload of the configuration. Like the server, it keeps the old certificate if the new one cannot be loaded.
    fn reload(&self, config: &Config) {
        if lock(&self.tls).reload.replace(config.reload) == Some(config.reload) {
            return;
        }
        for network in &config.proxy_networks {
            if proxy_header::is_in_network(Ipv4Addr::LOCALHOST.into(), network).is_none() {
                self.host.log(format!(
                    "ignoring invalid network {network:?} in \"ha.router_proxy_networks\""
                ));
            }
        }
        match config.tls.as_ref().map(crate::tls::proxy_context).transpose() {
            Ok(context) => lock(&self.tls).context = context,
            Err(problem) => self.host.log(problem),
        }
    }
}
