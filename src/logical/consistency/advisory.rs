//! Advisory locks that exclude the sessions of all groups.
//!
//! A session takes the ordinary lock on every group that is not gone, and on a majority at least, in the order of the groups'
//! ids. The [`proxies`] hold the other groups' parts, and release them once the local lock is gone.

mod function;
pub(crate) mod proxies;
mod queue;
pub(crate) mod serve;

use std::cell::Cell;
use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use pgrx::PgSqlErrorCode as Code;

pub(crate) use self::function::{Function, Operation};
use self::proxies::{Group, Proxies};
use super::deadlock::{Awaited, DeadlockCheck};
use super::{redirect, require_automatic};
use crate::guc;
use crate::logical::catalog::ddl_jobs;
use crate::logical::ddl::privileged;
use crate::node::{identity, peer};
use crate::pg::advisory::AdvisoryLock;
use crate::pg::error::{Report, SqlResult};
use crate::pg::snapshot_exemption::Exemption;
use crate::pg::{latch, lock, server, session};

/// The longest wait in a lock's queue. Between two, the session looks at its timeouts and for a deadlock.
const QUEUE_WAIT: Duration = Duration::from_millis(500);

/// The pause before groups that could not be reached are tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

thread_local! {
    /// The start time of the last transaction that has taken a lock which ends with it.
    static LOCKED_IN: Cell<Option<i64>> = const { Cell::new(None) };
}

pub(crate) fn is_on() -> bool {
    redirect::may_apply() && redirect::applies() && guc::has_cluster_locks()
}

/// One call's wait for a lock.
struct Attempt {
    lock: AdvisoryLock,
    waits: bool,
    started: Instant,
    /// When the lock was last found taken.
    was_busy_at: Option<Instant>,
    deadlocks: DeadlockCheck,
}

impl Drop for Attempt {
    fn drop(&mut self) {
        queue::leave();
    }
}

/// The outcome of asking each group once.
enum Outcome<'g> {
    /// With the markers that have come with the grants, by group.
    Granted(Vec<(&'g Group, u64)>),
    Busy,
    Unreachable(Report),
}

/// Takes a lock. Without `waits`, returns false if another session has it. None if there is no other group.
pub(crate) fn acquire(lock: AdvisoryLock, for_session: bool, waits: bool) -> SqlResult<Option<bool>> {
    if server::in_parallel_mode() {
        let message = "cannot take an advisory lock of all groups during a parallel operation";
        return Err(Report::new(Code::ERRCODE_FEATURE_NOT_SUPPORTED, message)
            .detail("A function that takes the lock is marked PARALLEL SAFE or PARALLEL RESTRICTED.")
            .hint("Mark it PARALLEL UNSAFE."));
    }
    if !for_session {
        LOCKED_IN.set(Some(session::start_times().0));
    }
    if lock.is_held() && proxies::hold(lock) {
        return Ok(Some(lock.try_lock(for_session)));
    }
    let Some(here) = identity::here()?.map(|identity| identity.group_id) else {
        return Ok(None);
    };
    let groups = privileged(Group::all)?;
    if groups.is_empty() {
        return Ok(None);
    }
    require_automatic("take an advisory lock of all groups")?;
    // Before the subtransactions, whose ends would release the parts that are not complete yet.
    proxies::with(|proxies| {
        let mut attempt = Attempt {
            lock,
            waits,
            started: Instant::now(),
            was_busy_at: None,
            deadlocks: DeadlockCheck::new(),
        };
        let mut failing_since = None;
        loop {
            let asked_at = Instant::now();
            let error = match attempt.collect(here, &groups, proxies)? {
                Outcome::Granted(markers) => {
                    attempt.catch_up(&markers)?;
                    // With so many other groups, the session has a part in every majority.
                    if proxies.parts_of(lock) >= groups.len().div_ceil(2)
                        && proxies.keep(lock, groups.len() / 2)
                    {
                        break;
                    }
                    lock.unlock();
                    proxies.release_unheld();
                    unreachable(false, &[])
                }
                Outcome::Busy => return Ok(Some(false)),
                Outcome::Unreachable(error) => error,
            };
            // The wait for the lock's holder does not count, and may have outlasted an earlier failure.
            if attempt.was_busy_at.is_some_and(|at| at > asked_at) {
                failing_since = None;
            }
            if is_over(*failing_since.get_or_insert_with(Instant::now)) {
                return Err(error);
            }
            latch::pause(RETRY_INTERVAL);
        }
        if for_session {
            lock.keep_for_session();
        }
        Ok(Some(true))
    })
}

/// Whether a wait for other groups, rather than for a lock's holder, has taken too long.
fn is_over(since: Instant) -> bool {
    guc::token_timeout()
        .into_iter()
        .chain(lock::timeout())
        .any(|limit| since.elapsed() >= limit)
}

/// `has_majority`: enough groups have answered, but one that may hold the lock has not.
fn unreachable(has_majority: bool, failures: &[Report]) -> Report {
    let reason = |error: &Report| {
        let (message, detail) = (crate::pg::error::sentence(error.message()), error.detail_text());
        format!("{message} {}", detail.unwrap_or_default())
    };
    let message = match has_majority {
        true => "could not obtain advisory lock because a group does not answer",
        false => "could not obtain advisory lock because no majority of groups can be reached",
    };
    Report::new(Code::ERRCODE_LOCK_NOT_AVAILABLE, message)
        .detail(failures.iter().map(reason).collect::<Vec<_>>().join(" "))
        .hint("Remove a group that is gone for good with ha.node_part(..., force => true), or set ha.advisory_locks to local.")
}

impl Attempt {
    /// Takes the lock on the groups, here for the transaction. Otherwise it leaves nothing behind.
    fn collect<'g>(
        &mut self,
        here: i32,
        groups: &'g [Group],
        proxies: &mut Proxies,
    ) -> SqlResult<Outcome<'g>> {
        let needed = groups.len().div_ceil(2);
        // A group that is gone cannot be waited for, or its leader could never be replaced.
        let has_enough = groups.iter().filter(|group| !group.is_gone()).count() >= needed;
        let mut order: Vec<Option<&Group>> = groups
            .iter()
            .filter(|group| !group.is_gone() || !has_enough)
            .map(Some)
            .collect();
        order.insert(
            order.iter().flatten().filter(|group| group.id < here).count(),
            None,
        );
        let (mut markers, mut has_local, mut is_busy, mut failures) = (Vec::new(), false, false, Vec::new());
        let (lock, mut lacks_live) = (self.lock, false);
        for group in order {
            match group {
                _ if is_busy => {}
                None => {
                    has_local = self
                        .repeat(|limit, _| Ok(Ok(queue::lock_within(lock, limit)?.then_some(0))))?
                        .is_ok_and(|granted| granted.is_some());
                    is_busy = !has_local;
                }
                Some(group) => {
                    match self.repeat(|limit, in_turn| proxies.acquire(group, lock, limit, in_turn))? {
                        Ok(Some(marker)) => markers.push((group, marker)),
                        Ok(None) => is_busy = true,
                        Err(error) => {
                            lacks_live |= !group.is_gone();
                            failures.push(error);
                        }
                    }
                }
            }
        }
        let has_majority = markers.len() >= needed;
        for gone in groups
            .iter()
            .filter(|group| has_enough && !has_majority && group.is_gone())
        {
            failures.push(peer::groups::unreachable(&gone.name, "no changes arrive from it"));
        }
        if has_majority && !is_busy && !lacks_live {
            return Ok(Outcome::Granted(markers));
        }
        if has_local {
            lock.unlock();
        }
        proxies.release_unheld();
        Ok(match is_busy {
            true => Outcome::Busy,
            false => Outcome::Unreachable(unreachable(has_majority, &failures)),
        })
    }

    /// Waits on one group until it grants the lock. `ask` gets the timeout, and whether to stay in the queue. The inner
    /// error says why the group cannot be reached.
    fn repeat(
        &mut self,
        mut ask: impl FnMut(Duration, bool) -> SqlResult<SqlResult<Option<u64>>>,
    ) -> SqlResult<SqlResult<Option<u64>>> {
        loop {
            let left = lock::timeout().map(|limit| limit.saturating_sub(self.started.elapsed()));
            let limit = if self.waits {
                left.unwrap_or(QUEUE_WAIT).min(QUEUE_WAIT)
            } else {
                Duration::ZERO
            };
            // A shared request that others wait for could be in the way of the exclusive one before it.
            match ask(limit, !self.lock.is_shared || !self.deadlocks.has_waiters)? {
                Ok(None) if self.waits && limit < QUEUE_WAIT => {
                    return Err(Report::new(
                        Code::ERRCODE_LOCK_NOT_AVAILABLE,
                        "canceling statement due to lock timeout",
                    ));
                }
                Ok(None) if self.waits => self.was_busy_at = Some(Instant::now()),
                outcome => return Ok(outcome),
            }
            self.deadlocks.run(Awaited::Lock(self.lock))?;
        }
    }

    /// Waits until this group has what the previous holders have committed. Each released the lock on its own group after
    /// that, so the marker of that group's grant is late enough.
    fn catch_up(&mut self, markers: &[(&Group, u64)]) -> SqlResult<()> {
        let is_lagging = |(group, marker): &&(&Group, u64)| {
            !group.is_gone()
                && group
                    .stream()
                    .is_none_or(|stream| stream.applied_lsn.load(Acquire) < *marker)
        };
        let (_exemption, started) = ((!ddl_jobs::are_supported()).then(Exemption::take), Instant::now());
        while let Some((lagging, _)) = markers.iter().find(is_lagging) {
            if is_over(started) {
                let message = format!(
                    "could not obtain advisory lock: timed out waiting for the changes of group \"{}\"",
                    lagging.name
                );
                return Err(Report::new(Code::ERRCODE_LOCK_NOT_AVAILABLE, message)
                    .detail("The holder of a lock must see what the previous one has committed.")
                    .hint("See ha.status_subscriptions."));
            }
            self.deadlocks.run(Awaited::Lock(self.lock))?;
            latch::pause((started.elapsed() / 16).clamp(Duration::from_millis(1), Duration::from_millis(20)));
        }
        Ok(())
    }
}

/// Refuses to prepare a transaction whose lock has parts on other groups. They belong to this session.
pub(crate) fn before_prepare() {
    if LOCKED_IN.get() == Some(session::start_times().0) && proxies::are_in_use() {
        Report::new(
            Code::ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot PREPARE a transaction that holds an advisory lock of all groups",
        )
        .detail("Other groups release the lock when this session ends.")
        .hint("Use COMMIT, or set ha.advisory_locks to local.")
        .raise();
    }
}
