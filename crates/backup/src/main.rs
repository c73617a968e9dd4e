//! `pg_ha_backup`: archives and fetches WAL, runs the backup worker's jobs, and restores a server. It is installed in
//! PostgreSQL's `bindir` and uses the programs beside it. `docs/internals/backups.md` describes the design.
#![forbid(unsafe_code)]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a command-line program")]

mod choice;
mod claim;
mod config_files;
mod driver;
mod evidence;
mod expire;
mod files;
mod job;
mod keys;
mod locate;
mod owner;
mod process;
mod progress;
mod recovery;
mod restore;
mod room;
mod store;
mod survey;
mod timeline;
mod unpack;
mod verify;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};
use pg_ha_backup_policy::config::{ARCHIVE_ERROR_FILE, Driver, Repository, STATE_VARIABLE};
use pg_ha_host::error;

use crate::error::Result;

/// A recovery takes a lower exit status of `restore_command` for the end of the archive.
const ABORT_RECOVERY: u8 = 200;

/// Archives WAL and restores backups for pg_ha.
#[derive(Parser)]
#[command(name = "pg_ha_backup", version)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Args)]
struct Place {
    /// directory, pgbackrest or command
    #[arg(value_parser = driver::parse)]
    driver: Driver,
    /// As in ha.backup_configure()
    location: String,
    /// One repository of pgBackRest to read from
    #[arg(long, value_name = "NUMBER", value_parser = driver::parse_repo)]
    repo: Option<u32>,
    /// The file with the secret keys of an encrypted directory
    #[arg(long, value_name = "FILE")]
    key_file: Option<String>,
}

impl Place {
    fn repository(self) -> Repository {
        Repository {
            driver: self.driver,
            location: self.location,
            repo: self.repo,
            key_file: self.key_file,
        }
    }

    fn open(self) -> Result<Box<dyn store::Store>> {
        driver::open(&self.repository())
    }
}

#[derive(Subcommand)]
enum Command {
    /// Stores a WAL file; for archive_command
    WalPush {
        #[command(flatten)]
        place: Place,
        /// %p
        path: PathBuf,
    },
    /// Reads a WAL file; for restore_command. Exits with 1 if it is not archived, and with 200 on an error
    WalFetch {
        #[command(flatten)]
        place: Place,
        /// %f
        name: String,
        /// %p
        path: PathBuf,
        /// The private directory of the recovery that asks
        #[arg(long, hide = true)]
        recovery: Option<PathBuf>,
        /// Counts a file as archived only if every repository has it, for a new primary's probe
        #[arg(long, hide = true)]
        everywhere: bool,
    },
    /// Restores a backup to a point in time, and starts it as a server of its own
    Restore(restore::Options),
    /// Prints the backups of a repository as JSON, for pg_ha backup list
    #[command(hide = true)]
    List {
        #[arg(long)]
        from: String,
        #[arg(long, value_parser = driver::parse)]
        driver: Option<Driver>,
        #[arg(long)]
        key_file: Option<String>,
    },
    /// Prints the location that a restore would choose, for pg_ha restore
    #[command(hide = true)]
    Locate {
        #[arg(long)]
        from: String,
        #[arg(long, value_parser = restore::parse_time)]
        target_time: Option<i64>,
        #[arg(long)]
        backup: Option<String>,
        #[arg(long)]
        key_file: Option<String>,
    },
    /// Unpacks the newest backup and prints a restore_command, for pg_ha standby --from-backup
    #[command(hide = true)]
    Unpack(unpack::Options),
    /// Prints whether some cluster has written to a location, for pg_ha run
    #[command(hide = true)]
    IsUsed(Place),
    /// Makes a copy of a member's data directory a server of its own, for pg_ha run
    #[command(hide = true)]
    Detach(restore::detach::Options),
    /// Runs the task in a file, for pg_ha restore --group
    #[command(hide = true)]
    GroupRestore { task: PathBuf },
    /// Runs a job of the backup worker
    #[command(hide = true)]
    Job { request: String },
}

fn push(place: Place, path: PathBuf) -> Result<bool> {
    let path = std::path::absolute(path)?;
    let state = std::env::var_os(STATE_VARIABLE).map(PathBuf::from);
    let is_allowed = state.as_deref().map_or(Ok(()), owner::require_configured);
    let pushed = is_allowed.and_then(|()| place.open()?.push(&path));
    if let (Err(error), Some(state)) = (&pushed, state) {
        let text = format!(
            "{}\n{}",
            path.file_name().unwrap_or_default().display(),
            error.message
        );
        let _also_in_the_log = std::fs::write(state.join(ARCHIVE_ERROR_FILE), text);
    }
    pushed.map(|()| true)
}

fn fetch(place: Place, name: &str, path: PathBuf, recovery: Option<PathBuf>) -> Result<bool> {
    let (store, data, path) = (
        place.open()?,
        std::env::current_dir()?,
        std::path::absolute(path)?,
    );
    match recovery {
        Some(private) => recovery::fetch::run(&*store, &private, &data, name, &path),
        None => store.fetch(&data, name, &path),
    }
}

fn fetch_everywhere(place: Place, name: &str, path: PathBuf) -> Result<bool> {
    let (location, data, path) = (
        place.repository(),
        std::env::current_dir()?,
        std::path::absolute(path)?,
    );
    let repos = driver::repos(&location)?;
    if owner::configured_repos(&location.location)
        .iter()
        .any(|repo| !repos.contains(repo))
    {
        return Ok(false);
    }
    let mut first: Option<Vec<u8>> = None;
    for repo in repos {
        if !driver::open(&location.only(repo))?.fetch(&data, name, &path)? {
            return Ok(false);
        }
        // The caller compares only one copy with its own file.
        let content = fs_err::read(&path)?;
        if first.as_ref().is_some_and(|first| *first != content) {
            return Ok(false);
        }
        first = Some(content);
    }
    Ok(true)
}

fn list(location: &str, driver: Option<Driver>, key_file: Option<&str>) -> Result<bool> {
    let (location, mut rows) = (driver::recognize(location, driver, None, key_file)?, Vec::new());
    for (repo, contents) in choice::readable(&location)? {
        let name = location.driver.repo_name(repo);
        rows.extend(contents.backups.iter().map(|listed| listed.row(name.as_deref())));
    }
    println!("{}", serde_json::Value::from(rows));
    Ok(true)
}

fn locate(from: &str, time: Option<i64>, label: Option<&str>, key_file: Option<&str>) -> Result<bool> {
    print!("{}", locate::run(from, time, label, key_file)?);
    Ok(true)
}

fn is_used(place: Place) -> Result<bool> {
    println!("{}", driver::is_used(&place.repository())?);
    Ok(true)
}

fn unpack(options: unpack::Options) -> Result<bool> {
    println!("{}", unpack::run(options)?);
    Ok(true)
}

fn main() -> ExitCode {
    let (result, failure) = match Arguments::parse().command {
        Command::WalPush { place, path } => (push(place, path), 1),
        Command::WalFetch {
            place,
            name,
            path,
            everywhere: true,
            ..
        } => (fetch_everywhere(place, &name, path), ABORT_RECOVERY),
        Command::WalFetch {
            place,
            name,
            path,
            recovery,
            ..
        } => (fetch(place, &name, path, recovery), ABORT_RECOVERY),
        Command::Restore(options) => (restore::run(&options).map(|()| true), 1),
        Command::List {
            from,
            driver,
            key_file,
        } => (list(&from, driver, key_file.as_deref()), 1),
        Command::Locate {
            from,
            target_time,
            backup,
            key_file,
        } => (
            locate(&from, target_time, backup.as_deref(), key_file.as_deref()),
            1,
        ),
        Command::Unpack(options) => (unpack(options), 1),
        Command::IsUsed(place) => (is_used(place), 1),
        Command::Detach(options) => (restore::detach::run(&options).map(|()| true), 1),
        Command::GroupRestore { task } => (restore::group::run(&task).map(|()| true), 1),
        Command::Job { request } => (job::run(&request), 1),
    };
    match result {
        Ok(done) => ExitCode::from(u8::from(!done)),
        Err(error) => {
            eprintln!("pg_ha: error: {}", error.message);
            if let Some(hint) = error.hint {
                eprintln!("pg_ha: hint: {hint}");
            }
            ExitCode::from(failure)
        }
    }
}
