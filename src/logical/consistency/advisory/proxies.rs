//! A session's proxies: the backends on other groups that hold parts of its advisory locks.
//!
//! A proxy's locks end with its connection. A session that loses such a connection is therefore terminated.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use pg_ha_model::{Conninfo, Epoch};
use pgrx::PgSqlErrorCode as Code;

use super::serve::Request;
use crate::guc;
use crate::logical::catalog::worker_config;
use crate::node::catalog::{self, Node};
use crate::node::peer::call::Call;
use crate::node::peer::connection::{Peer, PeerError};
use crate::node::peer::{self, find_primary, groups};
use crate::pg::advisory::AdvisoryLock;
use crate::pg::error::{Report, SqlResult, code_of_sqlstate};
use crate::pg::libpq::{FirstValue, InterruptMode};
use crate::pg::socket_watch::SocketWatch;
use crate::pg::{self, latch, server};
use crate::shmem::layout::Subscription;
use crate::shmem::{Status, subscription};

/// A group whose stream has been down for this many microseconds counts as gone. A failover takes less.
const GONE_AFTER: i64 = 5_000_000;

/// How long an answer may take, beyond the wait for a lock.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// The proxy gives its locks up later than the session notices the loss (see [`peer::set_keepalives`]).
const PROXY_SETTINGS: &str = "SET statement_timeout = 0; SET tcp_user_timeout = '15s'; SET tcp_keepalives_idle = 9; \
                              SET tcp_keepalives_interval = 2; SET tcp_keepalives_count = 3";

thread_local! {
    static PROXIES: RefCell<Proxies> = RefCell::default();
    /// Whether a proxy may hold a lock.
    static IN_USE: Cell<bool> = const { Cell::new(false) };
}

/// Another group.
pub(super) struct Group {
    pub(super) id: i32,
    pub(super) name: String,
    subscription_id: i32,
    dsn: String,
    members: Vec<Node>,
    epoch: Epoch,
}

impl Group {
    /// In the order of their ids. Needs a superuser.
    pub(super) fn all() -> SqlResult<Vec<Group>> {
        let nodes = catalog::all()?;
        let group_of = |subscription: worker_config::PlannedSubscription| {
            let name = nodes
                .iter()
                .find(|node| node.node_id == subscription.provider_node)?
                .group_name
                .clone();
            let members = nodes
                .iter()
                .filter(|node| node.group_name == name && node.has_data())
                .cloned()
                .collect();
            Some(Group {
                id: subscription.provider_node,
                name,
                subscription_id: subscription.id,
                dsn: subscription.dsn,
                members,
                epoch: subscription.epoch,
            })
        };
        let mut groups: Vec<Group> = worker_config::subscriptions(None)?
            .into_iter()
            .filter_map(group_of)
            .collect();
        groups.sort_by_key(|group| group.id);
        Ok(groups)
    }

    pub(super) fn stream(&self) -> Option<&'static Subscription> {
        subscription::find(self.subscription_id)
    }

    pub(super) fn is_up(&self) -> bool {
        self.stream()
            .is_some_and(|stream| stream.status() != Status::Down)
    }

    pub(super) fn is_gone(&self) -> bool {
        self.stream().is_some_and(|stream| {
            stream.status() == Status::Down && pg::now() - stream.last_message.load(Relaxed) > GONE_AFTER
        })
    }
}

/// With the group's marker, unless it has not granted the lock.
type Answer = Result<Option<u64>, PeerError>;

fn lacks_function(error: &PeerError) -> bool {
    matches!(error, PeerError::Server { error, .. } if error.sqlstate == "42883")
}

fn outdated(group: &Group) -> Report {
    Report::new(
        Code::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("group \"{}\" cannot take part in an advisory lock", group.name),
    )
    .detail("It runs a version of pg_ha before 0.3.0.")
    .hint("Install version 0.3.0 or later there, and run ALTER EXTENSION pg_ha UPDATE.")
}

struct Proxy {
    group: i32,
    /// Before the connection, so that it is dropped first.
    watch: SocketWatch,
    peer: Peer,
    locks: HashSet<AdvisoryLock>,
}

impl Proxy {
    fn connect(group: &Group) -> SqlResult<Proxy> {
        let unreachable = |reason: &dyn ToString| groups::unreachable(&group.name, &reason.to_string());
        let mut dsn = Conninfo::parse(&group.dsn).map_err(|error| unreachable(&error))?;
        peer::set_keepalives(&mut dsn).map_err(|error| unreachable(&error))?;
        let stream = group.stream();
        let before = stream.map(|stream| stream.provider_node.load(Relaxed));
        let found = find_primary::primary(
            &dsn.to_conninfo(),
            &group.members,
            group.epoch,
            InterruptMode::Interruptible,
            guc::connect_timeout(),
        );
        let mut found = found.map_err(|error| unreachable(&error))?;
        found
            .peer
            .simple(PROXY_SETTINGS)
            .map_err(|error| unreachable(&error))?;
        // A primary that hangs keeps its connections open. The receiver finds its successor.
        let member = found.response.node.map(|node| node.node_id.unsigned_abs());
        let has_moved =
            move || ![before, member].contains(&stream.map(|stream| stream.provider_node.load(Relaxed)));
        let socket = found
            .peer
            .socket()
            .ok_or_else(|| unreachable(&"the connection is closed"))?;
        let watch = SocketWatch::start(socket, has_moved).map_err(Report::io)?;
        Ok(Proxy {
            group: group.id,
            watch,
            peer: found.peer,
            locks: HashSet::new(),
        })
    }

    /// A cancel must not leave an answer unread, so it takes effect afterwards.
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
pub(super) struct Proxies(Vec<Proxy>);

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
    PROXIES.with_borrow(|proxies| proxies.0.iter().any(|proxy| proxy.locks.contains(&lock)))
}

/// Releases the parts of the locks that this session no longer holds here. It needs no transaction, and raises nothing.
pub(crate) fn release_unheld() {
    PROXIES.with(|proxies| {
        if let Ok(mut proxies) = proxies.try_borrow_mut() {
            proxies.release_unheld();
            IN_USE.set(proxies.0.iter().any(|proxy| !proxy.locks.is_empty()));
        }
    });
}

impl Proxies {
    fn index_of(&mut self, group: &Group) -> SqlResult<usize> {
        self.0.retain(|proxy| !proxy.watch.is_lost());
        if let Some(index) = self.0.iter().position(|proxy| proxy.group == group.id) {
            return Ok(index);
        }
        self.0.push(Proxy::connect(group)?);
        Ok(self.0.len() - 1)
    }

    /// Returns the group's marker if it grants the lock within `wait`. The inner error says why it cannot be reached.
    pub(super) fn acquire(
        &mut self,
        group: &Group,
        lock: AdvisoryLock,
        wait: Duration,
    ) -> SqlResult<SqlResult<Option<u64>>> {
        let index = match self.index_of(group) {
            Ok(index) => index,
            Err(error) => return Ok(Err(error)),
        };
        let proxy = &mut self.0[index];
        let outcome = match proxy.ask(
            &Request::Acquire {
                lock,
                wait_ms: wait.as_millis() as u64,
            },
            wait,
        ) {
            Ok(marker) => {
                proxy.locks.extend(marker.map(|_| lock));
                proxy.watch.arm(!proxy.locks.is_empty());
                Ok(Ok(marker))
            }
            Err(error) if lacks_function(&error) => Err(outdated(group)),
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
                self.0.remove(index);
                Ok(Err(groups::unreachable(&group.name, &error.to_string())))
            }
        };
        server::check_for_interrupts();
        outcome
    }

    /// The markers of those groups that answer. All are asked at once.
    pub(super) fn markers(&mut self, groups: &[&Group]) -> SqlResult<Vec<(i32, u64)>> {
        let reached: Vec<i32> = groups
            .iter()
            .filter(|group| self.index_of(group).is_ok())
            .map(|group| group.id)
            .collect();
        let answers = self.ask_all(|proxy| reached.contains(&proxy.group).then_some(Request::Marker));
        server::check_for_interrupts();
        let mut markers = Vec::new();
        for group in groups {
            match answers.iter().find(|(id, _)| *id == group.id) {
                Some((_, Ok(Some(marker)))) => markers.push((group.id, *marker)),
                Some((_, Err(error))) if lacks_function(error) => return Err(outdated(group)),
                _ => {}
            }
        }
        Ok(markers)
    }

    pub(super) fn release_unheld(&mut self) {
        self.ask_all(|proxy| {
            let unheld: Vec<AdvisoryLock> = proxy.locks.extract_if(|lock| !lock.is_held()).collect();
            proxy.watch.arm(!proxy.locks.is_empty());
            (!unheld.is_empty()).then_some(Request::Release(unheld))
        });
    }

    /// Sends a request to some proxies, and returns their answers. Those that fail are dropped.
    fn ask_all(&mut self, mut request: impl FnMut(&mut Proxy) -> Option<Request>) -> Vec<(i32, Answer)> {
        let (mut asked, mut answers) = (Vec::new(), Vec::new());
        self.0.retain_mut(|proxy| {
            request(proxy).is_none_or(|request| {
                asked.push(proxy.group);
                proxy.peer.send(&request.statement()).is_ok()
            })
        });
        self.0.retain_mut(|proxy| {
            let answer = asked.contains(&proxy.group).then(|| proxy.answer(Duration::ZERO));
            let has_failed = matches!(answer, Some(Err(_)));
            answers.extend(answer.map(|answer| (proxy.group, answer)));
            !has_failed
        });
        answers
    }
}
