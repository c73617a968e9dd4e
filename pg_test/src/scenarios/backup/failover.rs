//! Failure story: the primary changes, and the group's backups stop, double, or no longer lead to the present.

use anyhow::{Result, ensure};

use super::fixture::{Backed, DIRECTORY, PGBACKREST, expect_error, plan};
use crate::harness::group;
use crate::harness::install::run;
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::workload::client::Writer;

const TOOLS: &[Need] = &[Need::BackupTools];

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "backup_gap",
        "a dead archive fills a standby's disk, or a gap ends the backups' use",
        |stage| gap(stage, DIRECTORY),
    ),
    Scenario::new("backup_gap_pgbackrest", "the same with pgBackRest", |stage| {
        gap(stage, PGBACKREST)
    })
    .needs(TOOLS)
    .full_only(),
    Scenario::new(
        "backup_disaster",
        "after two failovers and a switchover, a restore to just before a DROP TABLE lacks acknowledged rows",
        |stage| disaster(stage, DIRECTORY),
    )
    .full_only(),
    Scenario::new(
        "backup_disaster_pgbackrest",
        "the same with pgBackRest",
        |stage| disaster(stage, PGBACKREST),
    )
    .needs(TOOLS)
    .full_only(),
    Scenario::new(
        "backup_forced_promotion",
        "a restore stays on the old timeline, or takes a stray one",
        |stage| forced_promotion(stage, DIRECTORY),
    )
    .full_only(),
    Scenario::new(
        "backup_forced_promotion_pgbackrest",
        "the same with pgBackRest",
        |stage| forced_promotion(stage, PGBACKREST),
    )
    .needs(TOOLS)
    .full_only(),
    Scenario::new(
        "backup_schedule",
        "a period gets no backup or two, a partial one counts, or retention removes what is needed",
        |stage| schedule(stage, DIRECTORY),
    )
    .full_only(),
    Scenario::new(
        "backup_schedule_pgbackrest",
        "the same with pgBackRest",
        |stage| schedule(stage, PGBACKREST),
    )
    .needs(TOOLS)
    .full_only(),
];

fn disaster(stage: &Stage, driver: &'static str) -> Result<()> {
    let test = Backed::with_backup(stage, driver, plan(3))?;
    let (cluster, database) = (&test.cluster, test.database());
    let writer = Writer::start(cluster);
    test.set_available(false)?;
    test.write(20)?;
    for _failover in 0..2 {
        // Restartpoints would remove the segments that wait for the archive.
        cluster
            .nodes
            .iter()
            .try_for_each(|node| node.exec("CHECKPOINT"))?;
        let old = test.primary()?;
        old.kill_server()?;
        group::other_primary(cluster, old)?;
        writer.wait_for_more(20)?;
        old.start()?;
        group::wait_complete(cluster)?;
    }
    test.set_available(true)?;
    let old = test.primary()?;
    group::switch_over(old, cluster.node(old.number % 3 + 1)?)?;
    group::other_primary(cluster, old)?;
    group::wait_complete(cluster)?;
    writer.wait_for_more(20)?;
    writer.check(cluster, 0)?;
    let rows =
        "SELECT md5(string_agg(id::text, ',' ORDER BY id)) || (SELECT count(*) FROM t) FROM acknowledged";
    // The lock waits for rows that were sent but never acknowledged.
    let wanted = test.text(&format!("BEGIN; LOCK acknowledged; {rows}; COMMIT"))?;
    let time = test.text("SELECT now()")?;
    test.exec("DROP TABLE acknowledged")?;
    test.wait_archived()?;
    test.verify("1")?;
    test.expect_findings("none")?;
    test.destroy()?;

    let mut restored = test.restore(&["--target-time", &time])?;
    let found = restored.session.text(rows)?;
    ensure_rows!(found == wanted, "the restored rows are {found}, not {wanted}");
    // A new group, with a former member's name.
    let dsn = format!(
        "host=127.0.0.1 port={} dbname={database} user=postgres",
        restored.port
    );
    let create = format!("SELECT ha.node_create('n1', '{dsn}')");
    expect_error(
        restored.session.exec(&create),
        "ALTER SYSTEM RESET max_worker_processes",
    )?;
    restored.session.exec("ALTER SYSTEM RESET max_worker_processes")?;
    let (data, mut restart) = (
        test.install.inside(&restored.data),
        test.install.command("pg_ctl", None),
    );
    run(restart
        .args(["restart", "-D"])
        .arg(&data)
        .arg("-l")
        .arg(data.with_extension("log")))?;
    restored.session = test.connect(&restored.data, restored.port)?;
    restored.session.exec(&create)?;
    let two = cluster.node(2)?;
    restored
        .session
        .exec(&format!("SELECT ha.standby_create('n2', '{}')", two.dsn()))?;
    let mut copy = test.install.command("pg_basebackup", None);
    run(copy
        .args(["--checkpoint=fast", "--dbname", &dsn, "-D"])
        .arg(test.install.inside(&two.data())))?;
    two.configure(&[("archive_mode", "off")])?;
    two.start()?;
    wait::until("the new group has a standby", TIMEOUT, || {
        let state = restored
            .session
            .text("SELECT state FROM ha.status WHERE node_name = 'n2'")?;
        Ok(Probe::when(state == "streaming", state))
    })
}

fn force_promote(test: &Backed, node: &Node) -> Result<()> {
    wait::until("the standby is promoted by force", TIMEOUT, || {
        node.exec("SELECT ha.promote(force => true)").map(Probe::Ready)
    })?;
    test.primary().map(drop)
}

/// Archives a file of a member's `pg_wal`, as its archiver would.
fn push(test: &Backed, node: &Node, name: &str) -> Result<()> {
    let mut command = test.install.command("pg_ha_backup", None);
    command.args(["wal-push", test.driver, &test.location]);
    run(command.arg(test.install.inside(&node.data().join("pg_wal").join(name)))).map(drop)
}

fn forced_promotion(stage: &Stage, driver: &'static str) -> Result<()> {
    let test = Backed::with_backup(stage, driver, plan(2))?;
    let (one, two) = (test.cluster.node(1)?, test.cluster.node(2)?);
    test.set_available(false)?;
    let segments = test.write(3)?;
    one.kill_server()?;
    test.set_available(true)?;
    // The old primary has archived a segment and not reported it, so the new one sends it again.
    push(&test, one, &segments[0])?;
    push(&test, one, &segments[0])?;
    // As from a member that was chosen, was promoted and died.
    one.write_file(
        "pg_wal/00000002.history",
        "1\t0/FF000000\tno recovery target specified\n",
    )?;
    push(&test, one, "00000002.history")?;
    force_promote(&test, two)?;
    test.write(2)?;
    test.wait_archived()?;
    test.expect("SELECT last_error IS NULL, gaps FROM ha.status_archive", "t | 0")?;
    test.expect_rows(&[], 5)?;
    test.verify("1")
}

fn gap(stage: &Stage, driver: &'static str) -> Result<()> {
    let test = Backed::with_backup(stage, driver, plan(2).with("ha.max_archive_retained", "4MB"))?;
    let (one, two) = (test.cluster.node(1)?, test.cluster.node(2)?);
    test.set_available(false)?;
    let lost = two.data().join("pg_wal").join(&test.write(12)?[0]);
    wait::until("the standby removes WAL beyond the limit", TIMEOUT, || {
        one.exec("CHECKPOINT")?;
        two.exec("CHECKPOINT")?;
        Ok(Probe::when(!lost.exists(), "it is still there"))
    })?;
    one.kill_server()?;
    test.set_available(true)?;
    force_promote(&test, two)?;
    test.expect("SELECT count(*) FROM ha.events WHERE kind = 'archive_gap'", "1")?;
    // The group takes a backup by itself, and the window begins there.
    test.expect("SELECT count(*) FROM ha.backups", "2")?;
    test.wait_for("2")?;
    let window =
        "SELECT gaps, recoverable_from = (SELECT max(finished_at) FROM ha.backups) FROM ha.status_archive";
    test.expect(window, "0 | t")?;
    test.write(1)?;
    test.wait_archived()?;
    test.expect_rows(&[], 13)?;
    let label = test.text("SELECT label FROM ha.backups WHERE backup_id = 1")?;
    test.expect_refusal(&["--backup", &label], "is missing from the archive")
}

fn schedule(stage: &Stage, driver: &'static str) -> Result<()> {
    const PERIOD: u32 = 10;
    let test = Backed::start(stage, driver, plan(3))?;
    let cluster = &test.cluster;
    test.write(1)?;
    let since = test.text("SELECT now()")?;
    test.configure(&format!("'*/{PERIOD} * * * * *'"))?;
    let running = "SELECT backup_id, node_name FROM ha.backups WHERE state = 'running' AND backup_id > 1 \
                    AND progress IS DISTINCT FROM 'waiting for the WAL archive'";
    let (id, runner) = wait::until_fast("the second backup runs", TIMEOUT, || {
        let mut row = test.primary()?.rows(running)?.into_iter().flatten().flatten();
        Ok(row
            .next()
            .zip(row.next())
            .map_or(Probe::NotYet("none".to_owned()), Probe::Ready))
    })?;
    let runner = cluster.node(runner[1..].parse()?)?;
    runner.kill_server()?;
    test.wait_for(&id)?;
    runner.start()?;
    group::wait_complete(cluster)?;
    let old = test.primary()?;
    group::switch_over(old, cluster.node(old.number % 3 + 1)?)?;
    group::other_primary(cluster, old)?;
    let last = test.text("SELECT max(backup_id) + 1 FROM ha.backups")?;
    test.expect(
        &format!("SELECT state FROM ha.backups WHERE backup_id = {last}"),
        "completed",
    )?;

    test.configure("NULL, '1 ms'")?;
    test.wait_for(&test.text("SELECT max(backup_id) FROM ha.backups")?)?;
    // Periods that a slow backup overruns are merged, so there may be fewer backups, but never more.
    let counts = format!(
        "SELECT bool_and(state IN ('completed', 'expired')), count(*) = max(backup_id), \
                count(*) <= 2 + extract(epoch FROM now() - '{since}') / {PERIOD} FROM ha.backups"
    );
    test.expect(&counts, "t | t | t")?;
    let early = test.write(1)?.remove(0);
    // A standby's backup begins at the last checkpoint that it has replayed.
    test.exec("CHECKPOINT")?;
    test.write(1)?;
    let id = test.backup()?;
    test.expect("SELECT backup_id FROM ha.backups WHERE state = 'completed'", &id)?;
    let descriptions = test.files(if driver == DIRECTORY {
        "backup.json"
    } else {
        "F/backup.manifest.copy"
    })?;
    // The repository's own file has that name too.
    ensure!(
        descriptions.len() == 1 + usize::from(driver == DIRECTORY),
        "{descriptions:?}"
    );
    ensure!(test.files(".partial/")?.is_empty(), "a partial backup is left");
    ensure!(
        test.files(&format!("/{early}"))?.is_empty(),
        "segment {early} is left"
    );
    test.verify("NULL")?;
    test.expect_rows(&[], 3)
}
