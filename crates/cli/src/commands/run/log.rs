//! The lines that `pg_ha run` itself writes to the container's log.

use crate::terminal::output;

pub(super) fn log(text: &str) {
    output::step(&format!("pg_ha: {text}"));
}
