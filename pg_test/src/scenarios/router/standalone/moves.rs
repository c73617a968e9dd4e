//! Failure story: the primary moves by plan, to another member, site or group, and a standalone router's clients get errors
//! or stay behind.

use std::net::SocketAddr;
use std::thread;

use anyhow::{Context, Result, anyhow, ensure};
use nix::sys::signal::Signal;

use super::{PASSWORD, Pgbench, ROLE, audit, connect, trio, with_passwords};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::{DATABASE, Node};
use crate::harness::sql::literal;
use crate::harness::standalone_router::{StandaloneRouter, addresses};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::wire::{SYNC, Wire, execute, parse, query};
use crate::harness::{group, template};
use crate::runner::scenario::Stage;
use crate::scenarios::failover::sites::{Layout, Sites};
use crate::scenarios::membership::support::TERMS;

const PORT: &str = "SHOW port";

pub(super) fn switchover(stage: &Stage) -> Result<()> {
    let cluster = trio(stage, |plan| plan)?;
    // It learns the others.
    let router = StandaloneRouter::start(stage, None, &addresses([cluster.node(2)?]), &[])?;
    let steps = || {
        under_load(stage, &cluster, &router).context("under load")?;
        refusals(&cluster, &router).context("refusals")?;
        members_change(&cluster, &router).context("members change")
    };
    steps().map_err(|error| router.explain(error))
}

fn under_load(stage: &Stage, cluster: &Cluster, router: &StandaloneRouter) -> Result<()> {
    Pgbench::initialize(router)?;
    let mut loads = Vec::new();
    for mode in ["simple", "extended", "prepared"] {
        loads.push(Pgbench::start(stage, router, &["-c2", "-R40", "-M", mode])?);
    }
    let (mut listener, mut sender) = (connect(router)?, connect(router)?);
    let mut reader = router.log_in(router.port + 1, "app", DATABASE, PASSWORD)?;
    listener.run("LISTEN news")?;
    let mut primary = cluster.node(1)?;
    for round in 0..stage.repetitions(2, 12) {
        loads[0].await_progress(primary)?;
        let target = cluster.node(primary.number % 3 + 1)?;
        group::switch_over(primary, target)?;
        sender.run(&format!("NOTIFY news, '{round}'"))?;
        primary = group::other_primary(cluster, primary)?;
        sender.check(PORT, &primary.port.to_string())?;
        ensure!(listener.notification()? == round.to_string());
        group::wait_complete(cluster)?;
        wait::until("reads go to a standby", TIMEOUT, || {
            let seen = reader.run("SELECT pg_is_in_recovery()")?;
            Ok(Probe::when(seen == "t", seen))
        })?;
    }
    loads[0].await_progress(primary)?;
    let counts = loads.iter_mut().map(|load| Ok(load.finish()?.0));
    audit(primary, counts.sum::<Result<i64>>()?)
}

/// Waits until a server begins no more transactions for such routers.
fn await_drain(node: &Node) -> Result<()> {
    let mut inquiry = Wire::connect(
        node.port,
        "postgres",
        DATABASE,
        &[
            ("ha.router_backend", "4"),
            ("pg_ha.client_version", env!("CARGO_PKG_VERSION")),
        ],
    )?;
    wait::until("the drain begins", TIMEOUT, || {
        inquiry.send(&[SYNC])?;
        let mut seen = String::new();
        while let Some((_, body)) = inquiry.receive()?.filter(|(tag, _)| *tag != b'Z') {
            seen += &String::from_utf8_lossy(&body);
        }
        Ok(Probe::when(seen.contains("\"is_draining\":true"), seen))
    })
}

/// The router hears of the switchover only from the backends that refuse its requests.
fn refusals(cluster: &Cluster, router: &StandaloneRouter) -> Result<()> {
    let old = group::primary(cluster)?;
    let new = cluster.node(old.number % 3 + 1)?;
    let (mut open, mut pipeline, mut pinned) = (connect(router)?, connect(router)?, connect(router)?);
    open.run("CREATE TABLE t (step int, port text DEFAULT current_setting('port'), filler text)")?;
    pinned.run("SELECT pg_advisory_lock(7)")?;
    let mut holder = old.session()?;
    holder.exec("SELECT pg_advisory_lock(1)")?;
    open.run("BEGIN; INSERT INTO t VALUES (0)")?;
    // Its first request is running when the drain begins, and the others have been sent.
    pipeline.send(&[
        &query("INSERT INTO t SELECT 1 FROM pg_advisory_xact_lock(1)"),
        &parse("second", "INSERT INTO t VALUES (2)"),
        &execute("second"),
        SYNC,
        &query(&format!(
            "INSERT INTO t VALUES (3, DEFAULT, '{}')",
            "x".repeat(50_000)
        )),
    ])?;
    old.eventually(
        "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'advisory'",
        "1",
    )?;
    thread::scope(|scope| {
        let switching = scope.spawn(|| group::switch_over(old, new));
        await_drain(old)?;
        holder.exec("SELECT pg_advisory_unlock(1)")?;
        pipeline.expect("")?;
        open.check("INSERT INTO t VALUES (0); COMMIT", "")?;
        switching.join().map_err(|_| anyhow!("a thread panicked"))?
    })?;
    ensure!(pipeline.expect("")?.tags == "12CZ" && pipeline.expect("")?.tags == "CZ");
    ensure!(pinned.check("SELECT 1", "ERROR 57P01")?.status.is_none());
    let rows = "SELECT string_agg(concat(step, '@', port), ' ' ORDER BY step) FROM t";
    open.check(
        rows,
        &format!("0@{0} 0@{0} 1@{0} 2@{1} 3@{1}", old.port, new.port),
    )?;
    group::wait_complete(cluster)?;

    // A router that hangs does not hold a switchover up. Its free backend has said that it ran nothing.
    router.freeze();
    open.send(&[&query("INSERT INTO t VALUES (4) RETURNING port")])?;
    group::switch_over(new, old)?;
    group::other_primary(cluster, new)?;
    router.signal(Signal::SIGCONT);
    open.expect(&old.port.to_string())?;
    open.check("SELECT count(*) FROM t WHERE step = 4", "1")?;
    for node in &cluster.nodes {
        let log = node.log_since(0)?;
        ensure!(
            !log.contains("ha.switchover_drain_timeout"),
            "a drain on {} has timed out",
            node.name
        );
    }
    group::wait_complete(cluster)
}

/// The only member that it was given leaves, and returns under a new id as the primary.
fn members_change(cluster: &Cluster, router: &StandaloneRouter) -> Result<()> {
    let (first, given) = (cluster.node(1)?, cluster.node(2)?);
    let mut client = connect(router)?;
    let primary = group::primary(cluster)?;
    if primary.number != first.number {
        group::switch_over(primary, first)?;
        group::other_primary(cluster, primary)?;
        group::wait_complete(cluster)?;
    }
    given.kill_server()?;
    first.exec("SELECT ha.node_set('n2', 'nosync', 'on')")?;
    wait::until("n2 has left the sync set, and is dropped", TIMEOUT, || {
        first.exec("SELECT ha.node_drop('n2')").map(Probe::Ready)
    })?;
    wait::until("the router has dropped the member", TIMEOUT, || {
        let metrics = router.get("/metrics")?.body;
        Ok(Probe::when(!metrics.contains("member=\"n2\""), metrics))
    })?;
    client.check(PORT, &first.port.to_string())?;

    std::fs::remove_dir_all(given.directory.join("data.ha"))?;
    let port = crate::harness::node::free_port()?;
    given.configure(&[("ha.node_name", "n4"), ("port", &port.to_string())])?;
    let dsn = literal(&format!("{} port={port}", given.dsn()));
    first.exec(&format!("SELECT ha.standby_create('n4', {dsn})"))?;
    given.copy_from(first)?;
    given.launch()?;
    let is_ready = "SELECT count(*) FROM ha.status WHERE state = 'streaming' AND sync_state = 'quorum'";
    first.eventually(is_ready, "2")?;
    // The call's own session must not hold the drain up.
    first.exec("GRANT USAGE ON SCHEMA ha TO app; GRANT EXECUTE ON FUNCTION ha.switchover TO app")?;
    let log = first.log_position();
    let answer = connect(router)?.ask(&[&query("SELECT ha.switchover('n4')")])?;
    Wire::connect_to(
        SocketAddr::from(([127, 0, 0, 1], port)),
        "postgres",
        DATABASE,
        TIMEOUT,
    )?;
    ensure!(!first.log_since(log)?.contains("ha.switchover_drain_timeout"));
    let served = client.check(PORT, &port.to_string());
    served.map(drop).with_context(|| format!("after {answer:?}"))
}

pub(super) fn sites(stage: &Stage) -> Result<()> {
    let sites = Sites::start_with(stage, Layout::new(1, 2), |plan| with_passwords(plan, 3))?;
    let (east, west) = (sites.node("e1")?, sites.node("w1")?);
    east.exec(ROLE)?;
    west.eventually("SELECT to_regrole('app') IS NOT NULL", "t")?;
    // The cut between the sites spares this host.
    let host = sites.cluster.network()?.add_clients()?;
    let router = StandaloneRouter::start_unbound(stage, host, &addresses([east]))?;
    let steps = || {
        let mut client = connect(&router)?;
        client.run("CREATE TABLE t (port text DEFAULT current_setting('port'))")?;
        let write = "INSERT INTO t DEFAULT VALUES RETURNING port";
        for (from, to) in [(east, west), (west, east)] {
            group::switch_over(from, to)?;
            ensure!(sites.wait_steady()?.number == to.number);
            client.check(write, &to.port.to_string())?;
        }
        sites.cut();
        wait::until("the other site takes over", TIMEOUT, || {
            west.exec("SELECT ha.promote(force => true)").map(Probe::Ready)
        })?;
        router.await_response(
            "/metrics",
            200,
            "primary{scope=\"e1\",name=\"router\",member=\"w1\"} 1",
        )?;
        east.exec("INSERT INTO t DEFAULT VALUES")
            .context("the old site still commits")?;
        client.check(write, &west.port.to_string()).map(drop)
    };
    steps().map_err(|error| router.explain(error))
}

pub(super) fn other_group(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(with_passwords(Plan::nodes(2), 2))?;
    let (old, new) = (cluster.node(1)?, cluster.node(2)?);
    cluster.on_all(|node| template::use_ready_database(node, DATABASE))?;
    let dsn = |node: &Node| literal(&node.dsn());
    old.exec(&format!(
        "{ROLE}; CREATE TABLE t (id serial PRIMARY KEY); ALTER TABLE t OWNER TO app"
    ))?;
    old.exec(&format!("SELECT ha.cluster_create('n1', {})", dsn(old)))?;
    new.exec(&format!(
        "SELECT ha.node_join({}, 'n2', {}{TERMS})",
        dsn(old),
        dsn(new)
    ))?;
    new.eventually("SELECT state FROM ha.status_join", "ready")?;
    let router = StandaloneRouter::start(stage, None, &addresses([old]), &[])?;
    let steps = || {
        let mut client = connect(&router)?;
        let write = "INSERT INTO t DEFAULT VALUES RETURNING current_setting('port')";
        for (from, to) in [(old, new), (new, old), (old, new)] {
            client.check(write, &from.port.to_string())?;
            from.exec(&format!("SELECT ha.move_clients('{}', '60 s')", to.name))?;
        }
        client.check(write, &new.port.to_string())?;
        // The group that serves a client checks its login.
        old.kill_server()?;
        connect(&router)?.check(write, &new.port.to_string())?;
        client.check("SELECT count(*) FROM t", "5").map(drop)
    };
    steps().map_err(|error| router.explain(error))
}
