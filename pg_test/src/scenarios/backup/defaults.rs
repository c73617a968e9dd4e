//! Failure story: a configuration of backups succeeds, and loses backups or WAL that nobody has given up.

use anyhow::{Result, ensure};

use super::fixture::{Backed, DIRECTORY, PGBACKREST, expect_error, plan};
use crate::harness::node::Stop;
use crate::harness::sql::literal;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "backup_omitted_arguments",
        "a new schedule resets the retention, or the default retention removes a repository's earlier backups",
        |stage| omitted_arguments(stage, DIRECTORY),
    ),
    Scenario::new(
        "backup_omitted_arguments_pgbackrest",
        "the same with pgBackRest",
        |stage| omitted_arguments(stage, PGBACKREST),
    )
    .needs(&[Need::BackupTools])
    .full_only(),
    Scenario::new(
        "backup_own_archiver",
        "archive_command leads elsewhere, and a restore succeeds without the rows since the backup",
        own_archiver,
    )
    .full_only(),
    Scenario::new(
        "backup_queue_limit",
        "pgBackRest's archive-push-queue-max fails the configuration, or drops WAL; db-include empties a restore",
        queue_limit,
    )
    .needs(&[Need::BackupTools])
    .full_only(),
    Scenario::new(
        "backup_bad_checksum",
        "pgBackRest only warns of a damaged page, and its backup counts as good",
        bad_checksum,
    )
    .needs(&[Need::BackupTools])
    .full_only(),
];

fn omitted_arguments(stage: &Stage, driver: &'static str) -> Result<()> {
    let test = Backed::start(stage, driver, plan(1))?;
    let place = format!("'{driver}', {}", literal(&test.location));
    let configure = |arguments: &str| test.exec(&format!("SELECT ha.backup_configure({arguments})"));
    let values = "SELECT schedule, retention FROM ha.status_archive";
    configure(&format!("{place}, verify_schedule => NULL"))?;
    test.expect(values, "@daily | 7 days")?;
    test.expect("SELECT state FROM ha.backups", "completed")?;
    configure(&format!("{place}, retention => '30 days'"))?;
    test.expect(values, "@daily | 30 days")?;
    configure(&format!("{place}, '0 3 * * *'"))?;
    test.expect(values, "0 3 * * * | 30 days")?;
    configure("schedule => NULL")?;
    test.expect(values, "NULL | 30 days")?;
    configure("retention => '40 days'")?;
    test.expect(values, "NULL | 40 days")?;
    configure("retention => '1 year 1 month'")?;
    test.expect(values, "NULL | 397 days")?;
    test.expect("SELECT verification FROM ha.backups", "NULL")?;

    test.exec("SELECT ha.backup_disable()")?;
    expect_error(configure(&place), "has backups already")?;
    test.expect(values, "NULL | NULL")?;
    configure(&format!("{place}, retention => '90 days'"))?;
    test.expect(values, "@daily | 90 days")
}

fn own_archiver(stage: &Stage) -> Result<()> {
    let test = Backed::start(stage, DIRECTORY, plan(1))?;
    let set_command = |command: &str| {
        test.exec(&format!(
            "SELECT ha.parameter_set('archive_command', {})",
            literal(command)
        ))?;
        test.expect("SHOW archive_command", command)
    };
    set_command("true")?;
    expect_error(test.configure("NULL"), "does not store WAL")?;
    ensure!(test.files("")?.is_empty(), "the refusal has changed the location");
    let location = test.location.replace('\'', "'\\''").replace('%', "%%");
    let both = format!("\"$PG_HA_BINDIR/pg_ha_backup\" wal-push directory '{location}' %p && true");
    test.write(1)?;
    test.wait_archived()?;
    set_command(&both)?;
    test.configure("NULL")?;
    test.backup()?;
    test.write(1)?;
    test.wait_archived()?;
    test.expect("SHOW archive_command", &both)?;
    test.expect_rows(&[], 2)?;

    // A backup then has to carry its WAL, and leads no further.
    set_command("true")?;
    test.write(1)?;
    let id = test.backup()?;
    test.write(1)?;
    test.verify(&id)?;
    test.expect_findings("backup: archive_command")?;
    test.expect_refusal(&[], "has none of the WAL after")?;
    let label = test.text(&format!("SELECT label FROM ha.backups WHERE backup_id = {id}"))?;
    test.expect_rows(&["--backup", &label], 3)
}

fn queue_limit(stage: &Stage) -> Result<()> {
    let mut test = Backed::start(stage, PGBACKREST, plan(1))?;
    let repository = test.install.inside(&test.repository);
    let work = test.install.inside(&test.work);
    let file = |more: &str| {
        format!(
            "[global]\nrepo1-path={}\nlock-path={work}\nspool-path={work}\nlog-level-file=off\ncompress-type=zst\n\
             archive-timeout=5\narchive-push-queue-max=2MB\ndb-include=postgres\n{more}[shop]\n",
            repository.display(),
            work = work.display()
        )
    };
    test.location = test.write_file("pgbackrest.conf", &file(""))?;
    let own = format!(
        "pgbackrest --config={} --stanza=shop archive-push %p",
        test.location
    );
    test.exec(&format!("SELECT ha.parameter_set('archive_command', '{own}')"))?;
    test.expect("SHOW archive_command", &own)?;
    expect_error(test.configure("NULL"), "drops WAL")?;
    test.exec("SELECT ha.parameter_set('archive_command', NULL)")?;
    test.expect("SELECT current_setting('archive_command') = ''", "t")?;
    test.configure("NULL")?;
    test.backup()?;
    for (more, rows) in [("", 6), ("archive-async=y\n", 12)] {
        test.write_file("pgbackrest.conf", &file(more))?;
        test.set_available(false)?;
        test.write(6)?;
        test.set_available(true)?;
        test.wait_archived()?;
        test.expect_rows(&[], rows)?;
    }
    Ok(())
}

fn bad_checksum(stage: &Stage) -> Result<()> {
    let test = Backed::start(stage, PGBACKREST, plan(1))?;
    let node = test.primary()?;
    node.exec("CREATE TABLE damaged AS SELECT 1 AS a")?;
    let file = node
        .data()
        .join(node.text("SELECT pg_relation_filepath('damaged')")?);
    node.stop(Stop::Fast)?;
    // They are on already in a newer version.
    let mut enable = node.install.command("pg_checksums", None);
    enable.args(["--enable", "--no-sync"]).arg(node.data()).output()?;
    node.start()?;
    node.eventually("SHOW data_checksums", "on")?;
    test.configure("NULL")?;
    let good = test.backup()?;
    let good = test.text(&format!("SELECT label FROM ha.backups WHERE backup_id = {good}"))?;
    node.stop(Stop::Fast)?;
    let mut page = std::fs::read(&file)?;
    page[8191] ^= 1;
    std::fs::write(&file, page)?;
    node.start()?;
    node.eventually("SHOW transaction_read_only", "off")?;
    expect_error(test.backup(), "wrong checksum")?;
    let mut list = node.install.command("pg_ha_backup", None);
    let listed = testkit::command::trimmed_output(list.args(["list", "--from", &test.location]))?;
    let listed: Vec<serde_json::Value> = serde_json::from_str(&listed)?;
    let is_right = |row: &serde_json::Value| (row["label"] == good) == (row["state"] == "completed");
    ensure!(listed.len() > 1 && listed.iter().all(is_right), "{listed:?}");
    Ok(())
}
