//! Stream validation: checks that the messages of a session arrive in a valid order.
//!
//! The subscriber passes every message to a [`StreamCheck`] before it acts on it. A violation means that the provider
//! and this server disagree about the protocol, and that continuing could apply wrong rows.

use std::collections::HashMap;

use pg_ha_model::{Lsn, PgTimestamp};
use thiserror::Error;

use super::codec::{Begin, Commit, Hello, Message, OldKind, PROTOCOL, Relation, Tuple};

/// The most relations of one session: an upper bound on memory (some 16 MiB), far above any real database.
pub const MAX_RELATIONS: usize = 1 << 20;

/// A message that is invalid at this point of the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum StreamError {
    /// The first message was not Hello.
    #[error("change stream: the session began with {found} instead of Hello")]
    HelloMissing {
        /// The message received instead.
        found: &'static str,
    },
    /// A second Hello.
    #[error("change stream: duplicate Hello message")]
    HelloRepeated,
    /// A protocol version that this code does not speak.
    #[error("change stream: unsupported protocol version {found}, this server supports {PROTOCOL}")]
    Protocol {
        /// The version in Hello.
        found: u16,
    },
    /// A Begin inside a transaction.
    #[error("change stream: Begin of the transaction at {commit_lsn} inside another transaction")]
    BeginInTransaction {
        /// The commit position of the inner one.
        commit_lsn: Lsn,
    },
    /// A message that needs a transaction around it.
    #[error("change stream: {found} outside a transaction")]
    OutsideTransaction {
        /// The message.
        found: &'static str,
    },
    /// A commit position before one that was already there.
    #[error("change stream: commit LSN {found} precedes the previous commit LSN {previous}")]
    CommitGoesBack {
        /// The position in Begin.
        found: Lsn,
        /// The previous transaction's.
        previous: Lsn,
    },
    /// A commit record that ends before it begins.
    #[error("change stream: commit record at {commit_lsn} has invalid end LSN {end_lsn}")]
    EndBeforeCommit {
        /// Its beginning.
        commit_lsn: Lsn,
        /// Its end.
        end_lsn: Lsn,
    },
    /// A Commit that does not repeat what its Begin said.
    #[error("change stream: the Commit at {found} belongs to another transaction than the Begin at {begun}")]
    CommitDiffers {
        /// The commit position in Commit.
        found: Lsn,
        /// The commit position in Begin.
        begun: Lsn,
    },
    /// A relation id without a Relation message before it.
    #[error("change stream: {message} for relation {relation}, which has not been described")]
    UnknownRelation {
        /// The message.
        message: &'static str,
        /// The relation's id.
        relation: u32,
    },
    /// A message about a transaction in progress among whole transactions.
    #[error("change stream: {found} outside the chunks of transactions in progress")]
    NotStreamed {
        /// The message.
        found: &'static str,
    },
    /// A Prior that is not followed by an insert or update of its relation.
    #[error("change stream: unexpected {found} after a pre-image for relation {relation}")]
    PriorAlone {
        /// The relation of the Prior.
        relation: u32,
        /// The message received instead.
        found: &'static str,
    },
    /// More relations than [`MAX_RELATIONS`].
    #[error("change stream: more than {MAX_RELATIONS} relations in one session")]
    TooManyRelations,
    /// A tuple that does not fit its relation's description.
    #[error("change stream: wrong number of columns for relation {relation}: {found}, expected {wanted}")]
    ColumnCount {
        /// The relation's id.
        relation: u32,
        /// The columns that the tuple has.
        found: u16,
        /// The columns that it should have.
        wanted: u16,
    },
}

/// Checks the messages of one session; a new session needs a new one.
///
/// A streamed transaction is checked at its commit, as if it had been sent whole; see [`crate::apply::spool`].
#[derive(Debug, Clone, Default)]
pub struct StreamCheck {
    hello_received: bool,
    /// The values from Begin that the Commit must repeat.
    transaction: Option<(Lsn, Lsn, PgTimestamp)>,
    last_commit: Lsn,
    relations: HashMap<u32, ColumnCounts>,
    /// The relation of the latest row: most rows are of the same relation as the one before.
    latest: Option<(u32, ColumnCounts)>,
    /// The relation of which an insert or update must follow.
    prior: Option<u32>,
}

#[derive(Debug, Clone, Copy)]
struct ColumnCounts {
    columns: u16,
    key_columns: u16,
}

impl StreamCheck {
    /// At the beginning of a session.
    pub fn new() -> StreamCheck {
        StreamCheck::default()
    }

    /// For one transaction that was stored by an earlier session: no Hello is expected.
    pub fn after_hello() -> StreamCheck {
        StreamCheck {
            hello_received: true,
            ..StreamCheck::default()
        }
    }

    /// Whether a transaction has begun and not yet committed.
    pub fn in_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    /// The commit position of the latest transaction that has begun, or [`Lsn::INVALID`].
    pub fn last_commit(&self) -> Lsn {
        self.last_commit
    }

    /// Checks the next message. After an error the session should be ended.
    pub fn observe(&mut self, message: &Message<'_>) -> Result<(), StreamError> {
        if !self.hello_received {
            return self.check_hello(message);
        }
        if let Some(relation) = self.prior.take() {
            follows(relation, message)?;
        }
        match message {
            Message::Prior(prior) => {
                let counts = self.row("Prior", prior.relation)?;
                if let Some(old) = &prior.old {
                    fits(prior.relation, old, counts.columns)?;
                }
                self.prior = Some(prior.relation);
                Ok(())
            }
            Message::Insert(insert) => {
                let counts = self.row("Insert", insert.relation)?;
                fits(insert.relation, &insert.new, counts.columns)
            }
            Message::Update(update) => {
                let counts = self.row("Update", update.relation)?;
                if let Some((kind, old)) = &update.old {
                    fits(update.relation, old, counts.of(*kind))?;
                }
                fits(update.relation, &update.new, counts.columns)
            }
            Message::Delete(delete) => {
                let counts = self.row("Delete", delete.relation)?;
                let (kind, old) = &delete.old;
                fits(delete.relation, old, counts.of(*kind))
            }
            Message::Begin(begin) => self.begin(begin),
            Message::Commit(commit) => self.commit(commit),
            Message::Relation(relation) => self.describe(relation),
            Message::Truncate(truncate) => {
                truncate
                    .relations
                    .iter()
                    .try_for_each(|id| self.row("Truncate", id).map(drop))?;
                self.inside("Truncate")
            }
            Message::Logical(logical) if logical.transactional => self.inside("transactional Logical"),
            Message::Logical(_) => Ok(()),
            Message::Hello(_) => Err(StreamError::HelloRepeated),
            Message::StreamStart(_)
            | Message::StreamCommit(_)
            | Message::StreamAbort(_)
            | Message::StreamAbortSub(_)
            | Message::Prepare(_)
            | Message::CommitPrepared(_)
            | Message::RollbackPrepared(_) => Err(StreamError::NotStreamed {
                found: message.name(),
            }),
        }
    }

    /// Begins a prepared transaction, which ends with its [`Commit`] or [`Self::abandon_transaction`]. It may arrive
    /// long after transactions that were prepared later, so its position is not checked.
    pub fn begin_prepared(&mut self, begin: &Begin<'_>) -> Result<(), StreamError> {
        match self.transaction {
            Some(_) => Err(StreamError::BeginInTransaction {
                commit_lsn: begin.commit_lsn,
            }),
            None => {
                self.transaction = Some((begin.commit_lsn, begin.end_lsn, begin.commit_ts));
                Ok(())
            }
        }
    }

    /// Abandons the current transaction.
    pub fn abandon_transaction(&mut self) {
        self.prior = None;
        self.transaction = None;
    }

    fn check_hello(&mut self, message: &Message<'_>) -> Result<(), StreamError> {
        match message {
            Message::Hello(Hello { protocol, .. }) if *protocol != PROTOCOL => {
                Err(StreamError::Protocol { found: *protocol })
            }
            Message::Hello(_) => {
                self.hello_received = true;
                Ok(())
            }
            other => Err(StreamError::HelloMissing { found: other.name() }),
        }
    }

    fn inside(&self, found: &'static str) -> Result<(), StreamError> {
        match self.transaction {
            Some(_) => Ok(()),
            None => Err(StreamError::OutsideTransaction { found }),
        }
    }

    fn begin(&mut self, begin: &Begin<'_>) -> Result<(), StreamError> {
        let Begin {
            commit_lsn,
            end_lsn,
            commit_ts,
            ..
        } = *begin;
        if self.transaction.is_some() {
            return Err(StreamError::BeginInTransaction { commit_lsn });
        }
        if commit_lsn < self.last_commit {
            return Err(StreamError::CommitGoesBack {
                found: commit_lsn,
                previous: self.last_commit,
            });
        }
        if end_lsn < commit_lsn {
            return Err(StreamError::EndBeforeCommit { commit_lsn, end_lsn });
        }
        self.last_commit = commit_lsn;
        self.transaction = Some((commit_lsn, end_lsn, commit_ts));
        Ok(())
    }

    fn commit(&mut self, commit: &Commit) -> Result<(), StreamError> {
        match self.transaction.take() {
            None => Err(StreamError::OutsideTransaction { found: "Commit" }),
            Some(begun) if begun != (commit.commit_lsn, commit.end_lsn, commit.commit_ts) => {
                Err(StreamError::CommitDiffers {
                    found: commit.commit_lsn,
                    begun: begun.0,
                })
            }
            Some(_) => Ok(()),
        }
    }

    fn describe(&mut self, relation: &Relation<'_>) -> Result<(), StreamError> {
        if self.relations.len() >= MAX_RELATIONS && !self.relations.contains_key(&relation.id) {
            return Err(StreamError::TooManyRelations);
        }
        let key_columns = relation.columns.iter().filter(|column| column.is_key()).count();
        // Both are at most MAX_COLUMNS: the codec has checked.
        let counts = ColumnCounts {
            columns: relation.columns.len() as u16,
            key_columns: key_columns as u16,
        };
        self.relations.insert(relation.id, counts);
        self.latest = Some((relation.id, counts));
        Ok(())
    }

    fn row(&mut self, message: &'static str, relation: u32) -> Result<ColumnCounts, StreamError> {
        self.inside(message)?;
        match self.latest {
            Some((id, counts)) if id == relation => Ok(counts),
            _ => {
                let known = self.relations.get(&relation).copied();
                let counts = known.ok_or(StreamError::UnknownRelation { message, relation })?;
                self.latest = Some((relation, counts));
                Ok(counts)
            }
        }
    }
}

impl ColumnCounts {
    fn of(self, kind: OldKind) -> u16 {
        match kind {
            OldKind::Key => self.key_columns,
            OldKind::Full => self.columns,
        }
    }
}

/// Whether a message is what a Prior of `relation` announced.
fn follows(relation: u32, message: &Message<'_>) -> Result<(), StreamError> {
    match message {
        Message::Insert(insert) if insert.relation == relation => Ok(()),
        Message::Update(update) if update.relation == relation => Ok(()),
        other => Err(StreamError::PriorAlone {
            relation,
            found: other.name(),
        }),
    }
}

fn fits(relation: u32, tuple: &Tuple<'_>, wanted: u16) -> Result<(), StreamError> {
    match tuple.column_count() {
        found if found == wanted => Ok(()),
        found => Err(StreamError::ColumnCount {
            relation,
            found,
            wanted,
        }),
    }
}
