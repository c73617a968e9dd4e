//! The `main` of a tool: its command line, its cleanup and its errors.

use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;
use clap::error::ErrorKind;

use crate::{console, interrupt, reaper};

/// Parses the command line and calls `run`, under a reaper and with a handler for Ctrl-C.
pub fn main<A: Parser>(run: impl FnOnce(A) -> Result<ExitCode>) -> ExitCode {
    let result = start(run);
    interrupt::yield_to_handler();
    result.unwrap_or_else(|error| {
        eprintln!("{} {error}", console::red("error:"));
        for cause in error.chain().skip(1) {
            eprintln!("  because: {cause}");
        }
        ExitCode::FAILURE
    })
}

fn start<A: Parser>(run: impl FnOnce(A) -> Result<ExitCode>) -> Result<ExitCode> {
    let arguments = match A::try_parse() {
        Ok(arguments) => arguments,
        Err(error) if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            say!("{error}");
            return Ok(ExitCode::SUCCESS);
        }
        Err(error) => {
            error.print()?;
            return Ok(u8::from(error.use_stderr()).into());
        }
    };
    if let Some(code) = reaper::run_as_child()? {
        return Ok(code);
    }
    interrupt::install_handler()?;
    run(arguments)
}
