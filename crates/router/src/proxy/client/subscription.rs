//! A subscription: a client's place at its pool's shared listener.

use std::sync::Arc;

use crate::proxy::pool::SharedListener;

/// What a subscriber waits for. A number is that of the listener's round, and then of the mark.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// Nothing: it gets its notifications whenever it is between two transactions.
    Free,
    /// A round, before a backend that has served others becomes its own.
    CatchUp(u64),
    /// The round that brings what its backend has heard, including this many of its own notifications.
    Settle(u64, usize),
    /// A move: the listener takes the channels; its backend sends the mark; the listener receives that.
    Subscribe(u64, u64),
    Mark(u64),
    Cut(u64, u64),
    /// The client, to read this many notifications.
    Deliver(usize),
}

pub(super) struct Subscription {
    pub(super) listener: Arc<SharedListener>,
    pub(super) id: u64,
    pub(super) step: Step,
    /// It has caught up for the backend that it was granted.
    pub(super) has_caught_up: bool,
}

impl Subscription {
    pub(super) fn is_busy(&self) -> bool {
        self.step != Step::Free
    }

    /// Its client was granted a backend, for which no earlier round counts.
    pub(super) fn forget_catch_up(&mut self) {
        self.has_caught_up = false;
        self.step = Step::Free;
    }

    pub(super) fn request_round(&self) -> u64 {
        let round = self
            .listener
            .with(|subscribers| subscribers.request_round(self.id));
        self.listener.wake();
        round
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.listener.with(|subscribers| subscribers.leave(self.id));
        self.listener.wake();
    }
}
