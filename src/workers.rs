//! The background workers. Each wires what it observes to a pure step and performs what comes out.

use std::fmt::Display;

use crate::pg::bgworker::{self, Caught};

/// Reads the catalogs in a transaction of its own.
pub(crate) fn read<R, E: Display>(work: impl FnOnce() -> Result<R, E>) -> Result<R, String> {
    match bgworker::in_transaction(work) {
        Ok(Ok(result)) => Ok(result),
        Ok(Err(error)) => Err(error.to_string()),
        Err(caught) => Err(Caught::describe(&caught)),
    }
}
