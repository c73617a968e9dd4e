//! A checkout: a client's hold on a backend, and the ways in which it ends.

use std::sync::Arc;
use std::time::Duration;

use pg_ha_router_api::backend::Pin;
use pg_ha_router_api::topology::Topology;
use pg_ha_routing::pool::{Access, Hold, SubpoolKey, Usage};
use pg_ha_routing::session::{Loss, ReadRequest};
use pg_ha_routing::time::micros;
use pg_ha_routing::wire::SqlError;

use super::outcome::Sequel;
use super::{Client, End};
use crate::host::lock;
use crate::proxy::backend::Backend;
use crate::proxy::cancel;
use crate::proxy::connection::Connection;
use crate::proxy::event_loop::{EventLoop, Slot};
use crate::proxy::shared::{ClientEvent, Eviction, Mail};

/// The refused reads that a pool remembers.
const MAX_REFUSED: usize = 4096;
/// When a standby tries such a read again. A function may have changed, or the error was that of an outdated statement.
const REFUSED_FOR: Duration = Duration::from_secs(600);
/// The bytes of a split read's answer that are held back.
const MAX_HELD: usize = 4 << 20;
/// The cancel requests that may be on their way to one backend.
const MAX_CANCELS: u8 = 4;
/// How long a backend waits for the Bind of a client that has prepared a statement without Sync.
const AWAIT_BIND_FOR: Duration = Duration::from_millis(100);
/// A fenced server still answers reads and rejects commits. A backend that does so is not given up.
const ANSWER_TIME: Duration = Duration::from_secs(1);

/// A read that a standby is trying. Its answer is held back, so that the primary can take over.
pub(super) struct Trial {
    pub(super) request: ReadRequest,
    answer: Vec<u8>,
    has_failed: bool,
}

impl Trial {
    pub(super) fn new(request: ReadRequest) -> Trial {
        Trial {
            request,
            answer: Vec::new(),
            has_failed: false,
        }
    }
}

pub(super) enum Stage {
    /// The backend still has another client's session.
    Granted,
    /// The backend checks the login of a client that was greeted without one.
    Checking,
    /// The standby waits for this position.
    Probing(u64),
    /// The client's request may be sent.
    Ready,
    Trying(Trial),
    Running,
    /// The client keeps the backend between two transactions.
    Retained,
}

pub(super) struct Checkout {
    pub(super) backend: Box<Backend>,
    pub(super) subpool: SubpoolKey,
    pub(super) stage: Stage,
    pub(super) hold: Hold,
    /// Not yet added to the subpool's totals.
    pub(super) usage: Usage,
    pub(super) transaction_began: u64,
    pub(super) query_began: u64,
    /// The backend's input has messages that the session has left for after a pause.
    pub(super) has_unread_replies: bool,
    /// That of the split read which it runs.
    pub(super) fingerprint: u64,
    /// Cancel requests on their way. The client keeps the backend meanwhile, or they could hit another client.
    cancels: u8,
    /// A cancel request that waits for the end of the router's own command.
    deferred_cancel: Option<Box<Connection>>,
}

impl Checkout {
    pub(super) fn is_on_primary(&self) -> bool {
        self.subpool.access == Access::Primary
    }

    /// Whether another server has become the primary, or its standby is not in the group that serves the client.
    pub(super) fn is_deposed(&self, topology: &Topology) -> bool {
        topology
            .primary
            .is_some_and(|primary| match self.is_on_primary() {
                true => primary != self.subpool.node,
                false => {
                    matches!(self.stage, Stage::Retained) && topology.member(self.subpool.node).is_none()
                }
            })
    }

    fn is_clean(&self) -> bool {
        self.cancels == 0 && self.backend.connection.input.is_empty() && !self.backend.connection.is_stalled()
    }
}

impl Client {
    /// Takes a backend that the pools count as held.
    pub(super) fn take_backend(
        &mut self,
        subpool: SubpoolKey,
        mut backend: Box<Backend>,
        context: &mut EventLoop,
    ) {
        let mut is_usable = true;
        let home = backend.thread.replace(context.index);
        if home != Some(context.index) {
            if let Some(home) = home {
                backend.connection.deregister(context.shared.registry(home));
            }
            is_usable = backend.connection.register(context.registry()).is_ok();
        }
        context.set_slot(backend.connection.fd(), Slot::Backend(self.peer.address.fd));
        // A server of release 0.2.0 checks CONNECT only as a backend starts.
        let is_unchecked = self.admission.is_connect_unchecked
            && !self.session.is_checked()
            && !backend.link.takes_directives()
            && backend.opened_at < self.admission.time;
        backend.link.is_tainted |= is_unchecked || self.session.is_outdated(&backend.link, backend.opened_at);
        let is_outdated = backend.link.is_tainted;
        self.node = subpool.node;
        self.forget_catch_up();
        self.checkout = Some(Checkout {
            backend,
            subpool,
            stage: Stage::Granted,
            hold: Hold::default(),
            usage: Usage::default(),
            transaction_began: context.now,
            query_began: context.now,
            has_unread_replies: false,
            fingerprint: 0,
            cancels: 0,
            deferred_cancel: None,
        });
        if !is_usable || is_outdated {
            self.release(is_usable, context);
        }
    }

    /// Gives the backend back, or closes it.
    pub(super) fn release(&mut self, is_reusable: bool, context: &mut EventLoop) {
        let Some(mut checkout) = self.checkout.take() else {
            return;
        };
        context.set_slot(checkout.backend.connection.fd(), Slot::Empty);
        let is_watched = checkout
            .backend
            .connection
            .update_interest(context.registry())
            .is_ok();
        let is_kept = is_reusable && is_watched && checkout.is_clean() && !checkout.backend.link.is_tainted;
        if is_reusable && !is_kept {
            checkout.backend.terminate();
        }
        let Checkout {
            backend,
            subpool,
            hold,
            usage,
            ..
        } = checkout;
        let (backend, now) = (is_kept.then_some(backend), context.now);
        context.with_state(|state| state.pools.release(subpool, hold, backend, usage, now));
    }

    /// Counts what the last replies have completed, and holds them back during a trial.
    pub(super) fn account(&mut self, context: &mut EventLoop) {
        let Some(checkout) = &mut self.checkout else {
            return;
        };
        let progress = self.session.take_progress();
        if progress.needs_primary {
            let mut refused = lock(&self.pool.refused);
            if refused.len() >= MAX_REFUSED {
                refused.clear();
            }
            // Another late refusal would reach a client again.
            let until = match checkout.stage {
                Stage::Trying(_) => context.now + micros(REFUSED_FOR),
                _ => u64::MAX,
            };
            refused.insert(checkout.fingerprint, until);
        }
        if let Stage::Trying(trial) = &mut checkout.stage {
            trial.has_failed |=
                progress.failed || progress.needs_primary || checkout.backend.link.fatal.is_some();
            if trial.has_failed {
                return context.to_client.clear();
            }
            if !self.session.is_quiet() && trial.answer.len() + context.to_client.len() < MAX_HELD {
                return trial.answer.append(&mut context.to_client);
            }
            context.to_client.splice(..0, trial.answer.drain(..));
            self.connection.consume(trial.request.length);
            checkout.stage = Stage::Running;
        }
        if progress.awaits_switchover {
            let (subpool, from, now) = (checkout.subpool, checkout.hold, context.now);
            checkout.hold.is_retained = true;
            context.with_state(|state| {
                state
                    .pools
                    .change(subpool, from, checkout.hold, Usage::default(), now)
            });
        }
        let (usage, now) = (&mut checkout.usage, context.now);
        usage.sent += context.to_client.len() as u64;
        if progress.queries > 0 {
            let time = now.saturating_sub(std::mem::replace(&mut checkout.query_began, now));
            (usage.queries, usage.query_time) = (usage.queries + progress.queries, usage.query_time + time);
            context.timings.query.record(time);
        }
        if progress.transactions > 0 {
            let time = now.saturating_sub(std::mem::replace(&mut checkout.transaction_began, now));
            usage.transactions += progress.transactions;
            usage.transaction_time += time;
            context.timings.transaction.record(time);
        }
    }

    /// Ends a stage whose replies are all there. Returns whether it has.
    pub(super) fn settle(&mut self, context: &mut EventLoop) -> Result<bool, End> {
        let awaits_listener = self.awaits_listener();
        let Some(checkout) = self.checkout.as_mut().filter(|_| !awaits_listener) else {
            return Ok(false);
        };
        if !self.session.runs_command()
            && let Some(requester) = checkout.deferred_cancel.take()
        {
            self.on_cancel(*requester, context);
            return Ok(true);
        }
        if !self.session.is_quiet() || !checkout.is_clean() {
            return Ok(false);
        }
        match checkout.stage {
            Stage::Checking => self.finish_check(context)?,
            Stage::Probing(position)
                if checkout.backend.replayed >= position || checkout.backend.link.pins.any() =>
            {
                checkout.stage = Stage::Ready
            }
            Stage::Probing(position) => {
                let subpool = checkout.subpool;
                self.avoid(subpool, position, context);
                self.release(true, context);
            }
            Stage::Trying(_) => {
                let is_reusable = !checkout.backend.link.pins.any();
                self.needs_primary = true;
                self.session.retract(&self.connection.input);
                self.release(is_reusable, context);
            }
            Stage::Running if self.session.is_idle() => self.end_transaction(context)?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    pub(super) fn end_transaction(&mut self, context: &mut EventLoop) -> Result<(), End> {
        let Some(checkout) = &mut self.checkout else {
            return Ok(());
        };
        let pins = checkout.backend.link.pins;
        if checkout.subpool.access == Access::Guarded || !(pins.any() || self.is_session_mode) {
            self.release(!pins.any(), context);
            return Ok(());
        }
        let (subpool, from, usage, now) = (
            checkout.subpool,
            checkout.hold,
            std::mem::take(&mut checkout.usage),
            context.now,
        );
        // A client in session mode has its backend anyway, so its state takes nothing from the others.
        let to = Hold {
            is_retained: true,
            is_pinned: !self.is_session_mode,
        };
        if !context.with_state(|state| state.pools.change(subpool, from, to, usage, now)) {
            return Err(SqlError::new("53300", "too many clients are pinned to their backends")
                .detail(format!("This session has state that pins it: {}.", pins.describe().unwrap_or_default()))
                .hint("Raise \"max_connections\" or \"ha.router_max_backends\", or let such clients connect to the server itself.")
                .into());
        }
        (checkout.hold, checkout.stage) = (to, Stage::Retained);
        Ok(())
    }

    /// Whether it holds a backend for statements that it has prepared and does not run.
    pub(in crate::proxy) fn rests_after_preparing(&self, now: u64) -> bool {
        self.session.has_only_prepared()
            && now >= self.active_at + micros(AWAIT_BIND_FOR)
            && self.connection.input.is_empty()
            && self
                .checkout
                .as_ref()
                .is_some_and(|checkout| matches!(checkout.stage, Stage::Running))
    }

    /// Whether it waits for an answer from a server that has been fenced, deposed or out of reach for too long. A client
    /// that listens there always waits, and one with a lock there must hear that another primary may grant it again.
    pub(in crate::proxy) fn waits_in_vain(&self, context: &EventLoop) -> bool {
        let is_overdue = |checkout: &Checkout| {
            let (node, as_primary) = (checkout.subpool.node, checkout.is_on_primary());
            context.absences.is_overdue(node, as_primary, context.now)
        };
        let relies_on_primary = |checkout: &Checkout| {
            let pins = checkout.backend.link.pins;
            checkout.is_on_primary() && (pins.has(Pin::Listen) || pins.has(Pin::AdvisoryLock))
        };
        let waits = match self.session.is_quiet() {
            true => self.checkout.as_ref().is_some_and(relies_on_primary),
            false => context.now >= self.active_at + micros(ANSWER_TIME),
        };
        waits && !self.connection.is_stalled() && self.checkout.as_ref().is_some_and(is_overdue)
    }

    /// The request for which the client wanted a backend has been answered without one.
    pub(super) fn stand_down(&mut self, context: &mut EventLoop) {
        self.stop_waiting(context);
        match self.checkout.as_mut().map(|checkout| &mut checkout.stage) {
            Some(Stage::Granted) => self.release(true, context),
            Some(stage @ Stage::Ready) => *stage = Stage::Running,
            _ => {}
        }
    }

    /// Gives up a backend that has gone, or must not be used any more.
    pub(super) fn lose_backend(&mut self, context: &mut EventLoop) -> Result<(), End> {
        let paused = self.abandon_pause(context);
        if self.take_back_refused() {
            self.release(false, context);
            return paused.and_then(|()| self.send_to_client(context));
        }
        let Some(checkout) = &mut self.checkout else {
            return Ok(());
        };
        let topology = context.topology.serving(&self.pool.database);
        let member = topology.member(checkout.subpool.node);
        let loss = Loss {
            is_server_leaving: checkout.backend.link.has_refused
                || member.is_none_or(|member| member.drain.is_some())
                || (checkout.is_on_primary() && topology.primary != Some(checkout.subpool.node)),
            was_standby: checkout.backend.link.is_standby() || checkout.backend.link.has_refused,
        };
        let (subpool, link) = (checkout.subpool, &mut checkout.backend.link);
        if link.is_terminated && !loss.is_server_leaving {
            let (pool, last_user) = (subpool.pool, checkout.backend.last_user);
            context
                .shared
                .broadcast(|| Mail::Evict(Eviction::Backend { pool, last_user }));
        }
        let is_refused = link
            .fatal
            .as_ref()
            .is_some_and(|fatal| !fatal.code.starts_with("57"));
        let result = match checkout.stage {
            Stage::Granted => Ok(()),
            // Nothing of the client's has run, or nothing that it has heard of.
            Stage::Trying(_) | Stage::Probing(_) if !link.pins.any() => {
                self.session.abandon(link);
                if matches!(checkout.stage, Stage::Trying(_)) {
                    self.session.retract(&self.connection.input);
                }
                self.avoid(subpool, u64::MAX, context);
                Ok(())
            }
            Stage::Checking if !is_refused => {
                self.session.abandon(link);
                Ok(())
            }
            _ => (self.session.recover(link, loss, &mut context.to_client))
                .map(|recovery| self.sequel = Sequel::of(recovery, link, context.now)),
        };
        self.release(false, context);
        result?;
        paused?;
        self.send_to_client(context)
    }

    pub(super) fn on_cancel(&mut self, requester: Connection, context: &mut EventLoop) {
        self.session.note_cancel();
        let is_unsent = match self.checkout.as_ref().map(|checkout| &checkout.stage) {
            Some(Stage::Granted | Stage::Checking | Stage::Probing(_) | Stage::Ready) => true,
            _ => self.wait.is_some(),
        };
        if is_unsent && self.welcome.is_none() && !self.only_moves_channels() {
            self.stop_waiting(context);
            return self
                .session
                .refuse(SqlError::new("57014", "canceling statement due to user request"));
        }
        let Some(checkout) = self
            .checkout
            .as_mut()
            .filter(|checkout| checkout.cancels < MAX_CANCELS && !self.session.is_quiet())
        else {
            return;
        };
        if self.session.runs_command() {
            checkout.deferred_cancel = Some(Box::new(requester));
            return;
        }
        checkout.cancels += 1;
        let (target, client) = (Arc::clone(&checkout.backend.target), self.peer.address);
        context.shared.spawn(move |shared| {
            shared.send(client, ClientEvent::Cancelled(target.pid, cancel::send(&target)));
            drop(requester);
        });
    }

    pub(super) fn on_cancelled(&mut self, pid: u32, is_delivered: bool) {
        if let Some(checkout) = self
            .checkout
            .as_mut()
            .filter(|checkout| checkout.backend.target.pid == pid)
        {
            checkout.cancels = checkout.cancels.saturating_sub(1);
            checkout.backend.link.is_tainted |= !is_delivered;
        }
    }

    /// Gives up the backend of a client that has left. Its query is cancelled and its transaction rolled back.
    pub(super) fn retire(mut self: Box<Self>, context: &mut EventLoop) {
        let Some(checkout) = &mut self.checkout else {
            return;
        };
        let discards = self.is_session_mode || checkout.backend.link.pins.any();
        if matches!(checkout.stage, Stage::Granted) || (self.session.is_idle() && !discards) {
            return self.release(true, context);
        }
        checkout.backend.link.is_tainted |= checkout.cancels > 0;
        context.set_slot(checkout.backend.connection.fd(), Slot::Empty);
        let Client {
            session,
            checkout:
                Some(Checkout {
                    backend,
                    subpool,
                    hold,
                    usage,
                    ..
                }),
            ..
        } = *self
        else {
            return;
        };
        context.shared.spawn(move |shared| {
            let backend = backend.clean(shared, session, discards);
            shared.with_state(|state| state.pools.release(subpool, hold, backend, usage, shared.now()));
        });
    }
}
