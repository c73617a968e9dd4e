//! The outline of a request: what its statements do to the transaction, if all of them succeed.

use crate::lexer::{Kind, Statement};

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Outline {
    /// Each has one completion.
    pub(super) statements: u32,
    /// The statements that read or write.
    pub(super) queries: u32,
    pub(super) last: Kind,
    pub(super) starts_in_block: bool,
    pub(super) ends_in_block: bool,
    pub(super) has_begin: bool,
    /// It has a statement that commits a block.
    pub(super) has_commit: bool,
    /// Another statement or a chained block follows that.
    pub(super) goes_on_after_commit: bool,
    /// It has a statement that is never sent again.
    pub(super) is_unrepeatable: bool,
    /// It may take effect without a tag.
    pub(super) is_untagged: bool,
    /// It has a statement that may commit by itself.
    commits_early: bool,
    /// It has an implicit transaction, which its end commits.
    commits_at_end: bool,
}

impl Outline {
    /// The outline of a request without a statement.
    pub(super) fn new(is_in_block: bool) -> Outline {
        Outline {
            starts_in_block: is_in_block,
            ends_in_block: is_in_block,
            ..Outline::default()
        }
    }

    #[inline]
    pub(super) fn add(&mut self, statement: Statement) {
        self.statements = self.statements.saturating_add(1);
        self.last = statement.kind;
        self.goes_on_after_commit |= self.has_commit;
        self.is_untagged |= statement.calls_own;
        match statement.kind {
            Kind::Read | Kind::Write => {
                self.queries = self.queries.saturating_add(1);
                self.commits_at_end |= !self.ends_in_block;
            }
            Kind::Session | Kind::Empty | Kind::Close | Kind::CloseAll | Kind::Deallocate => {}
            Kind::DeallocateAll | Kind::Savepoint | Kind::Release => {}
            Kind::RollbackTo | Kind::RollbackAndChain => {}
            Kind::Other | Kind::NonTransactional => {
                self.is_unrepeatable = true;
                self.commits_early |= !self.ends_in_block;
                self.is_untagged |= statement.kind == Kind::NonTransactional;
            }
            // The block takes over what has run before it.
            Kind::Begin | Kind::Start => {
                self.has_begin = true;
                self.ends_in_block = true;
                self.commits_at_end = false;
            }
            Kind::Commit | Kind::PrepareTransaction => {
                self.has_commit = true;
                self.ends_in_block = false;
                self.is_untagged |= statement.kind == Kind::PrepareTransaction;
            }
            Kind::CommitAndChain => {
                self.has_commit = true;
                self.goes_on_after_commit = true;
            }
            Kind::Rollback => {
                self.ends_in_block = false;
                self.commits_at_end = false;
            }
            Kind::Unknown => {
                self.commits_early = true;
                self.is_untagged = true;
            }
        }
    }

    /// Whether it can have committed anything. `is_complete` says that its Sync or Query was sent.
    pub(super) fn may_commit(&self, is_complete: bool) -> bool {
        self.has_commit || self.commits_early || (self.commits_at_end && is_complete)
    }

    /// Whether it has statements, and none of them reads or writes.
    pub(super) fn only_controls(&self) -> bool {
        self.statements > 0 && self.queries == 0 && !(self.is_unrepeatable || self.is_untagged)
    }

    /// Whether it runs no statement.
    pub(super) fn is_harmless(&self) -> bool {
        self.statements == 0 || self.is_only(Kind::Empty)
    }

    /// Whether it is this statement alone.
    pub(super) fn is_only(&self, kind: Kind) -> bool {
        self.statements == 1 && self.last == kind
    }
}

/// The kinds of the statements that one message holds or names. Any beyond the first few is [`Kind::Unknown`].
#[derive(Clone, Copy, Default)]
pub(super) struct Kinds {
    first: [Kind; 16],
    count: u32,
    completed: u32,
}

impl Kinds {
    pub(super) fn push(&mut self, kind: Kind) {
        if let Some(place) = self.first.get_mut(self.count as usize) {
            *place = kind;
        }
        self.count += 1;
    }

    /// Takes the first statement that is not complete.
    pub(super) fn pop(&mut self) -> Option<Kind> {
        let kind = self.first.get(self.completed as usize).copied();
        self.completed += 1;
        (self.completed <= self.count).then_some(kind.unwrap_or_default())
    }
}
