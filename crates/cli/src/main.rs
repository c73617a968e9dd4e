//! The `pg_ha` command. It sets servers up, and is otherwise a thin client of the SQL API: policy lives in the server.
#![deny(unsafe_code)]

#[macro_use]
mod terminal;

mod arguments;
mod cluster;
mod commands;
mod help;
mod host;
mod import;
mod run;
mod setup;
mod up;
mod upgrade;

use std::io::Write;

use clap::CommandFactory;
use pg_ha_model::Conninfo;

use crate::arguments::{Arguments, ClientCommand, Command};
use crate::cluster::session::Session;
use crate::cluster::stopped_member::{Answered, ask_any};
use crate::cluster::{operations, target};
use crate::commands::{
    allow, backup, compare, config, database, doctor, dry_run, events, group, init, join, part, rejoin,
    restore, restore_point, rotate_password, router, server, service, shard, standby, status, tls, uninstall,
    witness,
};
use crate::host::systemd::split;
use crate::setup::options::ServerOptions;
use crate::terminal::error::Result;
use crate::terminal::{interrupt, outcome, output};

fn main() {
    let arguments = help::arguments_or_exit();
    interrupt::install();
    std::sync::LazyLock::force(&cluster::release::OS_USER);
    let result = run(&arguments);
    if let Err(error) = &result {
        output::step(&error.to_string());
    }
    if outcome::is_wanted() {
        // A reader that has left is no failure.
        let _ = writeln!(std::io::stdout(), "{}", outcome::describe(&result));
    }
    // Nothing waits for the threads that ask other members.
    pg_ha_router::exit(if matches!(result, Ok(true)) { 0 } else { 1 })
}

/// Runs the subcommand. Returns false if it worked, but found something.
fn run(arguments: &Arguments) -> Result<bool> {
    match &arguments.command {
        Command::Client(ClientCommand::Shard { action, target })
            if action.target().is_none() && !(target.is_empty() && arguments.target.is_empty()) =>
        {
            refuse_connection_options()
        }
        Command::Client(ClientCommand::Upgrade { options, target })
            if options.data_directory().is_some() && !(target.is_empty() && arguments.target.is_empty()) =>
        {
            refuse("an upgrade in place takes no connection options; it logs in to the server in DIR")
        }
        Command::Client(command) => {
            let mut targets = command.targets();
            targets.push(&arguments.target);
            let parameters = target::parameters(&targets)?;
            if !target::names_role(&parameters) && !command.works_on_files() {
                split::become_default_user()?;
            }
            return run_client(command, &parameters);
        }
        _ if !arguments.target.is_empty() => refuse_connection_options(),
        Command::Up { file, options } => {
            let steps = up::Steps {
                init: init::found,
                standby: standby::follow,
                witness: witness::run,
                service: service::conclude,
                print_differences: config::print_differences,
            };
            return up::run(file.wanted()?, options, &steps);
        }
        Command::Init(options) => make_server(&options.server, || init::run(options))?,
        Command::Standby(options) => make_server(&options.member.server, || standby::run(options))?,
        Command::Witness(options) => make_server(&options.server, || witness::run(options))?,
        Command::Join(options) => make_server(&options.member.server, || {
            join::run(options, upgrade::rehearse_join)
        })?,
        Command::Restore(options) => match options.founder() {
            Some(server) => make_server(&server, || {
                let setup = restore::founding::Setup {
                    init: init::adopt_restored,
                    add_database: database::add_restored,
                };
                restore::founding::run(options, server.clone(), &setup)
            })?,
            None => restore::run(options)?,
        },
        Command::Run(options) => return run::run(options),
        Command::Router(options) => router::run(options)?,
        Command::Start { server, foreground } => server::start(server, *foreground)?,
        Command::Stop(options) => return commands::stop::run(options),
        Command::Service {
            options,
            remove: false,
        } => service::run(options)?,
        Command::Service {
            options,
            remove: true,
        } => service::remove(options)?,
        Command::ServiceHook { hook, options } => service::hook(*hook, options)?,
        Command::Generate { what, directory } => {
            arguments::generate(help::definition(), what, directory.as_ref())?
        }
    }
    Ok(true)
}

/// Runs a set-up command as the server's user. For root, it leaves the server under its unit.
fn make_server(options: &ServerOptions, command: impl FnOnce() -> Result<()>) -> Result<()> {
    options.user.split()?;
    command()?;
    service::conclude(options)
}

/// A file that `config apply` has applied is the present one for `up`, even if the group had replaced it.
fn configure(session: impl Fn() -> Result<Session>, action: &config::ConfigAction) -> Result<bool> {
    let is_done = config::run(&session, action)?;
    if let config::ConfigAction::Apply { file, options, .. } = action
        && !options.dry_run
    {
        up::note_applied(&file.wanted()?, session)?;
    }
    Ok(is_done)
}

fn refuse_connection_options() -> ! {
    refuse("this subcommand takes no connection options before its name")
}

fn refuse(message: &str) -> ! {
    Arguments::command()
        .error(clap::error::ErrorKind::ArgumentConflict, message)
        .exit()
}

/// Runs `pg_ha switchover` or `pg_ha promote`, or the dry run of either.
fn change_primary(session: Session, command: &ClientCommand) -> Result<bool> {
    match command {
        ClientCommand::Switchover {
            node,
            group,
            at,
            yes,
            if_not_primary,
            dry_run: is_dry,
            ..
        } => {
            let (session, node) = (session.into_named_group(group.as_deref())?, node.as_deref());
            if *is_dry {
                return dry_run::switchover(session, node);
            }
            // A standby may be fit by the time of a scheduled one.
            if at.as_deref() != Some("infinity") {
                dry_run::check(&session, node.filter(|_| at.is_none()), *yes)?;
            }
            let change = |session| operations::switchover(session, node, at.as_deref());
            group::make_primary(session, node, *if_not_primary, change)?;
        }
        ClientCommand::Promote {
            node,
            force,
            yes,
            if_not_primary,
            dry_run: is_dry,
            ..
        } => {
            let node = node.as_deref();
            if *is_dry {
                return dry_run::promote(session, node, *force);
            }
            if !force {
                dry_run::check(&session, Some(node.unwrap_or(&session.name)), *yes)?;
            }
            let change = |session| group::promote(session, node, *force, *yes);
            group::make_primary(session, node, *if_not_primary, change)?;
        }
        _ => {}
    }
    Ok(true)
}

fn run_client(command: &ClientCommand, parameters: &Conninfo) -> Result<bool> {
    let session = || Session::open(parameters);
    // For the commands that must not miss a member.
    let whole = || session().map(Session::with_current_members);
    let unsharded = |action, hint| {
        let session = session()?;
        cluster::shard::refuse(&session, action, hint).map(|()| session)
    };
    let no_copies = "Its groups hold different rows. \"pg_ha doctor\" checks the cluster.";
    match command {
        ClientCommand::Status { options, .. } => {
            ask_any(parameters, |at| status::run(at, options))?;
        }
        ClientCommand::Doctor { all, json, .. } => {
            let answer = ask_any(parameters, |at| doctor::run(at, *all, *json))?;
            return Ok(matches!(answer, Answered::AsAsked(true)));
        }
        ClientCommand::Events { options, .. } => {
            let (Answered::AsAsked(is_complete) | Answered::ByAnother(is_complete)) =
                ask_any(parameters, |at| events::run(at, options))?;
            return Ok(is_complete);
        }
        ClientCommand::Clients { json, .. } => return commands::clients::run(parameters, *json),
        ClientCommand::History { json, .. } => group::history(&session()?, *json)?,
        ClientCommand::Switchover { .. } | ClientCommand::Promote { .. } => {
            return change_primary(session()?, command);
        }
        ClientCommand::Pause(_) => group::set_paused(&session()?, true)?,
        ClientCommand::Resume(_) => group::set_paused(&session()?, false)?,
        ClientCommand::Restart {
            node, group, queue, ..
        } => group::restart(session()?, node.as_deref(), group.as_deref(), *queue)?,
        ClientCommand::Reinit { node, yes, queue, .. } => group::reinit(session()?, node, *yes, *queue)?,
        ClientCommand::Rejoin { node, yes, .. } => rejoin::run(session()?, node.as_deref(), *yes)?,
        ClientCommand::Part { options, .. } => part::run(whole()?, options)?,
        ClientCommand::Allow { options, .. } => allow::run(&whole()?, options)?,
        ClientCommand::Config { action, .. } => return configure(session, action),
        ClientCommand::Diff { options, .. } => {
            return compare::diff(unsharded("compare tables", no_copies)?, parameters, options);
        }
        ClientCommand::Repair { options, .. } => {
            return compare::repair(unsharded("repair tables", no_copies)?, parameters, options);
        }
        ClientCommand::Upgrade { options, .. } => {
            if let Some(data) = options.data_directory() {
                return upgrade::in_place::run(data, options);
            }
            let hint = "Set up a new cluster with the new version, distribute its tables, and copy the rows with pg_dump.";
            return upgrade::run(&unsharded("upgrade by replication", hint)?, options);
        }
        ClientCommand::Import { options, .. } => {
            let hint = "Import into one group, and make that the coordinator afterwards.";
            return import::run(unsharded("import databases", hint)?, options);
        }
        ClientCommand::Database { action, .. } => database::run(&session()?, action)?,
        ClientCommand::Tls { action, .. } => tls::run(&whole()?, action)?,
        ClientCommand::RotatePassword(_) => rotate_password::run(&whole()?)?,
        ClientCommand::Uninstall { options, .. } => uninstall::run(parameters, options)?,
        ClientCommand::Shard { action, .. } => match action.server() {
            Some(server) => make_server(server, || shard::run(session, action))?,
            None => shard::run(session, action)?,
        },
        ClientCommand::RestorePoint { name, .. } => restore_point::run(session()?, name.as_deref())?,
        ClientCommand::Backup { action, full, .. } => return backup::run(session, action.as_ref(), *full),
    }
    Ok(true)
}
