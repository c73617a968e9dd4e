//! Cancel requests. A client's key is the router's own, because its backend changes. The key's process id names
//! the node.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use pg_ha_routing::{startup, wire};
use socket2::SockAddr;

use super::connection::Received;
use super::dial::{self, Encryption};
use super::peer::Address;
use super::server_tls::ServerTls;
use crate::host::lock;

/// A process id is positive, and has 10 bits of the node id above a counter.
pub(super) const COUNTER_BITS: u32 = 21;
pub(super) const NODE_TAGS: u32 = 1 << 10;
const TIMEOUT: Duration = Duration::from_secs(5);

/// Where a cancel request goes.
pub(super) struct Target {
    pub(super) address: SockAddr,
    /// Set if the session is encrypted. A proxy may then lead to the server only by the name in a handshake.
    pub(super) tls: Option<ServerTls>,
    pub(super) pid: u32,
    pub(super) key: Vec<u8>,
}

/// Sends a cancel request. Returns whether the other side has handled it, which it shows by closing the connection.
pub(super) fn send(target: &Target) -> bool {
    let connection = dial::connect(&target.address).ok();
    let connection = connection.filter(|it| dial::set_timeout(it.socket(), TIMEOUT).is_ok());
    let connection = match &target.tls {
        Some(tls) => connection.and_then(|it| dial::encrypt(it, Encryption::IfOffered, tls).ok()),
        None => connection,
    };
    connection.is_some_and(|mut connection| {
        let request = startup::cancel_request(target.pid, &target.key);
        connection.send(&request).is_ok() && connection.fill_blocking() == Received::Closed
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

    pub(super) fn find(&self, pid: u32, key: &[u8]) -> Option<Address> {
        let keys = lock(&self.keys);
        let (own, client) = keys.clients.get(&pid)?;
        wire::secrets_match(own, key).then_some(*client)
    }

    pub(super) fn remove(&self, pid: u32) {
        lock(&self.keys).clients.remove(&pid);
    }
}
