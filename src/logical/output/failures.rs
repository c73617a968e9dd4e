//! Failures of decoding, for `ha.doctor()`. A walsender cannot write to a table, so they are in the state directory.

use std::time::Duration;

use pgrx::pg_sys::Oid;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::logical::catalog::membership::extension_relation;
use crate::logical::catalog::residency;
use crate::node::events::{self, Severity};
use crate::node::state_dir::{self, Error};
use crate::pg::bgworker::Caught;
use crate::pg::error::Report;
use crate::pg::{self, encoding, relation, systable};

const FILE: &str = "decoding-failures";

/// A failure that recurs is written and logged once in this time, in microseconds.
const INTERVAL: i64 = 60 * 1_000_000;

/// A failure that does not recur is kept for this time, in microseconds.
const LIFETIME: i64 = 24 * 60 * INTERVAL;

/// What has failed. The names are a stored format.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Subject {
    /// One of the table's filters, which were these.
    RowFilter { table: u32, filters: Vec<String> },
    /// A transaction, which the slot cannot pass. `lsn` is how far the WAL had been read.
    Transaction { slot: String, xid: u64, lsn: u64 },
}

/// It has no text of the error, which may quote a row.
#[derive(Serialize, Deserialize)]
pub(crate) struct Failure {
    pub(crate) subject: Subject,
    pub(crate) sqlstate: String,
    /// When it last occurred, in microseconds since 2000.
    at: i64,
}

/// How a failure relates to the recorded ones.
#[derive(PartialEq)]
enum Occurrence {
    First,
    /// It was recorded more than [`INTERVAL`] ago.
    Later,
    Repeated,
}

/// The failures of the last day in this database. A damaged file counts as empty, and is replaced at the next failure.
pub(crate) fn recent() -> Vec<Failure> {
    let content = state_dir::read_sealed(&state_dir::own_directory().join(FILE));
    let mut failures: Vec<Failure> =
        serde_json::from_slice(&content.ok().flatten().unwrap_or_default()).unwrap_or_default();
    failures.retain(|failure| pg::now() - failure.at < LIFETIME);
    failures
}

fn record(subject: Subject, sqlstate: &str) -> Result<Occurrence, Error> {
    let _lock = state_dir::lock("decoding-failures.lock", Duration::from_millis(500))?;
    let mut failures = recent();
    let occurrence = match failures.iter().find(|known| known.subject == subject) {
        Some(known) if pg::now() - known.at < INTERVAL => return Ok(Occurrence::Repeated),
        Some(_) => Occurrence::Later,
        None => Occurrence::First,
    };
    failures.retain(|known| match (&known.subject, &subject) {
        (Subject::Transaction { slot: one, .. }, Subject::Transaction { slot: other, .. }) => one != other,
        (one, other) => one != other,
    });
    failures.push(Failure {
        subject,
        sqlstate: sqlstate.to_owned(),
        at: pg::now(),
    });
    let path = state_dir::ensure_own_directory()?.join(FILE);
    state_dir::write_sealed(&path, json!(failures).to_string().as_bytes())?;
    Ok(occurrence)
}

/// All filters of sets and rules that bear on a table. Works under a historic snapshot too.
pub(crate) fn filters_of(table: Oid) -> Vec<String> {
    let mut filters = Vec::from_iter(residency::by_rule(table).row_filter);
    let members = extension_relation(c"replication_set_tables");
    if let Some((members, index)) = members.zip(extension_relation(c"replication_set_tables_pkey")) {
        for holder in systable::with_ancestors(table) {
            systable::each_with(members, index, holder, |row| {
                filters.extend(
                    row.text(c"row_filter")
                        .map(|text| encoding::decode(text.as_bytes())),
                );
            });
        }
    }
    filters.sort();
    filters
}

/// Reports the errors of one table's filters, which may occur for every row.
#[derive(Default)]
pub(crate) struct FilterReporter {
    due_at: i64,
}

impl FilterReporter {
    /// In a transaction. The error's text goes only to this server's log: a WARNING would reach the subscriber.
    #[cold]
    pub(crate) fn report(&mut self, table: Oid, error: Caught) {
        if pg::now() < self.due_at {
            return;
        }
        self.due_at = pg::now() + INTERVAL;
        let (name, sqlstate) = (relation::label(table), error.sqlstate_text());
        let subject = Subject::RowFilter {
            table: table.to_u32(),
            filters: filters_of(table),
        };
        let occurrence = record(subject, &sqlstate).unwrap_or(Occurrence::First);
        let what = format!("a row of table \"{name}\" was not sent, because its row filter raised an error");
        if occurrence != Occurrence::Repeated {
            Report::from(error).log_as(&format!("pg_ha: {what}"));
        }
        if occurrence == Occurrence::First {
            let details = json!({"table": name, "sqlstate": sqlstate});
            let message = format!("{what} with SQLSTATE {sqlstate}");
            events::record("row_filter_failed", Severity::Warning, &message, details);
        }
    }
}

/// Records that a slot's stream has ended with an error within a transaction. The server logs that error.
pub(super) fn stream_stopped(slot: String, xid: u64, lsn: u64, sqlstate: &str) {
    let message =
        format!("could not decode transaction {xid} for slot \"{slot}\": error with SQLSTATE {sqlstate}");
    let details = json!({"slot": slot, "xid": xid, "sqlstate": sqlstate});
    if record(Subject::Transaction { slot, xid, lsn }, sqlstate).is_ok_and(|it| it == Occurrence::First) {
        events::record("decoding_failed", Severity::Error, &message, details);
    }
}
