//! A session's proxies: the backends on other groups that hold parts of its advisory locks.
//!
//! A proxy's locks end with its connection. A session is therefore terminated when it has lost so many that
//! a majority of groups could grant its lock to another.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use super::serve::Request;
use crate::logical::group_link::{GroupLink, LossTimeouts};
use crate::node::peer::call::Call;
use crate::node::peer::connection::{Peer, PeerError};
use crate::pg::advisory::AdvisoryLock;
use crate::pg::error::{Report, SqlResult, code_of_sqlstate};
use crate::pg::libpq::FirstValue;
use crate::pg::process_cell::ProcessCell;
use crate::pg::socket_watch::{Dependence, SocketWatch};
use crate::pg::{latch, server};

/// How long an answer may take, beyond the wait for a lock.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The proxy must give its locks up later than the session notices the loss. Each counts from its last keepalive, which is
/// at most a second before the loss.
const LOSS_TIMEOUTS: LossTimeouts = LossTimeouts {
    here: Some(Duration::from_secs(4)),
    there: Duration::from_secs(6),
};

/// Whether a proxy may hold a lock.
static IN_USE: ProcessCell<bool> = ProcessCell::new(false);

thread_local! {
    static PROXIES: RefCell<Proxies> = RefCell::default();
}

/// With the group's marker, unless it has not granted the lock.
type Answer = Result<Option<u64>, PeerError>;

struct Proxy {
    group: i32,
    /// Before the connection, so that it is dropped first.
    watch: SocketWatch,
    peer: Peer,
    locks: HashSet<AdvisoryLock>,
    /// It may have a place in a lock's queue.
    is_queued: bool,
}

impl Proxy {
    fn connect(group: &GroupLink) -> SqlResult<Proxy> {
        let (found, stream) = (group.connect(&LOSS_TIMEOUTS, "")?, group.stream());
        // A primary that hangs keeps its connections open. The receiver finds its successor.
        let epoch = found
            .response
            .standing
            .as_ref()
            .map(|standing| standing.current_epoch());
        let has_moved = move || {
            stream
                .zip(epoch)
                .is_some_and(|(stream, epoch)| stream.peer.has_left(epoch))
        };
        let socket = found
            .peer
            .socket()
            .ok_or_else(|| group.unreachable(&"the connection is closed"))?;
        let watch = SocketWatch::start(socket, has_moved).map_err(Report::io)?;
        Ok(Proxy {
            group: group.id,
            watch,
            peer: found.peer,
            locks: HashSet::new(),
            is_queued: false,
        })
    }

    /// Waits for the proxy's answer. A cancel must not leave an answer unread, so it takes effect afterwards.
    fn answer(&mut self, wait: Duration) -> Answer {
        let rows = latch::uninterrupted(|| self.peer.finish(wait + ANSWER_TIMEOUT))?;
        Ok(rows.value().and_then(|marker| marker.parse().ok()))
    }

    fn ask(&mut self, request: &Request, wait: Duration) -> Answer {
        self.peer.send(&request.statement())?;
        self.answer(wait)
    }
}

#[derive(Default)]
pub(super) struct Proxies {
    all: Vec<Proxy>,
    /// The locks that the session has been granted.
    granted: HashMap<AdvisoryLock, Arc<Dependence>>,
}

/// Runs `work`, during which [`release_unheld`] does nothing.
pub(super) fn with<R>(work: impl FnOnce(&mut Proxies) -> R) -> R {
    IN_USE.set(true);
    PROXIES.with_borrow_mut(work)
}

/// Raises nothing.
#[inline]
pub(crate) fn are_in_use() -> bool {
    IN_USE.get()
}

pub(super) fn hold(lock: AdvisoryLock) -> bool {
    PROXIES.with_borrow(|proxies| proxies.granted.contains_key(&lock))
}

/// Releases the parts of the locks that this session no longer holds here. It needs no transaction, and raises nothing.
pub(crate) fn release_unheld() {
    PROXIES.with(|proxies| {
        if let Ok(mut proxies) = proxies.try_borrow_mut() {
            proxies.release_unheld();
            IN_USE
                .set(!proxies.granted.is_empty() || proxies.all.iter().any(|proxy| !proxy.locks.is_empty()));
        }
    });
}

impl Proxies {
    fn index_of(&mut self, group: &GroupLink) -> SqlResult<usize> {
        self.all.retain(|proxy| !proxy.watch.is_lost());
        if let Some(index) = self.all.iter().position(|proxy| proxy.group == group.id) {
            return Ok(index);
        }
        self.all.push(Proxy::connect(group)?);
        Ok(self.all.len() - 1)
    }

    /// Returns the group's marker if it grants the lock within `wait`. The inner error says why it cannot be reached.
    pub(super) fn acquire(
        &mut self,
        group: &GroupLink,
        lock: AdvisoryLock,
        wait: Duration,
        in_turn: bool,
    ) -> SqlResult<SqlResult<Option<u64>>> {
        let index = match self.index_of(group) {
            Ok(index) => index,
            Err(error) => return Ok(Err(error)),
        };
        let proxy = &mut self.all[index];
        proxy.is_queued = true;
        let outcome = match proxy.ask(
            &Request::Acquire {
                lock,
                wait_ms: wait.as_millis() as u64,
                in_turn,
            },
            wait,
        ) {
            Ok(marker) => {
                proxy.locks.extend(marker.map(|_| lock));
                proxy.is_queued = marker.is_none() && !wait.is_zero();
                Ok(Ok(marker))
            }
            // A deadlock, or a full lock table.
            Err(PeerError::Server { error, .. }) if ["40P01", "53200"].contains(&error.sqlstate.as_str()) => {
                Err(Report::new(code_of_sqlstate(&error.sqlstate), error.message)
                    .detail(format!(
                        "It happened in group \"{}\", while the statement waited for an advisory lock.",
                        group.name
                    ))
                    .hint(error.hint.unwrap_or_default()))
            }
            Err(error) => {
                self.all.remove(index);
                Ok(Err(group.unreachable(&error)))
            }
        };
        server::check_for_interrupts();
        outcome
    }

    /// Makes the session depend on the parts that it has of a lock. False if fewer than `needed` are left.
    pub(super) fn keep(&mut self, lock: AdvisoryLock, needed: usize) -> bool {
        let holders = self.all.iter().filter(|proxy| proxy.locks.contains(&lock));
        let watches: Vec<&SocketWatch> = holders.map(|proxy| &proxy.watch).collect();
        let dependence = Dependence::on(&watches, needed);
        dependence
            .map(|dependence| self.granted.insert(lock, dependence))
            .is_some()
    }

    pub(super) fn has_part(&self, group: &GroupLink, lock: AdvisoryLock) -> bool {
        let holds = |proxy: &Proxy| proxy.locks.contains(&lock) && !proxy.watch.is_lost();
        self.all
            .iter()
            .any(|proxy| proxy.group == group.id && holds(proxy))
    }

    /// All proxies are asked at once. Those that fail are dropped.
    pub(super) fn release_unheld(&mut self) {
        self.granted.retain(|lock, _| lock.is_held());
        let mut asked = Vec::new();
        self.all.retain_mut(|proxy| {
            let unheld: Vec<AdvisoryLock> = proxy.locks.extract_if(|lock| !lock.is_held()).collect();
            if !std::mem::take(&mut proxy.is_queued) && unheld.is_empty() {
                return true;
            }
            asked.push(proxy.group);
            !proxy.watch.is_lost() && proxy.peer.send(&Request::Release(unheld).statement()).is_ok()
        });
        self.all
            .retain_mut(|proxy| !asked.contains(&proxy.group) || proxy.answer(Duration::ZERO).is_ok());
    }
}
