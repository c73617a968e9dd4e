//! Failure story: a repository is not what its group takes it for. Another group writes to it, or its files are gone.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::fixture::{Backed, COMMAND, DIRECTORY, PGBACKREST, Restored, expect_error, plan};
use crate::harness::install::private_copy::release_files;
use crate::harness::install::run;
use crate::harness::node::Stop;
use crate::harness::sql::literal;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "backup_owner",
        "a staging copy gets production's location, and production's next restore has staging's rows",
        |stage| owner(stage, COMMAND),
    )
    .full_only(),
    Scenario::new("backup_owner_directory", "the same with a directory", |stage| {
        owner(stage, DIRECTORY)
    })
    .full_only(),
    Scenario::new("backup_owner_pgbackrest", "the same with pgBackRest", |stage| {
        owner(stage, PGBACKREST)
    })
    .needs(&[Need::BackupTools])
    .full_only(),
    Scenario::new(
        "backup_document_pgbackrest",
        "pgBackRest's repository does not get the group's configuration, or keeps the first one",
        document,
    )
    .needs(&[Need::BackupTools])
    .full_only(),
    Scenario::new(
        "backup_losses",
        "backups or WAL are deleted from the location, and the status still promises a restore",
        |stage| losses(stage, DIRECTORY),
    )
    .full_only(),
    Scenario::new("backup_losses_pgbackrest", "the same with pgBackRest", |stage| {
        losses(stage, PGBACKREST)
    })
    .needs(&[Need::BackupTools])
    .full_only(),
    Scenario::new("backup_losses_command", "the same with a program", |stage| {
        losses(stage, COMMAND)
    })
    .full_only(),
    Scenario::new(
        "backup_upgrade",
        "a directory that release 0.2.0 has written does not open, or is no longer its group's",
        |stage| upgrade(stage, DIRECTORY),
    )
    .needs(&[Need::Release("0.2.0")])
    .full_only(),
    Scenario::new("backup_upgrade_pgbackrest", "the same with pgBackRest", |stage| {
        upgrade(stage, PGBACKREST)
    })
    .needs(&[Need::Release("0.2.0"), Need::BackupTools])
    .full_only(),
];

/// A restored copy that has become a group of its own, by the command that the restore prints.
fn staging(test: &Backed) -> Result<Restored> {
    let mut copy = test.restore(&[])?;
    let (_, advice) = copy
        .output
        .split_once("pg_ha init ")
        .context("the restore names no next step")?;
    ensure!(
        advice
            .trim()
            .ends_with("--name NAME --dbname demo --manual-schema"),
        "{advice}"
    );
    let mut init = test.install.command("pg_ha", None);
    init.arg("init")
        .args(advice.replace("NAME", "n1").split_whitespace());
    init.args([
        "-c",
        "archive_mode=on",
        "-c",
        "ha.router=off",
        "-c",
        "ha.http=off",
    ]);
    copy.session.exec("ALTER ROLE CURRENT_USER PASSWORD 'restored'")?;
    let output = run(init.env("HOME", test.install.inside(&test.work)))?;
    ensure!(output.contains("The roles keep the passwords"), "{output}");
    copy.session = test.connect(&copy.data, copy.port)?;
    copy.session
        .exec("INSERT INTO t SELECT FROM generate_series(1, 100)")?;
    Ok(copy)
}

fn configure_as(copy: &mut Restored, driver: &str, location: &str) -> Result<()> {
    let location = literal(location);
    copy.session.exec(&format!(
        "SELECT ha.backup_configure('{driver}', {location}, '@daily', '1 ms')"
    ))
}

/// The file by which a repository of another driver than `directory` names its owner.
fn owner_file(test: &Backed) -> Result<PathBuf> {
    test.file(if test.driver == COMMAND {
        "00000000.history"
    } else {
        "pg_ha.owner"
    })
}

fn document(stage: &Stage) -> Result<()> {
    let test = Backed::with_backup(stage, PGBACKREST, plan(1))?;
    for value in ["5MB", "6MB"] {
        test.exec(&format!("SELECT ha.parameter_set('work_mem', '{value}')"))?;
        wait::until("the repository has the change", TIMEOUT, || {
            let stored = fs::read_to_string(test.file("pg_ha.config")?)?;
            Ok(Probe::when(stored.contains(value), stored))
        })?;
    }
    test.verify("NULL")?;
    test.expect_findings("none")
}

fn owner(stage: &Stage, driver: &'static str) -> Result<()> {
    let test = Backed::with_backup(stage, driver, plan(1))?;
    test.write(1)?;
    test.wait_archived()?;
    let mut copy = staging(&test)?;
    let same_data = "belongs to another group with a copy of the same data";
    expect_error(configure_as(&mut copy, driver, &test.location), same_data)?;
    if driver != COMMAND {
        let other = if driver == DIRECTORY {
            PGBACKREST
        } else {
            DIRECTORY
        };
        if other == DIRECTORY || Need::BackupTools.missing(&test.install).is_none() {
            expect_error(configure_as(&mut copy, other, &test.location), "belongs to")?;
        }
    }

    // A copy that another tool has made has production's archive_command.
    let inherited = literal(&test.text("SHOW archive_command")?);
    copy.session
        .exec(&format!("ALTER SYSTEM SET archive_command = {inherited}"))?;
    copy.session.exec("SELECT pg_reload_conf(), pg_switch_wal()")?;
    wait::until("the copy's archiver is refused", TIMEOUT, || {
        let error = copy
            .session
            .value("SELECT last_error FROM ha.status_archive")?
            .unwrap_or_default();
        Ok(Probe::when(error.contains("has not configured backups"), error))
    })?;

    test.exec("SELECT ha.backup_disable()")?;
    if driver != DIRECTORY {
        // As release 0.2.0, or the tool alone, leaves a repository.
        test.expect(
            "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'pg_ha backup'",
            "0",
        )?;
        fs::remove_file(owner_file(&test)?)?;
        expect_error(
            configure_as(&mut copy, driver, &test.location),
            "has not written its WAL of timeline 1",
        )?;
    }
    test.configure("NULL, '7 days'")?;
    expect_error(configure_as(&mut copy, driver, &test.location), same_data)?;
    test.backup()?;
    test.write(1)?;
    test.wait_archived()?;
    test.expect_rows(&[], 2)
}

/// The output of `pg_ha backup list` with these options.
fn list(test: &Backed, options: &[&str]) -> Result<String> {
    run(test
        .install
        .command("pg_ha", None)
        .args(["backup", "list"])
        .args(options))
}

/// Runs `check` while a file or directory of the repository is away.
fn without(test: &Backed, path: &Path, check: impl FnOnce() -> Result<()>) -> Result<()> {
    let hidden = test.work.join("hidden");
    fs::rename(path, &hidden)?;
    check()?;
    Ok(fs::rename(&hidden, path)?)
}

fn losses(stage: &Stage, driver: &'static str) -> Result<()> {
    let test = Backed::start(stage, driver, plan(1).with("ha.backup_check_interval", "100ms"))?;
    let configure_and_back_up = |retention: &str| {
        test.configure(&format!("NULL, '{retention}'"))?;
        test.backup()
    };
    configure_and_back_up("1 day")?;
    let between = test.write(2)?.remove(1);
    test.backup()?;
    let last = test.write(1)?.remove(0);
    test.wait_archived()?;
    let label = |id: u32| test.text(&format!("SELECT label FROM ha.backups WHERE backup_id = {id}"));
    let (first, second) = (label(1)?, label(2)?);
    // The states of the backups, the one at which the window begins, and the finding.
    let status = "SELECT (SELECT string_agg(state, ' ' ORDER BY backup_id) FROM ha.backups), \
                         (SELECT backup_id FROM ha.backups WHERE finished_at = recoverable_from), \
                         (SELECT found FROM ha.doctor() WHERE check_name = 'backup: repository' AND NOT ok) \
                    FROM ha.status_archive";
    let whole = "completed completed | 1 | NULL";
    test.expect(status, whole)?;
    let port = test.primary()?.port.to_string();
    let by_server = [
        "-h",
        "127.0.0.1",
        "-p",
        &port,
        "-U",
        "postgres",
        "-d",
        test.database(),
    ];
    for options in [&by_server[..], &["--from", &test.location]] {
        let shown = list(&test, options)?;
        ensure!(shown.contains(&first) && shown.contains(&second), "{shown}");
    }
    let listed = |key: &str| -> Result<String> {
        let rows: Vec<Value> = serde_json::from_str(&list(&test, &["--from", &test.location, "--json"])?)?;
        Ok(rows
            .iter()
            .map(|row| row[key].to_string())
            .collect::<Vec<_>>()
            .join(" "))
    };

    let lacks =
        |name: &str, ids| format!("the archive lacks \"{name}\", which comes after the start of {ids}");
    without(&test, &test.file(&last)?, || {
        let finding = lacks(&last, "backups 1, 2");
        test.expect(status, &format!("completed completed | NULL | {finding}"))
    })?;
    // A program cannot list its archive.
    if driver != COMMAND {
        ensure!(listed("reaches_end")? == "true true");
        without(&test, &test.file(&between)?, || {
            ensure!(listed("reaches_end")? == "false true");
            test.expect(
                status,
                &format!("completed completed | 2 | {}", lacks(&between, "backup 1")),
            )
        })?;
    }
    let place = |label: &str| match driver {
        PGBACKREST => test.repository.join("backup/pg_ha").join(label),
        _ => test.repository.join("base").join(label),
    };
    let part = match driver {
        DIRECTORY => test.file(&format!("{second}/base.tar"))?,
        PGBACKREST => place(&second).join("pg_data"),
        _ => place(&second),
    };
    without(&test, &part, || {
        test.expect(status, "completed missing | 1 | files of backup 2 are missing")?;
        ensure!(driver == COMMAND || listed("state")? == "\"completed\" \"missing\"");
        test.expect_rows(&[], 3)
    })?;
    test.expect(status, whole)?;
    without(&test, &test.repository, || {
        let unavailable = "SELECT recoverable_from IS NULL, backup_overdue FROM ha.status_archive";
        test.expect(unavailable, "t | t")
    })?;
    test.expect(status, whole)?;
    test.expect_rows(&["--backup", &first], 3)?;

    fs::remove_dir_all(place(&first))?;
    fs::remove_dir_all(place(&second))?;
    test.expect(
        status,
        "missing missing | NULL | files of backups 1, 2 are missing",
    )?;
    test.expect_findings("backup: age, backup: repository, backup: verification")?;
    test.expect(
        "SELECT count(*) > 0 FROM ha.events WHERE kind = 'backup_missing'",
        "t",
    )?;
    let shown = list(&test, &by_server)?;
    ensure!(
        shown.contains("missing") && !shown.contains("can be restored"),
        "{shown}"
    );
    configure_and_back_up("1 ms")?;
    test.verify("NULL")?;
    test.expect(status, "expired expired completed | 3 | NULL")?;
    test.expect_findings("none")?;
    test.destroy()?;
    ensure!(listed("state")? == "\"completed\"");
    test.expect_rows(&[], 3)
}

fn upgrade(stage: &Stage, driver: &'static str) -> Result<()> {
    let test = Backed::start_with(
        stage,
        driver,
        plan(1).private_copies(Some(release_files("0.2.0")?)),
        |one| {
            one.on("postgres").exec("CREATE DATABASE demo")?;
            one.exec("CREATE EXTENSION pg_ha")
        },
    )?;
    test.configure("NULL")?;
    test.backup()?;
    let one = test.cluster.node(1)?;
    one.install.replace_extension(&stage.install.extension_files()?)?;
    // The running server uses the new program from now on.
    test.write(1)?;
    test.backup()?;
    test.write(1)?;
    test.wait_archived()?;
    one.stop(Stop::Fast)?;
    if driver == PGBACKREST {
        fs::remove_file(owner_file(&test)?)?;
    }
    let mut copy = staging(&test)?;
    expect_error(
        configure_as(&mut copy, driver, &test.location),
        "belongs to another group",
    )?;
    one.start()?;
    if driver == PGBACKREST {
        wait::until("the group claims its repository", TIMEOUT, || {
            owner_file(&test).map(Probe::Ready)
        })?;
    }
    test.verify("1")?;
    test.backup()?;
    test.expect_findings("none")?;
    test.expect_rows(&[], 2)
}
