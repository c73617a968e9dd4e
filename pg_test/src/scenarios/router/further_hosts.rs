//! Failure story: a member's DSN lists two addresses, and the first is down. The other members reach it, but not their routers.

use anyhow::Result;

use super::wire::query;
use super::{await_router, connect, routed};
use crate::harness::group;
use crate::harness::node::free_port;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "router_further_hosts",
    "a router tries only the first host of a member's DSN",
    scenario,
)
.full_only()];

fn scenario(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, routed(group::plan(2)).with("ha.router_wait_timeout", "5s"))?;
    let primary = cluster.node(1)?;
    let standby = cluster.node(2)?;
    let closed = free_port()?;
    let dsn = format!(
        "{} host=127.0.0.1,127.0.0.1 port={closed},{}",
        primary.dsn(),
        primary.port
    );
    primary.exec(&format!("SELECT ha.node_set('n1', 'dsn', $${dsn}$$)"))?;
    let is_known = format!("SELECT dsn LIKE '%{closed}%' FROM ha.nodes WHERE node_name = 'n1'");
    standby.eventually(&is_known, "t")?;
    // Its router then has no backend from before the change.
    standby.restart()?;
    await_router(standby)?;
    wait::until("the standby's router leads to the primary", TIMEOUT, || {
        let answer = connect(&cluster, standby)?.ask(&[&query("SELECT pg_is_in_recovery()")])?;
        Ok(Probe::when(answer.lines == ["f"], format!("{answer:?}")))
    })
}
