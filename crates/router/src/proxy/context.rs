//! A context: what an event loop lends to whichever of its connections it serves.

use std::collections::VecDeque;
use std::os::fd::RawFd;
use std::sync::Arc;

use pg_ha_router_api::config::Config;
use pg_ha_router_api::topology::Topology;
use pg_ha_routing::absence::Absences;
use pg_ha_routing::pool::PoolId;

use super::authority::Authority;
use super::connection::READ_SIZE;
use super::counts::Timings;
use super::mail::{ClientEvent, Mail};
use super::pool::PoolState;
use super::shared::Shared;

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

pub(super) struct Context {
    pub(super) shared: Arc<Shared>,
    pub(super) authority: Arc<dyn Authority>,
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
    /// When the `BEGIN` of each of these clients is due, unless it has been sent. The earliest comes first.
    pub(super) deferred_begins: VecDeque<(u64, RawFd)>,
    pub(super) mail: VecDeque<Mail>,
    holders: Vec<Option<RawFd>>,
}

impl Context {
    pub(super) fn new(shared: Arc<Shared>, authority: Arc<dyn Authority>, index: usize) -> Context {
        Context {
            config: shared.host.config(),
            topology: shared.host.topology(),
            absences: Absences::default(),
            now: shared.now(),
            shared,
            authority,
            index,
            buffer: vec![0; READ_SIZE],
            to_client: Vec::new(),
            to_server: Vec::new(),
            timings: Timings::default(),
            avoided: Vec::new(),
            reads: 0,
            again: Vec::new(),
            deferred_begins: VecDeque::new(),
            mail: VecDeque::new(),
            holders: Vec::new(),
        }
    }

    pub(super) fn registry(&self) -> &mio::Registry {
        &self.shared.registries()[self.index]
    }

    pub(super) fn with_state<R>(&mut self, change: impl FnOnce(&mut PoolState) -> R) -> R {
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

    /// Sends the events of a backend's descriptor to the client with this one, or no longer.
    pub(super) fn set_holder(&mut self, backend: RawFd, client: Option<RawFd>) {
        let index = backend as usize;
        if index >= self.holders.len() {
            self.holders.resize(index + 1, None);
        }
        self.holders[index] = client;
    }

    pub(super) fn holder(&self, backend: RawFd) -> Option<RawFd> {
        *self.holders.get(backend as usize)?
    }
}
