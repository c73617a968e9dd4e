//! Failure story: a database host is lost, and the application loses its connections or cannot tell what has committed.

use std::time::Instant;

use anyhow::{Context, Result};

use super::{Pgbench, audit, connect, trio};
use crate::harness::cluster::Cluster;
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::standalone_router::{StandaloneRouter, addresses};
use crate::runner::scenario::Stage;

#[derive(Debug, Clone, Copy)]
pub(super) enum Loss {
    /// Its kernel resets the connections.
    Killed,
    /// Its cable is pulled.
    Silent,
}

impl Loss {
    /// Loses a member, runs `meanwhile` with the primary, and lets the member return.
    pub(super) fn inflict(
        self,
        cluster: &Cluster,
        lost: &Node,
        meanwhile: impl FnOnce(&Node) -> Result<()>,
    ) -> Result<()> {
        match self {
            Loss::Killed => lost.kill_server()?,
            Loss::Silent => cluster.network()?.set_link(lost.number, false)?,
        }
        meanwhile(group::other_primary(cluster, lost)?)
            .with_context(|| format!("{} is {self:?}", lost.name))?;
        match self {
            Loss::Killed => lost.start()?,
            Loss::Silent => cluster.network()?.set_link(lost.number, true)?,
        }
        group::wait_complete(cluster)
    }
}

pub(super) fn pgbench(stage: &Stage) -> Result<()> {
    let cluster = trio(stage, |plan| plan.in_namespaces().with("ha.router_retry", "on"))?;
    let host = cluster.network()?.add_clients()?;
    let router = StandaloneRouter::start_unbound(stage, host, &addresses(&cluster.nodes))?;
    lose_each_member(stage, &cluster, &router).map_err(|error| router.explain(error))
}

fn lose_each_member(stage: &Stage, cluster: &Cluster, router: &StandaloneRouter) -> Result<()> {
    Pgbench::initialize(router)?;
    let mut idle = connect(router)?;
    idle.run("SET app.kept = 'yes'")?;
    let mut pgbench = Pgbench::start(stage, router, &["-c4", "--max-tries=10"])?;
    let (mut primaries, mut longest) = (0, 0.0_f64);
    for loss in [Loss::Killed, Loss::Silent] {
        for lost in &cluster.nodes {
            let before = group::primary(cluster)?;
            pgbench.await_progress(before)?;
            primaries += usize::from(before.number == lost.number);
            let began = Instant::now();
            loss.inflict(cluster, lost, |primary| {
                pgbench.await_progress(primary)?;
                longest = longest.max(began.elapsed().as_secs_f64());
                let place = "SELECT current_setting('port'), current_setting('app.kept')";
                idle.check(place, &format!("{}|yes", primary.port)).map(drop)
            })?;
        }
    }
    let primary = group::primary(cluster)?;
    pgbench.await_progress(primary)?;
    let (transactions, report) = pgbench.finish()?;
    let retries = report
        .lines()
        .find(|line| line.starts_with("total number of retries"));
    stage.measured(format!(
        "{transactions} transactions through 6 losses, {primaries} of them of the primary; {}; going on after at most {longest:.1} s",
        retries.unwrap_or_default()
    ));
    audit(primary, transactions)
}
