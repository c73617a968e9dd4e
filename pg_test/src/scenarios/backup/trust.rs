//! Failure story: retention or a restore relies on a backup that cannot be trusted, and the good one is lost.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use anyhow::Result;
use serde_json::Value;

use super::fixture::{Backed, DIRECTORY, PGBACKREST, expect_error, plan};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "backup_trust_failed",
        "after backups were turned off and on, one that has failed its verification replaces the good one",
        failed_verification,
    )
    .full_only(),
    Scenario::new(
        "backup_trust_unsound",
        "a restore starts from an incremental backup that may have deleted rows, and retention removes the way around it",
        unsound,
    )
    .full_only(),
    Scenario::new(
        "backup_trust_short_file",
        "a backup of a standby whose table has lost pages counts as good, and its restore lacks rows",
        |stage| short_file(stage, DIRECTORY),
    )
    .full_only(),
    Scenario::new(
        "backup_trust_short_file_pgbackrest",
        "the same with pgBackRest",
        |stage| short_file(stage, PGBACKREST),
    )
    .needs(&[Need::BackupTools])
    .full_only(),
];

/// Takes a backup after some WAL, and returns its label.
fn back_up(test: &Backed) -> Result<String> {
    test.write(2)?;
    let id = test.backup()?;
    test.text(&format!("SELECT label FROM ha.backups WHERE backup_id = {id}"))
}

fn failed_verification(stage: &Stage) -> Result<()> {
    let test = Backed::start(stage, DIRECTORY, plan(1))?;
    test.configure("NULL")?;
    let good = back_up(&test)?;
    let bad = back_up(&test)?;
    let since_bad = format!("clock_timestamp() - '{}'", test.text("SELECT clock_timestamp()")?);
    let archive = test.file(&format!("{bad}/base.tar"))?;
    fs::write(&archive, vec![0xFF; fs::read(&archive)?.len()])?;
    expect_error(test.verify("NULL"), "failed verification")?;
    test.exec("SELECT ha.backup_disable()")?;
    test.configure("NULL, '1 day'")?;
    // The window begins between the bad backup and the next, for as long as this wait lasts.
    wait::let_run(Duration::from_secs(5))?;
    back_up(&test)?;
    test.exec(&format!("SELECT ha.backup_configure(retention => {since_bad})"))?;
    // An expiry goes before the jobs that are requested later.
    test.verify("NULL")?;
    ensure_rows!(
        !test.files(&good)?.is_empty() || test.files(&bad)?.is_empty(),
        "the bad backup has replaced the good one"
    );
    test.exec("SELECT ha.backup_configure(retention => '1 ms')")?;
    wait::until("the new backup has replaced both", TIMEOUT, || {
        let left = test.files("/backup.json")?;
        Ok(Probe::when(left.len() == 1, format!("{left:?}")))
    })
}

fn unsound(stage: &Stage) -> Result<()> {
    let test = Backed::start(stage, DIRECTORY, plan(1))?;
    test.configure("NULL")?;
    let full = back_up(&test)?;
    let incremental = back_up(&test)?;
    // As a release that did not know of the fault has described it.
    let path = test.file(&format!("{incremental}/backup.json"))?;
    let mut description: serde_json::Map<String, Value> = serde_json::from_slice(&fs::read(&path)?)?;
    description.remove("parts");
    description.insert("parent".to_owned(), full.as_str().into());
    fs::write(&path, serde_json::to_vec(&description)?)?;

    // After a failed backup, retention removes all WAL that it can.
    test.exec("SELECT ha.backup_configure(retention => '1 ms')")?;
    let base = test.repository.join("base");
    fs::set_permissions(&base, Permissions::from_mode(0o500))?;
    expect_error(test.backup(), "failed")?;
    fs::set_permissions(&base, Permissions::from_mode(0o700))?;
    test.expect_rows(&[], 4)?;
    test.expect_rows(&["--backup", &full], 4)
}

fn short_file(stage: &Stage, driver: &'static str) -> Result<()> {
    let test = Backed::start(stage, driver, plan(2))?;
    test.configure("NULL")?;
    test.exec("INSERT INTO t SELECT FROM generate_series(1, 10000)")?;
    test.backup_of_kind("")?;
    let standby = test.cluster.node(2)?;
    standby.exec("CHECKPOINT")?;
    let path = standby
        .data()
        .join(test.text("SELECT pg_relation_filepath('t')")?);
    fs::OpenOptions::new().write(true).open(path)?.set_len(8192)?;
    let (id, _) = test.backup_of_kind("")?;
    test.wait_archived()?;
    for backup in test.listed(&[])? {
        test.expect_rows(&["--backup", backup["label"].as_str().unwrap_or_default()], 10000)?;
    }
    test.expect(
        &format!("SELECT node_name FROM ha.backups WHERE backup_id = {id}"),
        "n1",
    )
}
