//! What a transaction has read, checked and locked so far. Nothing is done with it at the transaction's end, so it is
//! cleared when the next one uses it.

use super::isolation::Read;
use crate::pg::process_cell::ProcessRefCell;
use crate::pg::session;

pub(super) struct State {
    /// The start time of the transaction that it belongs to.
    began: i64,
    pub(super) reads: Vec<Read>,
    /// It has waited for a read lease before its DDL.
    pub(super) checked_ddl: bool,
    /// It has taken an advisory lock that ends with it.
    pub(super) has_advisory_lock: bool,
}

impl State {
    const fn new(began: i64) -> State {
        State {
            began,
            reads: Vec::new(),
            checked_ddl: false,
            has_advisory_lock: false,
        }
    }
}

static STATE: ProcessRefCell<State> = ProcessRefCell::new(State::new(0));

/// Reads or changes the state. `work` must not call the server.
pub(super) fn with<R>(work: impl FnOnce(&mut State) -> R) -> R {
    let began = session::start_times().0;
    STATE.with_borrow_mut(|state| {
        if state.began != began {
            *state = State::new(began);
        }
        work(state)
    })
}
