//! Failure story: a command fails although the group has done what it asked, because the member on which it runs has
//! canceled its session, hangs, or has missed a forced promotion.

use std::fs::{self, File};
use std::process::Stdio;
use std::thread;

use anyhow::{Result, anyhow, ensure};
use nix::sys::signal::Signal;

use crate::harness::node::Node;
use crate::harness::sql::Session;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, process};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_reports_held",
        "a command fails or waits for ever on a member whose replay is held up, or whose backend hangs",
        held,
    )
    .full_only(),
    Scenario::new(
        "group_reports_stale",
        "a command believes a member that has missed a forced promotion",
        stale,
    )
    .full_only(),
];

/// Runs the command on a member. It must succeed, and say these words.
pub(super) fn succeeds(node: &Node, words: &str, wanted: &str) -> Result<()> {
    let path = node.directory.join("command.log");
    let (file, mut command) = (File::create(&path)?, node.client("pg_ha"));
    command.args(words.split(' ')).args(["-d", &node.database]);
    let mut child = command
        .stdin(Stdio::null())
        .stdout(file.try_clone()?)
        .stderr(file)
        .spawn()?;
    let status = wait::until(&format!("pg_ha {words} ends"), TIMEOUT, || {
        Ok(child
            .try_wait()?
            .map_or(Probe::NotYet(fs::read_to_string(&path)?), Probe::Ready))
    });
    let status = status.inspect_err(|_| drop(process::kill_tree(child.id())))?;
    let output = fs::read_to_string(&path)?;
    ensure!(
        status.success() && output.contains(wanted),
        "pg_ha {words} has ended with {status}: {output}"
    );
    Ok(())
}

/// Starts a report on a standby, and has the primary run statements whose replay waits for it.
fn hold_replay(standby: &Node, primary: &Node, statements: &[&str]) -> Result<Session> {
    let mut report = standby.session()?;
    report.exec("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT count(*) FROM acknowledged")?;
    statements
        .iter()
        .try_for_each(|statement| primary.exec(statement))?;
    let waits =
        "SELECT wait_event ~ 'relation|Conflict' FROM pg_stat_activity WHERE backend_type = 'startup'";
    standby.eventually(waits, "t")?;
    Ok(report)
}

fn held(stage: &Stage) -> Result<()> {
    let plan = group::plan(3)
        .with("max_standby_streaming_delay", "1h")
        .with("hot_standby_feedback", "off");
    let cluster = group::start(stage, plan)?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let _report = hold_replay(two, one, &["TRUNCATE acknowledged"])?;
    succeeds(two, "switchover n2", "Node \"n2\" is the primary.")?;
    group::wait_complete(&cluster)?;

    // The session of the SQL function is spared too.
    let _report = hold_replay(one, two, &["TRUNCATE acknowledged"])?;
    one.expect("SELECT ha.promote() LIKE 'node \"n1\" is primary%'", "t")?;
    group::wait_complete(&cluster)?;

    // Here the command's own snapshot holds up replay once the report has gone, so its statement must be canceled.
    let prune = [
        "INSERT INTO acknowledged VALUES (1)",
        "DELETE FROM acknowledged",
        "VACUUM (TRUNCATE false) acknowledged",
    ];
    let _report = hold_replay(two, one, &prune.repeat(2))?;
    let position = two.log_position();
    succeeds(two, "promote", "Node \"n2\" is the primary.")?;
    let log = two.log_since(position)?;
    ensure!(
        log.contains("canceling statement due to conflict with recovery"),
        "nothing was canceled:\n{log}"
    );
    group::wait_complete(&cluster)?;

    thread::scope(|scope| {
        let command = scope.spawn(|| succeeds(three, "restart n1", "Node \"n1\" is back."));
        let backend = "SELECT pid FROM pg_stat_activity WHERE application_name = 'pg_ha command' AND query ~ 'AS progress'";
        let backend: u32 = wait::until_fast("the command waits for the restart", TIMEOUT, || {
            Ok(Probe::Ready(three.text(backend)?.parse()?))
        })?;
        process::signal(backend, Signal::SIGSTOP);
        let ended = command.join();
        process::signal(backend, Signal::SIGCONT);
        ended.map_err(|_| anyhow!("the command's thread panicked"))?
    })
}

fn stale(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    for node in [one, two] {
        node.freeze()?;
    }
    for node in [one, two] {
        node.kill_server()?;
    }
    three.eventually(
        "SELECT count(*) FROM ha.explain_promotion() WHERE kind = 'obstacle'",
        "0",
    )?;
    succeeds(three, "promote --force --yes", "Node \"n3\" is the primary.")?;
    for node in [one, two] {
        node.launch()?;
    }
    let finding =
        "SELECT count(*) FROM ha.doctor() WHERE check_name = 'forced promotion' AND pg_is_in_recovery()";
    for node in [one, two] {
        node.eventually(finding, "1")?;
    }

    let refusal = succeeds(two, "switchover", "")
        .map_or_else(|error| format!("{error:#}"), |()| "a success".to_owned());
    ensure!(
        refusal.contains("whose primary is \"n3\""),
        "a stale member's switchover ends with {refusal}"
    );
    succeeds(two, "promote n3 --if-not-primary", "Node \"n3\" is the primary")?;
    // While n1 is rewound, the first member that answers is n2, which will never hear of it.
    succeeds(one, "rejoin --yes", "Node \"n1\" is a working member.")?;
    succeeds(three, "rejoin n2 --yes", "Node \"n2\" is a working member.")?;
    group::wait_complete(&cluster)?;
    three.eventually("SELECT count(*) FROM ha.status WHERE votes", "3")?;
    succeeds(one, "reinit n1 --yes", "Node \"n1\" is back.")
}
