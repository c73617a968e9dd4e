//! `pg_ha standby --from-backup`: unpacks the newest backup. The standby itself replays the archive.

use std::path::PathBuf;

use clap::Args;
use pg_ha_backup_policy::config::{Driver, Repository};
use pg_ha_backup_policy::plan::Target;

use crate::error::{Error, Result};
use crate::progress::Progress;
use crate::recovery::Recovery;
use crate::store::Destination;
use crate::{choice, config_files, driver, files, process};

#[derive(Args)]
pub(crate) struct Options {
    #[arg(long, value_parser = driver::parse)]
    driver: Driver,
    #[arg(long)]
    from: String,
    #[arg(long)]
    key_file: Option<String>,
    /// A new directory
    #[arg(long)]
    pgdata: PathBuf,
    /// Gets a subdirectory for each tablespace
    #[arg(long)]
    tablespaces: PathBuf,
}

/// Returns the `restore_command` for the standby.
pub(crate) fn run(options: Options) -> Result<String> {
    let repository = Repository {
        driver: options.driver,
        location: options.from,
        repo: None,
        key_file: options.key_file,
    };
    let repository = choice::choose(repository, Target::End, None)?.repository;
    let store = driver::open(&repository)?;
    let destination = Destination {
        data: options.pgdata,
        tablespaces: options.tablespaces,
    };
    if !files::names(&destination.tablespaces)?.is_empty() {
        let message = format!("directory \"{}\" is not empty", destination.tablespaces.display());
        return Err(Error::new(message).hint("The tablespaces are restored there. Move its contents away."));
    }
    process::catch_signals()?;
    files::create_private(&destination.data)?;
    let recovery = Recovery {
        repository: &repository,
        store: &*store,
        destination: &destination,
        // No server runs.
        log: "/dev/null".as_ref(),
        is_trial: false,
        stops_at_points: false,
        progress: &Progress::new(false),
        successor: None,
    };
    recovery.unpack_newest().inspect_err(|_| {
        let _best_effort = files::remove(&destination.tablespaces);
    })?;
    files::remove(&destination.data.join(config_files::SAVED))?;
    files::remove(&destination.data.join("recovery.signal"))?;
    // The server does this when it starts, but after a crash before that the directory would look complete.
    files::sync_tree(&destination.data)?;
    Ok(repository.restore_command())
}
