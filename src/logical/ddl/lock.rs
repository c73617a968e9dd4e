//! The DDL lock, as the session that runs DDL sees it. It is held until the end of the transaction.
//!
//! Sessions of one node queue for a local lock, whose holder then collects the votes of a majority of groups
//! ([`Ballot`]). The message that ends the attempt gives the votes back.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use pg_ha_replication::ddl::ballot::{Attempt, Ballot};
use pgrx::PgSqlErrorCode as Code;

use super::links::{self, Link};
use super::protocol::{Reply, Request};
use super::waits::{self, BLOCKER_CHECK_INTERVAL, Deadline};
use super::{lost, privileged, replay};
use crate::guc;
use crate::logical::catalog::ddl_locks::{self, ATTEMPT};
use crate::logical::catalog::ddl_log::{self, END_MESSAGE};
use crate::logical::catalog::schema_mode;
use crate::node::identity::{self, Identity};
use crate::pg::error::{Report, SqlResult, sentence};
use crate::pg::lock::TableLock;
use crate::pg::{self, latch, origin, server, session, spi, xact};

/// How long a session may keep an applier waiting while it waits for another group's attempt. That attempt needs the
/// applier to finish, or this one needs it afterwards.
const DEADLOCK_TIMEOUT: Duration = Duration::from_millis(500);

/// When the holder first checks whether the DDL that it waits for is lost, and the time between later checks.
const LOSS_CHECKS: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(1));

/// The lock that this transaction holds.
#[derive(Clone)]
pub(crate) struct Held {
    pub(super) attempt: Attempt,
    /// The cluster's DDL position when it was taken.
    pub(super) position: i64,
    /// The tables that are frozen in all other groups.
    pub(super) frozen: Vec<TableLock>,
    /// The number of other groups.
    pub(super) groups: usize,
    /// The transaction may commit only while they are all frozen.
    pub(super) needs_freeze: bool,
}

thread_local! {
    static HELD: RefCell<Option<Held>> = const { RefCell::new(None) };
    /// The id of this session's last attempt that took the lock.
    static PREVIOUS: RefCell<Option<String>> = const { RefCell::new(None) };
}

pub(super) fn held() -> Option<Held> {
    HELD.with_borrow(Clone::clone)
}

/// Raises nothing.
pub(crate) fn is_held() -> bool {
    HELD.with_borrow(Option::is_some)
}

pub(super) fn update(change: impl FnOnce(&mut Held)) {
    HELD.with_borrow_mut(|held| held.as_mut().map(change));
}

pub(super) fn local_identity() -> SqlResult<Identity> {
    identity::current()?.ok_or_else(|| {
        Report::new(Code::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, "cannot replicate DDL because this server is not a node")
            .detail("The database is in schema mode automatic, but the server has no identity. It may be a copy of a node.")
            .hint("If it is the node, run ha.rejoin(). Otherwise run: SELECT ha.ddl_start_at(0, 'manual')")
    })
}

/// Takes the lock unless the transaction has it. It waits while DDL is suspended, except for the node `joining`.
pub(crate) fn acquire(joining: Option<&str>) -> SqlResult<()> {
    if held().is_none() {
        attach(collect(false, joining)?);
    }
    Ok(())
}

/// Takes the lock for a statement that commits by itself. Pass the result to [`resume`] in its last transaction. After
/// an error the votes stay until another attempt needs them.
pub(super) fn acquire_across_commits() -> SqlResult<Held> {
    collect(true, None)
}

pub(super) fn resume(held: Held) {
    ATTEMPT.lock(false);
    ATTEMPT.unlock(true);
    attach(held);
}

fn attach(held: Held) {
    let id = held.attempt.id.clone();
    HELD.set(Some(held));
    PREVIOUS.set(Some(id.clone()));
    xact::before_commit(before_commit);
    xact::after_commit(|| HELD.set(None));
    xact::on_abort(move || {
        HELD.set(None);
        links::with(|links| {
            links
                .iter_mut()
                .filter(|link| link.is_freezing())
                .for_each(Link::close)
        });
        server::flush_wal(origin::log_message(END_MESSAGE, &id, false));
    });
}

fn collect(for_session: bool, joining: Option<&str>) -> SqlResult<Held> {
    let group = local_identity()?.group_name;
    let (mut deadline, mut blocking_since) = (None, None);
    loop {
        ATTEMPT.lock(for_session);
        let deadline = deadline.get_or_insert_with(Deadline::configured);
        let outcome = privileged(|| {
            let attempt = Attempt {
                group: group.clone(),
                id: spi::new_uid()?,
            };
            links::with_current(|links| try_once(attempt, links, joining, deadline))
        })?;
        let obstacle = match outcome {
            Ok(held) => return Ok(held),
            Err(obstacle) => obstacle,
        };
        ATTEMPT.unlock(for_session);
        match privileged(|| waits::require_not_blocking(None)) {
            Ok(()) => blocking_since = None,
            Err(_) if blocking_since.get_or_insert_with(Instant::now).elapsed() < DEADLOCK_TIMEOUT => {}
            Err(deadlock) => return Err(deadlock),
        }
        deadline.check(false, || obstacle)?;
        // Two groups that ask at the same time both fail. The clock's last digits separate their next attempts.
        let jitter = Duration::from_micros(pg::now().unsigned_abs() % 997 * 60);
        latch::pause(Duration::from_millis(10) + jitter);
    }
}

/// One attempt. The inner error says what to wait for before the next.
fn try_once(
    attempt: Attempt,
    links: &mut [Link],
    joining: Option<&str>,
    deadline: &mut Deadline,
) -> SqlResult<Result<Held, String>> {
    let suspension = || {
        let node = ddl_log::suspended_by().filter(|node| Some(node.as_str()) != joining)?;
        Some(format!(
            "Node \"{node}\" is joining the cluster. See ha.status_join."
        ))
    };
    // Asking for votes would only disturb the attempt that resumes DDL.
    if let Some(obstacle) = suspension() {
        return Ok(Err(obstacle));
    }
    let mut ballot = Ballot::new(attempt.clone(), links.len() + 1, ddl_log::vote());
    if let Some(previous) = PREVIOUS.take() {
        ballot.follow(previous);
    }
    let votes = ask_for_votes(&mut ballot, links);
    let mut position = ballot.request().position;
    let outcome = match votes {
        Ok(None) => catch_up(&mut position, links, deadline).map(|()| suspension()),
        other => other,
    };
    if let Ok(None) = outcome {
        // A group that has lost earlier DDL fetches it when it reads this.
        replay::announce_position();
        return Ok(Ok(Held {
            attempt,
            position,
            frozen: Vec::new(),
            groups: links.len(),
            needs_freeze: false,
        }));
    }
    let release = Request::Release { attempt: attempt.id };
    for link in links.iter_mut().filter(|link| !link.has_failed_recently()) {
        // A vote that stays is taken over by the next attempt.
        let _ = link.ask(&release);
    }
    outcome.map(|obstacle| Err(obstacle.unwrap_or_default()))
}

/// Returns None if the ballot is won, otherwise who is in the way. Fails if too few groups can be reached.
fn ask_for_votes(ballot: &mut Ballot, links: &mut [Link]) -> SqlResult<Option<String>> {
    let groups = links.len() + 1;
    links.sort_by_key(Link::has_failed_recently);
    let mut failures: Vec<(String, Report)> = Vec::new();
    let mut busy = None;
    for _ in 0..Ballot::ROUNDS {
        let known_ended = ballot.request().ended.len();
        let has_failed = |link: &Link| failures.iter().any(|(group, _)| *group == link.group);
        let mut left: Vec<&mut Link> = links.iter_mut().filter(|link| !has_failed(link)).collect();
        // Healthy groups are asked together, and each of the others only if its vote is needed.
        for asked in left.chunk_by_mut(|one, next| !one.has_failed_recently() && !next.has_failed_recently())
        {
            if ballot.is_won() && asked[0].has_failed_recently() {
                continue;
            }
            let (request, mut votes) = (Request::Vote(ballot.request().clone()), Vec::new());
            asked.iter_mut().for_each(|link| link.send(&request));
            for link in asked {
                match link.ask(&request) {
                    Ok(Reply::Vote(vote)) => votes.push((link.group.clone(), vote)),
                    Ok(_) => busy = Some(link.group.clone()),
                    Err(error) => failures.push((link.group.clone(), error)),
                }
            }
            ballot.count(votes);
        }
        // A winner also takes over the votes of ended attempts. Their groups may be down when the next one needs them.
        if busy.is_some() || ballot.is_won() && ballot.request().ended.len() == known_ended {
            break;
        }
    }
    if ballot.is_won() {
        return Ok(None);
    }
    if 2 * failures.len() >= groups {
        let reasons = failures.iter().map(|(_, error)| {
            format!(
                "{} {}",
                sentence(error.message()),
                error.detail_text().unwrap_or_default()
            )
        });
        let message = format!(
            "could not take the DDL lock because only {} of {groups} groups can be reached",
            groups - failures.len()
        );
        return Err(Report::new(Code::ERRCODE_LOCK_NOT_AVAILABLE, message)
            .detail(reasons.collect::<Vec<_>>().join(" "))
            .hint("DDL needs a majority of groups. Remove a group that is permanently lost with ha.node_part()."));
    }
    let holder = busy
        .or_else(|| ballot.competitor().map(str::to_owned))
        .unwrap_or_default();
    let obstacle = match failures.iter().any(|(group, _)| *group == holder) {
        true => {
            format!("Group \"{holder}\" holds the DDL lock and cannot be reached. Wait for it, or part it.")
        }
        false => format!("Group \"{holder}\" holds the DDL lock."),
    };
    Ok(Some(obstacle))
}

/// Waits until the cluster's earlier DDL is applied here. Lowers the position if that DDL is lost.
fn catch_up(position: &mut i64, links: &mut [Link], deadline: &mut Deadline) -> SqlResult<()> {
    let mut next_check = Instant::now() + LOSS_CHECKS.0;
    // In mode manual each node counts by itself.
    while schema_mode::is_automatic()
        && !waits::poll(BLOCKER_CHECK_INTERVAL, || ddl_log::position() >= *position)
    {
        waits::require_not_blocking(None)?;
        let replay = ddl_locks::replay_is_running()?;
        if replay.is_none() && Instant::now() >= next_check {
            if let Some(real) = lost::real_position(*position, links, deadline)? {
                *position = real;
                break;
            }
            next_check = Instant::now() + LOSS_CHECKS.1;
        }
        deadline.check(replay == Some(true), || {
            format!("This node has not applied DDL {position} yet.")
        })?;
    }
    // An applier shows the position before it sends its invalidations, and releases its lock only after them.
    if ddl_locks::replay_is_running()?.is_some() {
        session::discard_catalog_caches();
    }
    session::accept_catalog_changes();
    Ok(())
}

fn before_commit() -> SqlResult<()> {
    let Some(held) = held() else { return Ok(()) };
    // This group's vote may still name an attempt that is known to have ended. No applier waits for the row any longer.
    if let Some(ended) = ddl_log::vote().holder {
        privileged(|| Ok(ddl_log::release_vote(&ended.id)?))?;
    }
    let position = ddl_log::position();
    let keep = held.needs_freeze.then_some(Request::Keep { position });
    let hold = Request::Hold {
        attempt: held.attempt.id.clone(),
        position,
        timeout_ms: guc::ddl_lock_timeout().as_millis() as u64,
    };
    let frozen = links::with(|links| {
        links.iter_mut().for_each(|link| link.send_keep(keep.as_ref()));
        links
            .iter_mut()
            .map(|link| link.hand_over(&hold, keep.as_ref()))
            .filter(|sent| *sent)
            .count()
    });
    if held.needs_freeze && frozen < held.groups {
        return Err(freeze_lost());
    }
    origin::log_message(END_MESSAGE, &held.attempt.id, true);
    session::flush_at_commit();
    Ok(())
}

pub(super) fn freeze_lost() -> Report {
    Report::new(
        Code::ERRCODE_T_R_SERIALIZATION_FAILURE,
        "lost the freeze of another group during DDL",
    )
    .detail("That group may have changed the tables that this transaction alters.")
    .hint("Retry the transaction.")
}
