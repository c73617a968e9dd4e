//! `pg_ha_router`: the router and the HTTP server of a pg_ha node. The extension starts it, configures it and ends it.
//! It is a separate program so that its clients stay connected while the server restarts.
#![deny(unsafe_code)]
#![allow(
    clippy::print_stderr,
    reason = "the parent process copies standard error to the server log"
)]

mod app;
mod contact;
mod control;
mod drain;
mod guest;
mod host;
mod http;
mod keeper;
mod libpq;
mod listeners;
mod postmaster;
mod proxy;
mod system;
mod tls;
mod watch;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

use postmaster::Postmaster;

const USAGE: &str =
    "pg_ha_router is started by the pg_ha extension. Set ha.router or ha.http in postgresql.conf.";

fn main() -> ExitCode {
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
            ExitCode::SUCCESS
        }
        Some((Some("serve"), directory, postmaster, last_failure)) => {
            let last_failure = last_failure.map(|text| text.to_string_lossy().into_owned());
            match app::run(directory, postmaster, last_failure) {
                Ok(()) => ExitCode::SUCCESS,
                Err(error) => {
                    eprintln!("{error}");
                    ExitCode::FAILURE
                }
            }
        }
        _ => {
            eprintln!("pg_ha_router {}\n{USAGE}", env!("CARGO_PKG_VERSION"));
            ExitCode::from(2)
        }
    }
}
