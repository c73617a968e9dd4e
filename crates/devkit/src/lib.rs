//! What xtask and the benchmarks share: finding or fetching a server, building the extension for it, and reporting
//! progress. It builds in seconds, without pgrx or PostgreSQL, because it is what installs them.
#![forbid(unsafe_code)]
// It writes the output of command-line tools.
#![allow(clippy::print_stdout, clippy::print_stderr)]

/// Prints a line on standard output. Unlike `println!` it does not panic on a closed pipe.
#[macro_export]
macro_rules! say {
    ($($words:tt)*) => {{
        use std::io::Write;
        let _ = writeln!(std::io::stdout(), $($words)*);
    }};
}

pub mod apt;
pub mod arguments;
pub mod console;
pub mod extension;
pub mod interrupt;
pub mod layout;
pub mod other_release;
pub mod prerequisites;
pub mod process;
pub mod programs;
mod reaper;
pub mod server;
pub mod tool;
pub mod toolchain;
