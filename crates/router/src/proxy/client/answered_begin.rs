//! The times of a `BEGIN` that the router has answered itself.

#[derive(Default)]
pub(in crate::proxy) struct AnsweredBegin {
    /// When it is sent by itself. None once it is sent.
    due: Option<u64>,
    /// None once its transaction has ended.
    answered_at: Option<u64>,
}

impl AnsweredBegin {
    pub(super) fn new(now: u64, due: u64) -> AnsweredBegin {
        AnsweredBegin {
            due: Some(due),
            answered_at: Some(now),
        }
    }

    pub(in crate::proxy) fn due(&self) -> Option<u64> {
        self.due
    }

    pub(super) fn answered_at(&self) -> Option<u64> {
        self.answered_at
    }

    pub(super) fn note_sent(&mut self) {
        self.due = None;
    }

    pub(super) fn note_transaction_end(&mut self) {
        self.answered_at = None;
    }
}
