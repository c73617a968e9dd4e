//! Advisory locks that exclude the sessions of all groups.
//!
//! A session takes the ordinary lock here and on enough other groups for a majority, in the order of the groups' ids. The
//! [`proxies`] hold those other parts, and release them once the local lock is gone.

mod function;
pub(crate) mod proxies;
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
use crate::logical::ddl::privileged;
use crate::node::identity;
use crate::pg::advisory::AdvisoryLock;
use crate::pg::error::{Report, SqlResult};
use crate::pg::{latch, lock, session};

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
    deadlocks: DeadlockCheck,
}

/// The outcome of asking each group once.
enum Outcome {
    /// With the markers that have come with the grants, by group.
    Granted(Vec<(i32, u64)>),
    Busy,
    NoMajority(Report),
}

/// Takes a lock. Without `waits`, returns false if another session has it. None if there is no other group.
pub(crate) fn acquire(lock: AdvisoryLock, for_session: bool, waits: bool) -> SqlResult<Option<bool>> {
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
            deadlocks: DeadlockCheck::new(),
        };
        let mut failing_since = None;
        let markers = loop {
            match attempt.collect(here, &groups, proxies)? {
                Outcome::Granted(markers) => break markers,
                Outcome::Busy => return Ok(Some(false)),
                Outcome::NoMajority(error) if is_over(*failing_since.get_or_insert_with(Instant::now)) => {
                    return Err(error);
                }
                Outcome::NoMajority(_) => latch::pause(RETRY_INTERVAL),
            }
        };
        attempt.catch_up(&groups, markers, proxies)?;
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

impl Attempt {
    /// Takes the lock on a majority, here for the transaction. Otherwise it leaves nothing behind.
    fn collect(&mut self, here: i32, groups: &[Group], proxies: &mut Proxies) -> SqlResult<Outcome> {
        let needed = groups.len().div_ceil(2);
        let has_enough = groups.iter().filter(|group| group.is_up()).count() >= needed;
        let mut order: Vec<Option<&Group>> = groups
            .iter()
            .filter(|group| group.is_up() || !has_enough)
            .map(Some)
            .collect();
        order.insert(
            order.iter().flatten().filter(|group| group.id < here).count(),
            None,
        );
        let (mut markers, mut has_local, mut is_busy, mut failures) = (Vec::new(), false, false, Vec::new());
        let lock = self.lock;
        for group in order {
            match group {
                _ if is_busy => {}
                None => {
                    has_local = self
                        .repeat(|limit| Ok(Ok(lock.lock_within(limit)?.then_some(0))))?
                        .is_ok_and(|granted| granted.is_some());
                    is_busy = !has_local;
                }
                Some(_) if markers.len() == needed => {}
                Some(group) => match self.repeat(|limit| proxies.acquire(group, lock, limit))? {
                    Ok(Some(marker)) => markers.push((group.id, marker)),
                    Ok(None) => is_busy = true,
                    Err(error) => failures.push(error),
                },
            }
        }
        if has_local && markers.len() == needed {
            return Ok(Outcome::Granted(markers));
        }
        if has_local {
            lock.unlock();
        }
        proxies.release_unheld();
        if is_busy {
            return Ok(Outcome::Busy);
        }
        let reasons: Vec<String> = failures
            .iter()
            .map(|error| {
                format!(
                    "{} {}",
                    crate::pg::error::sentence(error.message()),
                    error.detail_text().unwrap_or_default()
                )
            })
            .collect();
        Ok(Outcome::NoMajority(
            Report::new(Code::ERRCODE_LOCK_NOT_AVAILABLE, "could not obtain advisory lock because no majority of groups can be reached")
                .detail(reasons.join(" "))
                .hint("Remove a group that is gone for good with ha.node_part(..., force => true), or set ha.advisory_locks to local."),
        ))
    }

    /// Waits on one group until it grants the lock. The inner error says why the group cannot be reached.
    fn repeat(
        &mut self,
        mut ask: impl FnMut(Duration) -> SqlResult<SqlResult<Option<u64>>>,
    ) -> SqlResult<SqlResult<Option<u64>>> {
        loop {
            let left = lock::timeout().map(|limit| limit.saturating_sub(self.started.elapsed()));
            let limit = if self.waits {
                left.unwrap_or(QUEUE_WAIT).min(QUEUE_WAIT)
            } else {
                Duration::ZERO
            };
            match ask(limit)? {
                Ok(None) if self.waits && limit < QUEUE_WAIT => {
                    return Err(Report::new(
                        Code::ERRCODE_LOCK_NOT_AVAILABLE,
                        "canceling statement due to lock timeout",
                    ));
                }
                Ok(None) if self.waits => self.deadlocks.run(Awaited::Lock(self.lock))?,
                outcome => return Ok(outcome),
            };
        }
    }

    /// Waits until this group has what the previous holder has committed, on whichever group that was.
    fn catch_up(
        &mut self,
        groups: &[Group],
        mut markers: Vec<(i32, u64)>,
        proxies: &mut Proxies,
    ) -> SqlResult<()> {
        // With two groups every holder needs the other one, so the marker of its grant is late enough.
        if groups.len() > 1 {
            markers.clear();
        }
        lock::exempt_from_index_builds();
        let started = Instant::now();
        loop {
            // A group that is gone cannot be waited for, or its leader could never be replaced.
            let live = groups.iter().filter(|group| !group.is_gone());
            let marker_of = |markers: &[(i32, u64)], group: &Group| {
                markers
                    .iter()
                    .find(|(id, _)| *id == group.id)
                    .map(|(_, marker)| *marker)
            };
            let unasked: Vec<&Group> = live
                .clone()
                .filter(|group| marker_of(&markers, group).is_none())
                .collect();
            markers.extend(proxies.markers(&unasked)?);
            let has_applied = |group: &&Group| {
                marker_of(&markers, group)
                    .zip(group.stream())
                    .is_some_and(|(marker, stream)| stream.applied_lsn.load(Acquire) >= marker)
            };
            let Some(lagging) = live.clone().find(|group| !has_applied(group)) else {
                return Ok(());
            };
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
            latch::pause(match marker_of(&markers, lagging) {
                Some(_) => {
                    (started.elapsed() / 16).clamp(Duration::from_millis(1), Duration::from_millis(20))
                }
                None => RETRY_INTERVAL,
            });
        }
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
