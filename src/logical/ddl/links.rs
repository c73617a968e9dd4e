//! A session's connections to the primaries of the other groups. They are kept between transactions, since a migration
//! has hundreds.

use std::cell::Cell;
use std::time::{Duration, Instant};

use super::protocol::{Reply, Request};
use super::waits::Deadline;
use crate::guc;
use crate::logical::group_link::{GroupLink, LossTimeouts};
use crate::node::peer::call::Call;
use crate::node::peer::connection::{Peer, PeerError};
use crate::pg::error::{Report, SqlResult, code_of_sqlstate};
use crate::pg::libpq::FirstValue;

/// The longest time that a request waits on the other node.
pub(super) const REQUEST_WAIT: Duration = Duration::from_secs(2);

/// How long a group that failed is left out where others are enough.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

thread_local! {
    /// Empty while they are in use, so that an error closes them all.
    static LINKS: Cell<Vec<Link>> = const { Cell::new(Vec::new()) };
}

/// The connection to another group, and the state of its freeze.
pub(crate) struct Link {
    pub(crate) group: String,
    pub(super) subscription_id: i32,
    target: GroupLink,
    peer: Option<Peer>,
    phase: Phase,
    failed_at: Option<Instant>,
    /// The group was unreachable when the links were listed, and has not answered since.
    was_unreachable: bool,
    /// The SQL of the next [`Link::run`] is on its way already.
    is_sent: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Idle,
    /// The connection is in a transaction that has frozen tables.
    Freezing,
    /// That transaction will end by itself. Its result has not been read.
    Holding,
}

/// Runs `work` with a link for each other group, as the catalog lists them now.
pub(crate) fn with_current<R>(work: impl FnOnce(&mut [Link]) -> SqlResult<R>) -> SqlResult<R> {
    let mut old = LINKS.take();
    let mut links = Vec::new();
    for target in GroupLink::all()? {
        let kept = old
            .iter_mut()
            .find(|link| link.subscription_id == target.subscription_id);
        let (peer, phase, failed_at) = kept.map_or((None, Phase::Idle, None), |link| {
            (link.peer.take(), link.phase, link.failed_at)
        });
        links.push(Link {
            group: target.name.clone(),
            subscription_id: target.subscription_id,
            was_unreachable: target.is_unreachable(),
            target,
            peer,
            phase,
            failed_at,
            is_sent: false,
        });
    }
    LINKS.set(links);
    with(work)
}

/// Runs `work` with the links of the last [`with_current`]. There are none after a raised error.
pub(crate) fn with<R>(work: impl FnOnce(&mut [Link]) -> R) -> R {
    let mut links = LINKS.take();
    let result = work(&mut links);
    LINKS.set(links);
    result
}

/// Waits until the other groups have applied DDL up to a position, and warns of those that have not. Needs no transaction.
pub(crate) fn await_everywhere(position: i64) {
    let mut deadline = Deadline::configured();
    with(|links| {
        for link in links {
            if let Err(error) = link.ask_until(&Request::Await { position }, &mut deadline) {
                report!(
                    ERRCODE_WARNING,
                    "group \"{}\" has not applied the change yet",
                    link.group
                )
                .detail(error.detail_text().unwrap_or(error.message()))
                .hint("Run no DDL there until ha.schema_mode() shows the new mode.")
                .warn();
            }
        }
    });
}

fn step_sql(is_freezing: bool) -> &'static str {
    if is_freezing {
        "RELEASE step; SAVEPOINT step"
    } else {
        "BEGIN ISOLATION LEVEL READ COMMITTED; SAVEPOINT step"
    }
}

/// Starts a step of the freeze with a request, in all groups at once. They must be [`Link::is_ready`].
pub(super) fn begin_steps(links: &mut [Link], is_freezing: bool, request: &Request) -> Vec<SqlResult<Reply>> {
    let sql = format!("{}; {}", step_sql(is_freezing), request.statement());
    for link in links.iter_mut() {
        link.phase = Phase::Freezing;
        link.send_sql(&sql);
    }
    links.iter_mut().map(|link| link.reply_to(&sql)).collect()
}

impl Link {
    pub(super) fn is_distant(&self) -> bool {
        self.peer.as_ref().is_some_and(Peer::is_distant)
    }

    /// Whether it is connected, and in a freeze or not.
    pub(super) fn is_ready(&self, is_freezing: bool) -> bool {
        self.peer.is_some() && self.phase == if is_freezing { Phase::Freezing } else { Phase::Idle }
    }

    pub(super) fn has_failed_recently(&self) -> bool {
        self.was_unreachable || self.failed_at.is_some_and(|at| at.elapsed() < RETRY_INTERVAL)
    }

    pub(super) fn is_freezing(&self) -> bool {
        self.phase == Phase::Freezing
    }

    /// Closes the connection, which ends its freeze.
    pub(super) fn close(&mut self) {
        (self.peer, self.phase) = (None, Phase::Idle);
    }

    fn connect(&self) -> SqlResult<Peer> {
        // The freeze ends if this server vanishes.
        let timeouts = LossTimeouts {
            here: None,
            there: guc::ddl_lock_timeout(),
        };
        Ok(self
            .target
            .connect(&timeouts, "SET idle_session_timeout = '5min'")?
            .peer)
    }

    fn report(&self, error: PeerError) -> Report {
        let PeerError::Server { error, .. } = error else {
            return self.target.unreachable(&error);
        };
        let message = format!("{} in group \"{}\"", error.message, self.group);
        let mut report = Report::new(code_of_sqlstate(&error.sqlstate), message);
        if let Some(detail) = error.detail {
            report = report.detail(detail);
        }
        error.hint.into_iter().fold(report, Report::hint)
    }

    /// Runs SQL on the group's primary, and returns the first value of its result.
    fn run(&mut self, sql: &str) -> SqlResult<Option<String>> {
        if self.phase == Phase::Holding {
            self.phase = Phase::Idle;
            self.peer.take_if(|peer| peer.finish(REQUEST_WAIT / 4).is_err());
        }
        // A connection that was kept may have been closed, or may lead to a former primary.
        let mut may_retry = self.peer.is_some() && self.phase == Phase::Idle;
        loop {
            let before = self.failed_at.replace(Instant::now());
            let mut peer = match self.peer.take() {
                Some(peer) => peer,
                None => self.connect()?,
            };
            let limit = guc::connect_timeout() + REQUEST_WAIT;
            let outcome = if std::mem::take(&mut self.is_sent) {
                peer.finish(limit)
            } else {
                peer.simple_within(sql, limit)
            };
            match outcome {
                Ok(rows) => {
                    (self.peer, self.failed_at, self.was_unreachable) = (Some(peer), None, false);
                    return Ok(rows.value());
                }
                // The earlier locks are still held.
                Err(error @ PeerError::Server { .. }) if self.is_freezing() => {
                    (self.peer, self.failed_at) = (Some(peer), before);
                    return Err(self.report(error));
                }
                Err(error) if !may_retry || matches!(error, PeerError::Timeout { .. }) => {
                    self.close();
                    return Err(self.report(error));
                }
                Err(_) => may_retry = false,
            }
        }
    }

    /// Sends the SQL of the next [`Self::run`] in advance, if there is a connection, so that all groups work at once.
    fn send_sql(&mut self, sql: &str) {
        self.is_sent =
            self.phase != Phase::Holding && self.peer.as_mut().is_some_and(|peer| peer.send(sql).is_ok());
    }

    /// Sends a request in advance. [`Self::ask`] with the same request must follow.
    pub(super) fn send(&mut self, request: &Request) {
        self.send_sql(&request.statement());
    }

    pub(crate) fn ask(&mut self, request: &Request) -> SqlResult<Reply> {
        self.reply_to(&request.statement())
    }

    fn reply_to(&mut self, sql: &str) -> SqlResult<Reply> {
        let reply = self.run(sql)?.unwrap_or_default();
        serde_json::from_str(&reply).map_err(Request::invalid)
    }

    /// Repeats a request for as long as it is pending.
    pub(super) fn ask_until(&mut self, request: &Request, deadline: &mut Deadline) -> SqlResult<Reply> {
        loop {
            let reply = self.ask(request)?;
            let Some((wait, reason)) = reply.awaited() else {
                return Ok(reply);
            };
            deadline.check(wait, || {
                format!("Group \"{}\" is waiting for {reason}.", self.group)
            })?;
        }
    }

    pub(crate) fn unexpected(&self) -> Report {
        report!(
            ERRCODE_PROTOCOL_VIOLATION,
            "received an unexpected reply from group \"{}\"",
            self.group
        )
        .hint("Install the same version of pg_ha on all nodes.")
    }

    /// Starts a step of the freeze that [`Self::undo_step`] can take back.
    pub(super) fn begin_step(&mut self) -> SqlResult<()> {
        self.run(step_sql(self.is_freezing()))?;
        self.phase = Phase::Freezing;
        Ok(())
    }

    pub(super) fn undo_step(&mut self) {
        if self.is_freezing() && self.run("ROLLBACK TO step").is_err() {
            self.close();
        }
    }

    /// Takes back all steps.
    pub(super) fn thaw(&mut self) {
        if self.is_freezing() && self.run("ROLLBACK").is_ok() {
            self.phase = Phase::Idle
        } else {
            self.close()
        }
    }

    fn keep_sql(&self, keep: Option<&Request>) -> Option<String> {
        let keep = keep.filter(|_| self.is_freezing())?;
        Some(format!("{}; COMMIT", keep.statement()))
    }

    /// Sends the request of [`Self::hand_over`] in advance.
    pub(super) fn send_keep(&mut self, keep: Option<&Request>) {
        if let Some(sql) = self.keep_sql(keep) {
            self.send_sql(&sql);
        }
    }

    /// Leaves it to the other group to end the freeze. Returns false if that has ended already. `keep` stores it first.
    pub(super) fn hand_over(&mut self, hold: &Request, keep: Option<&Request>) -> bool {
        if let Some(sql) = self.keep_sql(keep) {
            let is_kept = self.run(&sql).is_ok();
            if is_kept {
                self.phase = Phase::Idle
            } else {
                self.close()
            }
            return is_kept;
        }
        let sent = self.is_freezing()
            && (self.peer.as_mut())
                .is_some_and(|peer| peer.send(&format!("{}; ROLLBACK", hold.statement())).is_ok());
        if sent {
            self.phase = Phase::Holding;
        } else if self.is_freezing() {
            self.close();
        }
        sent
    }
}

impl Call for Request {
    const FUNCTION: &str = "ddl_request";

    fn invalid(_: serde_json::Error) -> Report {
        report!(
            ERRCODE_PROTOCOL_VIOLATION,
            "received an unexpected reply from another group"
        )
        .hint("Install the same version of pg_ha on all nodes.")
    }
}
