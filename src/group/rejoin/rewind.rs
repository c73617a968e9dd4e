//! pg_rewind, and whether it has changed anything.
//!
//! Once it has begun there is only one way on. It copies the source's files of WAL over those that a second run would have
//! to read, and what it had copied when the machine failed may not be on disk. So PostgreSQL's documentation asks for a new
//! base backup then. Before that it can be run again and again.

use std::process::Command;
use std::time::{Duration, Instant};

use super::journal::{self, Rejoin};
use super::staging::REWIND;
use super::subprocess;
use crate::pg::server;

/// What pg_rewind says, with `--progress`, right before it changes the first file.
const POINT_OF_NO_RETURN: &str = "need to copy";
/// How long a rewind goes on when the server is asked to stop: all data would have to be copied anew.
const GRACE: Duration = Duration::from_secs(60);

/// Looks whether a rewind can work, and changes nothing.
pub(super) fn try_out(rejoin: &Rejoin) -> Result<String, String> {
    // The output of an earlier run must not be taken for this one's.
    journal::new_output().map_err(|error| error.to_string())?;
    // By then all has been read that the server has here. What is left of a dry run is to fetch what it then throws away,
    // which takes as long as the rewind.
    let is_enough = || journal::output().is_some_and(|output| output.contains(POINT_OF_NO_RETURN));
    let outcome = run(rejoin, &["--dry-run", "--progress"], || {
        !server::asked_to_end() && !is_enough()
    });
    let outcome = match outcome {
        Err(_) if is_enough() && !server::asked_to_end() => Ok(subprocess::said(&rejoin.source_dsn)),
        outcome => outcome,
    };
    // It must not be taken for what a rewind said.
    journal::new_output().map_err(|error| error.to_string())?;
    outcome
}

/// Rewinds.
pub(super) fn carry_out(rejoin: &Rejoin) -> Result<String, String> {
    let mut asked_to_end: Option<Instant> = None;
    run(rejoin, &["--progress"], || {
        !server::asked_to_end() || asked_to_end.get_or_insert_with(Instant::now).elapsed() < GRACE
    })
}

/// Whether the run that ended, however it did, had begun to change files. What cannot be told counts as begun.
pub(super) fn has_begun() -> bool {
    journal::output().is_none_or(|output| output.contains(POINT_OF_NO_RETURN))
}

fn run(rejoin: &Rejoin, how: &[&str], attend: impl FnMut() -> bool) -> Result<String, String> {
    REWIND.move_data_in().map_err(|error| error.to_string())?;
    let mut command = Command::new(server::program("pg_rewind"));
    let source = subprocess::without_secrets(&rejoin.source_dsn, &mut command)?;
    command
        .args(how)
        // A server that was not shut down cleanly is re-cloned instead.
        .arg("--no-ensure-shutdown")
        .arg("--target-pgdata")
        .arg(REWIND.path())
        .arg("--source-server")
        .arg(source);
    subprocess::run("pg_rewind", &rejoin.source_dsn, &mut command, attend)
}
