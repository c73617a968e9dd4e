//! Failure story: at night, the command fails as root or beside a stopped server, or leaves its reader to work out whether
//! writes are accepted.

use std::process::Command;
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use nix::sys::signal::Signal;
use serde_json::Value;
use testkit::command::trimmed_output;

use super::operator::Operator;
use super::setup::init;
use crate::harness::injection::Points;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "command_night",
    "status has no verdict, fails beside a stopped server, or a second run hides that it has changed nothing",
    night,
)
.full_only(),
Scenario::new("command_night_after_crash", "right after a crash, status says that a member is none", after_crash)
.needs(&[Need::InjectionPoints]).full_only()];

fn has_changed(command: &mut Command) -> Result<bool> {
    let outcome: Value = serde_json::from_str(&trimmed_output(command.arg("--json"))?)?;
    ensure!(outcome["ok"] == true, "{outcome}");
    Ok(outcome["changed"] == true)
}

fn await_verdict(user: &Operator<'_>, name: &str, wanted: &str) -> Result<()> {
    wait::until(wanted, TIMEOUT, || {
        let status = user.run(name, &["status"])?;
        Ok(Probe::when(status.starts_with(wanted), status))
    })
}

/// It has a time zone of its own, as after an import, and an unlogged table.
fn second_database(user: &Operator<'_>) -> Result<()> {
    let first = user.superuser("n1", "shop")?;
    let second = user.superuser("n1", "wiki")?;
    user.sql(&first, "CREATE DATABASE wiki")?;
    user.sql(&first, "ALTER DATABASE wiki SET timezone = 'Asia/Tokyo'")?;
    user.sql(&second, "CREATE UNLOGGED TABLE cache AS SELECT 1 n")?;
    let plan = user.run("n1", &["switchover", "--dry-run"])?;
    ensure!(plan.contains("public.cache in database \"wiki\""), "{plan}");
    user.run("n1", &["database", "add", "wiki"])?;
    let versions = || user.sql(&second, "SELECT sum(xmin::text::bigint) FROM ha.node_catalog");
    wait::until("the members' rows are no longer rewritten", TIMEOUT, || {
        let before = versions()?;
        wait::holds("the rows stay", Duration::from_secs(1), || {
            ensure!(versions()? == before, "they have changed");
            Ok(())
        })
        .map(Probe::Ready)
    })
}

fn night(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    user.add("standby", "n2", "n1")?;
    ensure!(has_changed(
        user.setup("standby", "n3", Some("n1"))?
            .args(["--priority", "50"])
    )?);
    let said = trimmed_output(user.setup("standby", "n4", Some("n1"))?.arg("--reporting"))?;
    ensure!(said.contains("reporting") && !said.contains("voters"), "{said}");
    await_verdict(&user, "n2", "Writes are accepted.")?;
    let status = user.run("n2", &["status"])?;
    ensure!(
        status.contains("Votes  Priority") && status.ends_with("No other findings."),
        "{status}"
    );

    ensure!(!has_changed(&mut user.setup("standby", "n3", Some("n1"))?)?);
    let again = user
        .setup("standby", "n3", Some("n1"))?
        .args(["--priority", "7", "-c", "work_mem=9MB"])
        .output()?;
    let again = String::from_utf8_lossy(&again.stderr);
    ensure!(
        again.contains("--priority is ignored") && again.contains("--set work_mem is ignored"),
        "{again}"
    );
    ensure!(has_changed(&mut user.on("n1", &["pause"])?)?);
    ensure!(!has_changed(&mut user.on("n1", &["pause"])?)?);

    second_database(&user)?;

    // n1 stops, and cannot start again.
    trimmed_output(user.program("pg_ha").args(["stop", "-D", "n1"]))?;
    await_verdict(&user, "n2", "Writes are REFUSED, for ")?;
    let socket = user.home.join("missing");
    let mut start = user.program("pg_ctl");
    start.args(["start", "-D", "n1", "-l", "n1.log", "-o"]);
    ensure!(
        !start
            .arg(format!("-k {}", socket.display()))
            .output()?
            .status
            .success()
    );
    let beside = |subcommand: &str| {
        let mut command = user.program("pg_ha");
        command.args([subcommand, "-p", &user.port("n1")?.to_string()]);
        anyhow::Ok(command.env("PGDATA", user.home.join("n1")).output()?)
    };
    let status = beside("status")?;
    let [said, steps] = [&status.stdout, &status.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    ensure!(
        said.matches("pg_ha resume").count() == 1 && steps.contains("is down") && steps.contains("FATAL:"),
        "{status:?}"
    );
    ensure!(beside("doctor")?.status.code() == Some(1));

    user.run("n2", &["resume"])?;
    await_verdict(&user, "n2", "Writes are accepted, but n1 is ")?;
    trimmed_output(user.program("pg_ha").args(["start", "-D", "n1"]))?;
    await_verdict(&user, "n2", "Writes are accepted.")?;
    let events: Vec<Value> = serde_json::from_str(&user.run("n3", &["events", "--json", "-n", "1000"])?)?;
    ensure!(events.is_sorted_by_key(|event| event["epoch"].as_f64()));
    for name in ["n1", "n2", "n3", "n4"] {
        ensure!(
            events.iter().any(|event| event["node_name"] == name),
            "{name} has no event"
        );
    }
    Ok(())
}

/// The server accepts connections again before its supervisor has published the node.
fn after_crash(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let points = Points::new(stage, "n1")?;
    let mut init = user.setup("init", "n1", None)?;
    trimmed_output(init.args(["--dbname", "shop"]).envs([points.variable()]))?;
    let dsn = user.superuser("n1", "shop")?;
    let checkpointer = user.sql(
        &dsn,
        "SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'",
    )?;
    let supervisor = points.pause("supervisor_started")?;
    testkit::process::signal(checkpointer.parse()?, Signal::SIGKILL);
    supervisor.wait_reached()?;
    user.wait_for_value(&dsn, "SELECT count(*) FROM ha.status", "0")?;
    let mut command = user.on("n1", &["status"])?;
    let status = thread::spawn(move || trimmed_output(&mut command));
    wait::holds("the command waits", Duration::from_secs(1), || {
        ensure!(!status.is_finished(), "it has ended");
        Ok(())
    })?;
    supervisor.release();
    let said = status
        .join()
        .map_err(|_| anyhow!("the status's thread panicked"))??;
    ensure!(
        said.lines()
            .any(|line| line.split_whitespace().any(|word| word == "n1")),
        "{said}"
    );
    Ok(())
}
