//! The waits that both ends of a freeze need: for earlier DDL, for table locks, and for the appliers.

use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use pgrx::PgSqlErrorCode as Code;
use pgrx::pg_sys::Oid;

use crate::guc;
use crate::logical::catalog::ddl_locks;
use crate::pg::error::{Report, SqlResult};
use crate::pg::lock::{self, TableLock};
use crate::pg::{bgworker, latch, origin, server, spi, subxact};
use crate::shmem::{freeze, subscription};

/// The time left for a statement's waits.
pub(super) struct Deadline {
    limit: Duration,
    since: Instant,
    had_progress: bool,
}

impl Deadline {
    /// `ha.ddl_lock_timeout`, or `lock_timeout` if that is shorter.
    pub(super) fn configured() -> Deadline {
        Deadline::after(guc::ddl_lock_timeout().min(lock::timeout().unwrap_or(Duration::MAX)))
    }

    pub(super) fn after(limit: Duration) -> Deadline {
        Deadline {
            limit,
            since: Instant::now(),
            had_progress: false,
        }
    }

    pub(super) fn left(&self) -> Duration {
        self.limit.saturating_sub(self.since.elapsed())
    }

    /// Fails if the time is over. It starts again while there is `progress`.
    pub(super) fn check(&mut self, progress: bool, detail: impl FnOnce() -> String) -> SqlResult<()> {
        // Seen once, it may be a statement that fails again and again.
        if std::mem::replace(&mut self.had_progress, progress) && progress {
            self.since = Instant::now();
        }
        if !self.left().is_zero() {
            return Ok(());
        }
        Err(Report::new(
            Code::ERRCODE_LOCK_NOT_AVAILABLE,
            "canceling statement due to DDL lock timeout",
        )
        .detail(detail())
        .hint("See ha.status_subscriptions on each node. Try again, or raise ha.ddl_lock_timeout."))
    }
}

/// Polls for at most `limit`, often at first. Returns whether `done` became true.
pub(super) fn poll(limit: Duration, mut done: impl FnMut() -> bool) -> bool {
    let start = Instant::now();
    while !done() {
        if start.elapsed() >= limit {
            return false;
        }
        latch::pause((start.elapsed() / 8).clamp(Duration::from_millis(1), Duration::from_millis(20)));
    }
    true
}

/// The time between two looks at what an applier is waiting for.
pub(super) const BLOCKER_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Writes a marker that follows all commits so far in this node's stream.
pub(super) fn write_marker() -> u64 {
    let lsn = origin::log_message(spi::SYNC_MESSAGE, "", false);
    server::flush_wal(lsn);
    lsn
}

pub(super) fn is_applied(subscription_id: i32, marker: u64) -> bool {
    subscription::find(subscription_id).is_some_and(|entry| entry.applied_lsn.load(Acquire) >= marker)
}

/// Fails if this transaction keeps an applier waiting. The server cannot see that it waits for the applier too. `only`:
/// that subscription's applier.
pub(super) fn require_not_blocking(only: Option<i32>) -> SqlResult<()> {
    let appliers = freeze::appliers()
        .filter(|(entry, _)| only.is_none_or(|id| entry.id.load(Acquire) == id))
        .map(|(entry, _)| entry.applier_pid.load(Acquire));
    if ddl_locks::blocked_by(server::process_id(), appliers.collect())?.is_empty() {
        return Ok(());
    }
    Err(Report::new(Code::ERRCODE_T_R_DEADLOCK_DETECTED, "deadlock detected")
        .detail("The statement must wait for changes of other nodes, which wait for locks of this transaction.")
        .hint("Retry the transaction. It helps to run DDL before the transaction changes rows, or in one of its own."))
}

/// Locks all tables, or none. Returns the one that could not be locked within `limit`.
///
/// Only the first lock is waited for long. If another is busy, all are released and that one goes first. So the order
/// becomes that of the application's transactions, and none of them fails in a deadlock.
pub(super) fn lock_tables(tables: &mut [TableLock], limit: Duration) -> SqlResult<Option<TableLock>> {
    // A copy knows its table by name, and its columns as they were when it began.
    let copied: Vec<Oid> = bgworker::with_latest_snapshot(|| {
        spi::read(
            "SELECT to_regclass(format('%I.%I', nspname, relname))::oid FROM ha.subscription_tables \
              WHERE state <> 'ready' AND NOT failed AND subscription_id IS NOT NULL",
            &[],
            |row| Ok(row.maybe(1)?.unwrap_or_default()),
        )
    })?;
    if let Some(busy) = tables.iter().find(|lock| copied.contains(&lock.table)) {
        latch::pause(BLOCKER_CHECK_INTERVAL);
        return Ok(Some(*busy));
    }
    let deadline = Deadline::after(limit);
    let mut timeout = Duration::from_millis(20);
    loop {
        let mut at = 0;
        let outcome = subxact::run(|| {
            for (position, table) in tables.iter().enumerate() {
                at = position;
                table.lock(if position == 0 { deadline.left() } else { timeout });
            }
            SqlResult::Ok(())
        });
        match outcome {
            Ok(done) => return done.map(|()| None),
            Err(caught) if caught.sqlstate != Code::ERRCODE_LOCK_NOT_AVAILABLE => return Err(caught.into()),
            Err(_) => {}
        }
        tables[..=at].rotate_right(1);
        if deadline.left().is_zero() {
            return Ok(tables.first().copied());
        }
        timeout = (timeout * 2).min(Duration::from_millis(500));
    }
}
