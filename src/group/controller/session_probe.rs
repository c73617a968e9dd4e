//! The session probe: the controller connects to its own server as another member would. The connections that are open
//! keep working when the server runs out of file descriptors, processes or memory, so only a new one shows that.

use std::time::Duration;

use super::View;
use super::dsn::Repairs;
use super::transport::{Peer, PeerEvent, PeerHealth};
use crate::node::peer::dns::DnsResolver;
use crate::pg::libpq::nonblocking::SocketInterest;

/// Between two probes, and after one that has found a fault.
const INTERVAL: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Longer than a login takes on a busy server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// So many probes in a row must fail.
const FAILED_PROBES: u32 = 3;

#[derive(Default)]
pub(super) struct SessionProbe {
    peer: Option<Peer>,
    /// A server may be unable to reach the address by which the others know it. Silence then means nothing.
    has_connected: bool,
    failures: u32,
}

impl SessionProbe {
    pub(super) fn socket(&self) -> Option<(i32, SocketInterest)> {
        self.peer.as_ref()?.socket()
    }

    /// Why the server cannot start sessions.
    pub(super) fn error(&self) -> Option<&str> {
        let error = self.peer.as_ref()?.last_error.as_deref();
        error.filter(|_| self.failures >= FAILED_PROBES)
    }

    /// This member's DSN, if its own server has just rejected the password in it.
    pub(super) fn rejected_dsn(&self) -> Option<&str> {
        self.peer
            .as_ref()
            .filter(|peer| peer.has_wrong_password)
            .map(|peer| peer.dsn.as_str())
    }

    /// Advances the probe. `ready`: its socket is.
    pub(super) fn step(&mut self, view: &View, repairs: &Repairs, resolver: &mut DnsResolver, ready: bool) {
        let local = view
            .local
            .as_ref()
            .filter(|local| local.has_others() && !local.is_witness());
        let member = local.and_then(|local| local.state()?.members.get(&local.me.node));

        let Some(member) = member.filter(|member| !member.dsn.is_empty()) else {
            *self = SessionProbe::default();
            return;
        };
        let dsn = repairs.dsn_of(member);
        if self.peer.as_ref().is_some_and(|peer| peer.dsn != dsn) {
            *self = SessionProbe::default();
        }
        let peer = self.peer.get_or_insert_with(|| {
            let mut peer = Peer::new(member.id, &dsn);
            peer.connect_timeout = CONNECT_TIMEOUT;
            peer.hang_up(RETRY_INTERVAL);
            peer
        });
        let mut events = Vec::new();
        peer.step(resolver, ready, &mut events);
        for event in events {
            self.has_connected |= matches!(event, PeerEvent::Connected(_));
            let is_fault = match event {
                PeerEvent::Down(_, PeerHealth::Failing) => true,
                PeerEvent::Down(_, PeerHealth::Refused | PeerHealth::Silent) => self.has_connected,
                // A wrong password or too many clients would meet the next primary as well.
                _ => false,
            };
            self.failures = if is_fault {
                self.failures.saturating_add(1)
            } else {
                0
            };
            peer.hang_up(if is_fault { RETRY_INTERVAL } else { INTERVAL });
        }
    }
}
