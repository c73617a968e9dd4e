//! `pg_ha restore`: finds the installation that fits the backup, and becomes its `pg_ha_backup restore`.

pub(crate) mod founding;
mod group;

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use pg_ha_backup_policy::config::Driver;
use pg_ha_backup_policy::group_restore::Choice;

use crate::host::debian::DebianCluster;
use crate::host::programs::{self, Programs, Watchdog};
use crate::host::server::Server;
use crate::host::systemd::split::UserOption;
use crate::host::{backup_program, directory};
use crate::setup::options::{ServerOptions, parse_host, parse_node_name};
use crate::terminal::error::{Error, Result};
use crate::terminal::outcome;

#[derive(Debug, clap::Args)]
pub(crate) struct RestoreOptions {
    /// New data directory, which must be empty or not exist; with --group, that of this host's member
    #[arg(short = 'D', long = "pgdata", value_name = "DIR")]
    data_directory: PathBuf,
    /// The location that was given to ha.backup_configure() or --backup-to [default with --group: the group's]
    #[arg(long, value_name = "LOCATION", required_unless_present = "whole_group")]
    from: Option<String>,
    /// Take the whole group back in time; its members and settings stay
    #[arg(long = "group", conflicts_with_all = ["this_group_only", "this_location_only", "if_not_exists"])]
    whole_group: bool,
    /// With --group, if every member is lost: the name of the new first member, for which DIR must be empty
    #[arg(long, requires_all = ["whole_group", "from"], conflicts_with_all = ["cancel", "force"], value_parser = parse_node_name)]
    name: Option<String>,
    /// With --name: the name or address by which members and clients reach it [default: 127.0.0.1]
    #[arg(long, requires = "name", value_parser = parse_host)]
    host: Option<String>,
    /// With --group: restore a copy, show what would be lost, and change nothing
    #[arg(long, requires = "whole_group")]
    dry_run: bool,
    /// With --group: end the restore that is under way, on whichever member
    #[arg(long, requires = "whole_group", conflicts_with_all = ["dry_run", "force"])]
    cancel: bool,
    /// With --group: give up the commits that are not archived, so that no second restore can bring them back
    #[arg(long, requires = "whole_group")]
    force: bool,
    /// With --group: do not ask for confirmation
    #[arg(short, long, requires = "whole_group")]
    yes: bool,
    /// Stop after the last commit up to this time, for example "2026-03-01 14:05:00+01" [default: the archive's end]
    #[arg(long, group = "recovery_target", value_name = "TIME")]
    target_time: Option<String>,
    /// Stop after the record at this WAL position
    #[arg(long, group = "recovery_target", value_name = "LSN")]
    target_lsn: Option<String>,
    /// Stop at this restore point of pg_create_restore_point() or "pg_ha restore-point"
    #[arg(long, group = "recovery_target", value_name = "NAME")]
    target_name: Option<String>,
    /// For sharded data: stop at any target, not at a restore point; the copy cannot be attached to other groups
    #[arg(long)]
    this_group_only: bool,
    /// Restore from this very location, although the group has gone on in another after an upgrade in place
    #[arg(long)]
    this_location_only: bool,
    /// Timeline to follow [default: the newest]
    #[arg(long, value_name = "NUMBER")]
    target_timeline: Option<String>,
    /// Label of the backup to start from [default: the last one before the target]
    #[arg(long, value_name = "LABEL")]
    backup: Option<String>,
    /// Driver of the location [default: recognized from the location]
    #[arg(long, value_parser = backup_program::DRIVERS)]
    driver: Option<String>,
    /// Repository of pgBackRest to restore from [default: the one that suits the target]
    #[arg(long, value_name = "NUMBER")]
    repo: Option<String>,
    /// File with the secret keys of an encrypted location [default with --group: the group's]
    #[arg(long, value_name = "FILE", value_parser = backup_program::parse_key_file)]
    key_file: Option<String>,
    /// Port of the new server [default: that of the backup, or the next free one]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    port: Option<u16>,
    /// Succeed without a change if the directory holds a server already
    #[arg(long)]
    if_not_exists: bool,
    /// Directory of PostgreSQL's programs [default: the first installation that has pg_ha]
    #[arg(long, value_name = "DIR")]
    bindir: Option<PathBuf>,
    #[command(flatten)]
    user: UserOption,
}

impl RestoreOptions {
    /// The options of the first member, if the restore is to found a group.
    pub(crate) fn founder(&self) -> Option<ServerOptions> {
        Some(ServerOptions {
            data_directory: self.data_directory.clone(),
            name: self.name.clone()?,
            host: self.host.clone(),
            port: self.port,
            region: None,
            allow: Vec::new(),
            settings: Vec::new(),
            bindir: self.bindir.clone(),
            user: self.user.clone(),
            dry_run: self.dry_run,
            parameters: Vec::new(),
        })
    }
}

/// Whether the directory is a data directory, and not one that a restore has left before its first start. That has a copy
/// of its control file, and the next restore replaces it.
fn holds_server(path: &Path) -> bool {
    let read = |name| std::fs::read(path.join(name)).ok();
    let is_unstarted = read("pg_ha_unstarted").is_some_and(|copy| Some(copy) == read("global/pg_control"))
        && read("postmaster.pid").is_none();
    read("PG_VERSION").is_some() && !is_unstarted
}

/// The location that the restore is going to choose, whose version decides on the programs.
fn locate(options: &RestoreOptions, from: &str) -> Result<String> {
    let is_fixed =
        options.this_location_only || options.target_lsn.is_some() || options.target_name.is_some();
    if is_fixed || backup_program::later_locations(from).is_empty() {
        return Ok(from.to_owned());
    }
    let mut command = backup_program::of(&Programs::find(options.bindir.as_deref(), None)?);
    command.args(["locate", &format!("--from={from}")]);
    command.args(
        options
            .target_time
            .iter()
            .map(|time| format!("--target-time={time}")),
    );
    command.args(options.key_file.iter().map(|path| format!("--key-file={path}")));
    command.args(options.backup.iter().map(|label| format!("--backup={label}")));
    let answer = command.stderr(Stdio::inherit()).output();
    let answer = answer.map_err(|error| backup_program::could_not_run(&command, &error))?;
    if !answer.status.success() {
        return Err(
            Error::new("could not choose among the locations before and after the upgrade")
                .hint("Name one with --from, and add --this-location-only."),
        );
    }
    Ok(String::from_utf8_lossy(&answer.stdout).into_owned())
}

fn restore_group(options: &RestoreOptions) -> Result<()> {
    if !holds_server(&options.data_directory) {
        return Err(Error::new(format!(
            "\"{}\" holds no member",
            options.data_directory.display()
        ))
        .hint(
            "Name the data directory of this host's member. If every member is lost, add --from and --name.",
        ));
    }
    if options.port.is_some() {
        return Err(Error::new("a member keeps its port").hint("Leave --port out."));
    }
    let server = Server::open(&options.data_directory, options.bindir.as_deref())?;
    if options.cancel {
        return group::cancel(server);
    }
    let request = group::Request {
        choice: Choice {
            from: options.from.clone(),
            driver: options.driver.as_deref().and_then(Driver::parse),
            repo: options.repo.clone(),
            key_file: options.key_file.clone(),
            backup: options.backup.clone(),
            target_time: options.target_time.clone(),
            target_lsn: options.target_lsn.clone(),
            target_name: options.target_name.clone(),
            target_timeline: options.target_timeline.clone(),
        },
        is_dry_run: options.dry_run,
        is_confirmed: options.yes,
        is_forced: options.force,
    };
    group::run(server, request)
}

/// Becomes `pg_ha_backup restore`, unless there is more to do afterwards.
pub(crate) fn run(options: &RestoreOptions) -> Result<()> {
    options.user.drop_root()?;
    if options.whole_group {
        return restore_group(options);
    }
    let path = directory::absolute(&options.data_directory)?;
    if options.if_not_exists && holds_server(&path) {
        crate::terminal::output::unchanged(&format!("\"{}\" holds a server already.", path.display()));
        return Ok(());
    }
    let mut command = restore_command(options, &path)?;
    if outcome::is_wanted() {
        return await_restore(&mut command);
    }
    let error = command.exec();
    Err(backup_program::could_not_run(&command, &error))
}

/// Runs `pg_ha_backup restore` as a child, which says itself what has gone wrong.
fn await_restore(command: &mut Command) -> Result<()> {
    command.stdout(std::io::stderr()).stderr(Stdio::inherit());
    let _watchdog = Watchdog::over(command)?;
    let status = command.status();
    let status = status.map_err(|error| backup_program::could_not_run(command, &error))?;
    if status.success() {
        return Ok(());
    }
    Err(Error::new("the restore has failed"))
}

/// `pg_ha_backup restore`, of the installation that fits the backup. `path` is the absolute data directory.
fn restore_command(options: &RestoreOptions, path: &Path) -> Result<Command> {
    let from = locate(options, options.from.as_deref().unwrap_or_default())?;
    let (mut command, major) =
        backup_program::find(&from, options.bindir.as_deref(), programs::major_in(path))?;
    if !path.join("PG_VERSION").exists() {
        crate::host::server::forget_file(path)?;
    }
    let registered = DebianCluster::left_at(path, major);
    let cluster = registered.or_else(|| DebianCluster::suggested_by(path, major));
    let cluster = cluster.map(|cluster| format!("{major}/{}", cluster.name));
    let port = options.port.map(|port| port.to_string());
    command.arg("restore");
    command.arg("--pgdata").arg(&options.data_directory);
    for (name, value) in [
        ("from", Some(&from)),
        ("target-time", options.target_time.as_ref()),
        ("target-lsn", options.target_lsn.as_ref()),
        ("target-name", options.target_name.as_ref()),
        ("target-timeline", options.target_timeline.as_ref()),
        ("backup", options.backup.as_ref()),
        ("driver", options.driver.as_ref()),
        ("repo", options.repo.as_ref()),
        ("key-file", options.key_file.as_ref()),
        ("port", port.as_ref()),
        ("debian-cluster", cluster.as_ref()),
    ] {
        command.args(value.map(|value| format!("--{name}={value}")));
    }
    command.args(options.this_group_only.then_some("--this-group-only"));
    command.args(options.this_location_only.then_some("--this-location-only"));
    Ok(command)
}
