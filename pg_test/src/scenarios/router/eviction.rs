//! Failure story: an administrator can neither see nor end a client of the router, or ends the wrong ones.

use anyhow::{Context, Result, ensure};

use super::wire::{Wire, query};
use super::{connect, reconfigure, single};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "router_eviction",
    "a client with a leaked password stays connected, or a login or timeout leaves no trace",
    scenario,
)];

const HBA: &str =
    "local all postgres trust\nhost all app 127.0.0.1/32 md5\nhost all all 127.0.0.1/32 trust\n";

fn scenario(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(1).with("ha.router_pool_size", "1");
    let cluster = single(stage, plan.node(1, |spec| spec.hba = Some(HBA.to_owned())))?;
    let node = cluster.node(1)?;
    termination(&cluster, node).context("pg_terminate_backend")?;
    passwords(&cluster, node).context("passwords")?;
    without_backends(&cluster, node).context("a pool without backends")?;
    console_rights(&cluster, node).context("a client of the console")?;
    killing(&cluster, node).context("the console")?;
    idling(&cluster, node).context("idle_session_timeout")?;
    logging(&cluster, node).context("log_connections")
}

fn expect_end(client: &mut Wire, code: &str) -> Result<()> {
    ensure!(
        client.expect(&format!("ERROR {code}"))?.status.is_none(),
        "the connection stays open"
    );
    Ok(())
}

fn console(node: &Node) -> Result<Wire> {
    Wire::connect(node.router_port(), "postgres", "pgbouncer", &[])
}

/// It ends the client that the backend has served last, and no other.
fn termination(cluster: &Cluster, node: &Node) -> Result<()> {
    let mut other = connect(cluster, node)?;
    for first in ["SELECT", "BEGIN"] {
        other.run("SELECT")?;
        let mut client = connect(cluster, node)?;
        client.run(first)?;
        let pid = client.run("SELECT pg_backend_pid()")?;
        cluster.everywhere(&format!("SELECT pg_terminate_backend({pid})"))?;
        expect_end(&mut client, "57P01")?;
    }
    other.check("SELECT 1", "1").map(drop)
}

const CLIENTS: &str = "SELECT count(*) FROM ha.status_router_clients WHERE role_name = 'app'";

fn application(cluster: &Cluster, node: &Node, password: &str) -> Result<postgres::Client> {
    let (port, database) = (node.router_port(), &cluster.database);
    let target = format!("host=127.0.0.1 port={port} dbname={database} user=app password={password}");
    Ok(postgres::Client::connect(&target, postgres::NoTls)?)
}

fn passwords(cluster: &Cluster, node: &Node) -> Result<()> {
    let app = |password: &str| application(cluster, node, password);
    cluster.everywhere("CREATE ROLE app LOGIN PASSWORD 'leaked'")?;
    let mut intruders = [app("leaked")?, app("leaked")?];
    cluster.everywhere("ALTER ROLE app PASSWORD 'leaked'")?;
    console(node)?.run("RECONNECT")?;
    intruders[0].simple_query("SELECT")?;

    cluster.everywhere("ALTER ROLE app PASSWORD 'new'")?;
    let (mut owner, mut last) = (app("new")?, app("new")?);
    intruders[1].simple_query("SELECT")?;
    last.simple_query("SELECT")?;
    cluster.everywhere("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'app'")?;
    node.eventually(CLIENTS, "1")?;
    ensure!(
        intruders
            .iter_mut()
            .all(|client| client.simple_query("SELECT").is_err())
    );
    owner.simple_query("SELECT")?;
    Ok(())
}

/// `pg_terminate_backend()` finds nothing there. The old password is not repeated, and its clients do not gain the new one.
fn without_backends(cluster: &Cluster, node: &Node) -> Result<()> {
    node.eventually(CLIENTS, "0")?;
    // With SCRAM the router would see the change by the salt, and make no attempt.
    let change = |password: &str| {
        cluster.everywhere(&format!(
            "SET password_encryption = md5; ALTER ROLE app PASSWORD '{password}'; RESET password_encryption"
        ))
    };
    change("older")?;
    let old = || application(cluster, node, "older");
    let (mut active, mut idle) = ([old()?, old()?, old()?], old()?);
    console(node)?.run("RECONNECT")?;
    node.eventually("SELECT count(*) FROM pg_stat_activity WHERE usename = 'app'", "0")?;
    change("newer")?;
    let since = node.log_position();
    ensure!(
        active
            .iter_mut()
            .all(|client| client.simple_query("SELECT").is_err())
    );
    let log = node.log_since(since)?;
    ensure!(
        log.matches("FATAL:  password authentication failed").count() == 1,
        "{log}"
    );
    let mut owner = application(cluster, node, "newer")?;
    ensure!(idle.simple_query("SELECT").is_err());
    owner.simple_query("SELECT")?;
    Ok(())
}

fn console_rights(cluster: &Cluster, node: &Node) -> Result<()> {
    cluster.everywhere("CREATE ROLE operator LOGIN SUPERUSER IN ROLE pg_monitor")?;
    let mut operator = Wire::connect(node.router_port(), "operator", "pgbouncer", &[])?;
    operator.run("RECONNECT")?;
    cluster.everywhere("ALTER ROLE operator NOSUPERUSER")?;
    operator.check("RECONNECT", "ERROR 42501")?;
    operator.run("SHOW POOLS")?;
    cluster.everywhere("ALTER ROLE operator NOLOGIN")?;
    operator.check("SHOW POOLS", "ERROR 57P01").map(drop)
}

fn killing(cluster: &Cluster, node: &Node) -> Result<()> {
    let named = Wire::connect(
        node.router_port(),
        "postgres",
        &cluster.database,
        &[("application_name", "victim")],
    );
    let (mut victim, mut busy, mut admin) = (named?, connect(cluster, node)?, console(node)?);
    let clients = admin.run("SHOW CLIENTS")?;
    let row = clients.lines().find(|row| row.contains("victim"));
    let id = row.and_then(|row| row.rsplit('|').next()).context("no row")?;
    admin.run(&format!("KILL_CLIENT {id}"))?;
    expect_end(&mut victim, "57P01")?;
    admin.check(&format!("KILL_CLIENT {id}"), "ERROR 42704")?;

    const SLEEPING: &str = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    busy.send(&[&query("SELECT pg_sleep(600)")])?;
    node.eventually(SLEEPING, "1")?;
    admin.run(&format!("KILL {}", cluster.database))?;
    expect_end(&mut busy, "57P01")?;
    node.eventually(SLEEPING, "0")?;
    admin.run(&format!("RESUME {}", cluster.database))?;
    connect(cluster, node)?.check("SELECT 1", "1").map(drop)
}

/// The timeout ends its own client, and leaves the backend to the others.
fn idling(cluster: &Cluster, node: &Node) -> Result<()> {
    let (mut idler, mut other) = (connect(cluster, node)?, connect(cluster, node)?);
    let pid = idler.run("SET idle_session_timeout = '100ms'; SELECT pg_backend_pid()")?;
    expect_end(&mut idler, "57P05")?;
    other.check("SELECT pg_backend_pid()", &pid).map(drop)
}

fn logging(cluster: &Cluster, node: &Node) -> Result<()> {
    let (_warm, since) = (connect(cluster, node)?, node.log_position());
    reconfigure(node, &[("log_connections", "on"), ("log_disconnections", "on")])?;
    let login = format!(
        "router: connection authorized: user=postgres database={} application_name=audited host=127.0.0.1",
        cluster.database
    );
    wait::until("a login and its end are logged", TIMEOUT, || {
        Wire::connect(
            node.router_port(),
            "postgres",
            &cluster.database,
            &[("application_name", "audited")],
        )?;
        let log = node.log_since(since)?;
        Ok(Probe::when(
            log.contains(&login) && log.contains("router: disconnection: session time"),
            log,
        ))
    })
}
