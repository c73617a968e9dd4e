//! Failure story: the router has checked something once, and goes on with that answer after it has changed.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};

use super::wire::{Wire, query, startup};
use super::{reconfigure, single};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::standalone_router::{StandaloneRouter, addresses};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "router_staleness",
    "a pool's limit, a greeting or the reason for a timeout outlasts its change",
    scenario,
)
.full_only()];

const HBA: &str =
    "local all postgres trust\nhost all remote 127.0.0.1/32 scram-sha-256\nhost all all 127.0.0.1/32 trust\n";

fn scenario(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(1)
        .with("ha.router_idle_timeout", "1s")
        .node(1, |spec| spec.hba = Some(HBA.to_owned()));
    let cluster = single(stage, plan)?;
    let node = cluster.node(1)?;
    node.exec(
        "CREATE ROLE local LOGIN; CREATE ROLE remote LOGIN PASSWORD 'secret'; CREATE ROLE searcher LOGIN",
    )?;
    let member = |role: &str| Wire::connect(node.router_port(), role, &cluster.database, &[]);
    raised_limit(node, "local", || member("local")).context("a member's router")?;
    let router = StandaloneRouter::start(stage, None, &addresses([node]), &[])?;
    raised_limit(node, "remote", || {
        router.log_in(router.port, "remote", &cluster.database, "secret")
    })
    .context("a standalone router")?;
    reconnect(&cluster, node).context("RECONNECT")?;
    old_greeting(&cluster, node).context("an old greeting")?;
    reason(&cluster, node).context("the reason for a timeout")
}

/// The role's only backend is in a long transaction.
fn raised_limit(node: &Node, role: &str, connect: impl Fn() -> Result<Wire>) -> Result<()> {
    node.exec(&format!("ALTER ROLE {role} SET ha.router_pool_limit = 1"))?;
    let mut long = connect()?;
    long.take_backend()?;
    node.exec(&format!("ALTER ROLE {role} SET ha.router_pool_limit = 5"))?;
    connect()?.check("SELECT 1", "1")?;
    long.run("COMMIT").map(drop)
}

fn reconnect(cluster: &Cluster, node: &Node) -> Result<()> {
    node.exec("CREATE ROLE stuck LOGIN; ALTER ROLE stuck SET ha.router_pool_limit = 1")?;
    let mut long = Wire::connect(node.router_port(), "stuck", &cluster.database, &[])?;
    let mut waiting = Wire::connect(node.router_port(), "stuck", &cluster.database, &[])?;
    long.take_backend()?;
    waiting.send(&[&query("SELECT 1")])?;
    node.exec("ALTER ROLE stuck SET ha.router_pool_limit = 2")?;
    Wire::connect(node.router_port(), "postgres", "pgbouncer", &[])?.run("RECONNECT")?;
    waiting.expect("1").map(drop)
}

/// A pool has clients but no backend, and the value of a startup parameter has become invalid.
fn old_greeting(cluster: &Cluster, node: &Node) -> Result<()> {
    const SETTING: (&str, &str) = ("default_text_search_config", "public.gone");
    node.exec("CREATE TEXT SEARCH CONFIGURATION gone (COPY = english)")?;
    let _resident = Wire::connect(node.router_port(), "searcher", &cluster.database, &[SETTING])?;
    let began = Instant::now();
    node.exec("DROP TEXT SEARCH CONFIGURATION gone")?;
    node.eventually(
        "SELECT count(*) FROM pg_stat_activity WHERE usename = 'searcher'",
        "0",
    )?;
    wait::until("the greeting is old", TIMEOUT, || {
        Ok(Probe::when(
            began.elapsed() > Duration::from_secs(10),
            "it is recent",
        ))
    })?;
    for port in [node.port, node.router_port()] {
        let mut client = Wire::open(port)?;
        client.send(&[&startup(
            0,
            &[("user", "searcher"), ("database", &cluster.database), SETTING],
        )])?;
        client.expect("ERROR 22023")?;
    }
    Ok(())
}

/// A backend could not be opened, but the client waits because the pool is full.
fn reason(cluster: &Cluster, node: &Node) -> Result<()> {
    reconfigure(node, &[("ha.router_wait_timeout", "3s")])?;
    node.exec("CREATE ROLE locked LOGIN; ALTER ROLE locked SET ha.router_pool_limit = 1")?;
    let mut long = Wire::connect(node.router_port(), "locked", &cluster.database, &[])?;
    long.take_backend()?;
    let mut waiting = Wire::connect(node.router_port(), "locked", &cluster.database, &[])?;
    node.exec("ALTER ROLE locked NOLOGIN")?;
    waiting.check("SELECT 1", "ERROR 53300")?;
    long.run("COMMIT")?;
    waiting.check("SELECT 1", "1").map(drop)
}
