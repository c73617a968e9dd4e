//! The project's own tool, reached through the aliases in `.cargo/config.toml`. It builds in seconds, without
//! pgrx or PostgreSQL, because it is what installs them.
#![forbid(unsafe_code)]
// A command-line tool: its output is its purpose.
#![allow(clippy::print_stdout, clippy::print_stderr)]

#[macro_use]
extern crate devkit;

mod arguments;
mod arm64;
mod demo;
mod docs;
mod image;
mod package;
mod verify;

use std::os::unix::process::CommandExt;
use std::process::ExitCode;

use anyhow::{Context, Result};
use arguments::Command;
use devkit::{extension, layout, prerequisites, server};

fn main() -> ExitCode {
    devkit::tool::main(run)
}

fn run(command: Command) -> Result<ExitCode> {
    let status = |succeeded| {
        if succeeded {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        }
    };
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
        Command::BenchPeers { options } => {
            let mut cargo = extension::plain_cargo(&["run", "--locked", "--package", "benchmarks", "--"]);
            return Err(cargo.args(options).exec()).context("could not run cargo");
        }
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
