//! Advisory locks that exclude the sessions of all groups.
//!
//! A session takes the ordinary lock on every group that can be reached, and on a majority at least, in the order of the
//! groups' ids. The [`proxies`] hold the other groups' parts, and release them once the local lock is gone.

mod function;
pub(crate) mod proxies;
mod queue;
pub(crate) mod serve;

use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

pub(crate) use self::function::{Function, Operation};
use self::proxies::Proxies;
use super::deadlock::{Awaited, DeadlockCheck};
use super::{redirect, require_automatic, transaction};
use crate::guc;
use crate::logical::ddl::privileged;
use crate::logical::group_link::{GroupLink, name_silent_groups};
use crate::logical::wait::position;
use crate::node::identity;
use crate::pg::advisory::AdvisoryLock;
use crate::pg::error::{Report, SqlResult, sentence};
use crate::pg::{latch, lock, server};

/// The longest wait in a lock's queue. Between two, the session looks at its timeouts and for a deadlock.
const QUEUE_WAIT: Duration = Duration::from_millis(500);

/// The pause before groups that could not be reached are tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How long a wait relies on its list of groups. One may join or be parted meanwhile.
const LIST_LIFETIME: Duration = Duration::from_millis(200);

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
    /// The subscriptions to the groups that are being asked, and when the catalog last agreed with that list.
    listed: Vec<i32>,
    listed_at: Instant,
}

impl Drop for Attempt {
    fn drop(&mut self) {
        queue::leave();
    }
}

/// The outcome of asking each group once.
enum Outcome {
    Granted,
    Busy,
    /// A group has joined or was parted meanwhile.
    Outdated,
    Unreachable(Report),
}

/// The end of the wait on one group.
enum Answer {
    /// With that group's marker.
    Granted(u64),
    Failed(Report),
    /// No further group need be asked.
    Stopped(Outcome),
}

/// Takes a lock. Without `waits`, returns false if another session has it. None if there is no other group.
pub(crate) fn acquire(lock: AdvisoryLock, for_session: bool, waits: bool) -> SqlResult<Option<bool>> {
    if server::in_parallel_mode() {
        let message = "cannot take an advisory lock of all groups during a parallel operation";
        return Err(report!(ERRCODE_FEATURE_NOT_SUPPORTED, message)
            .detail("A function that takes the lock is marked PARALLEL SAFE or PARALLEL RESTRICTED.")
            .hint("Mark it PARALLEL UNSAFE."));
    }
    if !for_session {
        transaction::with(|state| state.has_advisory_lock = true);
    }
    if lock.is_held() && proxies::hold(lock) {
        return Ok(Some(lock.try_lock(for_session)));
    }
    let Some(here) = identity::here()?.map(|identity| identity.group_id) else {
        return Ok(None);
    };
    let mut groups = other_groups()?;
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
            listed: Vec::new(),
            listed_at: Instant::now(),
        };
        let mut failing_since = None;
        while !groups.is_empty() {
            let asked_at = Instant::now();
            let outcome = attempt.take(here, &groups, proxies)?;
            if !matches!(outcome, Outcome::Granted) {
                proxies.release_unheld();
            }
            match outcome {
                Outcome::Granted => {
                    if for_session {
                        lock.keep_for_session();
                    }
                    return Ok(Some(true));
                }
                Outcome::Busy => return Ok(Some(false)),
                Outcome::Outdated => {}
                Outcome::Unreachable(error) => {
                    // The wait for the lock's holder does not count, and may have outlasted an earlier failure.
                    failing_since = attempt.was_busy_at.max(failing_since.or(Some(asked_at)));
                    if failing_since
                        .zip(group_timeout())
                        .is_some_and(|(since, limit)| since.elapsed() >= limit)
                    {
                        return Err(error);
                    }
                    latch::pause(RETRY_INTERVAL);
                }
            }
            groups = other_groups()?;
        }
        Ok(None)
    })
}

/// In the order of their ids.
fn other_groups() -> SqlResult<Vec<GroupLink>> {
    let mut groups = privileged(GroupLink::all)?;
    groups.sort_by_key(|group| group.id);
    Ok(groups)
}

fn subscription_ids(groups: &[GroupLink]) -> Vec<i32> {
    groups.iter().map(|group| group.subscription_id).collect()
}

/// The longest wait for other groups, rather than for a lock's holder.
fn group_timeout() -> Option<Duration> {
    guc::token_timeout().into_iter().chain(lock::timeout()).min()
}

/// `has_majority`: enough groups have answered, but one that may hold the lock has not.
fn unreachable(has_majority: bool, failures: &[Report]) -> Outcome {
    let reason = |error: &Report| {
        format!(
            "{} {}",
            sentence(error.message()),
            error.detail_text().unwrap_or_default()
        )
    };
    let message = if has_majority {
        "could not obtain advisory lock because a group does not answer"
    } else {
        "could not obtain advisory lock because no majority of groups can be reached"
    };
    let error = report!(ERRCODE_LOCK_NOT_AVAILABLE, message)
        .detail(failures.iter().map(reason).collect::<Vec<_>>().join(" "))
        .hint("Check those groups' servers and the network to them. Remove a group that is gone for good with ha.node_part(..., force => true), or set ha.advisory_locks to local.");
    Outcome::Unreachable(error)
}

fn lacks_changes(group: &GroupLink) -> Report {
    let message = format!(
        "could not obtain advisory lock: timed out waiting for the changes of group \"{}\"",
        group.name
    );
    let error = report!(ERRCODE_LOCK_NOT_AVAILABLE, message)
        .detail("The holder of a lock must see what the previous one has committed.");
    match group.describe_silence() {
        Some(silence) => error
            .more_detail(&silence)
            .hint("See last_error in ha.status_subscriptions, and check the network between these groups."),
        // Its stream may be waiting for the writes of a third group.
        None => name_silent_groups(error.hint("See ha.status_subscriptions.")),
    }
}

/// The answers of the groups that have been asked.
#[derive(Default)]
struct Answers<'g> {
    /// The groups that have granted the lock, each with a marker that follows its commits until then.
    markers: Vec<(&'g GroupLink, u64)>,
    has_local: bool,
    failures: Vec<Report>,
    /// A group has failed that is not silent. The previous holder may have been there.
    lacks_live: bool,
}

impl Attempt {
    /// Asks each group once. The local lock is then held for the transaction if it is granted, and otherwise not at all.
    fn take(&mut self, here: i32, groups: &[GroupLink], proxies: &mut Proxies) -> SqlResult<Outcome> {
        (self.listed, self.listed_at) = (subscription_ids(groups), Instant::now());
        // With so many other groups, the session has a part in every majority.
        let needed = groups.len().div_ceil(2);
        let mut answers = Answers::default();
        let outcome = if let Some(outcome) = self.collect(here, groups, proxies, &mut answers)? {
            outcome
        } else if answers.markers.len() < needed || answers.lacks_live {
            unreachable(answers.markers.len() >= needed, &answers.failures)
        } else if !self.catch_up(&answers.markers)? {
            Outcome::Outdated
        } else if groups
            .iter()
            .filter(|group| proxies.has_part(group, self.lock))
            .count()
            >= needed
            && proxies.keep(self.lock, groups.len() / 2)
        {
            return Ok(Outcome::Granted);
        } else {
            let is_lost = |group: &&GroupLink| !proxies.has_part(group, self.lock);
            let lost = answers.markers.iter().map(|(group, _)| *group).filter(is_lost);
            answers
                .failures
                .extend(lost.map(|group| group.unreachable(&"the connection was lost")));
            unreachable(false, &answers.failures)
        };
        if answers.has_local {
            self.lock.unlock();
        }
        Ok(outcome)
    }

    /// Takes the parts of the lock in their order. Returns an outcome if it has to stop early.
    fn collect<'g>(
        &mut self,
        here: i32,
        groups: &'g [GroupLink],
        proxies: &mut Proxies,
        answers: &mut Answers<'g>,
    ) -> SqlResult<Option<Outcome>> {
        let skipped = |group: &GroupLink| group.unreachable(&"it does not answer");
        let lost: Vec<Report> = groups
            .iter()
            .filter(|group| group.is_unreachable())
            .map(skipped)
            .collect();
        // A session of a minority must not be in the way of the others.
        if lost.len() > groups.len() / 2 {
            return Ok(Some(unreachable(false, &lost)));
        }
        // Nor must one that could not apply a marker, because that stream waits for the writes of a third group.
        let waits = |group: &&GroupLink| {
            !group.is_unreachable()
                && group
                    .stream()
                    .is_some_and(|stream| stream.peer.awaits_move.load(Acquire))
        };
        if let Some(group) = groups.iter().find(waits) {
            return Ok(Some(Outcome::Unreachable(lacks_changes(group))));
        }
        let mut order: Vec<Option<&GroupLink>> = groups.iter().map(Some).collect();
        order.insert(groups.iter().filter(|group| group.id < here).count(), None);
        let lock = self.lock;
        for group in order {
            let answer = match group {
                None => self.repeat(|limit, _| Ok(Ok(queue::lock_within(lock, limit)?.then_some(0))))?,
                // It cannot be waited for, or a holder there could never be replaced.
                Some(group) if group.is_unreachable() => Answer::Failed(skipped(group)),
                Some(group) => self.repeat(|limit, in_turn| proxies.acquire(group, lock, limit, in_turn))?,
            };
            match (answer, group) {
                (Answer::Granted(marker), Some(group)) => answers.markers.push((group, marker)),
                (Answer::Granted(_), None) => answers.has_local = true,
                (Answer::Failed(error), _) => {
                    answers.lacks_live |= !group.is_some_and(GroupLink::is_silent);
                    answers.failures.push(error);
                }
                (Answer::Stopped(outcome), _) => return Ok(Some(outcome)),
            }
        }
        Ok(None)
    }

    /// Waits on one group until it grants the lock. `ask` gets the timeout, and whether to stay in the queue. Its inner error
    /// says why the group cannot be reached.
    fn repeat(
        &mut self,
        mut ask: impl FnMut(Duration, bool) -> SqlResult<SqlResult<Option<u64>>>,
    ) -> SqlResult<Answer> {
        loop {
            let left = lock::timeout().map(|limit| limit.saturating_sub(self.started.elapsed()));
            let limit = if self.waits {
                left.unwrap_or(QUEUE_WAIT).min(QUEUE_WAIT)
            } else {
                Duration::ZERO
            };
            // A shared request that others wait for could be in the way of the exclusive one before it.
            match ask(limit, !self.lock.is_shared || !self.deadlocks.has_waiters)? {
                Ok(Some(marker)) => return Ok(Answer::Granted(marker)),
                Ok(None) if !self.waits => return Ok(Answer::Stopped(Outcome::Busy)),
                Ok(None) if limit < QUEUE_WAIT => {
                    return Err(report!(
                        ERRCODE_LOCK_NOT_AVAILABLE,
                        "canceling statement due to lock timeout"
                    ));
                }
                Ok(None) => self.was_busy_at = Some(Instant::now()),
                Err(error) => return Ok(Answer::Failed(error)),
            }
            if self.is_outdated()? {
                queue::leave();
                return Ok(Answer::Stopped(Outcome::Outdated));
            }
            self.deadlocks.run(Awaited::Lock(self.lock))?;
        }
    }

    /// Whether a group has joined or was parted since they were listed.
    fn is_outdated(&mut self) -> SqlResult<bool> {
        if self.listed_at.elapsed() < LIST_LIFETIME {
            return Ok(false);
        }
        self.listed_at = Instant::now();
        Ok(subscription_ids(&other_groups()?) != self.listed)
    }

    /// Waits until this group has what the previous holders have committed. Each released the lock on its own group after
    /// that, so the marker of that group's grant is late enough. A group that has granted is waited for even if it falls
    /// silent. Returns false if the list of groups is outdated.
    fn catch_up(&mut self, markers: &[(&GroupLink, u64)]) -> SqlResult<bool> {
        let lagging = || {
            markers
                .iter()
                .find(|(group, marker)| !position::is_applied(group.subscription_id, *marker))
        };
        let mut is_outdated = false;
        position::wait(group_timeout(), || {
            is_outdated = self.is_outdated()?;
            let is_over = is_outdated || lagging().is_none();
            if !is_over {
                self.deadlocks.run(Awaited::Lock(self.lock))?;
            }
            Ok(is_over)
        })?;
        match lagging() {
            Some((group, _)) if !is_outdated => Err(lacks_changes(group)),
            _ => Ok(!is_outdated),
        }
    }
}

/// Refuses to prepare a transaction whose lock has parts on other groups. They belong to this session.
pub(crate) fn before_prepare() {
    if transaction::with(|state| state.has_advisory_lock) && proxies::are_in_use() {
        report!(
            ERRCODE_FEATURE_NOT_SUPPORTED,
            "cannot PREPARE a transaction that holds an advisory lock of all groups"
        )
        .detail("Other groups release the lock when this session ends.")
        .hint("Use COMMIT, or set ha.advisory_locks to local.")
        .raise();
    }
}
