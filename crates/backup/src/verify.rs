//! Verification: a real restore in a scratch directory, followed by `pg_amcheck`.

use std::path::Path;

use pg_ha_backup_policy::job::{Outcome, Request};
use pg_ha_backup_policy::plan::Target;
use pg_ha_backup_policy::restore_point::SHARDED_FILE;

use crate::error::{Context, Error, Result};
use crate::files::{self, Temporary};
use crate::progress::{Progress, megabytes};
use crate::recovery::server::Server;
use crate::recovery::{Goal, Recovery};
use crate::store::Destination;
use crate::{driver, process};

/// Without a target it replays to the backup's end.
pub(crate) fn run(
    request: &Request,
    label: &str,
    target: Option<(u32, u64)>,
    scratch: &Path,
    progress: &Progress,
) -> Result<Outcome> {
    let store = driver::open(&request.repository)?;
    // A repository that is down says nothing against its backups.
    if let Err(error) = store.newest_segment() {
        return Ok(Outcome::Prevented(error.message));
    }
    // The restore says what is wrong with a backup that cannot be read.
    let extra = store.scratch_bytes(label).unwrap_or(0);
    let scratch = match prepare(scratch, Path::new(&request.member.data_directory), extra) {
        Ok(scratch) => scratch,
        Err(Error { message, .. }) => {
            return Ok(Outcome::Prevented(format!(
                "{message}; check ha.backup_verify_directory"
            )));
        }
    };
    let destination = Destination {
        data: scratch.path().join("data"),
        tablespaces: scratch.path().join("tablespaces"),
    };
    files::create_private(&destination.data)?;
    let started = process::now();
    let recovery = Recovery {
        repository: &request.repository,
        store: &*store,
        destination: &destination,
        log: &scratch.path().join("log"),
        is_trial: true,
        stops_at_points: false,
        progress,
        replayed_tablespaces: Default::default(),
        successor: None,
    };
    let goal = Goal::Target(target.map_or(Target::End, |(_, lsn)| Target::Lsn(lsn)));
    let recovered = recovery.run(&goal, target.map(|(timeline, _)| timeline), Some(label))?;
    // As a restore does.
    files::sync_tree(&destination.data)?;
    let restore_time = process::now() - started;
    if destination.data.join(SHARDED_FILE).exists() {
        roll_back_prepared(&recovered.server)?;
    }
    progress.step("checking tables and indexes with pg_amcheck");
    let mut command = recovered.server.client("pg_amcheck");
    command.args([
        "--all",
        "--install-missing",
        "--on-error-stop",
        "--maintenance-db=template1",
    ]);
    let mut output = process::output(&mut command, || ())?;
    // Corruption is reported on standard output.
    output.stderr.push_str(&output.stdout);
    output
        .success()
        .context(|| "the restored server did not pass its check".to_owned())?;
    Ok(Outcome::Verified { restore_time })
}

/// Citus prepares its DDL, and nobody would end such a transaction here. The check would wait for its locks.
fn roll_back_prepared(server: &Server) -> Result<()> {
    let sql =
        "SELECT unnest(ARRAY[database::text, format('ROLLBACK PREPARED %L', gid)]) FROM pg_prepared_xacts";
    let prepared = server.query("template1", sql)?;
    let mut values = prepared.split_terminator('\0');
    while let Some((database, statement)) = values.next().zip(values.next()) {
        server.query(database, statement)?;
    }
    Ok(())
}

/// Creates the scratch directory. It is often on the member's own disk, which must not fill up.
fn prepare(scratch: &Path, data: &Path, extra: u64) -> Result<Temporary> {
    files::remove(scratch)?;
    let directory = Temporary::at(scratch.to_owned())?;
    let size: u64 = ["base", "global", "pg_tblspc"]
        .iter()
        .map(|name| files::size(&data.join(name)))
        .sum();
    let needed = size + size / 4 + extra + (128 << 20);
    let disk = nix::sys::statvfs::statvfs(scratch)?;
    #[allow(clippy::useless_conversion, reason = "the types differ between platforms")]
    let free = u64::from(disk.blocks_available()) * u64::from(disk.fragment_size());
    if free >= needed {
        return Ok(directory);
    }
    let (path, free, needed) = (scratch.display(), megabytes(free), megabytes(needed));
    Err(Error::new(format!(
        "scratch directory \"{path}\" has {free} free, but a restore needs {needed}"
    )))
}
