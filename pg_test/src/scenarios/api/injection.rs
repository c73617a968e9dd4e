//! Guards against injection points that do nothing, with which the scenarios on races would pass without their race.

use std::thread;

use anyhow::{Context, Result, anyhow, ensure};

use crate::harness::cluster::Plan;
use crate::harness::injection::{Armed, Points};
use crate::harness::node::Node;
use crate::harness::sql;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "injection_points",
    "an injection point does not pause or fail, acts twice, or cannot be interrupted",
    run,
)
.needs(&[Need::InjectionPoints])];

const POINT: &str = "doctor_read_nodes";
const DOCTOR: &str = "SELECT FROM ha.doctor()";

fn run(stage: &Stage) -> Result<()> {
    let points = Points::new(stage, "n1")?;
    let cluster = stage.cluster(points.attach(Plan::nodes(1), 1))?;
    cluster.create_nodes()?;
    let node = cluster.node(1)?;

    let failure = points.fail(POINT)?;
    fails_with(node.exec(DOCTOR), "XX000")?;
    failure.wait_reached()?;
    node.exec(DOCTOR)?;
    failure.release();

    paused_doctor(node, points.pause(POINT)?, |pause, _| {
        pause.release();
        Ok(())
    })??;
    let canceled = paused_doctor(node, points.pause(POINT)?, |_pause, process| {
        node.exec(&format!("SELECT pg_cancel_backend({process})"))?;
        node.eventually(&active(process), "0")
    })?;
    fails_with(canceled, "57014")
}

fn active(process: i64) -> String {
    format!("SELECT count(*) FROM pg_stat_activity WHERE pid = {process} AND state = 'active'")
}

/// Runs the doctor up to the point, and passes its process id to `end`. Returns the doctor's outcome.
fn paused_doctor(
    node: &Node,
    pause: Armed,
    end: impl FnOnce(Armed, i64) -> Result<()>,
) -> Result<Result<()>> {
    let mut session = node.session()?;
    let process = session.number("SELECT pg_backend_pid()")?;
    thread::scope(move |scope| {
        let doctor = scope.spawn(move || session.exec(DOCTOR));
        pause.wait_reached()?;
        // A later process overtakes it.
        node.exec(DOCTOR)?;
        node.expect(&active(process), "1")?;
        end(pause, process)?;
        doctor.join().map_err(|_| anyhow!("the doctor's thread panicked"))
    })
}

fn fails_with(outcome: Result<()>, sqlstate: &str) -> Result<()> {
    let error = outcome.err().context("the doctor has succeeded")?;
    let found = sql::server_error(&error).map(|error| error.sqlstate);
    ensure!(found.as_deref() == Some(sqlstate), "not {sqlstate}: {error:#}");
    Ok(())
}
