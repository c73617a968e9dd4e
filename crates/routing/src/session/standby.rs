//! Reads on a standby: each waits for its role's commits, and a split read may turn out to need the primary.

use pg_ha_router_api::directive::Directive;

use super::requests::Request;
use super::{Flow, Link, Reply, Session, Undo};
use crate::lexer;
use crate::wire::{self, SqlError};

/// The errors with which a standby or its guard refuses a statement.
const REFUSALS: [&[u8]; 3] = [b"25006", b"0A000", b"55000"];

#[derive(Default)]
pub(super) struct StandbyRead {
    /// The position that the next statements must see; 0 if the standby has it.
    position: u64,
    /// The batch has a wait for it.
    has_waited: bool,
    /// A Sync must follow the message that is passing.
    owes_sync: bool,
    /// The client has an error for the running split read.
    has_failed: bool,
}

impl Session {
    /// Makes the statements that [`Session::requests`] takes next wait for a position, on a backend that it cannot leave.
    pub fn require_position(&mut self, position: u64) {
        (self.standby.position, self.standby.has_waited) = (position, false);
    }

    /// Puts that wait in front of a message that may take a snapshot. Returns whether it has.
    pub(super) fn wait_before(&mut self, request: &Request<'_>, out: &mut Vec<u8>) -> bool {
        if self.standby.position == 0 {
            return false;
        }
        let waits = matches!(request.tag, b'Q' | b'F' | b'P' | b'B')
            && !(self.standby.has_waited || self.flow == Flow::Skipping)
            && !self.text(request, None).is_some_and(lexer::needs_no_snapshot);
        if waits {
            self.direct_within(&Directive::Await(self.standby.position), out);
        }
        // An error may have skipped it, so it counts only for its batch.
        self.standby.has_waited =
            (waits || self.standby.has_waited) && !matches!(request.tag, b'Q' | b'F' | b'S');
        waits
    }

    /// After an error in the wait, the server skips a simple query and expects a Sync.
    pub(super) fn sync_after_request(&mut self) {
        self.standby.owes_sync = true;
        self.expect(Reply::Synced, false, Undo::Nothing);
    }

    pub(super) fn put_owed_sync(&mut self, out: &mut Vec<u8>) {
        if self.standby.owes_sync && self.request.length == 0 {
            self.standby.owes_sync = false;
            wire::put(out, b'S', &[]);
        }
    }

    /// Takes the error of a split read. Returns whether the client gets it as it is.
    pub(super) fn fail_split_read(&mut self, code: &[u8], to_client: &mut Vec<u8>) -> bool {
        self.standby.has_failed = true;
        let is_refusal = REFUSALS.contains(&code);
        if is_refusal {
            self.refuse_split_read(to_client);
        }
        !is_refusal
    }

    /// Called before its ReadyForQuery. If a function has caught a refusal, the rows are wrong.
    pub(super) fn end_split_read(&mut self, link: &mut Link, to_client: &mut Vec<u8>) {
        let has_failed = std::mem::take(&mut self.standby.has_failed);
        if std::mem::take(&mut link.needs_primary) && !has_failed {
            self.refuse_split_read(to_client);
        }
    }

    /// The client sees this only if it has rows already. Otherwise the caller drops it, and turns to the primary.
    fn refuse_split_read(&mut self, to_client: &mut Vec<u8>) {
        self.progress.needs_primary = true;
        SqlError::new("40001", "could not finish the read on a standby")
            .detail("It needs the primary, and some of its rows were sent already.")
            .hint("Run it again. The router will send it to the primary.")
            .put(to_client);
    }
}
