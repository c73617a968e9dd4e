//! A client that has logged in: the relay between it and the backend that it holds.
//!
//! A query costs one read and one write in each direction, through the event loop's buffers. A side is not read while
//! the other has bytes waiting, which bounds the memory for any message and any slow reader.

mod checkout;
mod eviction;
mod notifications;
mod outcome;
mod recheck;
mod routing;
mod standalone;
mod welcome;

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_router_api::backend::SessionState;
use pg_ha_router_api::config::PoolMode;
use pg_ha_routing::console::ServerSummary;
use pg_ha_routing::pool::Access;
use pg_ha_routing::session::{Need, Session, Unanswered, in_doubt};
use pg_ha_routing::startup::Startup;
use pg_ha_routing::wire::{self, SqlError};

use self::checkout::{Checkout, Stage};
pub(super) use self::eviction::lapsed;
use self::notifications::Subscription;
use self::outcome::Sequel;
use self::recheck::Recheck;
use self::routing::Wait;
use self::welcome::Welcome;
use super::admission::Admission;
use super::connection::{Connection, READ_SIZE, Received};
use super::event_loop::{Cause, EventLoop, Slot};
use super::login::{Admitted, Peer};
use super::shared::{ClientEvent, PoolData, lossy};
use super::statistics::ClientCounts;

/// The reads that a client gets in one turn, so that a large transfer does not stall the others.
const TURN: usize = 16;
const TERMINATE: &[u8] = b"X\0\0\0\x04";

/// Why a client's connection ends.
enum End {
    Gone,
    Fatal(Box<SqlError>),
}

impl From<SqlError> for End {
    fn from(error: SqlError) -> End {
        End::Fatal(Box::new(error))
    }
}

pub(super) struct Client {
    pub(super) peer: Peer,
    connection: Connection,
    pool: Arc<PoolData>,
    session: Session,
    checkout: Option<Checkout>,
    wait: Option<Wait>,
    sequel: Option<Sequel>,
    /// Only a standalone router's backends refuse requests.
    unanswered: Option<Box<Unanswered>>,
    /// Set while its pool's shared listener has channels for it.
    subscription: Option<Subscription>,
    /// It needs a backend to move its channels, even without a request.
    must_move_channels: bool,
    welcome: Option<Box<Welcome>>,
    /// It keeps its backend between transactions.
    is_session_mode: bool,
    /// A standby could not run its present request.
    needs_primary: bool,
    /// The server that it used last.
    node: u32,
    cancel_pid: u32,
    admission: Box<Admission>,
    recheck: Option<Recheck>,
    /// When bytes last moved between it and the router.
    active_at: u64,
}

impl Client {
    /// Serves a client that has joined its pool. `head` is the rest of its authentication, not yet sent.
    pub(super) fn start(
        connection: Connection,
        peer: Peer,
        startup: Startup,
        (pool, key): Admitted,
        admission: Admission,
        head: Vec<u8>,
        context: &mut EventLoop,
    ) -> Slot {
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
        (session.known_pid, session.may_share) = (Some(cancel_pid), !peer.is_read_only);
        let client = Box::new(Client {
            peer,
            connection,
            session,
            pool,
            checkout: None,
            wait: None,
            sequel: None,
            unanswered: context.shared.standalone.get().map(|_| Box::default()),
            subscription: None,
            must_move_channels: false,
            welcome: Some(Box::new(Welcome {
                head,
                tail,
                needs_backend,
                stamp: None,
            })),
            is_session_mode: context.config.mode == PoolMode::Session,
            needs_primary: false,
            node: primary.unwrap_or(context.topology.local),
            cancel_pid,
            admission: Box::new(admission),
            recheck: None,
            active_at: context.now,
        });
        client.serve(Cause::Again, context)
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.wait.is_some()
    }

    pub(super) fn has_backend(&self) -> bool {
        self.checkout.is_some()
    }

    pub(super) fn serve(mut self: Box<Self>, cause: Cause, context: &mut EventLoop) -> Slot {
        let mut buffer = std::mem::take(&mut context.buffer);
        let result = self
            .react(cause, &mut buffer, context)
            .and_then(|()| self.relay(&mut buffer, context));
        context.buffer = buffer;
        let slot = match result {
            Ok(()) => Slot::Client(self),
            Err(end) => {
                self.close(end, context);
                Slot::Empty
            }
        };
        // The next client gets these buffers, and must never get what an error has left in them.
        context.to_client.clear();
        context.to_server.clear();
        slot
    }

    fn react(&mut self, cause: Cause, buffer: &mut [u8], context: &mut EventLoop) -> Result<(), End> {
        match cause {
            Cause::Socket(fd, has_hung_up) => match &mut self.checkout {
                Some(checkout) if fd != self.peer.address.fd => checkout.backend.connection.wake(has_hung_up),
                _ => self.connection.wake(has_hung_up),
            },
            Cause::Event(ClientEvent::Backend(subpool, backend)) => self.on_grant(subpool, backend, context),
            Cause::Event(ClientEvent::Failed(subpool, error)) => self.on_failure(subpool, error, context)?,
            Cause::Event(ClientEvent::Outcome(answer)) => self.on_outcome(&answer, context)?,
            Cause::Event(ClientEvent::Cancel(_)) if self.is_in_doubt() => {
                return Err(in_doubt("The wait for its outcome was canceled.").into());
            }
            Cause::Event(ClientEvent::Cancel(requester)) => self.on_cancel(requester, context),
            Cause::Event(ClientEvent::Cancelled(pid, is_delivered)) => self.on_cancelled(pid, is_delivered),
            Cause::Event(ClientEvent::Evict) => return Err(eviction::terminated().into()),
            Cause::Event(ClientEvent::Recheck) => self.begin_recheck(context),
            Cause::Event(ClientEvent::Verdict(verdict)) => self.on_verdict(&verdict, context)?,
            Cause::Event(ClientEvent::Checked(result)) => self.end_recheck(result, context)?,
            Cause::Tick(_) if self.has_idled_out(context.now) => {
                return Err(
                    SqlError::new("57P05", "terminating connection due to idle-session timeout").into(),
                );
            }
            Cause::Tick(_) if self.is_dismissed(context) => return Err(eviction::dismissed().into()),
            Cause::Tick(is_rerouted) => {
                let topology = context.topology.serving(&self.pool.database);
                let is_deposed = self
                    .checkout
                    .as_ref()
                    .is_some_and(|checkout| checkout.is_deposed(topology));
                if is_deposed || self.waits_in_vain(context) {
                    // Its last answer may be there already.
                    self.relay_replies(buffer, context)?;
                    self.lose_backend(context)?;
                }
                if self.rests_after_preparing(context.now) {
                    self.session.end_preparation(&mut context.to_server);
                    self.send_commands(context)?;
                }
                self.prolong_recheck(context);
                self.check_wait(is_rerouted, context)?;
            }
            Cause::Event(ClientEvent::Output(_) | ClientEvent::Notified) | Cause::Again => {}
        }
        Ok(())
    }

    fn relay(&mut self, buffer: &mut [u8], context: &mut EventLoop) -> Result<(), End> {
        self.follow_connection_limit();
        for turn in 1..=TURN {
            if self.connection.is_stalled() && !self.connection.flush() {
                return Err(End::Gone);
            }
            if let Some(checkout) = &mut self.checkout
                && checkout.backend.connection.is_stalled()
                && !checkout.backend.connection.flush()
            {
                self.on_write_failure(buffer, context)?;
            }
            let has_moved = self.relay_replies(buffer, context)? | self.relay_notifications(context)?;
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
        if let Some(checkout) = &mut self.checkout {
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

    fn send_to_client(&mut self, context: &mut EventLoop) -> Result<(), End> {
        let result = self.connection.send(&context.to_client);
        context.to_client.clear();
        result.map_err(|_| End::Gone)
    }

    /// Moves one read from the backend to the client. Returns whether anything has happened.
    fn relay_replies(&mut self, buffer: &mut [u8], context: &mut EventLoop) -> Result<bool, End> {
        // The backend of a client in doubt is for the question, and owes its session nothing.
        let must_wait =
            self.connection.is_stalled() || self.session.refuses_replies() || self.sequel.is_some();
        let Some(checkout) = self.checkout.as_mut().filter(|_| !must_wait) else {
            return Ok(false);
        };
        let backend = &mut *checkout.backend;
        let read = match checkout.has_unread_replies {
            true => Received::Bytes(0),
            false => backend.connection.read(buffer),
        };
        let received = match read {
            Received::Nothing => return Ok(false),
            Received::Closed => return self.lose_backend(context).map(|()| true),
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
        if let Some(report) = backend.link.server_report.take()
            && let Some(standalone) = context.shared.standalone.get()
        {
            standalone.note_report(*report);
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
        self.account(context);
        self.send_to_client(context)?;
        if is_lost {
            self.lose_backend(context)?;
        }
        Ok(true)
    }

    /// A backend that no longer reads may have said why.
    fn on_write_failure(&mut self, buffer: &mut [u8], context: &mut EventLoop) -> Result<(), End> {
        if let Some(checkout) = &mut self.checkout {
            checkout.backend.connection.wake(true);
        }
        while self.relay_replies(buffer, context)? {}
        self.lose_backend(context)
    }

    /// Whether the client's next message must wait.
    fn is_blocked(&self) -> bool {
        let is_held_up = |checkout: &Checkout| match checkout.stage {
            Stage::Checking | Stage::Probing(_) | Stage::Trying(_) => true,
            // The request behind a split read may need the primary.
            Stage::Running if checkout.subpool.access == Access::Guarded => true,
            Stage::Running => checkout.backend.connection.is_stalled() || self.welcome.is_some(),
            Stage::Granted | Stage::Ready | Stage::Retained => self.connection.is_stalled(),
        };
        self.wait.is_some_and(|wait| !wait.is_over)
            || self.sequel.is_some()
            || self.session.is_congested()
            || self.awaits_listener()
            || (self.recheck.as_ref().is_some_and(|recheck| recheck.holds_client) && self.session.is_idle())
            || self
                .checkout
                .as_ref()
                .map_or(self.connection.is_stalled(), is_held_up)
    }

    /// Moves what the client has sent to the backend. Returns whether anything has happened.
    fn relay_requests(&mut self, buffer: &mut [u8], context: &mut EventLoop) -> Result<bool, End> {
        if self.sequel.is_some() && self.pursue(context)? {
            return Ok(true);
        }
        if !self.is_blocked() && self.welcome.is_some() {
            return self.begin_welcome(context).map(|()| true);
        }
        if !self.is_blocked() && !self.connection.input.is_empty() {
            let input = std::mem::take(&mut self.connection.input);
            let result = self.forward(&input, context);
            self.connection.input = input;
            let (used, has_moved) = result?;
            self.connection.consume(used);
            if has_moved || used > 0 {
                return Ok(true);
            }
        }
        if self.only_moves_channels() && !self.is_blocked() && self.move_channels(context)? {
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
    fn forward(&mut self, input: &[u8], context: &mut EventLoop) -> Result<(usize, bool), End> {
        // A client that never pauses is ended in place of its next transaction.
        if context.shared.host.is_closing() && self.session.is_idle() && !input.starts_with(b"X") {
            return Err(eviction::dismissed().into());
        }
        let mut used = 0;
        let begins = !self
            .checkout
            .as_ref()
            .is_some_and(|checkout| matches!(checkout.stage, Stage::Running));
        if begins {
            let need;
            (used, need) = self.session.advance(
                &context.shared.statements,
                input,
                context.now,
                &mut context.to_client,
            )?;
            let is_ready = match need {
                Need::Input => {
                    self.stand_down(context);
                    false
                }
                Need::Backend => self.obtain(&input[used..], &mut used, context)?,
            };
            self.send_to_client(context)?;
            if !is_ready {
                return Ok((used, need == Need::Backend));
            }
        }
        if self.peer.is_read_only {
            // The first request was checked while it could still go to another server.
            let missing = (!begins).then(|| self.missing_position(context)).flatten();
            self.session.require_position(missing.unwrap_or(0));
        }
        let Some(checkout) = &mut self.checkout else {
            return Ok((used, false));
        };
        if self.session.is_quiet() || begins {
            checkout.query_began = context.now;
            self.unanswered
                .iter_mut()
                .for_each(|unanswered| unanswered.clear());
            if let Some(member) = context.topology.member(checkout.subpool.node) {
                checkout.backend.link.note_flushed(member.timeline, member.lsn);
            }
        }
        // A read that is tried on a standby stays in the input until it has succeeded.
        let trial = if let Stage::Trying(trial) = &checkout.stage {
            Some(trial.request.length)
        } else {
            None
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
            Ok(()) => Ok((used + if trial.is_some() { 0 } else { sent }, begins)),
            // The backend had exited while it was free, and has received nothing.
            Err(written) if trial.is_some() || (written == 0 && begins && !link.pins.any()) => {
                self.session.abandon(link);
                self.release(false, context);
                Ok((used, true))
            }
            Err(_) => {
                self.on_write_failure(&mut [0; 4096], context)?;
                Ok((used + sent, true))
            }
        }
    }

    fn close(mut self: Box<Self>, end: End, context: &mut EventLoop) {
        if let End::Fatal(error) = end {
            let error = self.last_error(*error);
            // libpq tries its next host after 57P03, but only if that comes in place of AuthenticationOk.
            if let Some(welcome) = self.welcome.take().filter(|_| error.code != "57P03") {
                context.to_client.splice(..0, welcome.head);
            }
            if !self.session.has_sent_part() {
                error.put_fatal(&mut context.to_client);
            }
            _ = self.connection.send(&context.to_client);
            self.log_limit(&error, context);
        }
        self.log_disconnection(context);
        context.shared.cancel_keys.remove(self.cancel_pid);
        self.stop_waiting(context);
        let (pool, now) = (self.pool.id, context.now);
        context.with_state(|state| state.pools.leave(pool, now));
        self.retire(context);
    }

    /// Logs that a limit of the router has ended the session. A client that does not read never sees that error.
    fn log_limit(&self, error: &SqlError, context: &EventLoop) {
        if ["53300", "54000"].iter().any(|code| error.code == *code) {
            let (user, database) = (lossy(&self.pool.user), lossy(&self.pool.database));
            let line = format!(
                "disconnected a client of role \"{user}\" in database \"{database}\": {}. {}",
                error.message, error.detail
            );
            context.shared.host.log(line.replace(char::is_control, " "));
        }
    }

    fn log_disconnection(&self, context: &EventLoop) {
        if context.config.log_disconnections {
            let time = self.peer.connected_at.elapsed().unwrap_or_default();
            let (seconds, remote) = (time.as_secs(), self.peer.remote);
            let line = format!(
                "disconnection: session time: {}:{:02}:{:02}.{:03} user={} database={} host={} port={}",
                seconds / 3600,
                seconds / 60 % 60,
                seconds % 60,
                time.subsec_millis(),
                lossy(&self.pool.user),
                lossy(&self.pool.database),
                remote.ip(),
                remote.port()
            );
            context.shared.host.log(line.replace(char::is_control, " "));
        }
    }

    /// Adds it to its thread's statistics.
    pub(super) fn count(&self, counts: &mut ClientCounts, with_row: bool, context: &EventLoop) {
        let pins = self
            .checkout
            .as_ref()
            .map(|checkout| checkout.backend.link.pins)
            .unwrap_or_default();
        let tally = counts.tallies.entry((self.pool.id, self.node)).or_default();
        tally.clients += 1;
        tally.pinned += u64::from(pins.any());
        if let Some(wait) = self.wait {
            tally.waiting += 1;
            tally.max_wait = tally
                .max_wait
                .max(context.shared.now().saturating_sub(wait.since));
        }
        if !with_row {
            return;
        }
        let (database, user) = (lossy(&self.pool.database), lossy(&self.pool.user));
        let mut row = self.peer.row(&self.connection);
        let state = SessionState::decode(self.session.state()).unwrap_or_default();
        let name = state.get("application_name").unwrap_or_default();
        row.application_name = lossy(&name[..name.len().min(63)]);
        row.state = match () {
            () if self.wait.is_some() => "waiting",
            () if self.welcome.is_some() => "login",
            () if self.session.is_idle() => "idle",
            () if self.session.is_quiet() => "idle in transaction",
            () => "active",
        }
        .to_owned();
        if let Some(checkout) = &self.checkout {
            let node_name = context
                .topology
                .member(self.node)
                .map(|member| member.name.clone())
                .unwrap_or_default();
            let pid = checkout.backend.target.pid;
            (row.pinned, row.node_name, row.backend_pid) =
                (pins.describe(), Some(node_name.clone()), Some(pid.cast_signed()));
            counts.servers.push(ServerSummary {
                database: database.clone(),
                user: user.clone(),
                is_active: true,
                node_name,
                pid: pid.into(),
            });
        }
        (row.database, row.role_name) = (database, user);
        counts.clients.push(row);
    }
}
