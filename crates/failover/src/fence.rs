//! The fence as the policy has last set it: whether the server may commit.

use pg_ha_model::{Epoch, Millis};

use crate::event::FenceReason;
use crate::message::ServerStatus;

#[derive(Debug, Default)]
pub(crate) struct Fence {
    /// The epoch in which commits are permitted, and until when.
    pub(crate) opened: Option<(Epoch, Millis)>,
    /// Why it is closed. Both are None until the first step, and exactly one is from then on.
    pub(crate) reason: Option<FenceReason>,
    /// The ticket of the action that closed it.
    pub(crate) ticket: u64,
}

impl Fence {
    /// Whether the server's status was observed after the fence was closed.
    pub(crate) fn is_closed(&self, server: &ServerStatus) -> bool {
        self.reason.is_some() && server.done >= self.ticket
    }
}
