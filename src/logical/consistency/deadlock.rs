//! Deadlocks that involve a wait for another group, which the server's own detector cannot see.
//!
//! No group knows the whole cycle, so a waiter gives up if it could be a part of one. It can if others wait for it that
//! another group may need: an applier, or a writer of a write set whose token is asked for.

use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use pgrx::PgSqlErrorCode as Code;

use crate::logical::catalog::ddl_locks::ATTEMPT;
use crate::logical::catalog::write_sets::{self, WriteSet};
use crate::pg::advisory::AdvisoryLock;
use crate::pg::error::{Report, SqlResult};
use crate::pg::lock_table::LockTable;
use crate::pg::socket_watch::SocketWatch;
use crate::pg::{boottime, lock, server};
use crate::shmem::tokens::TokenSlot;
use crate::shmem::{freeze, tokens};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Clone, Copy)]
pub(super) enum Awaited<'a> {
    Token(&'a WriteSet),
    Lock(AdvisoryLock),
    Position,
}

/// The checks during one wait. The first comes after `deadlock_timeout`.
pub(super) struct DeadlockCheck {
    due: Instant,
    /// An earlier check has found a reason too. A single one may be a wait that was about to end.
    was_suspected: bool,
    /// At the last check, other processes here waited for this one.
    pub(super) has_waiters: bool,
    /// At the last check, this process had waiters, or a lock that other groups can wait for.
    pub(super) has_locks: bool,
}

pub(super) fn appliers() -> Vec<i32> {
    freeze::appliers()
        .map(|(entry, _)| entry.applier_pid.load(Acquire))
        .filter(|pid| *pid != 0)
        .collect()
}

impl DeadlockCheck {
    pub(super) fn new() -> DeadlockCheck {
        DeadlockCheck {
            due: Instant::now() + lock::deadlock_timeout(),
            was_suspected: false,
            has_waiters: false,
            has_locks: false,
        }
    }

    /// Fails in a deadlock. Returns true if it has found that this group's DDL waits for the session, or is the session's.
    pub(super) fn run(&mut self, awaited: Awaited<'_>) -> SqlResult<bool> {
        if Instant::now() < self.due {
            return Ok(false);
        }
        self.due = Instant::now() + CHECK_INTERVAL;
        let (table, own) = (LockTable::read(), server::process_id());
        let behind = table.behind(vec![own]);
        let is_behind = |pids: Vec<i32>| pids.iter().any(|pid| behind.contains(pid));
        self.has_waiters = behind.len() > 1;
        self.has_locks = self.has_waiters
            || table.holds_advisory_lock(own)
            || write_sets::all().iter().any(|set| set.lock().is_shared_here());
        let is_in_the_way = |set: &&std::rc::Rc<WriteSet>| {
            let may_close_cycle = |slot: &TokenSlot| match awaited {
                // Every cycle of write sets has a wait for an older one, so only those waits give up.
                Awaited::Token(wanted) => wanted.id < set.id,
                // Otherwise the lock's holder does not wait for a session that asks for the token.
                Awaited::Lock(_) => boottime::now_ms() < slot.asked_with_locks_until.load(Acquire),
                Awaited::Position => false,
            };
            tokens::slot(set.slot).is_some_and(|slot| slot.is_requested() && may_close_cycle(slot))
                && is_behind(table.holders(&set.lock().tag()))
        };
        let holds_it = |lock: AdvisoryLock| {
            is_behind(
                table
                    .holders(&lock.tag())
                    .into_iter()
                    .filter(|pid| *pid != own)
                    .collect(),
            )
        };
        let reason = if is_behind(appliers()) {
            "Changes of another group wait for locks of this transaction.".to_owned()
        } else if let Some(set) = write_sets::all().iter().find(is_in_the_way) {
            format!(
                "Another group waits for the token of write set \"{}\", which this transaction keeps here.",
                set.name
            )
        } else if matches!(awaited, Awaited::Lock(lock) if holds_it(lock)) {
            "Its holder waits for locks of this transaction.".to_owned()
        } else {
            return Ok(is_behind(table.holders(&ATTEMPT.tag())));
        };
        if !std::mem::replace(&mut self.was_suspected, true) {
            return Ok(false);
        }
        let awaited = match awaited {
            Awaited::Token(set) => format!("the token of write set \"{}\"", set.name),
            Awaited::Lock(_) => "an advisory lock".to_owned(),
            Awaited::Position => "a commit position".to_owned(),
        };
        Err(deadlock(format!("The statement waits for {awaited}. {reason}")))
    }
}

fn deadlock(detail: String) -> Report {
    report!(ERRCODE_T_R_DEADLOCK_DETECTED, "deadlock detected")
        .detail(detail)
        .hint("Retry the transaction.")
}

/// The true reason for an error that the server raises on a signal of ours. For the log hook.
pub(crate) fn reason_of_signal(code: i32) -> Option<Report> {
    if code == Code::ERRCODE_QUERY_CANCELED as i32 && tokens::get()?.take_victim() {
        return Some(deadlock("The statement waits for DDL of another group, which waits for a lock or a token of this transaction.".to_owned()));
    }
    (code == Code::ERRCODE_ADMIN_SHUTDOWN as i32 && SocketWatch::has_fired()).then(|| {
        report!(
            ERRCODE_ADMIN_SHUTDOWN,
            "terminating connection because an advisory lock was lost"
        )
        .detail(
            "Parts of the lock were held on other groups, whose primaries have changed or cannot be reached.",
        )
        .hint("Connect again, and take the lock again.")
    })
}
