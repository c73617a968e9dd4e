//! Cancel requests. A client's key is the router's own, because its backend changes. The key's process id names the
//! node, so that a request that a load balancer has sent to another node's router finds its way.

use std::collections::HashMap;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use pg_ha_routing::{startup, wire};
use socket2::SockAddr;

use super::backend;
use super::connection::{Connection, Received};
use super::shared::{Address, ClientEvent, Shared};
use crate::host::lock;

/// A process id is positive, and has 10 bits of the node id above a counter.
const COUNTER_BITS: u32 = 21;
const NODE_TAGS: u32 = 1 << 10;
/// Anybody can send a cancel request, so few are forwarded at a time.
const MAX_FORWARDS: usize = 32;
const TIMEOUT: Duration = Duration::from_secs(5);

/// Where a cancel request goes.
pub(super) struct Target {
    pub(super) address: SockAddr,
    pub(super) pid: u32,
    pub(super) key: Vec<u8>,
}

/// Sends a cancel request. Returns whether the other side has handled it, which it shows by closing the connection.
pub(super) fn send(target: &Target) -> bool {
    backend::connect(&target.address).is_ok_and(|mut connection| {
        connection.socket().set_read_timeout(Some(TIMEOUT)).is_ok()
            && connection
                .send(&startup::cancel_request(target.pid, &target.key))
                .is_ok()
            && connection.fill_blocking() == Received::Closed
    })
}

#[derive(Default)]
struct Keys {
    clients: HashMap<u32, (Vec<u8>, Address)>,
    counter: u32,
}

/// The keys of the router's clients.
#[derive(Default)]
pub(super) struct CancelKeys {
    keys: Mutex<Keys>,
    forwards: AtomicUsize,
}

impl CancelKeys {
    /// Gives a client a process id that no other has.
    pub(super) fn add(&self, node: u32, key: &[u8], client: Address) -> u32 {
        let mut keys = lock(&self.keys);
        loop {
            keys.counter = keys.counter % ((1 << COUNTER_BITS) - 1) + 1;
            let pid = (node % NODE_TAGS) << COUNTER_BITS | keys.counter;
            if let std::collections::hash_map::Entry::Vacant(entry) = keys.clients.entry(pid) {
                entry.insert((key.to_vec(), client));
                return pid;
            }
        }
    }

    pub(super) fn remove(&self, pid: u32) {
        lock(&self.keys).clients.remove(&pid);
    }
}

/// Handles a cancel request. Its connection stays open until the request has had its effect.
pub(super) fn receive(shared: &Arc<Shared>, pid: u32, key: Vec<u8>, requester: Connection) {
    let keys = &shared.cancel_keys;
    let client = lock(&keys.keys)
        .clients
        .get(&pid)
        .filter(|(own, _)| wire::secrets_match(own, &key))
        .map(|(_, client)| *client);
    if let Some(client) = client {
        return shared.send(client, ClientEvent::Cancel(requester));
    }
    // The router that has the tag never forwards, so a request cannot circle.
    let (topology, tag) = (shared.host.topology(), pid >> COUNTER_BITS);
    let add = |count: usize| (count < MAX_FORWARDS).then_some(count + 1);
    if tag == topology.local % NODE_TAGS || keys.forwards.fetch_update(Relaxed, Relaxed, add).is_err() {
        return;
    }
    shared.spawn(move |shared| {
        for member in topology
            .members
            .iter()
            .filter(|member| member.id % NODE_TAGS == tag)
        {
            let addresses = member
                .router_port
                .and_then(|port| backend::resolve(member, port).ok());
            _ = addresses.into_iter().flatten().any(|address| {
                send(&Target {
                    address,
                    pid,
                    key: key.clone(),
                })
            });
        }
        shared.cancel_keys.forwards.fetch_sub(1, Relaxed);
        drop(requester);
    });
}
