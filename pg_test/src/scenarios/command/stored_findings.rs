//! Failure story: `pg_ha status` waits for a slow doctor, or shows findings that a doctor has since contradicted.

use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use serde_json::Value;
use testkit::command::trimmed_output;

use super::operator::Operator;
use crate::harness::injection::{Armed, Points};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "command_stored_findings",
    "status runs a slow doctor each time, or shows findings that a later doctor has contradicted",
    run,
)
.needs(&[Need::InjectionPoints])
.full_only()];

const POINT: &str = "doctor_read_nodes";
const FINDINGS: &str = "SELECT count(*) FROM ha.doctor() WHERE NOT ok";

fn status(user: &Operator<'_>) -> Result<Value> {
    Ok(serde_json::from_str(&user.run("n1", &["status", "--json"])?)?)
}

fn is_stored(status: &Value) -> bool {
    status["findings_age"].as_f64() > Some(0.0)
}

fn shows_paused_replay(status: &Value) -> bool {
    let mut findings = status["findings"].as_array().into_iter().flatten();
    // After a while, the member counts as stalled for that reason.
    findings.any(|finding| {
        finding["found"]
            .as_str()
            .is_some_and(|found| found.ends_with("paused"))
    })
}

fn await_stored(user: &Operator<'_>) -> Result<Value> {
    wait::until("the status shows stored findings", TIMEOUT, || {
        let status = status(user)?;
        Ok(if is_stored(&status) {
            Probe::Ready(status)
        } else {
            Probe::NotYet(status.to_string())
        })
    })
}

/// Runs a doctor that takes half a second more, and returns the number of its findings.
fn slow_doctor(user: &Operator<'_>, points: &Points) -> Result<String> {
    let dsn = user.superuser("n1", "shop")?;
    let hold = points.hold(POINT)?;
    let mut psql = user.program("psql");
    psql.args(["-XAtw", "-d", &dsn, "-c", FINDINGS]);
    let doctor = thread::spawn(move || trimmed_output(&mut psql));
    let runs = format!("SELECT count(*) FROM pg_stat_activity WHERE query = '{FINDINGS}'");
    user.wait_for_value(&dsn, &runs, "1")?;
    wait::holds("the doctor is held", Duration::from_millis(500), || {
        ensure!(!doctor.is_finished(), "it has ended");
        Ok(())
    })?;
    hold.release();
    doctor
        .join()
        .map_err(|_| anyhow!("the doctor's thread panicked"))?
}

/// The text of a status that ends while no doctor can.
fn status_beside(user: &Operator<'_>, hold: Armed) -> Result<String> {
    let mut command = user.on("n1", &["status"])?;
    let status = thread::spawn(move || trimmed_output(&mut command));
    wait::until("the status ends", TIMEOUT, || {
        Ok(Probe::when(status.is_finished(), "it waits for a doctor"))
    })?;
    hold.release();
    status
        .join()
        .map_err(|_| anyhow!("the status's thread panicked"))?
}

fn run(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let points = Points::new(stage, "all")?;
    let mut init = user.setup("init", "n1", None)?;
    trimmed_output(init.args(["--dbname", "shop"]).envs([points.variable()]))?;
    for name in ["n2", "n3"] {
        trimmed_output(user.setup("standby", name, Some("n1"))?.envs([points.variable()]))?;
    }
    let primary = user.superuser("n1", "shop")?;
    let standby = user.superuser("n2", "shop")?;
    user.wait_for_value(&primary, FINDINGS, "0")?;
    ensure!(slow_doctor(&user, &points)? == "0");
    await_stored(&user)?;
    let said = status_beside(&user, points.hold(POINT)?)?;
    ensure!(
        said.contains("\nThe doctor last ran ") && said.ends_with("No other findings."),
        "{said}"
    );

    user.sql(&standby, "SELECT pg_wal_replay_pause()")?;
    ensure!(slow_doctor(&user, &points)? != "0");
    let next = status(&user)?;
    ensure!(shows_paused_replay(&next), "{next}");
    ensure!(slow_doctor(&user, &points)? != "0");
    let stored = await_stored(&user)?;
    ensure!(shows_paused_replay(&stored), "{stored}");

    user.sql(&standby, "SELECT pg_wal_replay_resume()")?;
    user.wait_for_value(&primary, FINDINGS, "0")?;
    let next = status(&user)?;
    ensure!(!shows_paused_replay(&next), "{next}");
    Ok(())
}
