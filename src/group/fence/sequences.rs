//! The fence for sequences: a client gets a value only once the standbys have the WAL record that covers it.
//!
//! A sequence logs 32 values ahead, in whichever transaction needs the first of them. Other transactions draw the rest
//! without writing WAL, so their commits would wait for nothing, and a new primary could hand out the same values.
//!
//! | a transaction has called `nextval` | it waits |
//! |---|---|
//! | And has written | Only for its own commit record, which comes later |
//! | And has not written | Before it commits |
//! | In a `SELECT` within a block | Also before that statement ends: an id generator keeps the value whatever becomes of the transaction |

use std::sync::atomic::Ordering::{Acquire, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use pg_ha_model::Lsn;
use pgrx::pg_sys::{self, Oid};

use crate::group::fence;
use crate::pg::{held_locks, latch, sequence, server, xact};
use crate::shmem::{self, streams};

const FIRST_PAUSE: Duration = Duration::from_micros(100);
const LONGEST_PAUSE: Duration = Duration::from_millis(16);

/// The open transaction has called `nextval`.
static HAS_DRAWN: AtomicBool = AtomicBool::new(false);
/// The running statement has, and the value may be on its way to the client.
static MAY_RETURN_VALUE: AtomicBool = AtomicBool::new(false);
/// The position up to which this process has seen the WAL confirmed.
static CONFIRMED: AtomicU64 = AtomicU64::new(0);

/// This module's part of the object access hook: a function is about to be used.
#[inline]
pub(crate) fn function_called(function: Oid) {
    if function.to_u32() == pg_sys::F_NEXTVAL && fence::is_active() {
        HAS_DRAWN.store(true, Relaxed);
        MAY_RETURN_VALUE.store(true, Relaxed);
    }
}

/// Whether [`after_select`] has anything to do. Raises nothing.
#[inline]
pub(crate) fn may_return_value() -> bool {
    MAY_RETURN_VALUE.load(Relaxed)
}

/// A query that writes has ended. What it has drawn is in its rows, and shares their fate. Raises nothing.
#[inline]
pub(crate) fn after_write() {
    MAY_RETURN_VALUE.store(false, Relaxed);
}

/// A `SELECT` has produced its rows for the client.
pub(crate) fn after_select() {
    MAY_RETURN_VALUE.store(false, Relaxed);
    if xact::is_in_block() {
        wait_for_standbys();
    }
}

/// Called at every transaction event, before the first check.
pub(super) fn on_transaction_event(event: pg_sys::XactEvent::Type) {
    if !HAS_DRAWN.load(Relaxed) {
        return;
    }
    HAS_DRAWN.store(false, Relaxed);
    MAY_RETURN_VALUE.store(false, Relaxed);
    if event == pg_sys::XactEvent::XACT_EVENT_PRE_COMMIT && !(xact::wrote() && xact::wrote_wal()) {
        wait_for_standbys();
    }
}

/// Waits until the last record of each sequence that the transaction has used meets the group's sync rule. Raises once
/// the fence has lasted. Unlike the wait of a commit, it can be canceled.
fn wait_for_standbys() {
    let Some(area) = shmem::area() else { return };
    let needs_no_standby = area.fence.commits_wait.load(Acquire) == 0 && fence::why_closed().is_none();
    if needs_no_standby || fence::is_exempt() || fence::REPORTS.load(Relaxed) || server::in_recovery() {
        return;
    }
    // No hook sees the argument of `nextval`, but it locks its sequence until the transaction ends.
    let used = held_locks::relations(pg_sys::RowExclusiveLock, |oid| {
        sequence::is_logged(oid) == Some(true)
    });
    let end = used.into_iter().map(sequence::last_record_end).max().unwrap_or(0);
    if end <= CONFIRMED.load(Relaxed) {
        return;
    }
    server::flush_wal(end);
    let mut pause = FIRST_PAUSE;
    loop {
        // In this order: the rule counts only while the fence is open.
        let is_confirmed = shmem::fence::is_open(&area.fence) || streams::is_confirmed(area, Lsn(end));
        match fence::why_closed() {
            None if is_confirmed => return CONFIRMED.store(end, Relaxed),
            Some(reason) if shmem::fence::has_lasted(&area.fence) => {
                fence::fenced_error("draw from a sequence", reason).raise()
            }
            // A standby nearby answers within a latch's shortest timeout.
            _ if pause < Duration::from_millis(1) => std::thread::sleep(pause),
            _ => latch::wait_quietly(pause, pg_sys::WaitEventIPC::WAIT_EVENT_SYNC_REP),
        }
        server::check_for_interrupts();
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}
