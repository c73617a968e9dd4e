//! `Published`: a decoding session's description of one table.

use super::failures::FilterReporter;
use super::session::Change;
use crate::logical::catalog::row_filter::RowFilter;
use crate::pg::datum::Plain;

/// A table as it is sent: valid until the relation cache says that it changed.
pub(crate) struct Published {
    /// Its number in the stream: the provider's oid.
    pub(crate) id: u32,
    pub(crate) namespace: String,
    pub(crate) name: String,
    /// 'd', 'i', 'f' or 'n', as in pg_class.relreplident.
    pub(crate) replica_identity: u8,
    /// Old rows are complete, not just keys.
    pub(crate) full: bool,
    /// Updates and deletes are sent from its row log, not from the server's records.
    pub(crate) has_row_log: bool,
    pub(crate) columns: Vec<Column>,
    pub(crate) membership: Membership,
    pub(crate) filter: Option<RowFilter>,
    pub(crate) filter_reporter: FilterReporter,
    /// Whether converting even a small value of one of its columns may raise an error.
    pub(crate) may_fail_output: bool,
    /// The oids of its partition ancestors, whose invalidation also invalidates this description.
    pub(crate) above: Vec<u32>,
    /// Identifies this description within the session; 0 if not assigned yet.
    pub(crate) number: u64,
    /// The era in which the description was last sent, see [`super::session::streaming::Streams::era`]; 0 if never.
    pub(crate) announced: u64,
    /// The warning about a missing replica identity was already issued.
    pub(crate) warned: bool,
    /// For a table under whose name partitions are sent: a hash that distinguishes descriptions with the same id.
    pub(crate) shape: Option<u64>,
}

impl Published {
    /// Whether its sets send this kind of change, and the change holds what is needed to find the row again.
    pub(crate) fn lets_through(&self, change: Change, has_old: bool) -> bool {
        match change {
            Change::Insert => self.membership.insert,
            Change::Update => {
                self.membership.update && (self.full || self.columns.iter().any(|column| column.key))
            }
            Change::Delete => self.membership.delete && has_old,
        }
    }

    /// Warns, once per description, that updates and deletes cannot be sent although the table's sets include them.
    pub(crate) fn warn_of_lost_identity(&mut self, change: Change) {
        let wanted = match change {
            Change::Insert => false,
            Change::Update => self.membership.update,
            Change::Delete => self.membership.delete,
        };
        if wanted && !self.warned {
            self.warned = true;
            report!(
                ERRCODE_WARNING,
                "cannot replicate updates and deletes of table \"{}.{}\"",
                self.namespace,
                self.name
            )
            .detail("The table no longer has a primary key or a replica identity.")
            .hint("Add a primary key, or set REPLICA IDENTITY using ALTER TABLE.")
            .warn();
        }
    }

    /// How many columns a key row has.
    pub(crate) fn key_columns(&self) -> usize {
        self.columns.iter().filter(|column| column.key).count()
    }
}

pub(crate) struct Column {
    /// Index in the provider's tuple descriptor, from 0.
    pub(crate) index: usize,
    pub(crate) name: String,
    pub(crate) type_oid: u32,
    /// Schema and name.
    pub(crate) type_name: (String, String),
    pub(crate) typmod: i32,
    pub(crate) key: bool,
    /// It has the rule `delta` here.
    pub(crate) counted: bool,
    pub(crate) varlena: bool,
    pub(crate) form: ColumnForm,
}

/// How a column's values are written.
#[derive(Clone, Copy)]
pub(crate) enum ColumnForm {
    Plain(Plain),
    /// The type's send function.
    Binary(pgrx::pg_sys::Oid),
    /// The type's output function.
    Text(pgrx::pg_sys::Oid),
}

/// Which changes the subscribed replication sets let through; all false for a table in none of them.
#[derive(Default, Clone, Copy)]
pub(crate) struct Membership {
    pub(crate) insert: bool,
    pub(crate) update: bool,
    pub(crate) delete: bool,
    pub(crate) truncate: bool,
}
