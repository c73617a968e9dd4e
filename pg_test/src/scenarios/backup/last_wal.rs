//! Failure story: a member stops as it should, and WAL that it has never reaches the archive.

use std::thread;

use anyhow::{Result, ensure};

use super::fixture::{Backed, DIRECTORY, plan};
use crate::harness::group;
use crate::harness::install::run;
use crate::harness::node::{Node, Stop};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "backup_stop_order",
        "the standbys stop first, and the primary stops under load without archiving its last commits",
        |stage| stop_order(stage, |node| node.stop(Stop::Fast)),
    ),
    Scenario::new(
        "backup_stop_order_planned",
        "the same with a planned stop",
        |stage| stop_order(stage, |node| run(&mut planned_stop(node)).map(drop)),
    )
    .full_only(),
    Scenario::new(
        "backup_stop_unarchived",
        "pg_ha stop reports success although the last WAL could not be archived",
        unarchived,
    )
    .full_only(),
    Scenario::new(
        "backup_former_primary",
        "a re-created standby takes over while the location is away, and the former primary drops what the archive lacks",
        former_primary,
    )
    .full_only(),
];

fn planned_stop(node: &Node) -> std::process::Command {
    let mut command = node.install.command("pg_ha", None);
    command.args(["stop", "--planned", "--no-turn", "-D"]);
    command.arg(node.install.inside(&node.data()));
    command
}

fn stop_order(stage: &Stage, stop: fn(&Node) -> Result<()>) -> Result<()> {
    let test = Backed::with_backup(stage, DIRECTORY, plan(2).with("archive_timeout", "1h"))?;
    let one = test.cluster.node(1)?;
    test.exec("INSERT INTO t SELECT FROM generate_series(1, 123)")?;
    let mut client = one.session()?;
    client.exec("BEGIN; INSERT INTO t VALUES (-1)")?;
    test.cluster.node(2)?.stop(Stop::Fast)?;
    let committing = thread::spawn(move || client.exec("COMMIT"));
    one.eventually(
        "SELECT count(*) > 0 FROM pg_stat_activity WHERE wait_event = 'SyncRep'",
        "t",
    )?;
    stop(one)?;
    ensure_rows!(
        committing.join().is_ok_and(|outcome| outcome.is_err()),
        "a commit was acknowledged that no standby has"
    );
    let rows = test
        .restore(&[])?
        .session
        .number("SELECT count(*) FROM t WHERE id > 0")?;
    ensure_rows!(rows == 123, "the restore has {rows} of 123 rows");
    Ok(())
}

fn unarchived(stage: &Stage) -> Result<()> {
    let test = Backed::with_backup(stage, DIRECTORY, plan(1))?;
    test.set_available(false)?;
    test.write(1)?;
    let output = planned_stop(test.cluster.node(1)?).output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.code() == Some(1) && said.contains("has not archived its last WAL"),
        "{}: {said}",
        output.status
    );
    test.set_available(true)
}

fn former_primary(stage: &Stage) -> Result<()> {
    let test = Backed::with_backup(stage, DIRECTORY, plan(3))?;
    let cluster = &test.cluster;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    test.set_available(false)?;
    test.write(1)?;
    let time = test.text("SELECT now()")?;
    let last = test.write(4)?.remove(3);
    two.stop(Stop::Fast)?;
    two.copy_from(one)?;
    two.start()?;
    group::wait_complete(cluster)?;
    test.exec("SELECT ha.node_set('n3', 'priority', '0')")?;
    run(&mut planned_stop(one))?;
    group::other_primary(cluster, one)?;
    test.expect("SELECT gaps FROM ha.status_archive", "1")?;
    // The third member has the segments too, and must not help.
    let three = cluster.node(3)?;
    three.exec("ALTER SYSTEM SET ha.local_parameters = 'archive_command'")?;
    three.exec("ALTER SYSTEM SET archive_command = 'false'")?;
    three.exec("SELECT pg_reload_conf()")?;
    three.eventually("SHOW archive_command", "false")?;

    // A new backup ends the finding while the former primary is down.
    test.set_available(true)?;
    test.backup()?;
    test.expect("SELECT gaps FROM ha.status_archive", "0")?;
    test.set_available(false)?;
    ensure!(one.exit_status()?.is_some(), "the former primary still runs");
    one.start()?;
    for _ in 0..3 {
        test.write(2)?;
        test.exec("CHECKPOINT")?;
        let end = test.text("SELECT pg_current_wal_flush_lsn()")?;
        one.eventually(&format!("SELECT pg_last_wal_replay_lsn() >= '{end}'"), "t")?;
        one.exec("CHECKPOINT")?;
    }
    test.set_available(true)?;
    wait::until("the former primary archives its segments", TIMEOUT, || {
        test.file(&last).map(Probe::Ready)
    })?;
    test.expect_rows(&["--target-time", &time], 1)?;
    let released = format!(
        "SELECT restart_lsn >= '{}' FROM pg_replication_slots WHERE slot_name = 'ha_archive'",
        test.text("SELECT max(start_lsn) FROM ha.backups")?
    );
    test.wait_archived()?;
    one.eventually(&released, "t")
}
