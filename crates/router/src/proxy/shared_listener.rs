//! A shared listener: the one backend that listens for a pool's clients, and the thread that serves it.
//!
//! At a switchover the old primary's backend reports that it has sent the last notification of its epoch, and the next
//! primary's that it listens before the first commit of the next. Without both reports the clients are disconnected.

use std::io;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mio::{Events, Poll, Waker};
use pg_ha_router_api::backend::SessionState;
use pg_ha_router_api::directive::{Directive, TEXT_BETWEEN};
use pg_ha_router_api::listen::{self, LISTENER_REPORT, ListenerReport};
use pg_ha_router_api::topology::{Member, Role, Topology};
use pg_ha_routing::login;
use pg_ha_routing::pool::{Access, SubpoolKey};
use pg_ha_routing::subscribers::{Notification, Round, Subscribers, missed};
use pg_ha_routing::time::micros;
use pg_ha_routing::wire::{self, HEADER, SqlError};

use super::authority::Authority;
use super::backend::{Backend, Purpose};
use super::connection::{READ_SIZE, Received};
use super::mail::{ClientEvent, MAILBOX};
use super::opener;
use super::peer::{Address, lossy};
use super::pool::{PoolData, SharedListener};
use super::shared::Shared;
use crate::host::lock;

/// It ends when it has had no subscriber for this long. DROP DATABASE waits five seconds for its backend.
const LINGER: Duration = Duration::from_secs(1);
/// How often it looks at the clock; and while a switchover is under way or a client reads a burst.
const TICK: Duration = Duration::from_millis(500);
const FAST_TICK: Duration = Duration::from_millis(2);
/// A backend is given up if it is silent in a round for this long; sooner if its server accepts no commits.
/// The same limits hold for a server that is not yet the primary, and for one that is no longer known as such.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
const FENCED_TIMEOUT: Duration = pg_ha_router_api::lease::RELEASE_AFTER;
/// How long it looks for the next primary, and how often it tries to connect there.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_AFTER: Duration = Duration::from_millis(20);
/// A backend that the router has just closed counts against a connection limit until it has exited.
const EXIT_TIME: Duration = Duration::from_secs(1);
const MAX_MESSAGE: usize = 256 << 10;

/// They override the role's. With `SQL_ASCII` the server converts nothing, so no notification can fail.
const SETTINGS: [(&str, &str); 4] = [
    ("application_name", "pg_ha router listener"),
    ("client_encoding", "SQL_ASCII"),
    ("default_transaction_isolation", "read committed"),
    ("lock_timeout", "0"),
];

/// The generation and the number of an epoch.
type Epoch = (u32, u64);

/// Adds a client whose backend is on `node` to its pool's listener, which starts if there is none. None if it cannot.
pub(super) fn join(
    shared: &Arc<Shared>,
    authority: &Arc<dyn Authority>,
    pool: &Arc<PoolData>,
    node: u32,
    client: Address,
) -> Option<Arc<SharedListener>> {
    let mut current = lock(&pool.listener);
    let joins = |listener: &Arc<SharedListener>| lock(&listener.subscribers).join(client.id, client);
    if let Some(listener) = current.upgrade().filter(joins) {
        return Some(listener);
    }
    let poll = Poll::new().ok()?;
    let listener = Arc::new(SharedListener {
        subscribers: Mutex::default(),
        waker: Waker::new(poll.registry(), MAILBOX).ok()?,
    });
    let place = Place::reserve(shared, pool, node)?;
    joins(&listener);
    *current = Arc::downgrade(&listener);
    let worker = Worker {
        shared: Arc::clone(shared),
        authority: Arc::clone(authority),
        pool: Arc::clone(pool),
        listener: Arc::clone(&listener),
        poll,
    };
    shared.spawn(move |_| worker.run(place));
    Some(listener)
}

/// The backend's place in the limits of its server.
struct Place(Arc<Shared>, SubpoolKey);

impl Place {
    fn reserve(shared: &Arc<Shared>, pool: &PoolData, node: u32) -> Option<Place> {
        let subpool = SubpoolKey {
            pool: pool.id,
            node,
            access: Access::Primary,
        };
        let is_reserved = shared.with_state(|state| state.pools.reserve(subpool));
        is_reserved.then(|| Place(Arc::clone(shared), subpool))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let now = self.0.now();
        self.0
            .with_state(|state| state.pools.end_reservation(self.1, now));
    }
}

/// The listener's time on one server.
struct Stay {
    backend: Box<Backend>,
    place: Place,
    /// The epoch in which the server follows the last one, if it is not the first.
    epoch: Option<Epoch>,
    /// The server is known to have become the primary, of that epoch.
    is_confirmed: bool,
    /// The backend is the first, or has reported [`ListenerReport::Early`].
    is_in_time: bool,
    has_settings: bool,
    is_in_round: bool,
    /// When the last round began, or bytes last arrived.
    active_at: u64,
    /// When the server was last known to be the primary, or else when the backend was opened.
    served_at: u64,
    /// The epoch of [`ListenerReport::Drained`].
    drained: Option<Epoch>,
}

impl Stay {
    fn begin_round(&mut self, round: &Round, is_draining: bool) -> io::Result<()> {
        let mut out = Vec::new();
        if !std::mem::replace(&mut self.has_settings, true) {
            let startup = SETTINGS.map(|(name, value)| (name.into(), value.into())).to_vec();
            let session = Vec::new();
            let adopt = Directive::Adopt {
                state: &SessionState { startup, session }.encode(),
                sequences: "",
                is_login: false,
            };
            adopt.put(TEXT_BETWEEN, &mut out);
        }
        // Also without a change, since it makes the backend read the queue.
        let (added, removed) = (&listen::encode(&round.added), &listen::encode(&round.removed));
        Directive::Listen { added, removed }.put(TEXT_BETWEEN, &mut out);
        if is_draining {
            Directive::Drain.put(TEXT_BETWEEN, &mut out);
        }
        wire::put(&mut out, b'S', &[]);
        self.is_in_round = true;
        let sent = self.backend.connection.send(&out);
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    /// Handles the complete messages that have arrived.
    fn receive(&mut self, subscribers: &mut Subscribers<Address>, now: u64) -> Result<(), SqlError> {
        let mut used = 0;
        while self.drained.is_none()
            && let Some((tag, body)) = wire::message(&self.backend.connection.input[used..], MAX_MESSAGE)?
        {
            used += HEADER + body.len();
            match tag {
                b'Z' if !self.is_in_time => {
                    return Err(missed(
                        "The new primary accepted commits before the router listened there.",
                    ));
                }
                b'A' => Notification::new(body)
                    .into_iter()
                    .for_each(|notification| subscribers.publish(notification, now)),
                b'Z' => {
                    self.is_in_round = false;
                    subscribers.end_round();
                }
                b'E' => return Err(lost(&SqlError::parse(body).message)),
                b'S' => {
                    let report = wire::string(body).filter(|(name, _)| *name == LISTENER_REPORT.as_bytes());
                    match report.and_then(|(_, rest)| ListenerReport::decode(wire::string(rest)?.0)) {
                        Some(ListenerReport::Early) => self.is_in_time = true,
                        Some(ListenerReport::Drained(generation, number)) if self.is_in_time => {
                            self.drained = Some((generation, number));
                        }
                        _ => {}
                    }
                }
                _ => {}
            }
        }
        self.backend.connection.consume(used);
        Ok(())
    }

    /// Returns whether the server is about to stop.
    fn check(&mut self, group: &Topology, now: u64) -> Result<bool, SqlError> {
        let node = self.place.1.node;
        // The views of different members can be of different age.
        if self.epoch.is_none_or(|epoch| group.epoch >= epoch) {
            let has_skipped = !self.is_confirmed && self.epoch != Some(group.epoch);
            if has_skipped || group.primary.is_some_and(|primary| primary != node) {
                return Err(missed(
                    "Another server has become the primary without a switchover.",
                ));
            }
            self.is_confirmed |= group.primary.is_some();
        }
        if self.is_confirmed && group.primary.is_some() {
            self.served_at = now;
        }
        // On the wrong side of a cut, no news of another primary arrives.
        let timeout = if self.is_confirmed {
            FENCED_TIMEOUT
        } else {
            ANSWER_TIMEOUT
        };
        if group.is_cut_off || now >= self.served_at + micros(timeout) {
            return Err(missed(
                "Its server is fenced or out of reach, and another may have become the primary.",
            ));
        }
        let timeout = match group.primary {
            Some(_) => ANSWER_TIMEOUT,
            None => FENCED_TIMEOUT,
        };
        if self.is_in_round && now >= self.active_at + micros(timeout) {
            return Err(lost("it does not answer"));
        }
        Ok(group.member(node).is_some_and(|member| member.drain.is_some()))
    }
}

fn lost(why: &str) -> SqlError {
    missed(format!("The backend that listened for it was lost: {why}."))
}

struct Worker {
    shared: Arc<Shared>,
    authority: Arc<dyn Authority>,
    pool: Arc<PoolData>,
    listener: Arc<SharedListener>,
    poll: Poll,
}

impl Worker {
    fn run(mut self, place: Place) {
        let Err(error) = self.serve(place) else { return };
        let had_clients = self.change(|subscribers| {
            subscribers.fail(error.clone());
            !subscribers.is_empty()
        });
        if had_clients {
            let (user, database) = (lossy(&self.pool.user), lossy(&self.pool.database));
            let line = format!(
                "the shared listener of role \"{user}\" in database \"{database}\" has ended. {}",
                error.detail
            );
            self.shared.host.log(line.replace(char::is_control, " "));
        }
    }

    /// Returns when it has no more subscribers.
    fn serve(&mut self, place: Place) -> Result<(), SqlError> {
        let topology = self.shared.host.topology();
        let member = topology.member(place.1.node);
        let mut stay = self.open(member.ok_or_else(|| lost("its server has left"))?, place, None)?;
        loop {
            let (outcome, node) = (self.listen(&mut stay), stay.place.1.node);
            stay.backend.terminate();
            drop(stay);
            let Some(epoch) = outcome? else { return Ok(()) };
            stay = self.follow(node, epoch)?;
        }
    }

    /// Works on the subscribers, and wakes those for which there is news.
    fn change<R>(&self, work: impl FnOnce(&mut Subscribers<Address>) -> R) -> R {
        let (result, wakes) = self
            .listener
            .with(|subscribers| (work(subscribers), std::mem::take(&mut subscribers.wakes)));
        for client in wakes {
            self.shared.send(client, ClientEvent::Notified);
        }
        result
    }

    fn open(&self, member: &Member, place: Place, epoch: Option<Epoch>) -> Result<Stay, SqlError> {
        let is_local = member.id == self.shared.host.topology().local;
        let failed = |why: String| {
            missed(format!(
                "The router could not listen on node \"{}\": {why}.",
                member.name
            ))
        };
        let deadline = self.shared.now() + micros(EXIT_TIME);
        let opened = loop {
            match opener::try_open(
                &self.shared,
                &*self.authority,
                Purpose::Listener,
                &self.pool,
                member,
                is_local,
            ) {
                Err(error) if error.code == "53300" && self.shared.now() < deadline => {
                    std::thread::sleep(RETRY_AFTER)
                }
                opened => break opened,
            }
        };
        let mut backend = opened.map_err(|error| SqlError {
            // The caller tells by the code whether to try again.
            code: error.code,
            ..failed(error.message)
        })?;
        let registered = backend.connection.register(self.poll.registry());
        registered.map_err(|error| failed(error.to_string()))?;
        self.change(Subscribers::restart);
        Ok(Stay {
            backend,
            place,
            epoch,
            is_confirmed: epoch.is_none(),
            is_in_time: epoch.is_none(),
            has_settings: false,
            is_in_round: false,
            active_at: self.shared.now(),
            served_at: self.shared.now(),
            drained: None,
        })
    }

    /// Connects to the server that follows `old`, the primary of `epoch`, as soon as the group has chosen it.
    fn follow(&self, old: u32, epoch: Epoch) -> Result<Stay, SqlError> {
        let (next, deadline) = (
            (epoch.0, epoch.1 + 1),
            self.shared.now() + micros(SUCCESSOR_TIMEOUT),
        );
        let mut problem = missed("The switchover has not led to a new primary.");
        while self.shared.now() < deadline {
            let topology = self.shared.host.topology();
            let group = topology.serving(&self.pool.database);
            let is_serving = |member: &Member| member.drain.is_none() && group.primary == Some(old);
            let is_canceled = group.epoch == epoch && group.member(old).is_some_and(is_serving);
            if is_canceled || group.epoch > next || group.is_cut_off {
                break;
            }
            let chosen = group.members.iter().find(|member| member.role == Role::Primary);
            let Some(member) = chosen.filter(|_| group.epoch == next) else {
                std::thread::sleep(FAST_TICK);
                continue;
            };
            let place = Place::reserve(&self.shared, &self.pool, member.id)
                .ok_or_else(|| missed("Too many backends of the new primary are pinned."))?;
            match self.open(member, place, Some(next)) {
                Ok(stay) => return Ok(stay),
                Err(error) => {
                    let is_transient = login::is_server_away(&error);
                    problem.detail = error.detail;
                    if group.primary.is_some() || !is_transient {
                        break;
                    }
                }
            }
            std::thread::sleep(RETRY_AFTER);
        }
        Err(problem)
    }

    /// Serves one backend. Returns the epoch that has ended in a switchover, or None if there are no more subscribers.
    fn listen(&mut self, stay: &mut Stay) -> Result<Option<Epoch>, SqlError> {
        let (mut events, mut buffer) = (Events::with_capacity(4), vec![0; READ_SIZE]);
        let (mut used_at, mut is_draining) = (self.shared.now(), false);
        loop {
            let now = self.shared.now();
            let is_crowded = !is_draining && self.change(|subscribers| subscribers.is_crowded(now));
            let received = if is_crowded {
                Received::Nothing
            } else {
                stay.backend.connection.fill(&mut buffer)
            };
            if received == Received::Closed || !stay.backend.connection.flush() {
                return Err(lost("the server closed the connection"));
            }
            if received != Received::Nothing || is_crowded {
                stay.active_at = now;
            }
            self.change(|subscribers| stay.receive(subscribers, now))?;
            if stay.drained.is_some() {
                return Ok(stay.drained);
            }
            // The report of a drain may be among the bytes that are still to be read.
            if is_draining && stay.backend.connection.may_read() {
                continue;
            }
            is_draining = stay.check(self.shared.host.topology().serving(&self.pool.database), now)?;
            let is_forced = !stay.has_settings || is_draining && now >= stay.active_at + micros(FAST_TICK);
            let (has_ended, round) = self.change(|subscribers| {
                if !subscribers.is_empty() {
                    used_at = now;
                } else if is_draining
                    || self.pool.is_at_limit.load(Relaxed)
                    || now >= used_at + micros(LINGER)
                {
                    subscribers.fail(lost("it had no clients"));
                    return (true, None);
                }
                (
                    false,
                    (!stay.is_in_round)
                        .then(|| subscribers.begin_round(is_forced))
                        .flatten(),
                )
            });
            if has_ended {
                return Ok(None);
            }
            if let Some(round) = round {
                stay.active_at = now;
                stay.begin_round(&round, is_draining)
                    .map_err(|error| lost(&error.to_string()))?;
            }
            let connection = &mut stay.backend.connection;
            connection
                .update_interest(self.poll.registry())
                .map_err(|error| lost(&error.to_string()))?;
            let timeout = match () {
                () if is_crowded || is_draining => FAST_TICK,
                () if connection.may_read() => Duration::ZERO,
                () => TICK,
            };
            // With a valid descriptor it fails only if a signal interrupts it.
            _ = self.poll.poll(&mut events, Some(timeout));
            for event in events.iter().filter(|event| event.token() != MAILBOX) {
                connection.wake(event.is_read_closed() || event.is_error());
            }
        }
    }
}
