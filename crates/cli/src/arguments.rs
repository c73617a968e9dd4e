//! The command line. The manual page and the shell completions are generated from it.

use std::path::{Path, PathBuf};

use clap::{ArgAction, Parser, Subcommand};

use crate::cluster::target::Target;
use crate::commands::server::LocalServer;
use crate::commands::{
    allow, backup, compare, config, database, events, init, part, restore, router, service, shard, standby,
    status, tls, uninstall,
};
use crate::host::directory::install_file;
use crate::import::options::ImportOptions;
use crate::run::options::RunOptions;
use crate::setup::options::MemberOptions;
use crate::terminal::error::{Context, Result};
use crate::upgrade::UpgradeOptions;

/// Set up and operate PostgreSQL servers with failover and multi-master replication
#[derive(Debug, Parser)]
// As in psql, -h is the host.
#[command(name = "pg_ha", version, disable_help_flag = true)]
pub(crate) struct Arguments {
    #[command(subcommand)]
    pub(crate) command: Command,
    /// Print help
    #[arg(short = '?', long, global = true, action = ArgAction::Help)]
    help: Option<bool>,
    #[command(flatten)]
    pub(crate) target: Target,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Make this host the member that a file describes, and apply the file to its group
    Up {
        /// The group's configuration with its members' hosts, or - for the standard input
        #[arg(value_parser = config::Input::read)]
        file: config::Input,
        #[command(flatten)]
        options: crate::up::UpOptions,
    },
    /// Create the first server of a cluster, or adopt an existing server
    Init(init::InitOptions),
    /// Add a physical standby to a group, or adopt an existing standby
    Standby(standby::StandbyOptions),
    /// Add a small server that votes but has no data
    Witness(MemberOptions),
    /// Add a new writable group to the cluster
    Join(crate::commands::join::JoinOptions),
    /// Restore a backup to a point in time, as a server of its own or as the whole group
    Restore(restore::RestoreOptions),
    /// The entry point of a container: set up an empty volume, and run its server
    Run(Box<RunOptions>),
    /// Start a server on this machine
    Start {
        #[command(flatten)]
        server: LocalServer,
        /// Become the server instead of starting it in the background, for systemd or a container
        #[arg(long)]
        foreground: bool,
    },
    /// Stop a server on this machine; without --planned, a primary's group fails over
    Stop(crate::commands::stop::StopOptions),
    /// As root: have systemd start a server at boot and after a crash, and stop it
    Service {
        #[command(flatten)]
        options: service::ServiceOptions,
        /// Remove pg_ha's drop-ins again; the server keeps running
        #[arg(long, conflicts_with = "turn_timeout")]
        remove: bool,
    },
    /// What the drop-ins of "pg_ha service" call
    #[command(hide = true)]
    ServiceHook {
        hook: service::Hook,
        #[command(flatten)]
        options: service::ServiceOptions,
    },
    /// Run a proxy to the primary on an application's host; it needs no server
    Router(router::RouterOptions),
    #[command(flatten)]
    Client(ClientCommand),
    /// Print the manual page or a completion script
    #[command(hide = true)]
    Generate {
        #[arg(value_parser = ["man", "bash", "zsh", "fish"])]
        what: String,
        /// The directory for the manual pages
        directory: Option<PathBuf>,
    },
}

/// The commands that connect to a running member.
#[derive(Debug, Subcommand)]
pub(crate) enum ClientCommand {
    /// Show whether writes work, the members and the findings
    Status {
        #[command(flatten)]
        options: status::StatusOptions,
        #[command(flatten)]
        target: Target,
    },
    /// Check everything that could break replication or a failover
    Doctor {
        /// Also show the checks that passed
        #[arg(long)]
        all: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Show the events of all members, in one order
    Events {
        #[command(flatten)]
        options: events::EventsOptions,
        #[command(flatten)]
        target: Target,
    },
    /// Show the routers' clients that wait for a backend or hold one
    Clients {
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Show who was the group's primary when, and why
    History {
        /// Print JSON
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Change the primary without losing a commit; unlogged tables are emptied
    Switchover {
        /// The new primary [default: the best standby]
        node: Option<String>,
        /// The group whose best standby takes over [default: the one that is connected to]
        #[arg(long, conflicts_with = "node")]
        group: Option<String>,
        /// Do it at this time instead; "infinity" cancels a scheduled one
        #[arg(long, value_name = "TIME")]
        at: Option<String>,
        /// Do not ask on a terminal before unlogged tables are emptied
        #[arg(short, long)]
        yes: bool,
        /// Succeed without a change if the node is the primary already
        #[arg(long, requires = "node", conflicts_with = "at")]
        if_not_primary: bool,
        /// Print the steps, the pause to expect and the obstacles, but change nothing
        #[arg(long, conflicts_with_all = ["at", "if_not_primary"])]
        dry_run: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Make a standby the primary, whether or not the old one is alive
    Promote {
        /// The new primary [default: the member that is connected to]
        node: Option<String>,
        /// Continue without a majority; this can lose commits
        #[arg(long)]
        force: bool,
        /// Succeed without a change if the node is the primary already
        #[arg(long)]
        if_not_primary: bool,
        /// Print the steps, the loss to expect and the obstacles, but change nothing
        #[arg(long, conflicts_with = "if_not_primary")]
        dry_run: bool,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Turn the group's automatic failover off
    Pause(Target),
    /// Turn the group's automatic failover on again
    Resume(Target),
    /// Restart one member, or all of the group in a safe order, without a failover
    Restart {
        /// The member [default: all; in a sharded cluster, those of all groups]
        node: Option<String>,
        /// Restart only the members of this group
        #[arg(long, conflicts_with = "node")]
        group: Option<String>,
        /// Wait for a restart or reinit that is in progress, instead of failing
        #[arg(long)]
        queue: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Replace a standby's data with a new base backup
    Reinit {
        /// The standby
        node: String,
        /// Wait for a restart or reinit that is in progress, instead of failing
        #[arg(long)]
        queue: bool,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Take back a member that a forced promotion has left behind
    Rejoin {
        /// The member [default: the one that is connected to]
        node: Option<String>,
        /// Do not ask for confirmation
        #[arg(short, long)]
        yes: bool,
        #[command(flatten)]
        target: Target,
    },
    /// Remove a standby or witness, or a primary with its whole group
    Part {
        #[command(flatten)]
        options: part::PartOptions,
        #[command(flatten)]
        target: Target,
    },
    /// Add, list or remove the access rules, which every member has in its pg_hba.conf
    Allow {
        #[command(flatten)]
        options: allow::AllowOptions,
        #[command(flatten)]
        target: Target,
    },
    /// Show or change the group's settings, parameters, backups, members' options and access rules
    Config {
        #[command(subcommand)]
        action: config::ConfigAction,
        #[command(flatten)]
        target: Target,
    },
    /// Compare tables with the other groups while they are in use
    Diff {
        #[command(flatten)]
        options: compare::DiffOptions,
        #[command(flatten)]
        target: Target,
    },
    /// Make tables equal in all groups
    Repair {
        #[command(flatten)]
        options: compare::RepairOptions,
        #[command(flatten)]
        target: Target,
    },
    /// Upgrade a group to a new major version of PostgreSQL, online or in place
    Upgrade {
        #[command(flatten)]
        options: UpgradeOptions,
        #[command(flatten)]
        target: Target,
    },
    /// Move the databases of another server into this group, while they are in use
    Import {
        #[command(flatten)]
        options: ImportOptions,
        #[command(flatten)]
        target: Target,
    },
    /// Replicate further databases, stop replicating one, or list them
    Database {
        #[command(subcommand)]
        action: database::DatabaseAction,
        #[command(flatten)]
        target: Target,
    },
    /// Encrypt the connections between nodes, renew certificates, or show them
    Tls {
        #[command(subcommand)]
        action: tls::TlsAction,
        #[command(flatten)]
        target: Target,
    },
    /// Change the password with which nodes log in to each other, on all members
    RotatePassword(Target),
    /// Remove pg_ha from the only group, and leave a plain primary with its standbys
    Uninstall {
        #[command(flatten)]
        options: uninstall::UninstallOptions,
        #[command(flatten)]
        target: Target,
    },
    /// Add or remove shard groups, or rebalance their shards
    Shard {
        #[command(subcommand)]
        action: shard::ShardAction,
        #[command(flatten)]
        target: Target,
    },
    /// Make a point to which all groups of a sharded cluster can be restored
    RestorePoint {
        /// A name for "pg_ha restore --target-name" [default: only the point's label]
        name: Option<String>,
        #[command(flatten)]
        target: Target,
    },
    /// Take a backup now, or list or verify backups
    Backup {
        #[command(subcommand)]
        action: Option<backup::BackupAction>,
        /// Take a full backup, not one of the changes since the last
        #[arg(long)]
        full: bool,
        #[command(flatten)]
        target: Target,
    },
}

impl ClientCommand {
    /// Whether it takes a data directory. It then leaves root by itself, and keeps a way to systemd.
    pub(crate) fn works_on_files(&self) -> bool {
        match self {
            ClientCommand::Upgrade { options, .. } => options.data_directory().is_some(),
            ClientCommand::Shard { action, .. } => action.server().is_some(),
            _ => false,
        }
    }

    /// The connection options from the innermost position to the outermost, except those before the subcommand.
    pub(crate) fn targets(&self) -> Vec<&Target> {
        use ClientCommand::*;
        match self {
            Backup { action, target, .. } => action
                .iter()
                .map(backup::BackupAction::target)
                .chain([target])
                .collect(),
            Database { action, target } => vec![action.target(), target],
            Config { action, target } => vec![action.target(), target],
            Tls { action, target } => vec![action.target(), target],
            Shard { action, target } => action.target().into_iter().chain([target]).collect(),
            Status { target, .. }
            | RestorePoint { target, .. }
            | Doctor { target, .. }
            | Events { target, .. }
            | Clients { target, .. }
            | History { target, .. }
            | Switchover { target, .. }
            | Promote { target, .. }
            | Pause(target)
            | Resume(target)
            | RotatePassword(target)
            | Restart { target, .. }
            | Reinit { target, .. }
            | Rejoin { target, .. }
            | Part { target, .. }
            | Diff { target, .. }
            | Repair { target, .. }
            | Upgrade { target, .. }
            | Import { target, .. }
            | Uninstall { target, .. }
            | Allow { target, .. } => vec![target],
        }
    }
}

/// Writes the manual pages into a directory, or a completion script to stdout.
pub(crate) fn generate(mut command: clap::Command, what: &str, directory: Option<&PathBuf>) -> Result<()> {
    match what.parse::<clap_complete::Shell>() {
        Ok(shell) => {
            clap_complete::generate(shell, &mut command, "pg_ha", &mut std::io::stdout());
            Ok(())
        }
        Err(_) => {
            let mut command = command.disable_help_subcommand(true);
            command.build();
            write_pages(&command, directory.map_or(Path::new("."), PathBuf::as_path))
        }
    }
}

/// `clap_mangen::generate_to` would write through a link that has a page's name.
fn write_pages(command: &clap::Command, directory: &Path) -> Result<()> {
    for subcommand in command.get_subcommands().filter(|it| !it.is_hide_set()) {
        write_pages(subcommand, directory)?;
    }
    let page = clap_mangen::Man::new(command.clone());
    let mut text = Vec::new();
    page.render(&mut text)
        .context(|| "could not write the manual pages".to_owned())?;
    install_file(&directory.join(page.get_filename()), &text)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_definition_is_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn the_reference_page_has_every_subcommand_and_option() {
        let page = include_str!("../../../docs/reference/command.md");
        for command in Arguments::command()
            .get_subcommands()
            .filter(|command| !command.is_hide_set())
        {
            assert!(
                page.contains(&format!("pg_ha {}", command.get_name())),
                "{}",
                command.get_name()
            );
            let page = match command.get_name() {
                "run" => include_str!("../../../docs/reference/containers.md"),
                "up" => include_str!("../../../docs/guides/up.md"),
                _ => page,
            };
            for option in command.get_arguments().filter_map(clap::Arg::get_long) {
                assert!(page.contains(&format!("--{option}")), "--{option}");
            }
        }
    }
}
