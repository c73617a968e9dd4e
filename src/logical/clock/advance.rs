//! Advanced commits: with `ha.clock_skew_action = advance`, a commit that cannot wait for the clock gets the timestamp just
//! after the floor, as with a hybrid logical clock.
//!
//! PostgreSQL takes a given timestamp only under a replication origin, which one process at a time can have set up. So
//! these commits take turns.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use crate::pg::lock::NamedLock;
use crate::pg::{compat, now, origin};
use crate::shmem;

/// Held from the choice of a timestamp to the end of the transaction.
const TURN: NamedLock = NamedLock {
    kind: NamedLock::SERVER_WIDE + 2,
    key: 0,
};

/// The committing transaction needs an advanced timestamp.
static IS_REQUESTED: AtomicBool = AtomicBool::new(false);
/// It has its turn.
static HAS_BEGUN: AtomicBool = AtomicBool::new(false);

/// Whether the session has no origin of its own.
pub(super) fn is_possible() -> bool {
    compat::origin::id() == 0
}

/// Has [`begin`] run after the transaction's last write.
pub(super) fn request() {
    IS_REQUESTED.store(true, Relaxed);
}

/// Raises nothing and cannot panic.
pub(crate) fn is_requested() -> bool {
    IS_REQUESTED.load(Relaxed)
}

/// Whether the end of the transaction must call [`end`]. Raises nothing and cannot panic.
pub(crate) fn is_active() -> bool {
    is_requested() || HAS_BEGUN.load(Relaxed)
}

/// Waits for the turn, and sets the timestamp of the commit.
pub(crate) fn begin() {
    IS_REQUESTED.store(false, Relaxed);
    let Some(area) = shmem::area() else { return };
    TURN.lock(false);
    HAS_BEGUN.store(true, Relaxed);
    area.advancing_since.store(now(), SeqCst);
    let timestamp = super::floor().max(now()).saturating_add(1);
    super::raise(timestamp);
    origin::begin_advanced(timestamp);
}

/// After the commit or abort, and before the locks are released.
pub(crate) fn end() {
    IS_REQUESTED.store(false, Relaxed);
    if HAS_BEGUN.swap(false, Relaxed) {
        origin::end_advanced();
        if let Some(area) = shmem::area() {
            area.advancing_since.store(0, SeqCst);
        }
    }
}

/// Lowers a time that was read before, so that no advanced commit up to it is still in progress.
pub(crate) fn finished_by(time: i64) -> i64 {
    match shmem::area().map_or(0, |area| area.advancing_since.load(SeqCst)) {
        0 => time,
        since => time.min(since),
    }
}
