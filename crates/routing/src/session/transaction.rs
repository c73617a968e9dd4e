//! A client's transaction, and the answers of one that no backend has.
//!
//! The router shows a client only what one plain server could have shown it. A block whose server is lost, or whose first
//! request is refused, is *doomed* as a serializable transaction can be: its savepoints work, its statements fail, and so
//! does its commit. Drivers are written for that. They ignore an error that no server raises, as for a `DEALLOCATE`, or roll
//! back by themselves and go on.

use super::queue::Reply;
use crate::lexer::Kind;
use crate::wire::{self, SqlError};

/// Transaction states of ReadyForQuery.
pub(super) const IDLE: u8 = b'I';
pub(super) const IN_BLOCK: u8 = b'T';
pub(super) const FAILED: u8 = b'E';
/// So many errors without a `ROLLBACK TO` end the connection, so that a pool which never ends the block recovers.
const MAX_ERRORS: u8 = 10;

enum Fate {
    Alive,
    /// Outside a block: the next request gets this error, unless no server would fail it.
    Refused(Box<SqlError>),
    /// It cannot commit. Outside a block it is the implicit transaction of a request that has not ended.
    Doomed(Box<SqlError>),
}

pub(super) struct Transaction {
    /// The status of the client's next ReadyForQuery.
    pub(super) status: u8,
    fate: Fate,
    errors: u8,
}

impl Default for Transaction {
    fn default() -> Transaction {
        Transaction {
            status: IDLE,
            fate: Fate::Alive,
            errors: 0,
        }
    }
}

pub(super) fn lost_transaction() -> SqlError {
    SqlError::new("40001", "transaction was rolled back because its server was lost")
        .hint("The transaction might succeed if retried.")
}

/// The error for a commit whose outcome nobody can tell. `reason` is a sentence.
pub fn in_doubt(reason: &str) -> SqlError {
    let detail =
        format!("The transaction may or may not have been committed. It was not sent again. {reason}");
    lost_in_commit(detail.trim_end())
}

pub(super) fn lost_in_commit(detail: &str) -> SqlError {
    let message = "connection to the server was lost while a commit may have been in progress";
    SqlError::new("08007", message).detail(detail)
}

/// The command tag of a statement that a doomed block can run.
pub(super) fn command_tag(kind: Kind) -> Option<&'static [u8]> {
    Some(match kind {
        Kind::Empty => b"",
        Kind::Begin => b"BEGIN\0",
        Kind::Start => b"START TRANSACTION\0",
        Kind::Savepoint => b"SAVEPOINT\0",
        Kind::Release => b"RELEASE\0",
        Kind::Close => b"CLOSE CURSOR\0",
        Kind::CloseAll => b"CLOSE CURSOR ALL\0",
        Kind::Deallocate => b"DEALLOCATE\0",
        Kind::DeallocateAll => b"DEALLOCATE ALL\0",
        Kind::RollbackTo | Kind::Rollback | Kind::RollbackAndChain => b"ROLLBACK\0",
        _ => return None,
    })
}

impl Transaction {
    pub(super) fn is_alive(&self) -> bool {
        matches!(self.fate, Fate::Alive)
    }

    /// Dooms it if it is a block or `has_work`, and otherwise refuses its next request. An earlier error stays.
    pub(super) fn doom(&mut self, error: &SqlError, has_work: bool) {
        if self.is_alive() {
            let is_open = has_work || self.status != IDLE;
            let fate = if is_open { Fate::Doomed } else { Fate::Refused };
            self.fate = fate(Box::new(error.clone()));
        }
    }

    /// Ends a refusal, and gives its error if the request has got that.
    pub(super) fn end_refusal(&mut self) -> Option<Box<SqlError>> {
        let Fate::Refused(error) = &self.fate else {
            return None;
        };
        let error = (self.errors > 0).then(|| error.clone());
        *self = Transaction::default();
        error
    }

    /// Answers a message that holds or names a statement of this kind, without ReadyForQuery. A statement of a text is
    /// [`Reply::Executed`]. Returns whether it has succeeded; an error ends the connection.
    pub(super) fn answer(&mut self, reply: Reply, kind: Kind, out: &mut Vec<u8>) -> Result<bool, SqlError> {
        let is_admitted = match (reply, kind) {
            (Reply::Closed, _) => true,
            (Reply::Synced, _) => self.status != IDLE || !matches!(self.fate, Fate::Doomed(_)),
            _ if self.status == IDLE => {
                kind.begins_block() || matches!(kind, Kind::Rollback | Kind::Deallocate)
            }
            _ if kind.commits_block() => reply != Reply::Executed,
            (_, Kind::RollbackTo | Kind::Rollback | Kind::RollbackAndChain) => true,
            (_, Kind::Empty) if reply != Reply::Bound => true,
            // The Execute gets the error, as on a server. A driver may have left its Bind in front of another request.
            (Reply::Bound, _) if command_tag(kind).is_none() => true,
            _ => self.status == IN_BLOCK && command_tag(kind).is_some(),
        };
        if !is_admitted {
            return self.fail(kind, out).map(|()| false);
        }
        if reply == Reply::Executed {
            self.run(kind, out);
        }
        reply.put_empty(out);
        Ok(true)
    }

    fn run(&mut self, kind: Kind, out: &mut Vec<u8>) {
        match command_tag(kind).unwrap_or_default() {
            b"" => wire::put(out, b'I', &[]),
            tag => wire::put(out, b'C', &[tag]),
        }
        match (kind, &self.fate) {
            (Kind::Rollback | Kind::RollbackAndChain, _) => *self = Transaction::default(),
            (Kind::RollbackTo, _) => self.errors = 0,
            (Kind::Begin | Kind::Start, Fate::Refused(error)) => self.fate = Fate::Doomed(error.clone()),
            _ => {}
        }
        if kind.begins_block() || matches!(kind, Kind::RollbackTo | Kind::RollbackAndChain) {
            self.status = IN_BLOCK;
        }
    }

    /// The error of its statements.
    pub(super) fn error(&self) -> SqlError {
        match &self.fate {
            Fate::Refused(error) | Fate::Doomed(error) => SqlError::clone(error),
            Fate::Alive => lost_transaction(),
        }
    }

    /// A commit that fails ends its block, in status E too. A server would answer it with the tag ROLLBACK there, which
    /// most drivers take for a success.
    fn fail(&mut self, kind: Kind, out: &mut Vec<u8>) -> Result<(), SqlError> {
        let error = self.error();
        self.errors += 1;
        if matches!(self.fate, Fate::Refused(_)) {
            error.put(out);
        } else if self.status == IDLE || kind.commits_block() {
            error.put(out);
            *self = Transaction::default();
        } else if self.errors == MAX_ERRORS {
            return Err(error.hint("The connection ends, because the client does not roll back."));
        } else if command_tag(kind).is_some() {
            let message = "current transaction is aborted, commands ignored until end of transaction block";
            SqlError::new("25P02", message).put(out);
        } else {
            error.put(out);
            self.status = FAILED;
        }
        Ok(())
    }
}
