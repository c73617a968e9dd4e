//! A client's cancel request. Its process id names the node, so one that a load balancer has sent to another node's router
//! finds its way.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use super::cancel::{self, COUNTER_BITS, NODE_TAGS, Target};
use super::connection::Connection;
use super::dial;
use super::mail::ClientEvent;
use super::shared::Shared;

/// Anybody can send a cancel request, so few are forwarded at a time.
const MAX_FORWARDS: usize = 32;

static FORWARDS: AtomicUsize = AtomicUsize::new(0);

/// Handles a cancel request. Its connection stays open until the request has had its effect.
pub(super) fn receive(shared: &Arc<Shared>, pid: u32, key: Vec<u8>, requester: Connection) {
    if let Some(client) = shared.cancel_keys.find(pid, &key) {
        return shared.send(client, ClientEvent::Cancel(requester));
    }
    // The router that has the tag never forwards, so a request cannot circle.
    let (topology, tag) = (shared.host.topology(), pid >> COUNTER_BITS);
    let add = |count: usize| (count < MAX_FORWARDS).then_some(count + 1);
    if tag == topology.local % NODE_TAGS || FORWARDS.try_update(Relaxed, Relaxed, add).is_err() {
        return;
    }
    shared.spawn(move |_| {
        for member in topology
            .members
            .iter()
            .filter(|member| member.id % NODE_TAGS == tag)
        {
            let addresses = member
                .router_port
                .and_then(|port| dial::resolve(member, port).ok());
            _ = addresses.into_iter().flatten().any(|address| {
                cancel::send(&Target {
                    address,
                    tls: None,
                    pid,
                    key: key.clone(),
                })
            });
        }
        FORWARDS.fetch_sub(1, Relaxed);
        drop(requester);
    });
}
