//! The changes of how nodes connect to each other: TLS, and their password.
//!
//! Each first makes every member accept both the old way and the new, then changes the connection strings, and then
//! ends the old way. So no connection fails, and the same command continues after an interruption.

mod connection_strings;
mod members;
pub(crate) mod rotation;
pub(crate) mod tls;

use std::sync::atomic::Ordering::SeqCst;

use crate::terminal::{interrupt, output};

fn announce(step: &str) {
    interrupt::RESUMABLE.store(true, SeqCst);
    output::step(&format!("- {step}"));
}
