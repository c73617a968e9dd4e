//! Lag control, `ha.max_lag`: delays the acknowledgement of commits while a subscriber is too far behind. The policy
//! is [`pg_ha_replication::apply::lag`].
//!
//! The delay comes after the transaction has released its locks, so it holds up no other session and no applier.

use std::cell::Cell;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use pg_ha_model::Lsn;
use pgrx::pg_sys::XactEvent::{Type as Event, XACT_EVENT_ABORT, XACT_EVENT_PRE_COMMIT};

use crate::guc;
use crate::pg::{bgworker, compat, latch, server, xact};
use crate::shmem::lag;

/// The time between two looks at the subscribers, for each session.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The wait event of the committing transaction's delay; 0 if it gets none.
static WAIT_EVENT: AtomicU32 = AtomicU32::new(0);

thread_local! {
    /// The last look, and its result.
    static LIMIT: Cell<Option<(Instant, Option<Lsn>)>> = const { Cell::new(None) };
}

/// Whether [`on_transaction_event`] has anything to do. Raises nothing.
#[inline]
pub(crate) fn awaits(event: Event) -> bool {
    match event {
        XACT_EVENT_PRE_COMMIT => guc::max_lag().is_some() && xact::wrote() && xact::wrote_wal(),
        XACT_EVENT_ABORT => is_due(),
        _ => false,
    }
}

pub(crate) fn on_transaction_event(event: Event) {
    let is_delayed = event == XACT_EVENT_PRE_COMMIT && server::runs_user_work() && !bgworker::is_own();
    let wait_event = is_delayed.then(|| compat::activity::wait_event(c"PgHaLagControl"));
    WAIT_EVENT.store(wait_event.unwrap_or(0), Relaxed);
}

/// Whether [`delay`] has anything to do. Raises nothing.
#[inline]
pub(crate) fn is_due() -> bool {
    WAIT_EVENT.load(Relaxed) != 0
}

/// Called when a commit that [`is_due`] has released its locks. A cancel request only ends the delay. Must not raise.
pub(crate) fn delay() {
    let (wait_event, commit) = (WAIT_EVENT.swap(0, Relaxed), Lsn(xact::last_commit_end()));
    let deadline = Instant::now() + guc::max_commit_delay();
    while limit(commit).is_some_and(|limit| commit > limit)
        && !server::interrupt_requested()
        && let Some(left) = deadline.checked_duration_since(Instant::now())
    {
        if !latch::wait_after_commit(left.clamp(Duration::from_millis(1), POLL_INTERVAL), wait_event) {
            break;
        }
    }
}

fn limit(commit: Lsn) -> Option<Lsn> {
    if LIMIT.get().is_none_or(|(at, _)| at.elapsed() >= POLL_INTERVAL) {
        LIMIT.set(Some((Instant::now(), lag::commit_limit(commit, guc::max_lag()?))));
    }
    LIMIT.get()?.1
}
