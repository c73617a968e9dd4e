//! Failure story: a commit that no standby has becomes visible when its backend is terminated or killed. The client's retry
//! finds the row and succeeds, and a failover then removes it.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use super::wire::{Wire, query};
use super::{connect, trio};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::{Node, Stop};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, process};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "commit_wait_terminated",
        "pg_terminate_backend() or a shutdown shows a commit that no standby has, or its client is not released",
        terminated,
    ),
    Scenario::new(
        "commit_wait_killed",
        "after a crash restart a retry finds the row of a commit that no standby has, and a failover loses it",
        killed,
    )
    .full_only(),
    Scenario::new(
        "commit_wait_worker",
        "a background worker that is cancelled or terminated shows a commit that no standby has",
        worker,
    )
    .full_only(),
];

const ORDERS: &str = "SELECT coalesce(string_agg(id::text, ',' ORDER BY id), 'none') FROM orders";

/// The statement of the manual's example.
fn order(id: u32) -> Result<String> {
    let page = include_str!("../../../../docs/connect.md");
    let insert = page
        .split('"')
        .find(|text| text.starts_with("INSERT INTO orders"));
    Ok(insert
        .context("the example has no INSERT")?
        .replace("?, ?", &format!("{id}, 'kettle'")))
}

/// A connection to the server's own port.
pub(super) fn direct(cluster: &Cluster, node: &Node) -> Result<Wire> {
    Wire::connect(node.port, "postgres", &cluster.database, &[])
}

/// Waits until so many backends have this wait event.
pub(super) fn await_waiting(node: &Node, event: &str, count: usize) -> Result<()> {
    let waiting = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend'";
    node.eventually(
        &format!("{waiting} AND wait_event = '{event}'"),
        &count.to_string(),
    )
}

/// Suspends the process that this query names on each of the nodes, until it is dropped.
pub(super) struct Stalled(Vec<u32>);

impl Stalled {
    pub(super) fn new(nodes: &[Node], query: &str) -> Result<Stalled> {
        let mut stalled = Stalled(Vec::new());
        for node in nodes {
            let pid = node.text(query)?.parse()?;
            process::signal(pid, Signal::SIGSTOP);
            stalled.0.push(pid);
        }
        Ok(stalled)
    }

    pub(super) fn receivers(cluster: &Cluster) -> Result<Stalled> {
        Stalled::new(&cluster.nodes[1..], "SELECT pid FROM pg_stat_wal_receiver")
    }

    /// What has been sent to the processes is lost with them.
    fn kill(self, cluster: &Cluster) -> Result<()> {
        cluster.nodes[1..].iter().try_for_each(Node::kill_server)
    }
}

impl Drop for Stalled {
    fn drop(&mut self) {
        self.0
            .iter()
            .for_each(|pid| process::signal(*pid, Signal::SIGCONT));
    }
}

/// A group whose commits wait for a standby whatever happens.
pub(super) fn start_strict(stage: &Stage) -> Result<Arc<Cluster>> {
    let cluster = trio(stage, |plan| {
        plan.with("max_prepared_transactions", "2")
            .with("restart_after_crash", "on")
    })?;
    let primary = cluster.node(1)?;
    primary.exec("SELECT ha.config_set('sync_strict', 'on')")?;
    primary.exec("CREATE TABLE orders (id int PRIMARY KEY, item text)")?;
    cluster.on_all(|node| node.eventually(ORDERS, "none"))?;
    Ok(cluster)
}

/// Restarts the standbys without the WAL that their receivers have not read. Node 1 is down by then.
fn fail_over(cluster: &Cluster, receivers: Stalled) -> Result<&Node> {
    receivers.kill(cluster)?;
    cluster.nodes[1..].iter().try_for_each(Node::start)?;
    group::other_primary(cluster, cluster.node(1)?)
}

fn terminated(stage: &Stage) -> Result<()> {
    const TERMINATE: &str = "SELECT count(pg_terminate_backend(pid)) FROM pg_stat_activity \
                             WHERE backend_type = 'client backend' AND wait_event = 'SyncRep'";
    let cluster = start_strict(stage)?;
    let old = cluster.node(1)?;

    // A failed COMMIT PREPARED defers nothing.
    let mut client = direct(&cluster, old)?;
    client.check("BEGIN; SAVEPOINT s; COMMIT PREPARED 'none'", "ERROR 25001")?;
    client.run("ROLLBACK TO s")?;
    client.check(
        "SELECT pg_cancel_backend(pg_backend_pid()), pg_sleep(5)",
        "ERROR 57014",
    )?;

    // Once the standbys confirm the commits, the terminated backends exit and the retry finds its row.
    let (mut plain, mut prepared) = (direct(&cluster, old)?, direct(&cluster, old)?);
    let (mut routed, mut retry) = (connect(&cluster, old)?, direct(&cluster, old)?);
    prepared.run(&format!("BEGIN; {}; PREPARE TRANSACTION 'two'", order(2)?))?;
    let receivers = Stalled::receivers(&cluster)?;
    plain.send(&[&query(&order(1)?), &query(&order(9)?)])?;
    prepared.send(&[&query("COMMIT PREPARED 'two'")])?;
    routed.send(&[&query(&order(3)?)])?;
    await_waiting(old, "SyncRep", 3)?;
    old.expect(TERMINATE, "3")?;
    for (client, error) in [
        (&mut plain, ""),
        (&mut prepared, ""),
        (&mut routed, "ERROR 08007"),
    ] {
        let answer = client.expect(error)?;
        ensure!(
            client.has_ended(&answer)? && !answer.tags.contains('C'),
            "a client got {answer:?}"
        );
    }
    retry.send(&[&query(&order(1)?)])?;
    await_waiting(old, "transactionid", 1)?;
    await_waiting(old, "SyncRep", 3)?;
    old.expect(ORDERS, "none")?;
    drop(receivers);
    ensure!(retry.expect("")?.tags == "CZ", "the retry has failed");
    await_waiting(old, "SyncRep", 0)?;
    cluster.on_all(|node| node.eventually(ORDERS, "1,2,3"))?;

    // If they never do, a fast shutdown ends all the same, and nobody has seen the row.
    group::wait_complete(&cluster)?;
    let mut first = direct(&cluster, old)?;
    let receivers = Stalled::receivers(&cluster)?;
    first.send(&[&query(&order(4)?)])?;
    await_waiting(old, "SyncRep", 1)?;
    old.expect(TERMINATE, "1")?;
    ensure!(
        first.answer()?.tags.is_empty(),
        "the terminated session got an answer"
    );
    retry.send(&[&query(&order(4)?)])?;
    await_waiting(old, "transactionid", 1)?;
    old.stop(Stop::Fast)?;
    ensure_rows!(!retry.answer()?.tags.contains('C'), "the retry was acknowledged");
    let new = fail_over(&cluster, receivers)?;
    new.expect(ORDERS, "1,2,3")?;
    connect(&cluster, new)?.run(&order(4)?)?;
    new.expect(ORDERS, "1,2,3,4")
}

fn killed(stage: &Stage) -> Result<()> {
    let cluster = start_strict(stage)?;
    let old = cluster.node(1)?;
    // The standbys must not take over while the primary recovers.
    old.exec("SELECT ha.pause()")?;
    let mut first = direct(&cluster, old)?;
    let backend = first.run("SELECT pg_backend_pid()")?.parse()?;
    let mut routed = connect(&cluster, old)?;
    let receivers = Stalled::receivers(&cluster)?;
    first.send(&[&query(&order(1)?)])?;
    await_waiting(old, "SyncRep", 1)?;
    process::signal(backend, Signal::SIGKILL);
    ensure!(
        first.answer()?.tags.is_empty(),
        "the killed session got an answer"
    );

    // Recovery has made the row visible, but the server does not claim to be a primary.
    let mut retry = wait::until("the server has recovered", TIMEOUT, || {
        let mut client = direct(&cluster, old)?;
        client.run("SET ha.fence_reads = off")?;
        let rows = client.run(ORDERS)?;
        Ok(if rows == "1" {
            Probe::Ready(client)
        } else {
            Probe::NotYet(rows)
        })
    })?;
    routed.send(&[&query(&order(1)?)])?;
    let insert = order(1)?;
    wait::holds("the retry fails", Duration::from_secs(3), || {
        retry.check("SHOW transaction_read_only", "on")?;
        retry.check(&insert, "ERROR 25006")?;
        retry.check(&format!("BEGIN; {insert}"), "ERROR 25006")?;
        retry.run("ROLLBACK").map(drop)
    })?;
    let marked = Wire::connect(
        old.port,
        "postgres",
        &cluster.database,
        &[
            ("ha.router_backend", "1"),
            ("pg_ha.client_version", env!("CARGO_PKG_VERSION")),
        ],
    );
    ensure!(
        marked.is_err_and(|error| error.to_string().contains("57P03")),
        "the server has admitted a router's backend"
    );

    old.exec("SELECT ha.resume()")?;
    old.kill_server()?;
    ensure_rows!(
        !routed.answer()?.tags.contains('C'),
        "the retry through the router was acknowledged"
    );
    let new = fail_over(&cluster, receivers)?;
    new.expect(ORDERS, "none")?;
    connect(&cluster, new)?.run(&insert)?;
    new.expect(ORDERS, "1")
}

/// The worker is that of a native subscription, with signal handlers that pg_ha has not installed.
fn worker(stage: &Stage) -> Result<()> {
    const WAITING: &str =
        "FROM pg_stat_activity WHERE backend_type LIKE 'logical%worker' AND wait_event = 'SyncRep'";
    let cluster = start_strict(stage)?;
    let primary = cluster.node(1)?;
    let other = stage.cluster(Plan::nodes(1))?;
    let publisher = other.node(1)?.on("postgres");
    publisher
        .exec("CREATE TABLE orders (id int PRIMARY KEY, item text); CREATE PUBLICATION p FOR TABLE orders")?;
    primary.exec(&format!(
        "CREATE SUBSCRIPTION s CONNECTION '{}' PUBLICATION p WITH (copy_data = off)",
        publisher.dsn()
    ))?;
    publisher.exec(&order(1)?)?;
    primary.eventually(ORDERS, "1")?;

    let receivers = Stalled::receivers(&cluster)?;
    publisher.exec(&order(2)?)?;
    primary.eventually(&format!("SELECT count(*) {WAITING}"), "1")?;
    let pid: u32 = primary.text(&format!("SELECT pid {WAITING}"))?.parse()?;
    primary.exec(&format!(
        "SELECT pg_cancel_backend({pid}), pg_terminate_backend({pid})"
    ))?;
    wait::holds("the commit stays hidden", Duration::from_secs(1), || {
        primary.expect(ORDERS, "1")
    })?;
    drop(receivers);
    wait::until("the worker exits", TIMEOUT, || {
        Ok(Probe::when(!process::is_alive(pid), "it lives"))
    })?;
    cluster.on_all(|node| node.eventually(ORDERS, "1,2"))
}
