//! What a transaction has done with sequences, for the work before its commit.

use pgrx::pg_sys::Oid;
use rustc_hash::{FxBuildHasher, FxHashSet};

use crate::pg::process_cell::ProcessRefCell;

/// It is empty between transactions, except for `left_by_aborts`.
pub(super) struct State {
    pub(super) draws: Draws,
    /// The server's own `setval` was called, which the planner hook cannot prevent in a view or an inlined function.
    pub(super) set_directly: bool,
    /// Sequences whose columns may hold values beyond their position. Their tables cannot be read in the middle of an
    /// ALTER TABLE.
    pub(super) new_series: Vec<Oid>,
    /// The sequences that it has created; see [`super::unshared`].
    pub(super) created: FxHashSet<Oid>,
    pub(super) left_by_aborts: LeftByAborts,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Draws {
    /// An identity column does not call `nextval`, but its row needs a transaction id.
    pub(super) called_nextval: bool,
    /// It has read positions, as `pg_sequences` does, which takes the same locks as a draw.
    pub(super) read_positions: bool,
}

/// An abort does not undo a change of a sequence, so the session's next commit deals with it.
pub(super) struct LeftByAborts {
    /// The relations that may have been drawn from. The application can still use those values.
    pub(super) drawn_from: Vec<Oid>,
    /// As [`State::set_directly`], but no lock tells any longer which sequences were moved.
    pub(super) set_directly: bool,
}

static STATE: ProcessRefCell<State> = ProcessRefCell::new(State {
    draws: Draws {
        called_nextval: false,
        read_positions: false,
    },
    set_directly: false,
    new_series: Vec::new(),
    created: FxHashSet::with_hasher(FxBuildHasher),
    left_by_aborts: LeftByAborts {
        drawn_from: Vec::new(),
        set_directly: false,
    },
});

/// Reads or changes the state. `work` must not call the server.
#[inline(always)]
pub(super) fn with<R>(work: impl FnOnce(&mut State) -> R) -> R {
    STATE.with_borrow_mut(work)
}
