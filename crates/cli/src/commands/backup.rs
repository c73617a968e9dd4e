//! `pg_ha backup`: take, list and verify the group's backups.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use serde_json::Value;

use crate::cluster::connection::Connection;
use crate::cluster::session::Session;
use crate::cluster::target::Target;
use crate::cluster::{release, shard_directory};
use crate::host::backup_program;
use crate::host::programs::Watchdog;
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::output::{self, Progress};
use crate::terminal::stall::Stall;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum BackupAction {
    /// List the backups, and the span of time that can be restored
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// Read this repository instead of asking a server
        #[arg(long, value_name = "LOCATION", conflicts_with = "Target")]
        from: Option<String>,
        /// Driver of the location [default: recognized from the location]
        #[arg(long, requires = "from", value_parser = backup_program::DRIVERS)]
        driver: Option<String>,
        /// File with the secret keys, to show what is encrypted of a verification
        #[arg(long, requires = "from", value_name = "FILE", value_parser = backup_program::parse_key_file)]
        key_file: Option<String>,
        /// Directory of PostgreSQL's programs [default: the first installation that has pg_ha]
        #[arg(long, requires = "from", value_name = "DIR")]
        bindir: Option<PathBuf>,
        #[command(flatten)]
        target: Target,
    },
    /// Restore a backup into a scratch directory and check it
    Verify {
        /// The backup's number [default: the newest of each repository]
        id: Option<u64>,
        #[command(flatten)]
        target: Target,
    },
}

impl BackupAction {
    pub(crate) fn target(&self) -> &Target {
        let (BackupAction::List { target, .. } | BackupAction::Verify { target, .. }) = self;
        target
    }
}

/// Runs the subcommand. Returns false if a failure was reported already.
pub(crate) fn run(
    session: impl FnOnce() -> Result<Session>,
    action: Option<&BackupAction>,
    is_full: bool,
) -> Result<bool> {
    if is_full && action.is_some() {
        return Err(Error::new("--full is for taking a backup").hint("Run \"pg_ha backup --full\" alone."));
    }
    match action {
        Some(BackupAction::List {
            json,
            from: Some(location),
            driver,
            key_file,
            bindir,
            ..
        }) => {
            let options = [("driver", driver), ("key-file", key_file)].into_iter();
            let options = options.filter_map(|(name, value)| Some(format!("--{name}={}", value.as_ref()?)));
            return list_repository(location, options.collect(), bindir.as_deref(), *json);
        }
        Some(BackupAction::List { json, .. }) => list(&session()?.connection, *json)?,
        Some(BackupAction::Verify { id, .. }) => {
            let connection = session()?.into_primary()?.connection;
            let first = connection.value("SELECT ha.backup_verify($1)", &[&id.map(|id| id.to_string())])?;
            let first = wait(&connection, first)?;
            let all = match id {
                Some(_) => vec![first],
                None => requested_with(&connection, first)?,
            };
            for backup in all {
                say!("Backup {backup} passed its verification.");
            }
        }
        None => {
            let connection = session()?.into_primary()?.connection;
            // The catalog of Release::PREVIOUS lacks the function.
            if is_full && !release::stored_catalog_has(&connection, "backup_start_full")? {
                return Err(Error::new("this group cannot be asked for a full backup yet")
                    .hint("Finish its upgrade first."));
            }
            let sql = if is_full {
                "SELECT ha.backup_start_full()"
            } else {
                "SELECT ha.backup_start()"
            };
            let first = wait(&connection, connection.value(sql, &[])?)?;
            for backup in requested_with(&connection, first)? {
                say!("Backup {backup} is complete.");
            }
        }
    }
    Ok(true)
}

/// The backups that a request was about which has returned this id: the newest of each repository, if there are several.
fn requested_with(connection: &Connection, id: String) -> Result<Vec<String>> {
    let sql = "SELECT max(backup_id) || ' in ' || repository AS backup FROM ha.backups \
                WHERE state = 'completed' GROUP BY repository ORDER BY max(backup_id)";
    let rows = connection.objects(sql, &[])?;
    Ok(match rows.len() {
        0 | 1 => vec![id],
        _ => rows.iter().map(|row| output::text(&row["backup"])).collect(),
    })
}

/// The names of the repositories that have these backups, if there are several.
fn repositories(rows: &[Value]) -> Vec<&str> {
    let names: BTreeSet<&str> = rows.iter().filter_map(|row| row["repository"].as_str()).collect();
    match names.len() {
        1 => Vec::new(),
        _ => names.into_iter().collect(),
    }
}

/// Prints backups. Their repositories are shown unless all are in the first.
fn print_backups(rows: &[Value], json: bool, columns: &[(&str, &str)]) {
    let is_elsewhere = |row: &Value| row["repository"].as_str().is_some_and(|name| name != "repo1");
    let mut columns = columns.to_vec();
    columns.retain(|(key, _)| *key != "repository" || rows.iter().any(is_elsewhere));
    output::print_rows(rows, json, &columns, "There are no backups.");
}

fn wait(connection: &Connection, id: Option<String>) -> Result<String> {
    let (mut progress, mut stall) = (Progress::new("running"), Stall::default());
    while !connection.exists("SELECT WHERE ha.backup_wait($1, '1 s')", &[&id])? {
        let sql = "SELECT coalesce(progress, (SELECT min(progress) FROM ha.backups), state) FROM ha.backups \
                    WHERE backup_id = $1";
        let point = connection.value(sql, &[&id])?.unwrap_or_default();
        // It may be queued behind another job.
        let sql = "SELECT FROM ha.backups WHERE 'running' IN (state, verification)";
        if stall.is_too_long(&point, !connection.exists(sql, &[])?) {
            let id = id.unwrap_or_default();
            return Err(Error::new(format!("the job for backup {id} does not advance"))
                .detail(format!("It stands at: {point}."))
                .hint("The group keeps the job. \"pg_ha doctor\" and \"pg_ha backup list\" show more."));
        }
        progress.update(None, &point);
    }
    Ok(id.unwrap_or_default())
}

fn list(connection: &Connection, json: bool) -> Result<()> {
    let sql = if json {
        "SELECT * FROM ha.backups ORDER BY backup_id"
    } else {
        "SELECT backup_id, label, node_name, kind, state, finished_at::timestamptz(0)::text, \
                pg_size_pretty(bytes) AS size, verification, error, repository FROM ha.backups ORDER BY backup_id"
    };
    let columns = [
        ("backup_id", "Backup"),
        ("repository", "Repository"),
        ("label", "Label"),
        ("node_name", "Node"),
        ("kind", "Kind"),
        ("state", "State"),
        ("finished_at", "Finished"),
        ("size", "Size"),
        ("verification", "Verification"),
        ("error", "Error"),
    ];
    let rows = connection.objects(sql, &[])?;
    print_backups(&rows, json, &columns);
    let span = "SELECT date_trunc('millisecond', recoverable_from + '0.000999 s') || ' to ' || \
                       date_trunc('millisecond', recoverable_to) FROM ha.status_archive";
    if let Some(span) = connection.value(span, &[])?.filter(|_| !json) {
        if shard_directory::read(connection)?.is_empty() {
            say!("\nAny time from {span} can be restored.")
        } else {
            say!(
                "\nThis group's backups cover {span}. {}",
                restore_points(connection)?
            )
        }
    }
    for name in repositories(&rows).into_iter().filter(|_| !json) {
        let span = "SELECT date_trunc('millisecond', recoverable_from + '0.000999 s') || ' to ' || \
                           date_trunc('millisecond', recoverable_to) \
                      FROM jsonb_to_record((SELECT repositories -> $1::text FROM ha.status_archive)) \
                           AS r (recoverable_from timestamptz, recoverable_to timestamptz)";
        let span = connection.value(span, &[&name.to_owned()])?;
        say!("{name} covers {}.", span.as_deref().unwrap_or("no time"));
    }
    Ok(())
}

/// What a sharded cluster can restore. Only its coordinator knows the points.
fn restore_points(connection: &Connection) -> Result<String> {
    let newest = connection.value("SELECT max(label) FROM ha.restore_points WHERE archived", &[])?;
    let which = newest.map_or_else(
        || "see ha.restore_points on the coordinator".to_owned(),
        |label| format!("the newest is {label}"),
    );
    Ok(format!(
        "A sharded cluster needs a restore point that all groups have archived; {which}."
    ))
}

/// What the table of a repository has no room for: a backup's last verification, and its keys.
fn details(row: &Value) -> Option<String> {
    let list = |key: &str| {
        let items = Vec::from_iter(row[key].as_array()?.iter().map(output::text));
        (!items.is_empty()).then(|| items.join(", "))
    };
    let parts = [
        ("verified at", row["verified_at"].as_str().map(str::to_owned)),
        ("by", row["verified_by"].as_str().map(str::to_owned)),
        ("up to", row["verified_lsn"].as_str().map(str::to_owned)),
        ("passed", list("verified_with")),
        ("databases", list("verified_databases")),
        ("needs the keys", list("keys")),
    ];
    let lines = parts
        .into_iter()
        .filter_map(|(name, value)| Some(format!("{name} {}", value?)));
    let lines = Vec::from_iter(lines);
    (!lines.is_empty()).then(|| format!("{}: {}.", output::text(&row["label"]), lines.join("; ")))
}

fn list_repository(location: &str, options: Vec<String>, bindir: Option<&Path>, json: bool) -> Result<bool> {
    for later in backup_program::later_locations(location) {
        output::step(&output::printable(&format!(
            "The backups after an upgrade in place are in {later}."
        )));
    }
    let (mut command, _) = backup_program::find(location, bindir, None)?;
    command.args(["list", &format!("--from={location}")]);
    command.args(options);
    let _watchdog = Watchdog::over(&mut command)?;
    let listed = command.stderr(Stdio::inherit()).output();
    let listed = listed.map_err(|error| backup_program::could_not_run(&command, &error))?;
    if !listed.status.success() {
        return Ok(false);
    }
    let mut rows: Vec<Value> =
        serde_json::from_slice(&listed.stdout).context(|| "could not read the list of backups".to_owned())?;
    for row in rows.iter_mut().filter(|_| !json) {
        row["size"] = row["bytes"].as_i64().map(output::bytes).into();
    }
    let columns = [
        ("repository", "Repository"),
        ("label", "Label"),
        ("kind", "Kind"),
        ("state", "State"),
        ("finished_at", "Finished"),
        ("timeline", "Timeline"),
        ("size", "Size"),
        ("verification", "Verification"),
        ("error", "Error"),
    ];
    print_backups(&rows, json, &columns);
    for line in rows.iter().filter(|_| !json).filter_map(details) {
        say!("{}", output::printable(&line));
    }
    let whole = rows.iter().filter(|row| row["reaches_end"] == true && !json);
    if let Some(first) = whole.min_by_key(|row| row["finished_at"].as_str()) {
        let from = output::text(&first["finished_at"]);
        say!("\nAny time from {from} to the last archived commit can be restored.");
        say!("A group of a sharded cluster is restored only to one of its restore points.");
    }
    Ok(true)
}
