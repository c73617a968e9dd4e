//! The write sets that a session's transaction was admitted to write, and the end of its commit.

use std::cell::RefCell;
use std::sync::atomic::Ordering::{AcqRel, Release};

use pgrx::pg_sys::XactEvent::{Type as Event, XACT_EVENT_ABORT, XACT_EVENT_COMMIT, XACT_EVENT_PREPARE};

use crate::pg::process_cell::ProcessCell;
use crate::pg::{boottime, xact};
use crate::shmem::tokens;

/// The time of the first admission, and [`xact::wal_bytes`] then.
static ADMITTED: ProcessCell<Option<(u64, u64)>> = ProcessCell::new(None);

thread_local! {
    static SLOTS: RefCell<Vec<usize>> = const { RefCell::new(Vec::new()) };
}

pub(super) fn note(slot: usize) {
    if !is_active() {
        ADMITTED.set(Some((boottime::now_ms(), xact::wal_bytes())));
    }
    SLOTS.with_borrow_mut(|slots| {
        if !slots.contains(&slot) {
            slots.push(slot);
        }
    });
}

/// Whether the transaction has run a statement that changes or locks a strict table. Raises nothing.
#[inline]
pub(crate) fn is_active() -> bool {
    ADMITTED.get().is_some()
}

/// A writer's work: when its transaction became a writer, and the WAL that it has written since.
#[derive(Clone, Copy)]
pub(super) struct Work {
    pub(super) since: u64,
    pub(super) wal_bytes: u64,
}

pub(super) fn work() -> Option<Work> {
    ADMITTED.get().map(|(since, before)| Work {
        since,
        wal_bytes: xact::wal_bytes().saturating_sub(before),
    })
}

/// Records a transaction's last write in its tokens' slots. It runs before the transaction releases its locks, and so
/// before the token can move.
pub(crate) fn on_transaction_event(event: Event) {
    if !matches!(event, XACT_EVENT_COMMIT | XACT_EVENT_PREPARE | XACT_EVENT_ABORT) {
        return;
    }
    ADMITTED.set(None);
    for slot in SLOTS.take().into_iter().filter_map(tokens::slot) {
        match event {
            XACT_EVENT_COMMIT if xact::wrote() => {
                _ = slot.last_write.fetch_max(xact::last_commit_end(), AcqRel)
            }
            // Any session may commit it.
            XACT_EVENT_PREPARE => slot.knows_last_write.store(false, Release),
            _ => {}
        }
    }
}
