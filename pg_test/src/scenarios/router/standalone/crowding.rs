//! Failure story: the routers of other hosts have had one burst. Their free backends fill the server, and a further host's
//! query waits until they time out.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::{ROLE, connect, with_passwords};
use crate::harness::cluster::Plan;
use crate::harness::node::{DATABASE, Node};
use crate::harness::standalone_router::{StandaloneRouter, addresses};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::wire::Wire;
use crate::runner::scenario::Stage;

/// What `max_connections = 33` leaves to routers.
const SHARE: usize = 20;
/// Well below the 30 seconds after which a free backend is closed anyway.
const PATIENCE: Duration = Duration::from_secs(12);
const BACKENDS: &str = "SELECT count(*) FROM pg_stat_activity WHERE usename = 'app'";

pub(super) fn scenario(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(with_passwords(Plan::nodes(1).with("max_connections", "33"), 1))?;
    cluster.create_database()?;
    let node = cluster.node(1)?;
    node.exec(ROLE)?;
    for (name, part) in [
        ("the share", share as fn(&Node, &[StandaloneRouter]) -> Result<()>),
        ("the whole server", whole_server),
        ("a connection limit", connection_limit),
        ("a server with room", room),
    ] {
        node.eventually(BACKENDS, "0")?;
        let routers = (0..3).map(|_| StandaloneRouter::start(stage, None, &addresses([node]), &[]));
        part(node, &routers.collect::<Result<Vec<_>>>()?).context(name)?;
    }
    Ok(())
}

/// Clients that are each in a transaction.
fn begin(router: &StandaloneRouter, count: usize) -> Result<Vec<Wire>> {
    let mut clients = Vec::new();
    for _ in 0..count {
        let mut client = connect(router)?;
        client.take_backend()?;
        clients.push(client);
    }
    Ok(clients)
}

fn commit(clients: &mut [Wire]) -> Result<()> {
    clients
        .iter_mut()
        .try_for_each(|client| client.run("COMMIT").map(drop))
}

fn promptly<T>(work: impl FnOnce() -> Result<T>) -> Result<T> {
    let began = Instant::now();
    let result = work()?;
    ensure!(began.elapsed() < PATIENCE, "it took {:?}", began.elapsed());
    Ok(result)
}

/// The first router's burst ends while the server has room, and the second's transactions stay open.
fn share(_: &Node, routers: &[StandaloneRouter]) -> Result<()> {
    let mut idle = begin(&routers[0], SHARE / 2)?;
    commit(&mut idle)?;
    let mut busy = begin(&routers[1], SHARE / 2)?;
    let mut late = promptly(|| begin(&routers[2], 3))?;
    commit(&mut late)?;
    commit(&mut busy)?;
    idle.iter_mut()
        .try_for_each(|client| client.check("SELECT 1", "1").map(drop))
}

/// The share has room, but direct connections have taken the rest of the server.
fn whole_server(node: &Node, routers: &[StandaloneRouter]) -> Result<()> {
    let mut idle = begin(&routers[0], SHARE / 2)?;
    commit(&mut idle)?;
    let direct = (0..SHARE).map(|_| Wire::connect(node.port, "postgres", DATABASE, &[]));
    let _direct = direct.collect::<Result<Vec<_>>>()?;
    promptly(|| begin(&routers[1], 3)).map(drop)
}

fn connection_limit(node: &Node, routers: &[StandaloneRouter]) -> Result<()> {
    node.exec("ALTER ROLE app CONNECTION LIMIT 3")?;
    let mut early = connect(&routers[0])?;
    promptly(|| node.eventually(BACKENDS, "0"))?;
    let mut idle = begin(&routers[1], 3)?;
    commit(&mut idle)?;
    promptly(|| early.check("SELECT 1", "1"))?;
    node.exec("ALTER ROLE app CONNECTION LIMIT -1")
}

/// A backend that has answered the router's questions stays, and serves its next client.
fn room(node: &Node, routers: &[StandaloneRouter]) -> Result<()> {
    let mut client = connect(&routers[0])?;
    let pid = client.run("SET work_mem = '7MB'; SELECT pg_backend_pid()")?;
    let began = Instant::now();
    wait::until("the backend has been free for a while", TIMEOUT, || {
        node.expect(&format!("{BACKENDS} AND pid = {pid}"), "1")?;
        Ok(Probe::when(
            began.elapsed() > Duration::from_secs(3),
            "it has not",
        ))
    })?;
    client
        .check(
            "SELECT pg_backend_pid(), current_setting('work_mem')",
            &format!("{pid}|7MB"),
        )
        .map(drop)
}
