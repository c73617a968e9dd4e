//! Failure story: a member is cut off from its group, and its read port goes on answering with ever older rows.

use anyhow::{Result, ensure};

use super::trio;
use super::wire::{Wire, query, startup};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "router_cut_off_reads",
    "with the default settings, the read port of a member that reaches no other goes on answering",
    run,
)
.full_only()];

const READ: &str = "SELECT count(*) FROM acknowledged";

fn run(stage: &Stage) -> Result<()> {
    let cluster = trio(stage, |plan| plan)?;
    let alone = cluster.node(2)?;
    let port = alone.router_read_port();
    let reader = || Wire::connect(port, "postgres", &cluster.database, &[]);
    let mut idle = reader()?;
    idle.check(READ, "0")?;
    let mut in_transaction = wait::until("a read goes to the router's own server", TIMEOUT, || {
        let mut client = reader()?;
        client.run("BEGIN")?;
        client.check("SHOW port", &alone.port.to_string())?;
        Ok(Probe::Ready(client))
    })?;

    let others = [cluster.node(1)?, cluster.node(3)?];
    others.iter().try_for_each(|node| node.freeze())?;
    let hello = startup(0, &[("user", "postgres"), ("database", &cluster.database)]);
    wait::until("the read port refuses logins", TIMEOUT / 2, || {
        let answer = Wire::open(port)?.ask(&[&hello])?;
        Ok(Probe::when(
            answer.lines == ["ERROR 57P03"],
            format!("{answer:?}"),
        ))
    })?;
    idle.send(&[&query(READ)])?;
    for client in [&mut idle, &mut in_transaction] {
        let answer = client.expect("ERROR 57P03")?;
        ensure!(client.has_ended(&answer)?, "a client has got {answer:?}");
    }

    others.iter().try_for_each(|node| node.thaw())?;
    wait::until("the read port answers again", TIMEOUT, || {
        reader()?.check(READ, "0").map(|_| Probe::Ready(()))
    })
}
