//! The user's terminal: errors, output, reports, progress, waits and interrupts.

pub(crate) mod interrupt;
pub(crate) mod outcome;
#[macro_use]
pub(crate) mod output;
pub(crate) mod poll;
pub(crate) mod report;
pub(crate) mod stall;

pub(crate) use pg_ha_host::error;
