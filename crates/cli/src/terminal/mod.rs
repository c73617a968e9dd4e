//! The user's terminal: errors, output, progress, waits and interrupts.

pub(crate) mod error;
pub(crate) mod interrupt;
#[macro_use]
pub(crate) mod output;
pub(crate) mod poll;
pub(crate) mod stall;
