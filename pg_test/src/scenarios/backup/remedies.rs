//! Failure story: an alert about backups fires, and what the manual says to do fails in that very state, or removes the
//! last backup that could be restored.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Context, Result, ensure};

use super::fixture::{Backed, DIRECTORY, PGBACKREST, expect_error, plan};
use crate::harness::install::run;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "backup_full",
        "three backups fill the repository, and a shorter retention frees nothing",
        |stage| full(stage, DIRECTORY),
    )
    .needs(&[Need::Root])
    .full_only(),
    Scenario::new(
        "backup_full_pgbackrest",
        "the same with pgBackRest, where two of them are differential",
        |stage| full(stage, PGBACKREST),
    )
    .needs(&[Need::Root, Need::BackupTools])
    .full_only(),
    Scenario::new(
        "backup_last_good",
        "retention relies on a backup that is damaged or may still fail, or waits behind one that is stuck",
        last_good,
    )
    .full_only(),
    Scenario::new(
        "backup_remedies",
        "a statement of the guides fails, or a new backup does not make up for lost WAL or a lost location",
        remedies,
    )
    .full_only(),
];

const GUIDE: &str = include_str!("../../../../docs/guides/backups.md");
const ALERTS: &str = include_str!("../../../../docs/guides/alerts.md");
const STATES: &str = "SELECT string_agg(state, ' ' ORDER BY backup_id) FROM ha.backups";

/// The statements of a page's `sql` blocks, each of which is one line.
fn statements(page: &str) -> impl Iterator<Item = &str> {
    let blocks = page.split("```sql\n").skip(1);
    blocks.flat_map(|block| block.lines().take_while(|line| *line != "```"))
}

/// The manual's remedy for a full repository.
fn shorten_retention(test: &Backed) -> Result<()> {
    let remedy = statements(ALERTS).find(|line| line.contains("retention =>"));
    test.exec(&remedy.context("the page has no remedy")?.replace("1 day", "1 ms"))
}

fn full(stage: &Stage, driver: &'static str) -> Result<()> {
    let mut test = Backed::start(stage, driver, plan(1))?;
    let one = test.cluster.node(1)?;
    test.repository = one.directory.join("small");
    one.mount_small_disk(&test.repository, 100)?;
    test.location = test.install.inside(&test.repository).display().to_string();
    if driver == PGBACKREST {
        let text = format!(
            "[global]\nrepo1-path={}\nrepo1-bundle=y\nlock-path={}\nlog-level-file=off\ncompress-type=zst\n\
             archive-timeout=5\njob-retry=0\n[shop]\n",
            test.location,
            test.install.inside(&test.work).display()
        );
        test.location = test.write_file("pgbackrest.conf", &text)?;
    }
    test.configure("NULL")?;
    test.exec("CREATE TABLE noise (value bytea)")?;
    let churn = || {
        test.exec("TRUNCATE noise")?;
        test.exec("INSERT INTO noise SELECT sha512(random()::text::bytea) FROM generate_series(1, 40000)")?;
        test.wait_archived()?;
        test.backup()?;
        test.wait_archived()
    };
    let other_files = test.repository.join("other files");
    let fill = || {
        let filled = io::copy(&mut io::repeat(1), &mut File::create(&other_files)?);
        ensure!(filled.is_err_and(|error| error.kind() == io::ErrorKind::StorageFull));
        test.write(3)?;
        test.expect("SELECT last_error ~ 'No space left' FROM ha.status_archive", "t")
    };
    let archiver = "SELECT segments_waiting, last_error FROM ha.status_archive";
    (1..=3).try_for_each(|_| churn())?;
    if driver == PGBACKREST {
        test.expect("SELECT count(*) FROM ha.backups WHERE kind = 'incremental'", "2")?;
    }
    fill()?;
    expect_error(test.backup(), "backup 4 failed")?;
    test.expect(STATES, "completed completed completed failed")?;
    test.exec("TRUNCATE noise")?;

    // What a backup leaves that runs out of space.
    let unfinished = test.repository.join(match driver {
        PGBACKREST => "backup/shop/20200101-000000F",
        _ => "base/20200101-000000-000.partial",
    });
    test.install.private_directory(&unfinished)?;
    shorten_retention(&test)?;
    test.expect(STATES, "expired expired completed failed")?;
    test.expect(archiver, "0 | NULL")?;
    ensure!(!unfinished.exists(), "an unfinished backup is left");
    test.expect_rows(&[], 3)?;
    test.backup()?;
    test.expect(STATES, "expired expired expired failed completed")?;

    // If this one is incremental, only the WAL between it and its full backup can go.
    fs::remove_file(&other_files)?;
    test.configure("NULL, '7 days'")?;
    churn()?;
    if driver == PGBACKREST {
        take_unlisted_backup(&test)?;
    }
    fill()?;
    shorten_retention(&test)?;
    test.expect(archiver, "0 | NULL")?;
    test.verify("6")?;
    test.expect(STATES, "expired expired expired failed expired completed")?;
    test.expect_findings("none")
}

/// Leaves a backup as if pgBackRest had failed to add it to its list. Its command `expire` still counts it.
fn take_unlisted_backup(test: &Backed) -> Result<()> {
    let lists = test.files("backup.info")?;
    let saved = lists.iter().map(fs::read).collect::<io::Result<Vec<_>>>()?;
    let mut command = test.install.command("/usr/bin/env", None);
    command.args([
        "pgbackrest",
        "--config",
        &test.location,
        "--stanza=shop",
        "backup",
    ]);
    command.args(["--type=diff", "--start-fast", "--no-expire-auto"]);
    for (option, setting) in [
        ("path", "data_directory"),
        ("port", "port"),
        ("socket-path", "unix_socket_directories"),
    ] {
        command.arg(format!(
            "--pg1-{option}={}",
            test.text(&format!("SHOW {setting}"))?
        ));
    }
    run(&mut command)?;
    Ok((lists.iter().zip(saved)).try_for_each(|(path, content)| fs::write(path, content))?)
}

fn last_good(stage: &Stage) -> Result<()> {
    let test = Backed::with_backup(stage, DIRECTORY, plan(2))?;
    // The standby's next backups begin in a later segment.
    test.exec("CHECKPOINT")?;
    let replayed = format!(
        "SELECT pg_last_wal_replay_lsn() >= '{}'",
        test.text("SELECT pg_current_wal_flush_lsn()")?
    );
    test.cluster.node(2)?.eventually(&replayed, "t")?;
    test.full_backup()?;
    test.full_backup()?;
    let damaged = test.file("base.tar")?;
    fs::write(&damaged, vec![0; usize::try_from(damaged.metadata()?.len())?])?;
    expect_error(test.verify("3"), "failed verification")?;
    let set_writable = |writable| {
        let mode = fs::Permissions::from_mode(if writable { 0o700 } else { 0o500 });
        fs::set_permissions(test.repository.join("wal/0000000100000000"), mode)
    };

    // After a failed verification the primary takes the backup, and PostgreSQL makes it wait for the archiver.
    set_writable(false)?;
    test.exec("SELECT ha.backup_start()")?;
    test.expect(
        "SELECT phase FROM pg_stat_progress_basebackup",
        "waiting for wal archiving to finish",
    )?;
    let before = test.files("/backup.json")?;
    shorten_retention(&test)?;
    // It can remove the oldest backup, but not that one's WAL.
    test.expect(
        "SELECT count(*) FROM ha.doctor() WHERE check_name = 'backup: retention' AND NOT ok",
        "1",
    )?;
    let left = test.files("/backup.json")?;
    ensure!(left == before[1..], "of {before:?}, {left:?} are left");
    set_writable(true)?;
    test.write(1)?;
    test.wait_for("4")?;
    test.verify("4")?;

    // The backup of a standby is in the repository before it fails.
    test.write(1)?;
    test.wait_archived()?;
    set_writable(false)?;
    test.exec("SELECT ha.backup_start()")?;
    test.expect(
        "SELECT progress FROM ha.backups WHERE backup_id = 5",
        "waiting for the WAL archive",
    )?;
    shorten_retention(&test)?;
    expect_error(test.wait_for("5"), "WAL could not be archived")?;
    set_writable(true)?;
    test.verify("4")?;
    test.expect(STATES, "expired expired expired completed failed")?;
    // The next one makes the verified backup expire.
    test.backup()?;
    test.verify("6")?;
    test.expect_findings("none")?;
    test.expect_rows(&[], 2)
}

fn remedies(stage: &Stage) -> Result<()> {
    let test = Backed::start(
        stage,
        DIRECTORY,
        plan(2).with("ha.backup_check_interval", "100ms"),
    )?;
    test.configure("NULL")?;
    let about_backups = ALERTS
        .split("\n## ")
        .find(|section| section.starts_with("The archive and backups"))
        .context("the page has no section on backups")?;
    for statement in statements(GUIDE).chain(statements(about_backups)) {
        test.exec(statement)?;
    }
    let recover = || {
        test.backup()?;
        test.verify("NULL")?;
        test.expect_findings("none")
    };
    // A backup of the standby would begin before this segment.
    test.write(1)?;
    let lost = test.write(1)?.remove(0);
    test.wait_archived()?;
    fs::remove_file(test.file(&lost)?)?;
    test.expect_findings("backup: repository")?;
    recover()?;

    for name in ["base", "wal"] {
        fs::remove_dir_all(test.repository.join(name))?;
    }
    fs::remove_file(test.repository.join("pg_ha_backup.json"))?;
    test.write(1)?;
    test.expect_findings("archiver, backup: age, backup: repository, backup: verification")?;
    test.configure("NULL")?;
    recover()?;
    test.expect_rows(&[], 3)
}
