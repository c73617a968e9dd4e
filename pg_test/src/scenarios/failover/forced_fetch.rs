//! Failure story: a group has lost its majority, and the operator forces the promotion of a member that is behind another
//! survivor. The commits that only that one has are lost.

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;

use super::reports;
use crate::harness::{group, process};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "group_force_fetches",
    "a forced promotion loses commits that a member within reach has",
    run,
)
.weight(2)
.full_only()];

fn run(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(4))?;
    let (old, behind, ahead) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let sender = "SELECT pid FROM pg_stat_replication WHERE application_name LIKE 'pg\\_ha\\_2\\_%'";
    process::signal(old.text(sender)?.parse()?, Signal::SIGSTOP);
    let mut client = old.session()?;
    for id in 1..=100 {
        client.exec(&format!("INSERT INTO acknowledged VALUES ({id})"))?;
    }
    let count = "SELECT count(*) FROM acknowledged";
    ahead.eventually(count, "100")?;
    cluster.node(4)?.kill_server()?;
    old.kill_server()?;
    behind.expect(count, "0")?;

    behind.eventually("SELECT count(*) FROM ha.status WHERE state = 'unreachable'", "2")?;
    let obstacles = "SELECT count(*) FROM ha.explain_promotion() WHERE kind = 'obstacle'";
    behind.eventually(obstacles, "0")?;
    let plan = behind.text("SELECT string_agg(message, ' ') FROM ha.explain_promotion()")?;
    reports::succeeds(behind, "promote --force --yes", "is the primary")?;
    behind.eventually("SHOW transaction_read_only", "off")?;
    behind.expect(count, "100")?;
    ensure!(
        plan.contains("from \"n3\"") && plan.contains("only on: \"n1\", \"n4\""),
        "the dry run has said: {plan}"
    );
    behind.exec("INSERT INTO acknowledged VALUES (101)")?;
    behind.exec("SELECT ha.rejoin('n3', discard => true)")?;
    ahead.eventually(count, "101")
}
