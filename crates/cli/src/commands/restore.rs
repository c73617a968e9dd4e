//! `pg_ha restore`: finds the installation that fits the backup, and becomes its `pg_ha_backup restore`.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use crate::host::debian::DebianCluster;
use crate::host::programs::{self, Programs};
use crate::host::systemd::split::UserOption;
use crate::host::{backup_program, directory};
use crate::terminal::error::{Error, Result};

#[derive(Debug, clap::Args)]
pub(crate) struct RestoreOptions {
    /// New data directory; it must be empty or not exist
    #[arg(short = 'D', long = "pgdata", value_name = "DIR")]
    data_directory: PathBuf,
    /// The location that was given to ha.backup_configure() or --backup-to
    #[arg(long, value_name = "LOCATION")]
    from: String,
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
    /// Port of the new server [default: that of the backup, or the next free one]
    #[arg(long)]
    port: Option<String>,
    /// Succeed without a change if the directory holds a server already
    #[arg(long)]
    if_not_exists: bool,
    /// Directory of PostgreSQL's programs [default: the first installation that has pg_ha]
    #[arg(long, value_name = "DIR")]
    bindir: Option<PathBuf>,
    #[command(flatten)]
    user: UserOption,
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
fn locate(options: &RestoreOptions) -> Result<String> {
    let is_fixed =
        options.this_location_only || options.target_lsn.is_some() || options.target_name.is_some();
    if is_fixed || backup_program::later_locations(&options.from).is_empty() {
        return Ok(options.from.clone());
    }
    let mut command = backup_program::of(&Programs::find(options.bindir.as_deref(), None)?);
    command.args(["locate", &format!("--from={}", options.from)]);
    command.args(
        options
            .target_time
            .iter()
            .map(|time| format!("--target-time={time}")),
    );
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

/// Becomes `pg_ha_backup restore`. Returns only if that is not needed, or cannot be started.
pub(crate) fn run(options: &RestoreOptions) -> Result<()> {
    options.user.drop_root()?;
    let path = directory::absolute(&options.data_directory)?;
    if options.if_not_exists && holds_server(&path) {
        crate::terminal::output::unchanged(&format!("\"{}\" holds a server already.", path.display()));
        return Ok(());
    }
    let from = locate(options)?;
    let (mut command, major) =
        backup_program::find(&from, options.bindir.as_deref(), programs::major_in(&path))?;
    if !path.join("PG_VERSION").exists() {
        crate::host::server::forget_file(&path)?;
    }
    let registered = DebianCluster::left_at(&path, major);
    let cluster = registered.or_else(|| DebianCluster::suggested_by(&path, major));
    let cluster = cluster.map(|cluster| format!("{major}/{}", cluster.name));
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
        ("port", options.port.as_ref()),
        ("debian-cluster", cluster.as_ref()),
    ] {
        command.args(value.map(|value| format!("--{name}={value}")));
    }
    command.args(options.this_group_only.then_some("--this-group-only"));
    command.args(options.this_location_only.then_some("--this-location-only"));
    let error = command.exec();
    Err(backup_program::could_not_run(&command, &error))
}
