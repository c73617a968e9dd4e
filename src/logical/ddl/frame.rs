//! What is collected about a captured statement, from its start until its entry is logged.

use pgrx::pg_sys::{self, Oid};

use super::observed::Observed;
use crate::logical::catalog::ddl_log::Entry;

/// A captured statement that is running.
#[derive(Default)]
pub(super) struct Frame {
    /// The tables whose replication set is checked after it.
    pub(super) tables: Vec<Oid>,
    /// It runs on all nodes, and the rows of those tables are replicated already.
    pub(super) has_replicated_tables: bool,
    /// Rows that were written before it might not fit afterwards.
    pub(super) needs_freeze: bool,
    /// It is deferred, and runs a query before it takes the DDL lock.
    pub(super) runs_query: bool,
    pub(super) observed: Observed,
    /// The statements that event triggers and functions ran within it. They are logged with it.
    pub(super) nested: Vec<Captured>,
}

/// A statement that has run.
pub(super) struct Captured {
    pub(super) entry: Entry,
    pub(super) rows: Rows,
    /// The tables whose rows may not fit their earlier definition, and the columns that it has added.
    pub(super) changed: Vec<Oid>,
    pub(super) columns: Vec<(Oid, i32)>,
    /// It ran within a statement that had done nothing yet.
    pub(super) is_early: bool,
}

/// What follows a statement's entry.
#[derive(Default)]
pub(super) struct Rows {
    /// The tables whose replication set may change, and whether each needs its first one.
    pub(super) assigned: Vec<(Oid, bool)>,
    /// Tables that are empty on the other nodes, and a materialized view that is.
    pub(super) tables: Vec<Filled>,
    pub(super) view: Option<Filled>,
    /// Statements that send one column of all rows.
    pub(super) updates: Vec<String>,
}

/// A relation whose rows follow an entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Filled {
    pub(super) oid: u32,
    /// Its rows were written into new storage, which logical decoding does not show.
    pub(super) is_rewritten: bool,
}

impl Frame {
    pub(super) fn changed_tables(&self) -> Vec<Oid> {
        let mut changed = self.observed.of_class(pg_sys::RelationRelationId);
        changed.retain(|table| self.needs_freeze || self.observed.relations.contains(table));
        changed
    }

    /// The statement and those that it has run, in the order in which they must be replayed.
    pub(super) fn with_own(self, entry: Entry, rows: Option<Rows>) -> Vec<Captured> {
        let own = rows.map(|rows| Captured {
            entry,
            rows,
            changed: self.changed_tables(),
            columns: self.observed.columns.clone(),
            is_early: false,
        });
        // An event trigger at the start may have prepared what the statement needs.
        let has_begun = self.observed.has_begun;
        let (early, late): (Vec<_>, Vec<_>) = self
            .nested
            .into_iter()
            .partition(|done| done.is_early && has_begun);
        early.into_iter().chain(own).chain(late).collect()
    }
}

impl Filled {
    pub(super) fn new(relation: Oid, is_rewritten: bool) -> Filled {
        Filled {
            oid: relation.to_u32(),
            is_rewritten,
        }
    }
}
