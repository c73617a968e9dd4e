//! Handling of Ctrl-C, SIGTERM and SIGHUP: everything that the run has registered is removed before it exits.

use std::time::Duration;

use anyhow::{Context, Result};
use testkit::cleanup;

pub fn install_handler() -> Result<()> {
    ctrlc::set_handler(|| {
        cleanup::interrupt();
        eprintln!("\ninterrupted: cleaning up");
        cleanup::release_everything(false);
        std::process::exit(130);
    })
    .context("could not install a signal handler")
}

/// Errors after an interruption are only its consequence. Blocks until the handler ends the process.
pub fn yield_to_handler() {
    while cleanup::interrupted() {
        std::thread::sleep(Duration::from_millis(100));
    }
}
