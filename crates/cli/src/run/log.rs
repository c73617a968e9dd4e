//! The lines that `pg_ha run` itself writes to the container's log.

use crate::terminal::error::Error;
use crate::terminal::output;

pub(super) fn log(text: &str) {
    output::step(&format!("pg_ha: {text}"));
}

/// An error as the text of a warning.
pub(super) fn describe(error: &Error) -> String {
    let parts = [Some(&error.message), error.detail.as_ref(), error.hint.as_ref()];
    let parts: Vec<&str> = parts.into_iter().flatten().map(String::as_str).collect();
    parts.join("\n    ")
}
