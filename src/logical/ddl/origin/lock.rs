//! The DDL lock, as the session that runs DDL sees it. It is held until the end of the transaction.
//!
//! Sessions of one node queue for a local lock, whose holder then collects the votes of a majority of groups
//! ([`Ballot`]). The message that ends the attempt gives the votes back.
//!
//! A transaction's first statement *gives way* while it waits for a table: it releases the lock, and starts again.

use std::cell::Cell;
use std::time::{Duration, Instant};

use pg_ha_replication::ddl::ballot::{Attempt, Ballot};
use pg_ha_replication::ddl::give_way::{DeadlockWatch, TurnTimeout, Turns};

use super::freeze;
use super::trial;
use crate::guc;
use crate::logical::catalog::ddl_locks::{self, ATTEMPT, FIRM};
use crate::logical::catalog::ddl_log::{self, END_MESSAGE};
use crate::logical::catalog::schema_mode;
use crate::logical::ddl::links::{self, Link};
use crate::logical::ddl::protocol::{Reply, Request};
use crate::logical::ddl::replay::lost;
use crate::logical::ddl::transaction::{self, Held};
pub(crate) use crate::logical::ddl::transaction::{is_due, is_held};
use crate::logical::ddl::waits::{self, BLOCKER_CHECK_INTERVAL, Deadline, Wait};
use crate::logical::ddl::{bookkeeping, freeze_lost, local_identity, privileged, traits};
use crate::pg::error::{Report, SqlResult, sentence};
use crate::pg::{self, latch, origin, server, session, spi, subxact, xact};

/// When the holder first checks whether the DDL that it waits for is lost, and the time between later checks.
const LOSS_CHECKS: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(1));

/// The time that a statement leaves to others when it gives way.
const TURN_OF_OTHERS: Duration = Duration::from_millis(100);

/// Who is in the way of an attempt.
struct Obstacle {
    wait: Wait,
    detail: String,
    /// It is an attempt that gives way, and so no part of a deadlock.
    gives_way: bool,
}

impl Obstacle {
    fn new(wait: Wait, detail: String) -> Obstacle {
        Obstacle {
            wait,
            detail,
            gives_way: false,
        }
    }
}

/// What becomes of the lock that [`with_lock`] has taken.
pub(super) enum Turn<R> {
    Keep(R),
    Release(R),
}

/// How one run of the preparation under the lock has ended. Only the first keeps the lock.
enum Outcome<R> {
    Kept(R),
    Released(R),
    /// Its freeze has waited too long, for the reason that the error gives.
    GaveWay(Wait, Report),
    Failed(Report),
}

thread_local! {
    /// The id of this session's last attempt that took the lock. The next ballot takes it as proof that it has ended.
    static PREVIOUS: Cell<Option<String>> = const { Cell::new(None) };
}

/// Takes the lock unless the transaction has it. It waits while DDL is suspended, except for the node `joining`.
pub(crate) fn acquire(joining: Option<&str>) -> SqlResult<()> {
    if !is_held() {
        attach(collect(joining, false)?);
    }
    Ok(())
}

/// Like [`acquire`], for a statement that can run again. It loses a deadlock with the holder, where the server might cancel
/// either.
pub(super) fn acquire_or_yield() -> SqlResult<()> {
    if !is_held() {
        attach(collect(None, true)?);
    }
    Ok(())
}

/// Whether another session of this node runs an attempt, and no DDL of another group is known to be on its way.
pub(super) fn is_with_neighbour() -> bool {
    if FIRM.try_share() {
        FIRM.unshare(false);
        return false;
    }
    let vote = ddl_log::vote();
    vote.holder.is_none() && vote.position <= ddl_log::position()
}

/// Runs `prepare` under the lock. If the transaction did not hold it and a freeze gives way, all that is rolled back, and
/// repeated once the groups have caught up.
pub(super) fn with_lock<R>(mut prepare: impl FnMut(&mut TurnTimeout) -> SqlResult<Turn<R>>) -> SqlResult<R> {
    if is_held() {
        return prepare(&mut TurnTimeout::Unlimited)
            .map(|(Turn::Keep(result) | Turn::Release(result))| result);
    }
    let (mut deadline, mut turns) = (None, Turns::default());
    loop {
        let (wait, error) = match prepare_once(&mut prepare, &mut deadline, turns) {
            Outcome::Kept(result) | Outcome::Released(result) => return Ok(result),
            Outcome::Failed(error) => return Err(error),
            Outcome::GaveWay(wait, error) => (wait, error),
        };
        let deadline = deadline.get_or_insert_with(Deadline::configured);
        let detail = error.detail_text().unwrap_or_default();
        deadline.check(wait, || detail.to_owned())?;
        turns.gave_way(wait);
        latch::poll(TURN_OF_OTHERS, || false);
        privileged(|| links::with_current(|links| freeze::catch_up(links, deadline)))?;
    }
}

/// Takes the lock and runs `prepare`, in a subtransaction whose rollback releases the lock. The deadline starts with the
/// first lock.
fn prepare_once<R>(
    prepare: impl FnOnce(&mut TurnTimeout) -> SqlResult<Turn<R>>,
    deadline: &mut Option<Deadline>,
    turns: Turns,
) -> Outcome<R> {
    let ended = subxact::run(|| {
        acquire(None).map_err(Outcome::Failed)?;
        let left = deadline.get_or_insert_with(Deadline::configured).left_for_lock();
        let mut turn_timeout = turns.timeout(left);
        match (prepare(&mut turn_timeout), turn_timeout) {
            (Ok(Turn::Keep(result)), _) => Ok(Outcome::Kept(result)),
            (Ok(Turn::Release(result)), _) => Err(Outcome::Released(result)),
            (Err(error), TurnTimeout::Exhausted(wait)) => Err(Outcome::GaveWay(wait, error)),
            (Err(error), _) => Err(Outcome::Failed(error)),
        }
    });
    ended.map_or_else(
        |raised| Outcome::Failed(raised.into()),
        |(Ok(outcome) | Err(outcome))| outcome,
    )
}

/// Waits until no other session of this node runs an attempt.
fn take_turn(yields: bool) -> SqlResult<()> {
    loop {
        if yields {
            poll_for_turn()?
        } else {
            FIRM.share(false)
        }
        FIRM.unshare(false);
        if ATTEMPT.try_lock() {
            FIRM.lock(false);
            return Ok(());
        }
        latch::pause(BLOCKER_CHECK_INTERVAL / 10);
    }
}

/// Shares [`FIRM`] without entering its queue. Fails if its holder waits for this transaction.
fn poll_for_turn() -> SqlResult<()> {
    let mut deadline = Deadline::configured();
    while !latch::poll(BLOCKER_CHECK_INTERVAL, || FIRM.try_share()) {
        let blocked = privileged(|| {
            Ok(ddl_locks::blocked_by(
                server::process_id(),
                ddl_locks::holders(FIRM)?,
            )?)
        })?;
        if !blocked.is_empty() {
            return Err(report!(ERRCODE_T_R_DEADLOCK_DETECTED, "deadlock detected")
                .detail("The holder of the DDL lock waits for this transaction.")
                .hint("Retry the transaction."));
        }
        deadline.check(Wait::Lock, || "Another session holds the DDL lock.".to_owned())?;
    }
    Ok(())
}

fn attach(held: Held) {
    let id = held.attempt.id.clone();
    transaction::hold(held);
    PREVIOUS.set(Some(id.clone()));
    xact::before_commit(before_commit);
    xact::on_abort(move || {
        links::with(|links| {
            links
                .iter_mut()
                .filter(|link| link.is_freezing())
                .for_each(Link::close)
        });
        server::flush_wal(origin::log_message(END_MESSAGE, &id, false));
    });
}

fn collect(joining: Option<&str>, yields: bool) -> SqlResult<Held> {
    let group = local_identity()?.group_name;
    let (mut deadline, mut watch, began) = (None, DeadlockWatch::default(), Instant::now());
    loop {
        take_turn(yields)?;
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
        ATTEMPT.unlock(false);
        FIRM.unlock(false);
        let not_blocking = privileged(|| waits::require_not_blocking(None));
        if watch.is_deadlock(began.elapsed(), not_blocking.is_err(), obstacle.gives_way) {
            not_blocking?;
        }
        deadline.check(obstacle.wait, || obstacle.detail)?;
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
) -> SqlResult<Result<Held, Obstacle>> {
    let suspension = || {
        let node = ddl_log::suspended_by().filter(|node| Some(node.as_str()) != joining)?;
        let detail = format!("Node \"{node}\" is joining the cluster. See ha.status_join.");
        Some(Obstacle::new(Wait::Stall, detail))
    };
    // Asking for votes would only disturb the attempt that resumes DDL.
    if let Some(obstacle) = suspension() {
        return Ok(Err(obstacle));
    }
    let mut ballot = Ballot::new(attempt.clone(), links.len() + 1, ddl_log::vote());
    if let Some(previous) = PREVIOUS.take() {
        ballot.follow(previous);
    }
    let mut differing = Vec::new();
    let votes = ask_for_votes(&mut ballot, links, &mut differing);
    let mut position = ballot.request().position;
    let outcome = match votes {
        Ok(None) => catch_up(&mut position, links, deadline).map(|()| suspension()),
        other => other,
    };
    let Some(outcome) = outcome.transpose() else {
        // A group that has lost earlier DDL fetches it when it reads this.
        bookkeeping::announce_position();
        let (frozen, groups) = (Vec::new(), links.len());
        return Ok(Ok(Held {
            attempt,
            position,
            frozen,
            groups,
            needs_freeze: false,
            differing,
        }));
    };
    let release = Request::Release { attempt: attempt.id };
    for link in links.iter_mut().filter(|link| !link.has_failed_recently()) {
        // A vote that stays is taken over by the next attempt.
        let _ = link.ask(&release);
    }
    outcome.map(Err)
}

/// Returns None if the ballot is won, otherwise who is in the way. Fails if too few groups can be reached.
fn ask_for_votes(
    ballot: &mut Ballot,
    links: &mut [Link],
    differing: &mut Vec<String>,
) -> SqlResult<Option<Obstacle>> {
    let (groups, own_traits) = (links.len() + 1, traits::own()?);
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
                    Ok(Reply::Vote { vote, traits }) => {
                        let differs = own_traits.differ_from(traits);
                        differing.extend(differs.then(|| link.group.clone()));
                        votes.push((link.group.clone(), vote));
                    }
                    Ok(reply) => busy = Some((link.group.clone(), reply.awaited().is_some())),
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
        return Err(report!(ERRCODE_LOCK_NOT_AVAILABLE, message)
            .detail(reasons.collect::<Vec<_>>().join(" "))
            .hint("DDL needs a majority of groups. Remove a group that is permanently lost with ha.node_part()."));
    }
    let (holder, gives_way) =
        busy.unwrap_or_else(|| (ballot.competitor().unwrap_or_default().to_owned(), false));
    let obstacle = if failures.iter().any(|(group, _)| *group == holder) {
        Obstacle::new(
            Wait::Stall,
            format!("Group \"{holder}\" holds the DDL lock and cannot be reached. Wait for it, or part it."),
        )
    } else {
        Obstacle::new(Wait::Lock, format!("Group \"{holder}\" holds the DDL lock."))
    };
    Ok(Some(Obstacle {
        gives_way,
        ..obstacle
    }))
}

/// Waits until the cluster's earlier DDL is applied here. Lowers the position if that DDL is lost.
fn catch_up(position: &mut i64, links: &mut [Link], deadline: &mut Deadline) -> SqlResult<()> {
    let mut next_check = Instant::now() + LOSS_CHECKS.0;
    // In mode manual each node counts by itself.
    while schema_mode::is_automatic()
        && !latch::poll(BLOCKER_CHECK_INTERVAL, || ddl_log::position() >= *position)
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
        let wait = if replay == Some(true) {
            Wait::Progress
        } else {
            waits::for_all_streams()?
        };
        deadline.check(wait, || format!("This node has not applied DDL {position} yet."))?;
    }
    // An applier shows the position before it sends its invalidations, and releases its lock only after them.
    if ddl_locks::replay_is_running()?.is_some() {
        session::discard_catalog_caches();
    }
    session::accept_catalog_changes();
    Ok(())
}

fn before_commit() -> SqlResult<()> {
    let Some(held) = transaction::held() else {
        return Ok(());
    };
    trial::require_success(&held)?;
    // This group's vote may still name an attempt that is known to have ended. No applier waits for the row any longer.
    // An older snapshot could not update it, and leaves it to that attempt's end or to the next one.
    if let Some(ended) = ddl_log::vote()
        .holder
        .filter(|_| !pg::snapshot::is_per_transaction())
    {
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
