//! Re-cloning: a new base backup of another member replaces the data of a server that is not running.
//!
//! The backup goes into a staging directory, and the old data is removed only when it is complete.

use std::io;
use std::process::Command;

use super::staging::{CLONE, REWIND};
use super::subprocess::{self, Program, ProgramError};
use super::supervisor::Supervisor;
use super::{journal, pgdata};
use crate::group::archive::CLONE_LABEL;
use crate::pg::server;

/// What `pg_basebackup` says of a damaged page. It has no code for that, and runs in the C locale.
pub(super) const CHECKSUM_ERROR: &str = "checksum error";

/// What it says if it or the source was built without LZ4.
const NO_COMPRESSION: &str = "does not support compression";

/// Takes the backup of the member `name`, compressed on its way if that is in another region. Returns the program's output, or the reason for the failure.
pub(super) fn take_backup(
    supervisor: &mut Supervisor,
    name: &str,
    dsn: &str,
    is_remote: bool,
) -> Result<String, ProgramError> {
    CLONE.discard()?;
    let own = pgdata::tablespaces(&server::data_directory())?;
    let mut command = Command::new(server::program("pg_basebackup"));
    if !own.is_empty() {
        for (oid, location) in sources_tablespaces(supervisor, name, dsn)? {
            // A tablespace that is new to this server gets the source's location.
            if let Some(tablespace) = own.iter().find(|tablespace| tablespace.oid == *oid) {
                let escaped = |path: &str| path.replace('=', "\\=");
                command.arg(format!(
                    "--tablespace-mapping={}={}",
                    escaped(&location),
                    escaped(&CLONE.path_for(tablespace).to_string_lossy())
                ));
            }
        }
    }
    // The source knows of its damage by now, so it is the source again only if there is no sound one.
    if supervisor.has_failed_with(name, CHECKSUM_ERROR) {
        command.arg("--no-verify-checksums");
    }
    if is_remote && !supervisor.has_failed_with(name, NO_COMPRESSION) {
        command.arg("--compress=server-lz4");
    }
    let source = subprocess::without_secrets(dsn, &mut command)?;
    command
        .arg("-D")
        .arg(CLONE.path())
        .arg(format!("--label={CLONE_LABEL}"))
        .args(["--wal-method=stream", "--checkpoint=fast", "--no-password"])
        .args(["--progress", "--verbose", "--dbname"])
        .arg(source);
    let program = Program {
        name: "pg_basebackup",
        source: name,
        dsn,
        is_journaled: false,
    };
    subprocess::run(supervisor, program, command, || {
        !server::shutdown_signal_pending()
    })
}

/// The OIDs and locations of the source's tablespaces.
fn sources_tablespaces(
    supervisor: &mut Supervisor,
    name: &str,
    dsn: &str,
) -> Result<Vec<(String, String)>, ProgramError> {
    const QUERY: &str = "SELECT oid, pg_catalog.pg_tablespace_location(oid) FROM pg_catalog.pg_tablespace \
                         WHERE pg_catalog.pg_tablespace_location(oid) LIKE '/%'";
    let mut command = Command::new(server::program("psql"));
    let source = subprocess::without_secrets(dsn, &mut command)?;
    command
        .args(["--no-psqlrc", "--no-password", "--tuples-only", "--no-align"])
        .args(["--field-separator=|", "--command", QUERY, "--dbname"])
        .arg(source);
    let program = Program {
        name: "psql",
        source: name,
        dsn,
        is_journaled: true,
    };
    subprocess::run(supervisor, program, command, || {
        !server::shutdown_signal_pending()
    })?;
    Ok(journal::output()
        .unwrap_or_default()
        .lines()
        .filter_map(|row| row.split_once('|'))
        .map(|(oid, location)| (oid.to_owned(), location.to_owned()))
        .collect())
}

/// Removes the old data after a complete backup. Can be repeated.
pub(super) fn remove_old() -> io::Result<()> {
    REWIND.discard()?;
    pgdata::remove_data()?;
    // Installing the backup creates the links that the source has.
    let data = server::data_directory();
    for tablespace in pgdata::tablespaces(&data)? {
        pgdata::remove(&data.join(pgdata::TABLESPACES).join(tablespace.oid))?;
    }
    Ok(())
}

/// Removes unusable data before there is a backup, to free its space.
pub(super) fn free_space() -> io::Result<()> {
    REWIND.discard()?;
    CLONE.discard()?;
    pgdata::remove_data()
}
