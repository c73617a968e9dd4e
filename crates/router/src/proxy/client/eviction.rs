//! Eviction: the ways in which an administrator or a timeout ends a client that may have no backend.

use std::time::Duration;

use pg_ha_routing::time::micros;
use pg_ha_routing::wire::SqlError;

use super::Client;
use crate::proxy::event_loop::EventLoop;
use crate::proxy::shared::{ClientEvent, Eviction};

/// How long a closing router lets a client read its last reply.
const REPLY_TIME: Duration = Duration::from_millis(100);

pub(super) fn terminated() -> SqlError {
    SqlError::new("57P01", "terminating connection due to administrator command")
}

pub(in crate::proxy) fn lapsed() -> SqlError {
    terminated()
        .detail("This client's login is no longer valid: its role, its password or pg_hba.conf has changed.")
}

pub(super) fn dismissed() -> SqlError {
    terminated().detail("The router is stopping. No transaction was open; connect again.")
}

impl Client {
    /// What an eviction means for this client.
    pub(in crate::proxy) fn client_event_for(&self, eviction: &Eviction) -> Option<ClientEvent> {
        let id = self.peer.address.id;
        match eviction {
            Eviction::Client(wanted) => (*wanted == id).then_some(ClientEvent::Evict),
            Eviction::Database(name) => {
                let is_meant = name.as_ref().is_none_or(|name| *name == self.pool.database);
                is_meant.then_some(ClientEvent::Evict)
            }
            Eviction::Backend { last_user, .. } if *last_user == id => Some(ClientEvent::Evict),
            Eviction::Backend { pool, .. } | Eviction::Lapsed(pool) => {
                (*pool == self.pool.id).then_some(ClientEvent::Recheck)
            }
        }
    }

    /// Whether its `idle_session_timeout` has passed.
    pub(in crate::proxy) fn has_idled_out(&self, now: u64) -> bool {
        let limit = self.session.preferences.idle_timeout_ms * 1000;
        limit > 0 && now >= self.active_at + limit && self.is_at_rest()
    }

    /// Whether a closing router ends it now. One that has just had a reply gets to read that first.
    pub(in crate::proxy) fn is_dismissed(&self, context: &EventLoop) -> bool {
        context.shared.host.is_closing()
            && context.now >= self.active_at + micros(REPLY_TIME)
            && self.is_at_rest()
    }

    /// Whether it is between two transactions, and neither side has anything on the way.
    fn is_at_rest(&self) -> bool {
        self.session.is_idle()
            && self.wait.is_none()
            && self.welcome.is_none()
            && self.connection.input.is_empty()
            && !self.connection.is_stalled()
    }
}
