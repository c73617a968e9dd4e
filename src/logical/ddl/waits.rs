//! The waits that both ends of a freeze need: for earlier DDL, for table locks, and for the appliers.

use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use pg_ha_model::{Backoff, Millis};
pub(super) use pg_ha_replication::ddl::deadline::Wait;
use pg_ha_replication::ddl::deadline::{Budget, Verdict};
use pgrx::PgSqlErrorCode as Code;
use pgrx::pg_sys::Oid;

use crate::guc;
use crate::logical::catalog::{ddl_locks, worker_config};
use crate::logical::group_link;
use crate::pg::error::SqlResult;
use crate::pg::lock::{self, TableLock};
use crate::pg::{bgworker, latch, server, session, spi, subxact};
use crate::shmem::{freeze, subscription};

/// The time left for a statement's waits: a [`Budget`], with the clock and the settings.
pub(crate) struct Deadline {
    budget: Budget,
    began: Instant,
    /// The limit of all waits together.
    statement_timeout: Option<Duration>,
}

/// Progress has no limit. Locks have `lock_timeout`, and `ha.ddl_lock_timeout` if the user has set it. Other waits have both.
fn configured_budget() -> Budget {
    let of_locks = lock::timeout().unwrap_or(Duration::MAX);
    let limit = guc::ddl_lock_timeout().min(of_locks);
    let is_unset = session::is_unset(c"ha.ddl_lock_timeout");
    Budget::by_kind(limit, if is_unset { of_locks } else { limit })
}

impl Deadline {
    fn start(budget: Budget) -> Deadline {
        Deadline {
            budget,
            began: Instant::now(),
            statement_timeout: None,
        }
    }

    pub(super) fn configured() -> Deadline {
        Deadline::start(configured_budget())
    }

    /// For a group that the statement can do without.
    pub(super) fn while_progressing() -> Deadline {
        Deadline::start(configured_budget().for_optional_group())
    }

    /// For a freeze that the statement can do without.
    pub(super) fn for_locks() -> Deadline {
        Deadline::start(configured_budget().for_optional_freeze())
    }

    pub(super) fn after(limit: Duration) -> Deadline {
        Deadline::start(Budget::fixed(limit))
    }

    pub(super) fn with_turn_timeout(self, turn_timeout: Option<Duration>) -> Deadline {
        let budget = self.budget.with_turn_timeout(turn_timeout);
        Deadline { budget, ..self }
    }

    /// For a statement's work that is done at the commit, where the server has stopped `statement_timeout`.
    pub(super) fn with_statement_timeout(self) -> Deadline {
        Deadline {
            statement_timeout: session::statement_timeout(),
            ..self
        }
    }

    pub(super) fn gave_way(&self) -> Option<Wait> {
        self.budget.gave_way()
    }

    pub(super) fn has_no_lock_time(&self) -> bool {
        self.budget.has_no_lock_time()
    }

    pub(super) fn left(&self) -> Duration {
        self.budget.left(self.began.elapsed())
    }

    pub(super) fn left_for_lock(&self) -> Duration {
        self.budget.left_for_lock()
    }

    /// Counts the time since the last call as this kind of wait. Fails if the time is over.
    pub(super) fn check(&mut self, wait: Wait, detail: impl FnOnce() -> String) -> SqlResult<()> {
        if self
            .statement_timeout
            .is_some_and(|limit| self.began.elapsed() >= limit)
        {
            let message = "canceling statement due to statement timeout";
            return Err(report!(ERRCODE_QUERY_CANCELED, message).detail(detail()));
        }
        match self.budget.check(wait, self.began.elapsed()) {
            Verdict::Continue => {}
            Verdict::Notify => report!(ERRCODE_SUCCESSFUL_COMPLETION, "the statement is still waiting")
                .detail(detail())
                .notice(),
            Verdict::Stop => {
                let error = report!(ERRCODE_LOCK_NOT_AVAILABLE, "canceling statement due to DDL lock timeout")
                .detail(detail())
                .hint(match wait {
                    Wait::Lock => "Look for long transactions in pg_stat_activity of that group. Try again, or raise ha.ddl_lock_timeout.",
                    _ => "See ha.status_subscriptions on each node. Try again, or raise ha.ddl_lock_timeout.",
                });
                return Err(match wait {
                    Wait::Stall => group_link::name_silent_groups(error),
                    Wait::Lock | Wait::Progress => error,
                });
            }
        }
        Ok(())
    }
}

/// The kind of a wait for a subscription's changes.
pub(super) fn for_stream(subscription_id: i32) -> SqlResult<Wait> {
    let Some(entry) = subscription::find(subscription_id).filter(|entry| entry.is_flowing()) else {
        return Ok(Wait::Stall);
    };
    let is_blocked = !ddl_locks::blockers(entry.applier_pid.load(Acquire))?.is_empty();
    Ok(if is_blocked { Wait::Stall } else { Wait::Progress })
}

/// The kind of a wait for changes that need all of these subscriptions.
pub(super) fn for_streams(subscription_ids: impl IntoIterator<Item = i32>) -> SqlResult<Wait> {
    let mut wait = Wait::Stall;
    for id in subscription_ids {
        wait = for_stream(id)?;
        if wait == Wait::Stall {
            break;
        }
    }
    Ok(wait)
}

pub(super) fn for_all_streams() -> SqlResult<Wait> {
    for_streams(worker_config::subscriptions(None)?.iter().map(|it| it.id))
}

/// The time between two looks at what an applier is waiting for.
pub(super) const BLOCKER_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Fails if this transaction keeps an applier waiting. The server cannot see that it waits for the applier too. `only`:
/// that subscription's applier.
pub(super) fn require_not_blocking(only: Option<i32>) -> SqlResult<()> {
    let appliers = freeze::appliers()
        .filter(|(entry, _)| only.is_none_or(|id| entry.id.load(Acquire) == id))
        .map(|(entry, _)| entry.applier_pid.load(Acquire));
    if ddl_locks::blocked_by(server::process_id(), appliers.collect())?.is_empty() {
        return Ok(());
    }
    Err(report!(ERRCODE_T_R_DEADLOCK_DETECTED, "deadlock detected")
        .detail("The statement must wait for changes of other nodes, which wait for locks of this transaction.")
        .hint("Retry the transaction. It helps to run DDL before the transaction changes rows, or in one of its own."))
}

/// The first of these tables that is being copied. A copy knows its table by name, and its columns as they were when it began.
pub(super) fn first_copied(tables: &[TableLock]) -> SqlResult<Option<TableLock>> {
    let copied: Vec<Oid> = bgworker::with_latest_snapshot(|| {
        spi::read(
            "SELECT to_regclass(format('%I.%I', nspname, relname))::oid FROM ha.subscription_tables \
              WHERE state <> 'ready' AND NOT failed AND subscription_id IS NOT NULL",
            &[],
            |row| Ok(row.maybe(1)?.unwrap_or_default()),
        )
    })?;
    Ok(tables.iter().find(|lock| copied.contains(&lock.table)).copied())
}

/// Locks all tables, or none. Returns the one that could not be locked within `limit`.
///
/// Only the first lock is waited for long. If another is busy, all are released and that one goes first. So the order
/// becomes that of the application's transactions, and none of them fails in a deadlock.
pub(super) fn lock_tables(tables: &mut [TableLock], limit: Duration) -> SqlResult<Option<TableLock>> {
    if let Some(busy) = first_copied(tables)? {
        latch::pause(BLOCKER_CHECK_INTERVAL);
        return Ok(Some(busy));
    }
    let deadline = Deadline::after(limit);
    let mut timeouts = Backoff::new(Millis(20), Millis(500));
    loop {
        let timeout = Duration::from_millis(timeouts.next().0);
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
    }
}
