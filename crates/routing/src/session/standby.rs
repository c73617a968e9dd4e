//! Reads on a standby: each waits for its role's commits, and a split read may turn out to need the primary.

use super::link::Link;
use crate::wire::SqlError;

/// The errors with which a standby or its guard refuses a statement.
const REFUSALS: [&[u8]; 3] = [b"25006", b"0A000", b"55000"];

#[derive(Default)]
pub(super) struct StandbyRead {
    /// The position that the next statements must see; 0 if the standby has it.
    pub(super) position: u64,
    /// The batch has a wait for it.
    pub(super) has_waited: bool,
    /// A Sync must follow the message that is passing. After an error in the wait, the server skips a simple query.
    pub(super) owes_sync: bool,
    /// The client has an error for the running split read.
    has_failed: bool,
}

impl StandbyRead {
    /// Whether that wait must precede a message.
    pub(super) fn must_wait(&mut self, tag: u8, may_take_snapshot: bool) -> bool {
        let waits = matches!(tag, b'Q' | b'F' | b'P' | b'B') && !self.has_waited && may_take_snapshot;
        // An error may have skipped it, so it counts only for its batch.
        self.has_waited = (waits || self.has_waited) && !matches!(tag, b'Q' | b'F' | b'S');
        waits
    }

    /// Takes the error of a split read. Returns whether that needs the primary.
    pub(super) fn note_error(&mut self, code: &[u8]) -> bool {
        self.has_failed = true;
        REFUSALS.contains(&code)
    }

    /// Called before its ReadyForQuery. True if a function has caught a refusal, so that the rows are wrong.
    pub(super) fn has_hidden_refusal(&mut self, link: &mut Link) -> bool {
        let has_failed = std::mem::take(&mut self.has_failed);
        std::mem::take(&mut link.needs_primary) && !has_failed
    }
}

/// The client sees this only if it has rows already. Otherwise the caller drops it, and turns to the primary.
pub(super) fn needs_primary() -> SqlError {
    SqlError::new("40001", "could not finish the read on a standby")
        .detail("It needs the primary, and some of its rows were sent already.")
        .hint("Run it again. The router will send it to the primary.")
}
