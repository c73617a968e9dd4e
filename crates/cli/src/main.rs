//! The `pg_ha` command. It sets servers up, and is otherwise a thin client of the SQL API: policy lives in the server.
#![deny(unsafe_code)]

#[macro_use]
mod output;

mod arguments;
mod backup;
mod certificates;
mod compare;
mod connection;
mod debian;
mod directory;
mod error;
mod group;
mod hba;
mod host;
mod interrupt;
mod link;
mod part;
mod password;
mod programs;
mod restore;
mod run;
mod server;
mod session;
mod settings;
mod setup;
mod status;
mod upgrade;

use std::process::ExitCode;

use clap::{CommandFactory, Parser};
use pg_ha_model::Conninfo;

use arguments::{Arguments, ClientCommand, Command, LocalServer};
use error::Result;
use server::Server;
use session::Session;

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    interrupt::install();
    match run(&arguments) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            output::step(&error.to_string());
            ExitCode::FAILURE
        }
    }
}

/// Returns false if the command worked, but found something.
fn run(arguments: &Arguments) -> Result<bool> {
    match &arguments.command {
        Command::Client(command) => {
            let mut targets = command.targets();
            targets.push(&arguments.target);
            return run_client(command, &session::parameters(&targets)?);
        }
        _ if !arguments.target.is_empty() => {
            let message = "this subcommand takes no connection options before its name";
            Arguments::command()
                .error(clap::error::ErrorKind::ArgumentConflict, message)
                .exit()
        }
        Command::Init(options) => setup::init::run(options)?,
        Command::Standby(options) => setup::standby::run(options)?,
        Command::Witness(options) => setup::join::witness(options)?,
        Command::Join(options) => setup::join::join(options)?,
        Command::Restore(options) => restore::run(options)?,
        Command::Run(options) => return run::run(options),
        Command::Start { server, foreground } => match open(server)? {
            server if *foreground => return Err(server.exec()),
            server if server.is_running() => say!("The server is running already."),
            server => server.start()?,
        },
        Command::Stop(server) => match open(server)? {
            server if server.is_running() => server.stop()?,
            _ => say!("The server is not running."),
        },
        Command::Generate { what, directory } => arguments::generate(what, directory.as_ref())?,
    }
    Ok(true)
}

fn open(server: &LocalServer) -> Result<Server> {
    host::refuse_root()?;
    Server::open(&server.data_directory, server.bindir.as_deref())
}

fn run_client(command: &ClientCommand, parameters: &Conninfo) -> Result<bool> {
    let session = || Session::open(parameters);
    match command {
        ClientCommand::Status { options, .. } => status::run(parameters, options)?,
        ClientCommand::Doctor { all, json, .. } => {
            // This must work on a server that is no node yet.
            return status::doctor(
                &session::connect_to_extension(&mut parameters.clone())?,
                *all,
                *json,
            );
        }
        ClientCommand::History { json, .. } => group::history(&session()?, *json)?,
        ClientCommand::Switchover { node, at, .. } => {
            group::switchover(session()?, node.as_deref(), at.as_deref())?
        }
        ClientCommand::Promote { node, force, yes, .. } => {
            group::promote(session()?, node.as_deref(), *force, *yes)?
        }
        ClientCommand::Pause(_) => group::set_paused(&session()?, true)?,
        ClientCommand::Resume(_) => group::set_paused(&session()?, false)?,
        ClientCommand::Restart { node, .. } => group::restart(session()?, node.as_deref())?,
        ClientCommand::Reinit { node, yes, .. } => group::reinit(session()?, node, *yes)?,
        ClientCommand::Part { options, .. } => part::run(session()?, options)?,
        ClientCommand::Allow { networks, .. } => hba::allow_everywhere(&session()?, networks)?,
        ClientCommand::Diff { options, .. } => return compare::diff(session()?, parameters, options),
        ClientCommand::Repair { options, .. } => return compare::repair(session()?, parameters, options),
        ClientCommand::Upgrade { options, .. } => return upgrade::run(&session()?, options),
        ClientCommand::Database { action, .. } => setup::database::run(&session()?, action)?,
        ClientCommand::Tls { action, .. } => link::tls::run(&session()?, action)?,
        ClientCommand::RotatePassword(_) => link::rotate_password::run(&session()?)?,
        ClientCommand::Backup { action, .. } => return backup::run(session, action.as_ref()),
    }
    Ok(true)
}
