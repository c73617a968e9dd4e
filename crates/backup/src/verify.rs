//! Verification: a real restore in a scratch directory, followed by `pg_amcheck`.

use std::path::Path;

use pg_ha_backup_policy::job::{Outcome, Request};
use pg_ha_backup_policy::plan::{Target, Verdict};
use pg_ha_backup_policy::restore_point::SHARDED_FILE;
use pg_ha_model::Lsn;

use crate::error::{Cause, Context, Error, Result};
use crate::evidence::{Evidence, Names};
use crate::files::{self, Temporary};
use crate::progress::Progress;
use crate::recovery::server::Server;
use crate::recovery::{Goal, Recovery};
use crate::store::{Destination, Store};
use crate::{driver, process, room};

const DATABASES: &str =
    "SELECT datname FROM pg_database WHERE datallowconn AND datconnlimit <> -2 ORDER BY 1";

/// How far a verification has come.
#[derive(Default)]
struct Passed {
    lsn: Option<u64>,
    checks: Vec<&'static str>,
    databases: Vec<String>,
}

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
    let size = files::data_size(Path::new(&request.member.data_directory));
    let prevented =
        |error: Error| Outcome::Prevented(format!("{}; check ha.backup_verify_directory", error.message));
    let _removed_afterwards = match files::remove(scratch).and_then(|()| Temporary::at(scratch.to_owned())) {
        Ok(directory) => directory,
        Err(error) => return Ok(prevented(error)),
    };
    let mut passed = Passed::default();
    let checked = room::claim(scratch, size + size / 4 + extra)
        .and_then(|()| check(request, &*store, (label, target), scratch, progress, &mut passed));
    // Nor does a lack of room or of the key.
    match (room::release(), &checked) {
        (Err(shortage), Err(_)) => return Ok(prevented(shortage)),
        (_, Err(error)) if error.cause == Cause::MissingKey => {
            return Ok(Outcome::Prevented(error.message.clone()));
        }
        _ => process::check_interrupt()?,
    }
    let evidence = Evidence {
        verdict: Verdict {
            at: process::now(),
            has_passed: checked.is_ok(),
        },
        timeline: passed.lsn.and(target).map(|(timeline, _)| timeline),
        lsn: passed.lsn.map(|lsn| Lsn(lsn).to_string()),
        checks: passed.checks.into_iter().map(str::to_owned).collect(),
        names: Some(Names {
            member: request.member.name.clone(),
            databases: passed.databases,
            error: checked.as_ref().err().map(|error| error.message.clone()),
        }),
    };
    // The group has the verdict regardless.
    if let Err(error) = store.record(label, &evidence) {
        eprintln!(
            "pg_ha: could not record the verification of backup {label}: {}",
            error.message
        );
    }
    checked
}

fn check(
    request: &Request,
    store: &dyn Store,
    (label, target): (&str, Option<(u32, u64)>),
    scratch: &Path,
    progress: &Progress,
    passed: &mut Passed,
) -> Result<Outcome> {
    let destination = Destination {
        data: scratch.join("data"),
        tablespaces: scratch.join("tablespaces"),
    };
    files::create_private(&destination.data)?;
    let started = process::now();
    let recovery = Recovery {
        repository: &request.repository,
        store,
        destination: &destination,
        log: &scratch.join("log"),
        is_trial: true,
        stops_at_points: false,
        progress,
        successor: None,
    };
    let goal = Goal::Target(target.map_or(Target::End, |(_, lsn)| Target::Lsn(lsn)));
    let recovered = recovery.run(&goal, target.map(|(timeline, _)| timeline), Some(label))?;
    passed.lsn = Some(recovered.lsn);
    passed
        .checks
        .extend(["checksums of the files", "replay of the WAL"]);
    // As a restore does.
    files::sync_tree(&destination.data)?;
    let restore_time = process::now() - started;
    if destination.data.join(SHARDED_FILE).exists() {
        roll_back_prepared(&recovered.server)?;
    }
    progress.step("checking tables and indexes with pg_amcheck");
    let databases = recovered.server.query("template1", DATABASES)?;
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
    passed.checks.push("pg_amcheck");
    passed.databases = databases.split_terminator('\0').map(str::to_owned).collect();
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
