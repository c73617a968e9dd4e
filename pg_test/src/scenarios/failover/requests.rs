//! Failure story: a request to the group waits although nothing has to be decided; or sessions that end while they wait
//! keep their request slots, which blocks later requests until the server is restarted.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::harness::group;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_requests_prompt",
        "a server without standbys takes a second for every question to its controller",
        prompt,
    ),
    Scenario::new(
        "group_requests_ended",
        "sessions that are terminated while they wait for the group block all later requests",
        ended,
    )
    .full_only(),
];

fn prompt(stage: &Stage) -> Result<()> {
    const QUESTIONS: u32 = 10;
    let cluster = group::bootstrap(stage, group::plan(1))?;
    let mut session = cluster.node(1)?.session()?;
    wait::until("the node is a group of its own", TIMEOUT, || {
        session.exec("SELECT ha.resume()").map(Probe::Ready)
    })?;
    let begun = Instant::now();
    for _ in 0..QUESTIONS {
        // There is nothing to decide.
        session.exec("SELECT ha.resume()")?;
    }
    let taken = begun.elapsed();
    stage.measured(format!("{QUESTIONS} questions in {} ms", taken.as_millis()));
    ensure!(
        taken < Duration::from_secs(4),
        "{QUESTIONS} questions took {taken:?}"
    );
    Ok(())
}

fn ended(stage: &Stage) -> Result<()> {
    /// More than can wait at a time, and as many as surely do.
    const ASKING: u32 = 40;
    const WAITING: i64 = 30;
    let cluster = group::start(stage, group::plan(2))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    // Nothing can be decided.
    two.freeze()?;
    let asking: Vec<_> = (0..ASKING)
        .map(|_| {
            let mut session = one.session()?;
            Ok(thread::spawn(move || session.exec("SELECT ha.pause()")))
        })
        .collect::<Result<_>>()?;
    let those = "FROM pg_stat_activity WHERE state = 'active' AND query = 'SELECT ha.pause()'";
    wait::until("sessions wait for the group", TIMEOUT, || {
        let waiting = one.on("postgres").number(&format!("SELECT count(*) {those}"))?;
        Ok(Probe::when(waiting >= WAITING, format!("{waiting} do")))
    })?;
    one.on("postgres")
        .exec(&format!("SELECT pg_terminate_backend(pid) {those}"))?;
    for session in asking {
        ensure!(
            session.join().is_ok_and(|answer| answer.is_err()),
            "a session was answered"
        );
    }
    two.thaw()?;
    group::wait_complete(&cluster)?;
    wait::until("the group can be asked", TIMEOUT, || {
        one.exec("SELECT ha.resume()").map(Probe::Ready)
    })
}
