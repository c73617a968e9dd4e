//! Rewinding: runs pg_rewind, and detects whether it has changed anything.
//!
//! An interrupted rewind cannot be repeated. pg_rewind overwrites WAL files that a second run would have to read, and
//! its copies may not be on disk after a crash. PostgreSQL's documentation requires a new base backup then. Until its
//! first change it can be run any number of times.

use std::process::Command;
use std::time::{Duration, Instant};

use pg_ha_failover::diverged_wal::fork;
use pg_ha_model::Conninfo;

use super::journal::{self, Rejoin};
use super::staging::REWIND;
use super::subprocess::{self, Program, ProgramError};
use super::supervisor::Supervisor;
use super::{rewind_source, rewind_wal};
use crate::pg::server;

/// The message that pg_rewind prints, with `--progress`, right before it changes the first file.
const POINT_OF_NO_RETURN: &str = "need to copy";
/// How long a rewind continues after a shutdown request, since interrupting it forces a re-clone.
const GRACE: Duration = Duration::from_secs(60);

/// Checks whether a rewind can work, without changing anything.
pub(super) fn dry_run(supervisor: &mut Supervisor, rejoin: &Rejoin) -> Result<String, ProgramError> {
    // The output of an earlier run must not be taken for this one's.
    journal::new_output()?;
    // By then pg_rewind has read all that it needs locally. The rest of a dry run fetches data only to discard them,
    // which takes as long as the rewind.
    let is_enough = || journal::output().is_some_and(|output| output.contains(POINT_OF_NO_RETURN));
    REWIND.move_data_in()?;
    let outcome = run(
        supervisor,
        rejoin,
        &rejoin.source.dsn,
        &["--dry-run", "--progress"],
        || !server::shutdown_signal_pending() && !is_enough(),
    );
    let outcome = match outcome {
        Err(_) if is_enough() && !server::shutdown_signal_pending() => {
            Ok(subprocess::last_output(&rejoin.source.dsn))
        }
        outcome => outcome,
    };
    // The dry run's output must not be taken for that of a rewind.
    journal::new_output()?;
    outcome
}

/// Rewinds. Of the source's WAL it copies only what this server lacks.
pub(super) fn perform(supervisor: &mut Supervisor, rejoin: &Rejoin) -> Result<String, ProgramError> {
    let mut source = Conninfo::parse(&rejoin.source.dsn)?;
    REWIND.move_data_in()?;
    let own = rewind_wal::link()?;
    if let Some(own) = own {
        let options = source.get("options").unwrap_or_default();
        let options = format!("{options} -c {}={own}", rewind_source::SETTING);
        source.set("options", &options)?;
    }
    let mut asked_to_end: Option<Instant> = None;
    let outcome = run(supervisor, rejoin, &source.to_conninfo(), &["--progress"], || {
        !server::shutdown_signal_pending() || asked_to_end.get_or_insert_with(Instant::now).elapsed() < GRACE
    });
    match own.filter(|_| outcome.is_ok() && has_begun()) {
        Some(own) => rewind_wal::install(own, fork(&journal::output().unwrap_or_default()))?,
        None => rewind_wal::unlink()?,
    }
    outcome
}

/// Whether the last run had begun to change files. True if its output cannot be read.
pub(super) fn has_begun() -> bool {
    journal::output().is_none_or(|output| output.contains(POINT_OF_NO_RETURN))
}

fn run(
    supervisor: &mut Supervisor,
    rejoin: &Rejoin,
    dsn: &str,
    how: &[&str],
    keep_running: impl FnMut() -> bool,
) -> Result<String, ProgramError> {
    let mut command = Command::new(server::program("pg_rewind"));
    let source = subprocess::without_secrets(dsn, &mut command)?;
    command
        .args(how)
        // A server that was not shut down cleanly is re-cloned instead.
        .arg("--no-ensure-shutdown")
        .arg("--target-pgdata")
        .arg(REWIND.path())
        .arg("--source-server")
        .arg(source);
    let program = Program {
        name: "pg_rewind",
        source: &rejoin.source.name,
        dsn: &rejoin.source.dsn,
        is_journaled: true,
    };
    subprocess::run(supervisor, program, command, keep_running)
}
