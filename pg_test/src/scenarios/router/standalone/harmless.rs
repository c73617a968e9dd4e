//! Failure story: a request that can do no harm costs its client the connection.

use anyhow::{Context, Result, ensure};

use super::front::Front;
use super::{ROLE, connect, with_passwords};
use crate::harness::cluster::Plan;
use crate::harness::standalone_router::StandaloneRouter;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::wire::{self, SYNC, Wire, message, query};
use crate::runner::scenario::Stage;

const POOL_SIZE: usize = 4;

pub(super) fn scenario(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(with_passwords(Plan::nodes(1).with("ha.router_retry", "on"), 1))?;
    cluster.create_database()?;
    let node = cluster.node(1)?;
    node.exec(&format!(
        "{ROLE}; ALTER ROLE app SET ha.router_pool_limit = {POOL_SIZE}"
    ))?;
    let front = Front::start(node.port)?;
    let router = StandaloneRouter::start(stage, None, &format!("127.0.0.1:{}", front.port), &[])?;
    let mut client = connect(&router)?;

    // A request that is sent again meets the dying server's other backends.
    for (request, answer) in [("-- ping", ""), ("RESET ALL", ""), ("BEGIN; SELECT 1", "1")] {
        for mut other in take_all_backends(&router)? {
            other.run("COMMIT")?;
        }
        front.doom_connections();
        client
            .check(request, answer)
            .map_err(|error| router.explain(error))?;
    }
    client.run("COMMIT")?;

    // Bun's client sends a Flush and a Sync behind each simple query.
    let others = take_all_backends(&router)?;
    client.send(&[&query("SELECT 1"), &message(b'H', &[]), SYNC])?;
    wait::until("the client waits for a backend", TIMEOUT, || {
        let metrics = router.get("/metrics")?.body;
        let waits = |line: &str| line.contains("waiting") && line.ends_with(" 1");
        Ok(Probe::when(metrics.lines().any(waits), metrics))
    })?;
    wire::cancel(router.port, &client.key)?;
    client.expect("ERROR 57014")?;
    let answer = client.answer()?;
    ensure!(answer.tags == "Z", "the Sync has got {answer:?}");
    drop(others);
    client
        .check("SELECT 1", "1")
        .context("after a refused request")
        .map(drop)
}

fn take_all_backends(router: &StandaloneRouter) -> Result<Vec<Wire>> {
    let take = |_| {
        let mut client = connect(router)?;
        client.take_backend().map(|()| client)
    };
    (0..POOL_SIZE).map(take).collect()
}
