//! Failure story: a standby from the backup is copied from the primary after all, or lacks what was written since.

use std::fs::{self, File};
use std::io::Write;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use testkit::command::trimmed_output;

use super::members::superuser;
use super::operator::{Operator, refused};
use super::setup::{application, init};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "command_standby_from_backup",
        "a standby from the backup loads the primary, or cannot bridge the WAL that only the archive has",
        from_backup,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "routine_standby_rejected",
        "the command waits for ever, or succeeds, while the primary rejects the standby",
        rejected,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "command_restored_settings",
        "a restored server loses the settings of its first set-up when it founds a group",
        restored_settings,
    )
    .full_only(),
    Scenario::new(
        "command_backup_own_archiver",
        "init --backup-to succeeds although the server's archive_command keeps the WAL from the backups",
        own_archiver,
    )
    .full_only(),
];

fn own_archiver(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    trimmed_output(user.program("initdb").args(["--no-sync", "n1"]))?;
    fs::write(
        user.home.join("n1/postgresql.auto.conf"),
        "archive_command = 'true'\n",
    )?;
    let mut adopt = user.setup("init", "n1", None)?;
    refused(adopt.args(["--backup-to", "backups"]), 1, "does not store WAL")?;
    let mut create = user.setup("init", "n2", None)?;
    create.args(["--backup-to", "backups", "-c", "archive_command=true"]);
    refused(&mut create, 1, "does not store WAL")?;
    for left in ["n1/pg_ha.conf", "n2", "backups"] {
        ensure!(!user.home.join(left).exists(), "a refusal has left {left}");
    }
    Ok(())
}

fn restored_settings(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let repository = user.home.join("backups");
    stage.install.private_directory(&repository)?;
    let repository = repository.to_string_lossy();
    init(
        &user,
        &[
            "--backup-to",
            &repository,
            "-c",
            "timezone=Europe/Berlin",
            "-c",
            "work_mem=5MB",
        ],
    )?;
    user.run("n1", &["backup"])?;
    trimmed_output(user.program("pg_ha").args(["stop", "-D", "n1"]))?;
    let port = user.port("r1")?.to_string();
    trimmed_output(user.program("pg_ha").args([
        "restore",
        "-D",
        "r1",
        "--from",
        &repository,
        "--port",
        &port,
    ]))?;
    let local = format!("host={} port={port} dbname=shop", user.home.display());
    // As from a backup of the previous release. With that catalog, the new group's password would be in the database.
    user.sql(
        &local,
        "DROP EXTENSION pg_ha; CREATE EXTENSION pg_ha VERSION '0.7.0'",
    )?;
    trimmed_output(
        user.setup("init", "r1", None)?
            .args(["--dbname", "shop", "-c", "work_mem=6MB"]),
    )?;
    let found = user.sql(
        &local,
        "SELECT current_setting('timezone'), current_setting('work_mem')",
    )?;
    ensure!(found == "Europe/Berlin|6MB", "the server has {found}");
    let dsn = user.sql(&local, "SELECT dsn FROM ha.node_catalog")?;
    ensure!(
        dsn.contains("password=********"),
        "the catalog has the nodes' password"
    );
    Ok(())
}

fn rejected(stage: &Stage) -> Result<()> {
    const CAUSE: &str = "pg_hba.conf rejects replication connection";
    let user = Operator::new(stage)?;
    init(&user, &["-c", "archive_mode=on"])?;
    let (admin, repository) = (superuser(&user, "n1")?, user.home.join("backups"));
    stage.install.private_directory(&repository)?;
    user.sql(
        &admin,
        &format!(
            "SELECT ha.backup_configure('directory', '{}', NULL)",
            repository.display()
        ),
    )?;
    user.run("n1", &["backup"])?;
    let file = user.home.join("n1/pg_hba.conf");
    let rules = fs::read_to_string(&file)?;
    let put_first = |line: &str| {
        let loaded = user.sql(&admin, "SELECT pg_conf_load_time()")?;
        fs::write(&file, format!("{line}\n{rules}"))?;
        user.sql(&admin, "SELECT pg_reload_conf()")?;
        user.wait_for_value(&admin, &format!("SELECT pg_conf_load_time() > '{loaded}'"), "t")
    };
    let reject = || put_first("host replication all all reject");
    let mut standby = user.setup("standby", "n2", Some("n1"))?;
    standby.arg("--from-backup");

    reject()?;
    refused(&mut standby, 1, CAUSE)?;
    ensure!(
        !user.home.join("n2/PG_VERSION").exists(),
        "the backup was unpacked"
    );

    // The rejection begins while the backup is unpacked.
    put_first("")?;
    let output = user.home.join("standby.out");
    let mut command = standby
        .stdout(Stdio::null())
        .stderr(File::create(&output)?)
        .spawn()?;
    let mut story = || {
        wait::until_fast("the backup is being unpacked", TIMEOUT, || {
            let has_files = |path: &str| user.home.join(path).join("base").exists();
            Ok(Probe::when(
                has_files("n2/pg_ha_incomplete") || has_files("n2"),
                "no files",
            ))
        })?;
        testkit::process::signal(command.id(), Signal::SIGSTOP);
        reject()?;
        testkit::process::signal(command.id(), Signal::SIGCONT);
        wait::until("the command gives up", Duration::from_secs(50), || {
            Ok(command
                .try_wait()?
                .map_or(Probe::NotYet("it waits".to_owned()), Probe::Ready))
        })
    };
    let status = story().map_err(|error| error.to_string());
    _ = command.kill().and_then(|()| command.wait());
    let said = fs::read_to_string(&output)?;
    ensure!(
        matches!(&status, Ok(status) if status.code() == Some(1))
            && said.contains(CAUSE)
            && said.contains("wait until it streams"),
        "it ended with {status:?} and said: {said}"
    );

    put_first("")?;
    trimmed_output(user.setup("standby", "n2", Some("n1"))?.arg("--from-backup"))?;
    let streams = user.sql(
        &superuser(&user, "n2")?,
        "SELECT count(*) FROM pg_stat_wal_receiver",
    )?;
    ensure!(streams == "1", "the command has succeeded without a stream");
    Ok(())
}

fn from_backup(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(
        &user,
        &["-c", "archive_mode=on", "-c", "log_replication_commands=on"],
    )?;
    let standby = || {
        let mut command = user.setup("standby", "n2", Some("n1"))?;
        command.arg("--from-backup");
        Ok::<_, anyhow::Error>(command)
    };
    refused(&mut standby()?, 1, "takes no backups")?;

    let (admin, owner) = (superuser(&user, "n1")?, application(&user, "n1")?);
    let (repository, space) = (user.home.join("backups"), user.home.join("space"));
    stage.install.private_directory(&repository)?;
    stage.install.private_directory(&space)?;
    user.sql(
        &admin,
        &format!(
            "CREATE TABLESPACE space OWNER shop LOCATION '{}'",
            space.display()
        ),
    )?;
    user.sql(
        &owner,
        "CREATE TABLE orders (id serial PRIMARY KEY) TABLESPACE space",
    )?;
    user.sql(
        &admin,
        &format!(
            "SELECT ha.backup_configure('directory', '{}', NULL)",
            repository.display()
        ),
    )?;
    user.run("n1", &["backup"])?;

    // The primary no longer has the WAL that follows the backup, and has settings that the backup lacks.
    let first = user.sql(&admin, "SELECT pg_walfile_name(pg_current_wal_insert_lsn() + 1)")?;
    user.sql(&admin, "ALTER SYSTEM SET work_mem = '7MB'")?;
    let is_kept = format!("SELECT count(*) FROM pg_ls_waldir() WHERE name = '{first}'");
    let mut rows = 0;
    while rows < 2000 || user.sql(&admin, &is_kept)? != "0" {
        ensure!(rows < 5000, "the primary keeps segment {first}");
        user.sql(&owner, "INSERT INTO orders SELECT FROM generate_series(1, 100)")?;
        rows += 100;
        let last = user.sql(&admin, "SELECT pg_walfile_name(pg_switch_wal())")?;
        user.wait_for_value(
            &admin,
            &format!("SELECT last_archived_wal >= '{last}' FROM pg_stat_archiver"),
            "t",
        )?;
        user.sql(&admin, "CHECKPOINT")?;
    }

    let copies = || {
        Ok::<_, anyhow::Error>(
            fs::read_to_string(user.home.join("n1.log"))?
                .matches("BASE_BACKUP")
                .count(),
        )
    };
    let before = copies()?;
    // This prolongs the time for which the standby counts as streaming before the primary refuses it.
    let delay_logins = |seconds: u32| {
        let mut file = File::options()
            .append(true)
            .open(user.home.join("n1/postgresql.conf"))?;
        writeln!(file, "post_auth_delay = {seconds}")?;
        user.sql(&admin, "SELECT pg_reload_conf()")
    };
    delay_logins(1)?;
    trimmed_output(&mut standby()?)?;
    delay_logins(0)?;
    user.sql(&owner, "INSERT INTO orders DEFAULT VALUES")?;
    let there = superuser(&user, "n2")?;
    user.wait_for_value(&there, "SELECT count(*) FROM orders", &(rows + 1).to_string())?;
    ensure!(copies()? == before, "the primary has sent a base backup");
    let settings = user.sql(
        &there,
        "SELECT current_setting('work_mem') || current_setting('restore_command')",
    )?;
    ensure!(settings == "7MB", "the standby has the settings {settings:?}");

    user.run("n1", &["switchover", "n2"])?;
    user.wait_for_value(&there, "INSERT INTO orders DEFAULT VALUES RETURNING true", "t")?;
    user.wait_for_value(&admin, "SELECT count(*) FROM orders", &(rows + 2).to_string())
}
