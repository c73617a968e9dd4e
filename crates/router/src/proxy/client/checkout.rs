//! A checkout: the backend that a client holds, and what is counted for it meanwhile.

use pg_ha_router_api::topology::Topology;
use pg_ha_routing::pool::{Access, Hold, SubpoolKey, Usage};

use crate::proxy::backend::Backend;
use crate::proxy::connection::Connection;

pub(super) struct Checkout {
    pub(super) backend: Box<Backend>,
    pub(super) subpool: SubpoolKey,
    /// What a standby has answered so far to a read that it is trying.
    pub(super) held_answer: Vec<u8>,
    pub(super) hold: Hold,
    /// Not yet added to the subpool's totals.
    pub(super) usage: Usage,
    pub(super) transaction_began: u64,
    pub(super) query_began: u64,
    /// The backend's input has messages that the session has left for after a pause.
    pub(super) has_unread_replies: bool,
    /// The fingerprint of the split read which it runs.
    pub(super) fingerprint: u64,
    /// Cancel requests on their way. The client keeps the backend meanwhile, or they could hit another client.
    pub(super) cancels: u8,
    /// A cancel request that waits for the end of the router's own command.
    pub(super) deferred_cancel: Option<Box<Connection>>,
}

impl Checkout {
    pub(super) fn is_on_primary(&self) -> bool {
        self.subpool.access == Access::Primary
    }

    /// Whether another server has become the primary, or its standby is not in the group that serves the client.
    pub(super) fn is_deposed(&self, is_retained: bool, topology: &Topology) -> bool {
        match topology.primary {
            None => false,
            Some(primary) if self.is_on_primary() => primary != self.subpool.node,
            Some(_) => is_retained && topology.member(self.subpool.node).is_none(),
        }
    }

    pub(super) fn is_clean(&self) -> bool {
        self.cancels == 0 && self.backend.connection.input.is_empty() && !self.backend.connection.is_stalled()
    }
}
