//! The router and its HTTP server: beside a server as the program `pg_ha_router`, or [`standalone`] as `pg_ha router`.
#![deny(unsafe_code)]
#![allow(
    clippy::print_stderr,
    reason = "standard error is the log, or the parent process copies it there"
)]

mod app;
mod contact;
mod control;
mod drain;
mod guest;
mod host;
mod http;
mod inheritance;
mod keeper;
mod libpq;
mod listeners;
mod postmaster;
mod proxy;
pub mod standalone;
mod system;
mod tls;
mod watch;

use std::ffi::OsString;
use std::path::Path;

pub use libpq::exit;
use postmaster::Postmaster;

const USAGE: &str = "pg_ha_router is started by the pg_ha extension. Set ha.router or ha.http in postgresql.conf, \
                     or run \"pg_ha router\" on a host without a server.";

/// The program `pg_ha_router`. Returns its exit status.
pub fn run_beside_server() -> u8 {
    let arguments: Vec<OsString> = std::env::args_os().skip(1).collect();
    let parsed = match arguments.as_slice() {
        [mode, directory, pid, rest @ ..] => pid.to_str().and_then(|pid| pid.parse().ok()).map(|pid| {
            (
                mode.to_str(),
                Path::new(directory),
                Postmaster::new(pid),
                rest.first(),
            )
        }),
        _ => None,
    };
    match parsed {
        Some((Some("keeper"), directory, postmaster, _)) => {
            if let Err(error) = keeper::run(directory, &postmaster) {
                eprintln!("{error}");
            }
            0
        }
        Some((Some("serve"), directory, postmaster, last_failure)) => {
            let last_failure = last_failure.map(|text| text.to_string_lossy().into_owned());
            match app::run(directory, postmaster, last_failure) {
                Ok(()) => 0,
                Err(error) => {
                    eprintln!("{error}");
                    1
                }
            }
        }
        _ => {
            eprintln!("pg_ha_router {}\n{USAGE}", env!("CARGO_PKG_VERSION"));
            2
        }
    }
}
