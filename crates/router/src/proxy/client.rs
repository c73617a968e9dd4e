//! A client that has logged in: the relay between it and the backend that it holds.
//!
//! A query costs one read and one write in each direction, through the event loop's buffers. A side is not read while
//! the other has bytes waiting, which bounds the memory for any message and any slow reader.

mod answered_begin;
mod attachment;
mod cancellation;
mod checkout;
mod connected;
mod deferral;
mod eviction;
mod footprint;
mod hold;
mod loss;
mod notifications;
mod outcome;
mod phase;
mod queue;
mod recheck;
mod report;
mod subscription;
mod welcome;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use pg_ha_router_api::backend::SessionState;
use pg_ha_router_api::config::PoolMode;
use pg_ha_routing::client::{Event, Stage, State};
use pg_ha_routing::pool::Access;
use pg_ha_routing::session::{Need, Session, in_doubt};
use pg_ha_routing::startup::Startup;
use pg_ha_routing::time::micros;
use pg_ha_routing::wire::{self, SqlError};

pub(super) use self::connected::Client;
use self::connected::End;
use self::phase::{Phase, RecoveryStep, Welcome};
pub(super) use self::report::count;
use super::admission::Admission;
use super::connection::{Connection, READ_SIZE, Received};
use super::context::{Cause, Context};
use super::mail::{ClientEvent, Eviction};
use super::peer::Peer;
use super::pool::PoolData;

/// The reads that a client gets in one turn, so that a large transfer does not stall the others.
const TURN: usize = 16;
/// After this time without an answer, the server is suspected.
const SUSPECT_AFTER: Duration = Duration::from_secs(2);
const TERMINATE: &[u8] = b"X\0\0\0\x04";

/// A client's pool and cancel key.
pub(super) type Admitted = (Arc<PoolData>, Vec<u8>);

impl Client {
    /// Serves a client that has joined its pool. `head` is the rest of its authentication, not yet sent.
    pub(super) fn start(
        connection: Connection,
        peer: Peer,
        startup: Startup,
        (pool, key): Admitted,
        admission: Admission,
        head: Vec<u8>,
        context: &mut Context,
    ) -> Option<Box<Client>> {
        let is_identity = |name: &[u8]| {
            name.eq_ignore_ascii_case(b"role") || name.eq_ignore_ascii_case(b"session_authorization")
        };
        let needs_backend =
            admission.is_connect_unchecked || startup.settings.iter().any(|(name, _)| is_identity(name));
        let state = SessionState {
            startup: startup.settings,
            session: Vec::new(),
        }
        .encode();
        let cancel_pid = context
            .shared
            .cancel_keys
            .add(context.topology.local, &key, peer.address);
        let mut tail = Vec::new();
        wire::put(&mut tail, b'K', &[&cancel_pid.to_be_bytes(), &key]);
        wire::put_ready(&mut tail, b'I');
        let primary = context.topology.serving(&pool.database).primary;
        let mut session = Session::new(peer.address.id, pool.id, state.into());
        (session.listening.known_pid, session.listening.may_share) = (Some(cancel_pid), !peer.is_read_only);
        let client = Box::new(Client {
            peer,
            connection,
            session,
            restores: pool.restores.load(Relaxed),
            pool,
            phase: Phase::Login(Box::new(Welcome {
                head,
                tail,
                needs_backend,
                stamp: None,
            })),
            state: State::Idle,
            unanswered: context.authority.backends_can_refuse().then(Box::default),
            subscription: None,
            must_move_channels: false,
            is_session_mode: context.config.mode == PoolMode::Session,
            needs_primary: false,
            node: primary.unwrap_or(context.topology.local),
            last_loss: None,
            cancel_pid,
            admission: Box::new(admission),
            recheck: None,
            footprint: Default::default(),
            begin: Default::default(),
            active_at: context.now,
        });
        client.serve(Cause::Again, context)
    }

    /// Whether time or a change of the routes has left it something to do.
    pub(super) fn is_due(&self, is_rerouted: bool, context: &Context) -> bool {
        self.state.wait().is_some()
            || (is_rerouted && self.state.checkout().is_some())
            || queue::is_cut_off(self, context)
            || loss::waits_in_vain(self, context)
            || eviction::has_idled_out(self, context.now)
            || eviction::is_abandoned(self)
            || eviction::is_dismissed(self, context)
            || self.shares_wrongly()
            || recheck::is_overdue(self, context.now)
            || attachment::rests_after_preparing(self, context.now)
    }

    pub(super) fn report_silence(&self, context: &Context) {
        if let Some(checkout) = self.state.checkout()
            && context.now >= self.active_at + micros(SUSPECT_AFTER)
            && !(self.session.is_quiet() || self.connection.is_stalled())
        {
            context.authority.note_silence(checkout.subpool.node);
        }
    }

    /// What an eviction means for this client.
    pub(super) fn client_event_for(&self, eviction: &Eviction) -> Option<ClientEvent> {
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
            Eviction::AllLapsed => Some(ClientEvent::Recheck),
        }
    }

    pub(super) fn serve(mut self: Box<Self>, cause: Cause, context: &mut Context) -> Option<Box<Client>> {
        let mut buffer = std::mem::take(&mut context.buffer);
        let result = self
            .react(cause, &mut buffer, context)
            .and_then(|()| eviction::end_if_abandoned(&self))
            .and_then(|()| self.relay(&mut buffer, context))
            .and_then(|()| eviction::count_memory(&mut self));
        context.buffer = buffer;
        let next = match result {
            Ok(()) => Some(self),
            Err(end) => {
                self.close(end, context);
                None
            }
        };
        // The next client gets these buffers, and must never get what an error has left in them.
        context.to_client.clear();
        context.to_server.clear();
        next
    }

    fn react(&mut self, cause: Cause, buffer: &mut [u8], context: &mut Context) -> Result<(), End> {
        match cause {
            Cause::Socket(fd, has_hung_up) => match self.state.checkout_mut() {
                Some(checkout) if fd != self.peer.address.fd => checkout.backend.connection.wake(has_hung_up),
                _ => self.connection.wake(has_hung_up),
            },
            Cause::Event(ClientEvent::Backend(subpool, backend)) => {
                queue::on_grant(self, subpool, backend, context)
            }
            Cause::Event(ClientEvent::Failed(subpool, error)) => {
                queue::on_failure(self, subpool, error, context)?
            }
            Cause::Event(ClientEvent::Outcome(answer)) => outcome::on_outcome(self, &answer, context)?,
            Cause::Event(ClientEvent::Cancel(_)) if self.is_in_doubt() => {
                return Err(in_doubt("The wait for its outcome was canceled.").into());
            }
            Cause::Event(ClientEvent::Cancel(requester)) => cancellation::on_cancel(self, requester, context),
            Cause::Event(ClientEvent::Cancelled(pid, is_delivered)) => {
                cancellation::on_cancelled(self, pid, is_delivered)
            }
            Cause::Event(ClientEvent::Evict) => return Err(eviction::terminated().into()),
            Cause::Event(ClientEvent::Recheck) => recheck::begin_recheck(self, context),
            Cause::Event(ClientEvent::Rechecked(verdict)) => recheck::on_verdict(self, &verdict, context)?,
            Cause::Event(ClientEvent::Checked(result)) => recheck::end_recheck(self, result, context)?,
            Cause::Tick(_) if eviction::has_idled_out(self, context.now) => {
                return Err(
                    SqlError::new("57P05", "terminating connection due to idle-session timeout").into(),
                );
            }
            Cause::Tick(_) if eviction::is_dismissed(self, context) => {
                return Err(eviction::dismissed().into());
            }
            Cause::Tick(is_rerouted) => {
                let topology = context.topology.serving(&self.pool.database);
                let is_deposed = self
                    .state
                    .checkout()
                    .is_some_and(|checkout| checkout.is_deposed(self.state.is_at(Stage::Retained), topology));
                if is_deposed || loss::waits_in_vain(self, context) {
                    // Its last answer may be there already.
                    self.relay_replies(buffer, context)?;
                    loss::lose_backend(self, context)?;
                }
                if attachment::rests_after_preparing(self, context.now) {
                    self.session.end_preparation(&mut context.to_server);
                    attachment::send_commands(self, context)?;
                }
                recheck::prolong(self, context);
                queue::check_wait(self, is_rerouted, context)?;
            }
            // A standalone router can answer a login twice.
            Cause::Event(ClientEvent::Verdict(_) | ClientEvent::Output(_) | ClientEvent::Notified)
            | Cause::Again => {}
        }
        Ok(())
    }

    fn relay(&mut self, buffer: &mut [u8], context: &mut Context) -> Result<(), End> {
        notifications::follow_connection_limit(self);
        for turn in 1..=TURN {
            if self.connection.is_stalled() && !self.connection.flush() {
                return Err(End::Gone);
            }
            if let Some(checkout) = self.state.checkout_mut()
                && checkout.backend.connection.is_stalled()
                && !checkout.backend.connection.flush()
            {
                self.on_write_failure(buffer, context)?;
            }
            let has_moved =
                self.relay_replies(buffer, context)? | notifications::relay_notifications(self, context)?;
            let has_moved = has_moved | self.settle(context)?;
            let has_moved = has_moved | self.relay_requests(buffer, context)?;
            if self.session.is_terminated {
                return Err(End::Gone);
            }
            if !has_moved {
                break;
            }
            self.active_at = context.now;
            if turn == TURN {
                context.again.push(self.peer.address.fd);
            }
        }
        if let Some(checkout) = self.state.checkout_mut() {
            checkout
                .backend
                .connection
                .update_interest(context.registry())
                .map_err(|_| End::Gone)?;
        }
        self.connection
            .update_interest(context.registry())
            .map_err(|_| End::Gone)
    }

    /// Ends a stage whose replies are all there. Returns whether it has.
    fn settle(&mut self, context: &mut Context) -> Result<bool, End> {
        let awaits_listener = self.awaits_listener();
        let Some((checkout, stage)) = self.state.holding_mut().filter(|_| !awaits_listener) else {
            return Ok(false);
        };
        if !self.session.runs_command()
            && let Some(requester) = checkout.deferred_cancel.take()
        {
            cancellation::on_cancel(self, *requester, context);
            return Ok(true);
        }
        if !self.session.is_quiet() || !checkout.is_clean() {
            return Ok(false);
        }
        match stage {
            Stage::Checking => welcome::finish_check(self, context)?,
            Stage::Probing(position) if checkout.backend.replayed >= position => {
                self.state.step(Event::Ready);
            }
            Stage::Probing(position) if checkout.backend.link.pins.any() => {
                attachment::probe_again(self, position, context)?;
            }
            Stage::Probing(position) => {
                let subpool = checkout.subpool;
                queue::avoid(subpool, position, context);
                hold::release(self, true, context);
            }
            Stage::Trying(_) | Stage::Refused => {
                let is_reusable = !checkout.backend.link.pins.any();
                self.needs_primary = true;
                self.session.retract(&self.connection.input);
                hold::release(self, is_reusable, context);
            }
            Stage::Running if self.session.is_idle() => hold::end_transaction(self, context)?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Moves one read from the backend to the client. Returns whether anything has happened.
    fn relay_replies(&mut self, buffer: &mut [u8], context: &mut Context) -> Result<bool, End> {
        // The backend of a client in doubt is for the question, and owes its session nothing.
        let must_wait =
            self.connection.is_stalled() || self.session.refuses_replies() || self.phase.is_recovering();
        let Some(checkout) = self.state.checkout_mut().filter(|_| !must_wait) else {
            return Ok(false);
        };
        let backend = &mut *checkout.backend;
        let read = if checkout.has_unread_replies {
            Received::Bytes(0)
        } else {
            backend.connection.read(buffer)
        };
        let received = match read {
            Received::Nothing => return Ok(false),
            Received::Closed => return loss::lose_backend(self, context).map(|()| true),
            Received::Bytes(length) => &buffer[..length],
        };
        let is_direct = backend.connection.input.is_empty();
        if !is_direct {
            backend.connection.input.extend_from_slice(received);
        }
        let input = if is_direct {
            received
        } else {
            &backend.connection.input
        };
        match self
            .session
            .replies(&mut backend.link, input, &mut context.to_client)
        {
            Ok(used) if is_direct => backend.connection.input.extend_from_slice(&received[used..]),
            Ok(used) => backend.connection.consume(used),
            Err(error) => backend.link.fatal = Some(error),
        }
        checkout.has_unread_replies = self.session.refuses_replies() && !backend.connection.input.is_empty();
        let is_lost = backend.link.fatal.is_some();
        if let Some(report) = backend.link.server_report.take() {
            context.authority.note_report(*report);
        }
        // Before the client hears of its commit, so that its next read on any connection waits for it.
        match std::mem::take(&mut backend.link.position) {
            0 => {}
            position if checkout.is_on_primary() => {
                // A late answer of the group that the client has left has a position in another WAL.
                let topology = context.topology.serving(&self.pool.database);
                if topology.member(checkout.subpool.node).is_some() {
                    self.pool.last_commit.fetch_max(position, Relaxed);
                }
            }
            position => checkout.backend.replayed = position,
        }
        hold::account(self, context);
        self.send_to_client(context)?;
        if is_lost {
            loss::lose_backend(self, context)?;
        }
        Ok(true)
    }

    /// A backend that no longer reads may have said why.
    fn on_write_failure(&mut self, buffer: &mut [u8], context: &mut Context) -> Result<(), End> {
        if let Some(checkout) = self.state.checkout_mut() {
            checkout.backend.connection.wake(true);
        }
        while self.relay_replies(buffer, context)? {}
        loss::lose_backend(self, context)
    }

    /// Whether the client's next message must wait.
    fn is_blocked(&self) -> bool {
        let is_held_up = match &self.state {
            State::Idle | State::Waiting(_) => self.connection.is_stalled(),
            State::Holding { checkout, stage, .. } => match stage {
                Stage::Checking | Stage::Probing(_) | Stage::Trying(_) | Stage::Refused => true,
                // The request behind a split read may need the primary.
                Stage::Running if checkout.subpool.access == Access::Guarded => true,
                Stage::Running => checkout.backend.connection.is_stalled() || self.phase.is_login(),
                Stage::Granted | Stage::Ready | Stage::Retained => self.connection.is_stalled(),
            },
        };
        self.state.wait().is_some_and(|wait| !wait.is_over)
            || self.phase.is_recovering()
            || self.session.is_congested()
            || self.awaits_listener()
            || (self.recheck.as_ref().is_some_and(|recheck| recheck.holds_client) && self.session.is_idle())
            || is_held_up
    }

    /// Moves what the client has sent to the backend. Returns whether anything has happened.
    fn relay_requests(&mut self, buffer: &mut [u8], context: &mut Context) -> Result<bool, End> {
        if self.phase.is_recovering() && outcome::continue_recovery(self, context)? {
            return Ok(true);
        }
        if !self.is_blocked() && self.phase.is_login() {
            return welcome::begin_welcome(self, context).map(|()| true);
        }
        deferral::stop_waiting_for_rollback(self, context);
        let has_work = !self.connection.input.is_empty() || deferral::is_due(self, context.now);
        if has_work && !self.is_blocked() {
            let input = std::mem::take(&mut self.connection.input);
            let result = self.forward(&input, context);
            self.connection.input = input;
            let (used, has_moved) = result?;
            self.connection.consume(used);
            if has_moved || used > 0 {
                return Ok(true);
            }
        }
        if self.only_moves_channels() && !self.is_blocked() && notifications::move_channels(self, context)? {
            return Ok(true);
        }
        // A blocked client is read a little further, to notice when it has gone.
        let is_blocked = self.is_blocked();
        if !self.connection.may_read() || (is_blocked && self.connection.input.len() >= READ_SIZE) {
            return Ok(false);
        }
        let mut received = match self.connection.read(buffer) {
            Received::Nothing => return Ok(false),
            Received::Closed if is_blocked && self.connection.input.ends_with(TERMINATE) => {
                // It has not vanished, so its requests still run. The end is read again after them.
                self.connection.wake(true);
                return Ok(false);
            }
            Received::Closed => return Err(End::Gone),
            Received::Bytes(length) => &buffer[..length],
        };
        if !is_blocked && self.connection.input.is_empty() {
            received = &received[self.forward(received, context)?.0..];
        }
        self.connection.input.extend_from_slice(received);
        Ok(true)
    }

    /// Handles the client's messages. Returns how many bytes are consumed, and whether it has moved on in another way.
    fn forward(&mut self, input: &[u8], context: &mut Context) -> Result<(usize, bool), End> {
        // A client that never pauses is ended in place of its next transaction.
        if context.shared.host.is_closing() && self.session.is_idle() && !input.starts_with(b"X") {
            return Err(eviction::dismissed().into());
        }
        if let Some(error) = self.footprint.take_overflow(|| true) {
            return Err(End::Fatal(error));
        }
        let mut used = 0;
        let begins = !self.state.is_at(Stage::Running) || self.session.answers_itself();
        if begins && deferral::defer_begin(self, input, context) {
            return self.send_to_client(context).map(|()| (input.len(), true));
        }
        if begins {
            if self.begin.due().is_some() {
                self.session.drop_unsent_begin(input);
            }
            let need;
            (used, need) = self.session.advance(
                &context.shared.statements,
                input,
                context.now,
                &mut context.to_client,
            )?;
            let begins_alone = need == Need::Input && deferral::is_due(self, context.now);
            let needs_backend = need == Need::Backend || (begins_alone && !self.session.is_terminated);
            match need {
                Need::Resend(header) => self.phase = Phase::Recovering(RecoveryStep::Resend(header)),
                Need::Silence(error)
                    if !self.session.is_harmless(&input[used..]) || self.connection.has_news() =>
                {
                    return Err(End::Fatal(error));
                }
                _ => {}
            }
            if !needs_backend {
                queue::stand_down(self, context);
            }
            let is_ready = needs_backend && attachment::obtain(self, &input[used..], &mut used, context)?;
            self.send_to_client(context)?;
            if !is_ready {
                return Ok((used, needs_backend));
            }
        }
        if self.peer.is_read_only {
            // The first request was checked while it could still go to another server.
            let missing = (!begins)
                .then(|| attachment::missing_position(self, 0, context))
                .flatten();
            self.session.require_position(missing.unwrap_or(0));
        }
        let Some((checkout, stage)) = self.state.holding_mut() else {
            return Ok((used, false));
        };
        if self.session.is_quiet() || begins {
            checkout.query_began = context.now;
            self.unanswered
                .iter_mut()
                .for_each(|unanswered| unanswered.clear());
            if let Some(member) = context.topology.member(checkout.subpool.node) {
                checkout
                    .backend
                    .link
                    .tags
                    .note_flushed(member.timeline, member.lsn);
            }
        }
        // A read that is tried on a standby stays in the input until it has succeeded.
        let trial = match stage {
            Stage::Trying(length) => Some(length),
            _ => None,
        };
        let request = &input[used..trial.map_or(input.len(), |length| used + length)];
        let link = &mut checkout.backend.link;
        let sent = self.session.requests(
            link,
            &context.shared.statements,
            request,
            context.now,
            &mut context.to_server,
        );
        let sent = sent.inspect_err(|_| link.is_tainted = true)?;
        if let Some(unanswered) = &mut self.unanswered {
            unanswered.add(&request[..sent], &self.session);
        }
        checkout.usage.received += sent as u64;
        checkout.backend.last_user = self.peer.address.id;
        let result = checkout.backend.connection.send(&context.to_server);
        context.to_server.clear();
        match result {
            Ok(()) => {
                self.begin.note_sent();
                Ok((used + if trial.is_some() { 0 } else { sent }, begins))
            }
            // The backend had exited while it was free, and has received nothing.
            Err(written) if trial.is_some() || (written == 0 && begins && !link.pins.any()) => {
                self.session.abandon(link);
                hold::release(self, false, context);
                Ok((used, true))
            }
            Err(_) => {
                self.on_write_failure(&mut [0; 4096], context)?;
                Ok((used + sent, true))
            }
        }
    }

    fn close(mut self: Box<Self>, end: End, context: &mut Context) {
        if let End::Fatal(error) = end {
            let error = outcome::last_error(&self, *error);
            // libpq tries its next host after 57P03, but only if that comes in place of AuthenticationOk.
            if let Some(welcome) = self.phase.end_login().filter(|_| error.code != "57P03") {
                context.to_client.splice(..0, welcome.head);
            }
            match error.code.as_str() {
                _ if self.session.has_sent_part() => {}
                // For Go's lib/pq a FATAL means that nothing was done, and database/sql then runs the statement again.
                "08007" => {
                    error.put(&mut context.to_client);
                    wire::put_ready(&mut context.to_client, b'I');
                }
                _ => error.put_fatal(&mut context.to_client),
            }
            _ = self.connection.send(&context.to_client);
            report::log_limit(&self, &error, context);
        }
        report::log_disconnection(&self, context);
        context.shared.cancel_keys.remove(self.cancel_pid);
        queue::stop_waiting(&mut self, context);
        let (pool, now) = (self.pool.id, context.now);
        context.with_state(|state| state.pools.leave(pool, now));
        hold::retire(self, context);
    }
}
