//! Notifications: a client's subscription to its pool's shared listener, and the steps for which its session pauses.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_routing::subscribers::{News, missed};
use pg_ha_routing::wire::SqlError;

use super::checkout::Stage;
use super::{Client, End};
use crate::proxy::connection::READ_SIZE;
use crate::proxy::event_loop::EventLoop;
use crate::proxy::shared;
use crate::proxy::shared_listener::SharedListener;

/// What a subscriber waits for. A number is that of the listener's round, and then of the mark.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Step {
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
    listener: Arc<SharedListener>,
    id: u64,
    step: Step,
    /// It has caught up for the backend that it was granted.
    has_caught_up: bool,
}

impl Subscription {
    pub(super) fn is_busy(&self) -> bool {
        self.step != Step::Free
    }

    fn request_round(&self) -> u64 {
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

impl Client {
    /// Whether it waits for its shared listener, or for its client to read notifications.
    pub(super) fn awaits_listener(&self) -> bool {
        self.session.is_paused() || self.subscription.as_ref().is_some_and(Subscription::is_busy)
    }

    fn may_share(&self) -> bool {
        !self.peer.is_read_only && !self.pool.is_at_limit.load(Relaxed)
    }

    /// Whether it listens, and its pool has reached or left a connection limit since it was served.
    pub(in crate::proxy) fn shares_wrongly(&self) -> bool {
        self.session.listens() && self.session.may_share != self.may_share()
    }

    pub(super) fn follow_connection_limit(&mut self) {
        self.must_move_channels |= self.shares_wrongly();
        self.session.may_share = self.may_share();
    }

    /// Whether it wants a backend for its channels, and has no request.
    pub(super) fn only_moves_channels(&self) -> bool {
        self.must_move_channels && self.connection.input.is_empty()
    }

    /// Takes the next step towards a backend on which they can move. Returns whether there was one.
    pub(super) fn move_channels(&mut self, context: &mut EventLoop) -> Result<bool, End> {
        let is_running = self
            .checkout
            .as_ref()
            .is_some_and(|checkout| matches!(checkout.stage, Stage::Running));
        if is_running || !self.session.is_idle() {
            return Ok(false);
        }
        if self.obtain(&[], &mut 0, context)? {
            self.session.reconsider_move(&mut context.to_server);
            if let Some(checkout) = &mut self.checkout {
                checkout.backend.last_user = self.peer.address.id;
            }
            self.send_commands(context)?;
        }
        Ok(true)
    }

    /// Returns whether it must wait for the listener before it attaches the backend that it was granted.
    pub(super) fn catch_up(&mut self) -> bool {
        let Some((subscription, checkout)) = self.subscription.as_mut().zip(self.checkout.as_ref()) else {
            return false;
        };
        let must_wait = !std::mem::take(&mut subscription.has_caught_up)
            && matches!(checkout.stage, Stage::Granted)
            && self.session.must_catch_up(&checkout.backend.link);
        if must_wait {
            subscription.step = Step::CatchUp(subscription.request_round());
        }
        must_wait
    }

    /// It was granted a backend, for which no earlier round counts.
    pub(super) fn forget_catch_up(&mut self) {
        if let Some(subscription) = &mut self.subscription {
            (subscription.has_caught_up, subscription.step) = (false, Step::Free);
        }
    }

    /// Ends a pause because the backend is lost. The client's transaction has ended, so it gets its ReadyForQuery.
    pub(super) fn abandon_pause(&mut self, context: &mut EventLoop) -> Result<(), End> {
        let was_paused = self.session.is_paused();
        self.session.resume(&mut context.to_client);
        let Some(subscription) = self.subscription.as_mut().filter(|_| was_paused) else {
            return Ok(());
        };
        subscription.step = Step::Free;
        // Channels that were on their way to or from the backend are gone with it.
        match self.session.due_move().is_some() || self.session.shared_channels().is_empty() {
            true => Err(missed("Its backend was lost while it changed its channels.").into()),
            false => Ok(()),
        }
    }

    /// Takes the next step for its notifications. Returns whether anything has happened.
    pub(super) fn relay_notifications(&mut self, context: &mut EventLoop) -> Result<bool, End> {
        let can_move = || self.session.is_idle() && self.checkout.is_some();
        let must_pause = self.session.is_paused() || (self.session.due_move().is_some() && can_move());
        let Some(subscription) = &self.subscription else {
            return match must_pause {
                true => self.begin_pause(context).map(|()| true),
                false => Ok(false),
            };
        };
        let (id, step, listener) = (
            subscription.id,
            subscription.step,
            Arc::clone(&subscription.listener),
        );
        let News {
            waiting,
            round: ended,
            failure,
        } = listener.with(|subscribers| subscribers.look(id));
        let may_deliver = step == Step::Free
            && waiting > 0
            && !must_pause
            && self.session.is_idle()
            && !self.connection.is_stalled();
        if may_deliver {
            return self.deliver(waiting, context).map(|_| true);
        }
        if let Some(error) = failure {
            return self.on_listener_failure(error, context);
        }
        let next = match step {
            Step::Free if must_pause => return self.begin_pause(context).map(|()| true),
            Step::CatchUp(round) if ended >= round => Step::Deliver(waiting),
            Step::Settle(round, own) if ended >= round => {
                let pid = self.backend_pid().unwrap_or(0);
                // In a pipeline, the notifications of its later transactions may be there already.
                let own = if self.session.is_quiet() { usize::MAX } else { own };
                Step::Deliver(listener.with(|subscribers| {
                    subscribers.rewrite(id, |queue| self.session.merge_held(queue));
                    subscribers.count_through(id, pid, own)
                }))
            }
            Step::Subscribe(round, mark) if ended >= round => {
                self.session.mark(mark, &mut context.to_server);
                self.send_commands(context)?;
                Step::Mark(mark)
            }
            Step::Mark(mark) if self.session.is_quiet() => Step::Cut(subscription.request_round(), mark),
            Step::Cut(round, mark) if ended >= round => Step::Deliver(self.end_move(&listener, mark)?),
            Step::Deliver(0) => {
                self.end_pause(context)?;
                Step::Free
            }
            Step::Deliver(count) if !self.connection.is_stalled() => {
                Step::Deliver(count - self.deliver(count, context)?)
            }
            _ => return Ok(false),
        };
        self.set_step(next);
        Ok(true)
    }

    fn set_step(&mut self, step: Step) {
        if let Some(subscription) = &mut self.subscription {
            subscription.step = step;
        }
    }

    /// The process id of the backend that has its session.
    fn backend_pid(&self) -> Option<u32> {
        let checkout = self.checkout.as_ref();
        let attached = checkout.filter(|checkout| !matches!(checkout.stage, Stage::Granted))?;
        Some(attached.backend.link.pid)
    }

    /// Sends one buffer of up to `count` notifications. Returns how many it has sent.
    fn deliver(&mut self, count: usize, context: &mut EventLoop) -> Result<usize, End> {
        let Some(Subscription { listener, id, .. }) = &self.subscription else {
            return Ok(count);
        };
        let taken = listener.with(|subscribers| subscribers.take(*id, count, READ_SIZE, context.now));
        for notification in &taken {
            self.session
                .put_notification(notification, self.backend_pid(), &mut context.to_client)?;
        }
        self.send_to_client(context).map(|()| taken.len())
    }

    /// The session has just paused after a transaction.
    fn begin_pause(&mut self, context: &mut EventLoop) -> Result<(), End> {
        if self.session.take_shrunk() {
            self.update_subscription();
        }
        if self.session.shared_channels().is_empty() {
            self.subscription = None;
            self.session
                .release_held(self.backend_pid().unwrap_or(0), &mut context.to_client);
        }
        if self.session.due_move().is_some() {
            // In a pipeline the move waits for the last answer, and so do the shared listener's notifications.
            if self.session.is_idle() && self.begin_move(context)? {
                return self.send_to_client(context);
            }
        } else if let Some((own, subscription)) = self.session.take_notified().zip(self.subscription.as_mut())
        {
            subscription.step = Step::Settle(subscription.request_round(), own);
            return Ok(());
        }
        self.session.resume(&mut context.to_client);
        self.send_to_client(context)
    }

    fn end_pause(&mut self, context: &mut EventLoop) -> Result<(), End> {
        if !self.session.is_paused() {
            let is_granted = self.checkout.is_some();
            if let Some(subscription) = &mut self.subscription {
                subscription.has_caught_up = is_granted;
            }
            return Ok(());
        }
        if self.session.shared_channels().is_empty() {
            self.subscription = None;
        }
        self.session.resume(&mut context.to_client);
        self.send_to_client(context)
    }

    fn update_subscription(&self) {
        if let Some(Subscription { listener, id, .. }) = &self.subscription {
            let channels = self.session.shared_channels().clone();
            listener.with(|subscribers| subscribers.subscribe(*id, channels));
            listener.wake();
        }
    }

    /// False means that the channels stay on its own backend.
    fn begin_move(&mut self, context: &mut EventLoop) -> Result<bool, End> {
        let (address, mark) = (self.peer.address, u64::from_be_bytes(shared::random()?));
        if let Some(checkout) = self.checkout.as_mut().filter(|_| self.subscription.is_none()) {
            let node = checkout.subpool.node;
            let listener = SharedListener::join(&context.shared, &self.pool, node, address);
            self.subscription = listener.map(|listener| Subscription {
                listener,
                id: address.id,
                step: Step::Free,
                has_caught_up: false,
            });
            checkout.backend.link.is_tainted |= context.with_state(|state| state.pools.is_over_limit(node));
        }
        let Some(subscription) = &mut self.subscription else {
            self.session.decline_move();
            return Ok(false);
        };
        let channels = self.session.begin_move(mark);
        subscription
            .listener
            .with(|subscribers| subscribers.subscribe(address.id, channels));
        subscription.step = Step::Subscribe(subscription.request_round(), mark);
        Ok(true)
    }

    /// Returns how many notifications the client gets before its ReadyForQuery.
    fn end_move(&mut self, listener: &SharedListener, mark: u64) -> Result<usize, End> {
        let id = self.peer.address.id;
        // Under one lock, so that nothing arrives for the old channels in between.
        let count = listener.with(|subscribers| {
            let mut merged = None;
            subscribers.rewrite(id, |queue| {
                merged = self.session.end_move(mark, queue);
                Default::default()
            });
            let merged = merged?;
            let count = merged.len();
            subscribers.subscribe(id, self.session.shared_channels().clone());
            subscribers.rewrite(id, |_| merged);
            Some(count)
        });
        listener.wake();
        count.ok_or_else(|| missed("Its backend and the shared listener were on different servers.").into())
    }

    fn on_listener_failure(&mut self, error: SqlError, context: &mut EventLoop) -> Result<bool, End> {
        // The outcome of a request that is under way comes first, since it may be a commit.
        if !self.session.is_quiet() && !self.session.is_paused() {
            return Ok(false);
        }
        let is_first_move = matches!(
            &self.subscription,
            Some(Subscription {
                step: Step::Subscribe(..),
                ..
            })
        );
        let goes_on = is_first_move && self.session.decline_move();
        self.subscription = None;
        self.session.resume(&mut context.to_client);
        match goes_on {
            true => self.send_to_client(context).map(|()| true),
            false => Err(error.into()),
        }
    }
}
