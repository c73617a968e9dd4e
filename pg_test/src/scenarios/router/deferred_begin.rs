//! Failure story: the router answers `BEGIN` itself. That `BEGIN` then fails, and the statement behind it commits; or it is
//! never sent, and the transaction escapes its timeouts; or the client is canceled or timed out while it has no request.

use anyhow::{Result, ensure};

use super::{connect, reconfigure, single};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::injection::Points;
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::wire::{self, Wire, execute, parse, query};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "router_deferred_begin",
    "a statement commits by itself because the BEGIN that the router had answered fails, or is never sent",
    deferred_begin,
)
.needs(&[Need::InjectionPoints])];

const POINT: &str = "router_begin";
const IN_BLOCK: &str = "SELECT count(*) FROM pg_stat_activity WHERE state = 'idle in transaction'";
const WAITING: &str = "SELECT coalesce(sum(clients_waiting), 0) FROM ha.status_router";

fn deferred_begin(stage: &Stage) -> Result<()> {
    let points = Points::new(stage, "n1")?;
    let plan = Plan::nodes(1)
        .with("ha.router_defer_begin", "1s")
        .with("ha.router_pool_size", "1");
    let cluster = single(stage, points.attach(plan, 1))?;
    let node = cluster.node(1)?;
    node.exec("CREATE TABLE t (id int)")?;
    let mut client = checked_client(&cluster, node)?;
    keeps_its_modes(&mut client)?;
    stops_its_request(node, &mut client, &points)?;
    waits_for_a_full_pool(&cluster, node, &mut client)?;
    prepared_begin_takes_a_backend(&cluster, node, &mut client)?;

    reconfigure(node, &[("ha.router_defer_begin", "0")])?;
    wait::until("BEGIN reaches the server at once", TIMEOUT, || {
        client.run("BEGIN")?;
        let blocks = node.number(IN_BLOCK)?;
        client.run("ROLLBACK")?;
        Ok(Probe::when(blocks == 1, "it was deferred"))
    })
}

/// The first request of a client always goes to a backend, which checks the login.
fn checked_client(cluster: &Cluster, node: &Node) -> Result<Wire> {
    let mut client = connect(cluster, node)?;
    client.run("SELECT")?;
    Ok(client)
}

fn keeps_its_modes(client: &mut Wire) -> Result<()> {
    let modes = "SELECT current_setting('transaction_isolation'), current_setting('transaction_read_only')";
    let answer = client.check("START TRANSACTION ISOLATION LEVEL SERIALIZABLE, READ ONLY;", "")?;
    ensure!(
        answer.completion == "START TRANSACTION" && answer.status == Some('T'),
        "{answer:?}"
    );
    client.check(modes, "serializable|on")?;
    client.run("COMMIT")?;
    let begin = parse("", "BEGIN ISOLATION LEVEL REPEATABLE READ");
    client.check_batch(&[&begin, &execute("")], "12CZ", "")?;
    client.check(modes, "repeatable read|off")?;
    client.run("COMMIT").map(drop)
}

/// Neither the request behind a failed `BEGIN` runs, nor one behind that.
fn stops_its_request(node: &Node, client: &mut Wire, points: &Points) -> Result<()> {
    let insert = "INSERT INTO t VALUES (1)";
    let extended = [&parse("", insert), &execute(""), wire::SYNC].concat();
    for request in [query(insert), extended] {
        let _failure = points.fail(POINT)?;
        client.run("BEGIN")?;
        client.send(&[&request, &request])?;
        for _ in 0..2 {
            let answer = client.expect("ERROR XX000")?;
            ensure!(answer.status == Some('E'), "{answer:?}");
        }
        is_doomed(client, "ERROR XX000")?;
    }

    let pause = points.pause(POINT)?;
    client.run("BEGIN")?;
    client.send(&[&query(insert)])?;
    pause.wait_reached()?;
    wire::cancel(node.router_port(), &client.key)?;
    client.expect("ERROR 57014")?;
    client.run("ROLLBACK")?;
    client.check("SELECT count(*) FROM t", "0")?;
    node.expect("SELECT count(*) FROM t", "0")
}

fn waits_for_a_full_pool(cluster: &Cluster, node: &Node, client: &mut Wire) -> Result<()> {
    // Its BEGIN is sent by itself, and takes the only backend.
    let mut holder = checked_client(cluster, node)?;
    holder.run("BEGIN")?;
    node.eventually(IN_BLOCK, "1")?;

    // A cancel request finds nothing to cancel.
    client.run("BEGIN")?;
    node.eventually(WAITING, "1")?;
    wire::cancel(node.router_port(), &client.key)?;
    client.send(&[&query("INSERT INTO t VALUES (2)")])?;
    holder.run("COMMIT")?;
    let answer = client.expect("")?;
    ensure!(answer.status == Some('T'), "{answer:?}");
    node.eventually(WAITING, "0")?;

    // One for a request that waits fails the block.
    holder.run("BEGIN")?;
    holder.send(&[&query("INSERT INTO t VALUES (3)")])?;
    node.eventually(WAITING, "1")?;
    wire::cancel(node.router_port(), &holder.key)?;
    let answer = holder.expect("ERROR 57014")?;
    ensure!(answer.status == Some('E'), "{answer:?}");
    is_doomed(&mut holder, "ERROR 57014")?;
    rolls_back_without_a_backend(node, &mut holder)?;
    client.run("ROLLBACK")?;
    node.expect("SELECT count(*) FROM t", "0")
}

/// The client hears of its block's own error, and of no lost server.
fn is_doomed(client: &mut Wire, error: &str) -> Result<()> {
    client.check("SELECT 1", error)?;
    let answer = client.check("COMMIT", error)?;
    ensure!(answer.status == Some('I'), "{answer:?}");
    Ok(())
}

/// The pool is full. The `ROLLBACK` comes while the `BEGIN` is kept, and then while that waits.
fn rolls_back_without_a_backend(node: &Node, client: &mut Wire) -> Result<()> {
    let extended = [&parse("", "ROLLBACK"), &execute(""), wire::SYNC].concat();
    for (request, waits) in [
        (query("ROLLBACK"), false),
        (query("rollback;"), true),
        (extended, true),
    ] {
        client.run("BEGIN")?;
        if waits {
            node.eventually(WAITING, "1")?;
        }
        let answer = client.ask(&[&request])?;
        ensure!(
            answer.completion == "ROLLBACK" && answer.status == Some('I'),
            "{answer:?}"
        );
        node.eventually(WAITING, "0")?;
    }
    Ok(())
}

/// pgbench prepares a statement when it first reaches it, and serves none of its other clients meanwhile.
fn prepared_begin_takes_a_backend(cluster: &Cluster, node: &Node, client: &mut Wire) -> Result<()> {
    client.check_batch(&[&parse("begin", "BEGIN")], "1Z", "")?;
    client.check_batch(&[&execute("begin")], "2CZ", "")?;
    client.run("COMMIT")?;
    let mut other = checked_client(cluster, node)?;
    client.check_batch(&[&execute("begin")], "2CZ", "")?;
    other.send(&[&query("BEGIN; SELECT 1")])?;
    client.check_batch(&[&parse("later", "SELECT 'not prepared before'")], "1Z", "")?;
    node.eventually(WAITING, "1")?;
    client.run("COMMIT")?;
    other.expect("1")?;
    other.run("COMMIT").map(drop)
}
