//! Failure story: a member stops as it should, and WAL that it has never reaches the archive.

use std::thread;

use anyhow::Result;

use super::fixture::{Backed, DIRECTORY, plan};
use crate::harness::install::run;
use crate::harness::node::{Node, Stop};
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
    anyhow::ensure!(
        output.status.code() == Some(1) && said.contains("has not archived its last WAL"),
        "{}: {said}",
        output.status
    );
    test.set_available(true)
}
