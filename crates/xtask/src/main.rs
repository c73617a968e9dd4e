//! The project's own tool, reached through the aliases in `.cargo/config.toml`. It builds in seconds, without
//! pgrx or PostgreSQL, because it is what installs them.
#![forbid(unsafe_code)]
// A command-line tool: its output is its purpose.
#![allow(clippy::print_stdout, clippy::print_stderr)]

/// Prints a line on standard output. Unlike `println!` it does not panic on a closed pipe.
macro_rules! say {
    ($($words:tt)*) => {{
        use std::io::Write;
        let _ = writeln!(std::io::stdout(), $($words)*);
    }};
}

mod apt;
mod arguments;
mod arm64;
mod bench;
mod console;
mod demo;
mod docs;
mod extension;
mod image;
mod interrupt;
mod layout;
mod other_release;
mod package;
mod prerequisites;
mod process;
mod programs;
mod reaper;
mod server;
mod toolchain;
mod verify;

use std::process::ExitCode;

use anyhow::Result;
use arguments::Command;
use clap::Parser;
use clap::error::ErrorKind;

fn main() -> ExitCode {
    let result = run();
    interrupt::yield_to_handler();
    match result {
        Ok(code) => code,
        Err(error) => {
            eprintln!("{} {error}", console::red("error:"));
            for cause in error.chain().skip(1) {
                eprintln!("  because: {cause}");
            }
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<ExitCode> {
    let status = |succeeded| {
        if succeeded {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        }
    };
    let command = match Command::try_parse() {
        Ok(command) => command,
        Err(error) if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand => {
            say!("{error}");
            return Ok(ExitCode::SUCCESS);
        }
        Err(error) => {
            error.print()?;
            return Ok(status(!error.use_stderr()));
        }
    };
    if let Some(code) = reaper::run_as_child()? {
        return Ok(code);
    }
    interrupt::install_handler()?;
    match command {
        Command::Verify(arguments) => return verify::run(&arguments),
        Command::Pure => return verify::pure_alone(),
        Command::Rules => return verify::rules_alone(),
        Command::Regress(arguments) => return verify::regress_alone(arguments),
        Command::Docs(build) => return docs::generate(&build).map(status),
        Command::Site => say!(
            "Built {}\nIts search needs a web server: python3 -m http.server --bind 127.0.0.1 --directory target/site",
            docs::site::build()?.display()
        ),
        Command::Demo(arguments) => demo::run(&arguments)?,
        Command::BenchPeers(arguments) => bench::run(&arguments)?,
        Command::Stage(build) => {
            let prefix = extension::stage(&build.server.prepare()?, build.profile())?;
            say!("{}", prefix.root.display());
        }
        Command::Build(arguments) => drop(extension::build(&arguments.server.find()?, arguments.profile())?),
        Command::Install(arguments) => extension::install_into_system(&arguments)?,
        Command::Package(arguments) => package::run(&arguments)?,
        Command::Image(arguments) => image::run(&arguments)?,
        Command::OldRelease { version, server } => {
            say!(
                "{}",
                verify::release::files(&server.prepare()?, &version)?.display()
            );
        }
        Command::Prerequisites { pg } => prerequisites::ensure(server::chosen(pg))?,
        Command::Clean => layout::remove_cache()?,
    }
    Ok(ExitCode::SUCCESS)
}
