//! The cluster harness of the scenarios (`pg_test`) and of the demo, regression tests and benchmarks (`xtask`).
//!
//! It knows the extension only from outside: SQL, ports and processes.
#![forbid(unsafe_code)]

pub mod account;
pub mod cleanup;
pub mod command;
pub mod group;
pub mod network;
pub mod process;
pub mod server;

use std::time::{Duration, Instant};

/// Polls until `done` is true. Returns false if `timeout` passes first.
fn poll(timeout: Duration, interval: Duration, mut done: impl FnMut() -> bool) -> bool {
    let started = Instant::now();
    while !done() {
        if started.elapsed() > timeout {
            return false;
        }
        std::thread::sleep(interval);
    }
    true
}
