//! Redaction: who is shown the errors and statements that may quote rows. [`pg_ha_model::redaction`] says what the others
//! see.

use pg_ha_model::redaction::{self, Marking};

use crate::pg::error::Report;
use crate::pg::{bgworker, permissions};

/// Whether the caller may read all rows anyway, or is a node. In a transaction.
///
/// A worker may not: what it reads goes to HTTP clients, or to the code of a table's owner.
pub(crate) fn shows_data() -> bool {
    !bgworker::is_own()
        && permissions::callers().into_iter().all(|role| {
            permissions::inherits(role, c"ha_replication")
                || permissions::inherits(role, c"pg_read_all_data")
                    && permissions::bypasses_row_security(role)
        })
}

/// An error's text as the caller may see it.
pub(crate) fn error(text: String, marking: Marking) -> String {
    match shows_data() {
        true => text,
        false => redaction::error(&text, marking).into_owned(),
    }
}

/// The same for a message whose SQLSTATE is stored beside it.
pub(crate) fn message(text: String, sqlstate: &str, marking: Marking) -> String {
    match shows_data() {
        true => text,
        false => redaction::message(&text, sqlstate, marking).into_owned(),
    }
}

/// The same for the failure of a job of Citus.
pub(crate) fn citus_error(text: String) -> String {
    match shows_data() {
        true => text,
        false => redaction::citus_error(&text).to_owned(),
    }
}

/// A statement as the caller may see it.
pub(crate) fn statement(text: String) -> String {
    match shows_data() {
        true => text,
        false => redaction::statement(&text),
    }
}

/// A worker's error as the caller may see it.
pub(crate) fn report(report: Report) -> Report {
    let whole = report.to_string();
    match error(whole.clone(), Marking::Reliable) {
        shown if shown == whole => report,
        shown => Report::new(report.code(), shown),
    }
}
