//! The fence for notifications. A transaction that only notifies has no transaction id at the first check, and would pass it.
//!
//! Such a transaction shares a lock from before that check until it ends. Whoever gets the lock alone after the fence has
//! closed therefore knows that the queue has the last notification.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use crate::group::fence;
use crate::pg::lock::NamedLock;
use crate::pg::{notify, server};

const COMMITTING: NamedLock = NamedLock {
    kind: NamedLock::SERVER_WIDE + 1,
    key: 0,
};

static MAY_NOTIFY: AtomicBool = AtomicBool::new(false);

/// The open transaction raises a notification. A standby rejects that by itself.
pub(crate) fn note() {
    if fence::is_active() && !server::in_recovery() {
        MAY_NOTIFY.store(true, Relaxed);
    }
}

/// Whether the transaction that is ending may notify. Call it once for each.
pub(super) fn take_may_notify() -> bool {
    MAY_NOTIFY.swap(false, Relaxed)
}

/// Called before the first check of a transaction that may notify.
pub(super) fn before_commit() {
    COMMITTING.share(false);
}

/// Whether every transaction that notifies and has passed the fence has ended. Call it in a transaction, once the fence has
/// closed. Of C code that notifies by itself, only a transaction that has queued its notifications is seen.
pub(crate) fn have_ended() -> bool {
    COMMITTING.try_lock() && notify::try_lock_queue()
}
