//! The user's terminal: errors, output, progress and interrupts.

pub(crate) mod error;
pub(crate) mod interrupt;
#[macro_use]
pub(crate) mod output;
pub(crate) mod stall;
