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
mod shard;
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

/// Runs the subcommand. Returns false if it worked, but found something.
fn run(arguments: &Arguments) -> Result<bool> {
    match &arguments.command {
        Command::Client(ClientCommand::Shard { action, target })
            if action.target().is_none() && !(target.is_empty() && arguments.target.is_empty()) =>
        {
            refuse_connection_options()
        }
        Command::Client(command) => {
            let mut targets = command.targets();
            targets.push(&arguments.target);
            return run_client(command, &session::parameters(&targets)?);
        }
        _ if !arguments.target.is_empty() => refuse_connection_options(),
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

fn refuse_connection_options() -> ! {
    let message = "this subcommand takes no connection options before its name";
    Arguments::command()
        .error(clap::error::ErrorKind::ArgumentConflict, message)
        .exit()
}

fn open(server: &LocalServer) -> Result<Server> {
    host::refuse_root()?;
    Server::open(&server.data_directory, server.bindir.as_deref())
}

fn run_client(command: &ClientCommand, parameters: &Conninfo) -> Result<bool> {
    let session = || Session::open(parameters);
    // For the commands that must not miss a member.
    let whole = || session().map(Session::with_current_members);
    let unsharded = |action, hint| {
        let session = session()?;
        shard::refuse(&session, action, hint).map(|()| session)
    };
    let no_copies = "Its groups hold different rows. \"pg_ha doctor\" checks the cluster.";
    match command {
        ClientCommand::Status { options, .. } => status::run(parameters, options)?,
        ClientCommand::Doctor { all, json, .. } => {
            return status::doctor(parameters, *all, *json);
        }
        ClientCommand::History { json, .. } => group::history(&session()?, *json)?,
        ClientCommand::Switchover { node, group, at, .. } => {
            let session = session()?.into_named_group(group.as_deref())?;
            group::switchover(session, node.as_deref(), at.as_deref())?
        }
        ClientCommand::Promote { node, force, yes, .. } => {
            group::promote(session()?, node.as_deref(), *force, *yes)?
        }
        ClientCommand::Pause(_) => group::set_paused(&session()?, true)?,
        ClientCommand::Resume(_) => group::set_paused(&session()?, false)?,
        ClientCommand::Restart { node, group, .. } => {
            group::restart(session()?, node.as_deref(), group.as_deref())?
        }
        ClientCommand::Reinit { node, yes, .. } => group::reinit(session()?, node, *yes)?,
        ClientCommand::Part { options, .. } => part::run(whole()?, options)?,
        ClientCommand::Allow { networks, .. } => hba::allow_everywhere(&whole()?, networks)?,
        ClientCommand::Diff { options, .. } => {
            return compare::diff(unsharded("compare tables", no_copies)?, parameters, options);
        }
        ClientCommand::Repair { options, .. } => {
            return compare::repair(unsharded("repair tables", no_copies)?, parameters, options);
        }
        ClientCommand::Upgrade { options, .. } => {
            let hint = "Set up a new cluster with the new version, distribute its tables, and copy the rows with pg_dump.";
            return upgrade::run(&unsharded("upgrade by replication", hint)?, options);
        }
        ClientCommand::Database { action, .. } => setup::database::run(&session()?, action)?,
        ClientCommand::Tls { action, .. } => link::tls::run(&whole()?, action)?,
        ClientCommand::RotatePassword(_) => link::rotate_password::run(&whole()?)?,
        ClientCommand::Shard { action, .. } => shard::run(session, action)?,
        ClientCommand::RestorePoint { name, .. } => shard::restore_point::run(session()?, name.as_deref())?,
        ClientCommand::Backup { action, .. } => return backup::run(session, action.as_ref()),
    }
    Ok(true)
}
