//! Redaction: who is shown the errors and statements that may quote rows. [`pg_ha_model::redaction`] says what the others
//! see.

use pg_ha_model::redaction;
use pgrx::pg_sys::Oid;

use crate::pg::error::{Report, sqlstate_text};
use crate::pg::{bgworker, permissions, scope};

/// Whether the caller may read all rows anyway, or is a node. In a transaction.
///
/// A worker may not: what it reads goes to HTTP clients, or to the code of a table's owner.
pub(crate) fn shows_data() -> bool {
    !bgworker::is_own() && scope::callers().into_iter().all(reads_all_rows)
}

/// Whether nothing hides a row from this role, or it is a node's. In a transaction.
pub(super) fn reads_all_rows(role: Oid) -> bool {
    permissions::inherits(role, c"ha_replication")
        || permissions::inherits(role, c"pg_read_all_data") && permissions::bypasses_row_security(role)
}

/// An error's text as the caller may see it.
pub(crate) fn error(text: String) -> String {
    if shows_data() {
        text
    } else {
        redaction::error(&text).into_owned()
    }
}

/// The same for a message whose SQLSTATE is stored beside it.
pub(crate) fn message(text: String, sqlstate: &str) -> String {
    if shows_data() {
        text
    } else {
        redaction::message(&text, sqlstate).into_owned()
    }
}

/// The same for the failure of a job of Citus.
pub(crate) fn citus_error(text: String) -> String {
    if shows_data() {
        text
    } else {
        redaction::citus_error(&text).to_owned()
    }
}

/// A statement as the caller may see it.
pub(crate) fn statement(text: String) -> String {
    if shows_data() {
        text
    } else {
        redaction::statement(&text)
    }
}

/// The error of a join as the caller may see it.
pub(crate) fn report(report: Report) -> Report {
    let rest = [("DETAIL", report.detail_text()), ("HINT", report.hint_text())];
    let rest = rest.map(|(label, text)| text.map(|text| format!(" {label}: {text}")).unwrap_or_default());
    let whole = format!("{}{}", report.message(), rest.concat());
    match message(whole.clone(), &sqlstate_text(report.code())) {
        shown if shown == whole => report,
        shown => Report::new(report.code(), shown),
    }
}
