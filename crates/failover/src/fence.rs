//! The fence as the policy has last set it: whether the server may commit.

use pg_ha_model::{Epoch, Millis};

use crate::event::{Action, FenceReason};
use crate::message::ServerStatus;
use crate::outbox::Outbox;

#[derive(Debug, Default)]
pub(crate) struct Fence {
    /// The epoch in which commits are permitted, and until when.
    pub(crate) opened: Option<(Epoch, Millis)>,
    /// Why it is closed.
    pub(crate) reason: Option<FenceReason>,
    /// The ticket of the action that closed it.
    ticket: u64,
}

impl Fence {
    pub(crate) fn set(&mut self, permitted: Result<(Epoch, Millis), FenceReason>, outbox: &mut Outbox) {
        if (self.opened, self.reason) == (permitted.ok(), permitted.err()) {
            return;
        }
        (self.opened, self.reason) = (permitted.ok(), permitted.err());
        match permitted {
            Ok((epoch, until)) => outbox.push(Action::Open { epoch, until }),
            Err(reason) => {
                let ticket = outbox.next_ticket();
                self.ticket = ticket;
                outbox.push(Action::Fence { ticket, reason });
            }
        }
    }

    /// Whether the server's status was observed after the fence was closed.
    pub(crate) fn is_closed(&self, server: &ServerStatus) -> bool {
        self.reason.is_some() && server.done >= self.ticket
    }
}
