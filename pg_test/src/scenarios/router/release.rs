//! Failure story: a primary is cut off from its standbys, but not from its clients. The failover works, and the clients wait
//! for as long as the cut lasts.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::unconfirmed::{Stalled, await_waiting, direct, start_strict};
use super::wire::{Wire, query, startup};
use super::{await_router, connect, output, routed};
use crate::faults::{Direction, Network, in_namespace};
use crate::harness::group;
use crate::harness::node::{Node, Stop};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "commit_wait_cut",
        "the clients of a primary that is cut off get no answer, or its router keeps them from the new primary",
        cut,
    )
    .needs(&[Need::Root])
    .full_only(),
    Scenario::new(
        "commit_wait_link",
        "a router that alone cannot reach the primary holds its clients, or one with a majority sends them away",
        link,
    )
    .needs(&[Need::Root])
    .full_only(),
    Scenario::new(
        "commit_wait_stalled_controller",
        "the clients of a primary whose controller hangs get no answer, or its router never finds the new primary",
        stalled_controller,
    )
    .full_only(),
    Scenario::new(
        "commit_wait_frozen_member",
        "a router waits for ever for a frozen standby, or for a frozen primary that has no successor",
        frozen_member,
    )
    .full_only(),
    Scenario::new(
        "commit_wait_short_fence",
        "a fence of a second or two costs a client its transaction",
        short_fence,
    )
    .full_only(),
];

/// From a fault to the answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(15);
const ROWS: &str = "SELECT coalesce(string_agg(id::text, ',' ORDER BY id), 'none') FROM acknowledged";

fn insert(id: i32) -> Vec<u8> {
    query(&format!("INSERT INTO acknowledged VALUES ({id})"))
}

/// The connection must end with this error, or with none, and acknowledge nothing.
fn expect_end(client: &mut Wire, error: &str) -> Result<()> {
    let answer = client.expect(error)?;
    ensure_rows!(
        client.has_ended(&answer)? && !answer.tags.contains('C'),
        "a client got {answer:?}"
    );
    Ok(())
}

fn ensure_in_time(fault: Instant) -> Result<()> {
    ensure!(
        fault.elapsed() < ANSWER_WITHIN,
        "the answers took {:?}",
        fault.elapsed()
    );
    Ok(())
}

fn cut(stage: &Stage) -> Result<()> {
    let plan = routed(group::plan(3));
    let cluster = group::start(stage, plan.in_namespaces())?;
    let (old, other, network) = (cluster.node(1)?, cluster.node(2)?, cluster.network()?);
    let open = |node: &Node, port: u16, database: &str| {
        in_namespace(network.namespace(node.number)?, || {
            await_router(node)?;
            Wire::connect(port, "postgres", database, &[])
        })
    };
    let client = |node: &Node, port: u16| open(node, port, &cluster.database);
    let (mut own, mut blocked) = (client(old, old.router_port())?, client(old, old.router_port())?);
    let (mut plain, mut plain_blocked) = (client(old, old.port)?, client(old, old.port)?);
    let (mut idle, mut remote) = (
        client(old, old.router_port())?,
        client(other, other.router_port())?,
    );
    // These send nothing, and rely on their server being the primary.
    let mut silent = Vec::new();
    for sql in [
        "LISTEN n",
        "SET client_encoding = LATIN1; LISTEN n",
        "SELECT pg_advisory_lock(1)",
    ] {
        let mut wire = client(old, old.router_port())?;
        wire.run(sql)?;
        silent.push(wire);
    }
    own.run("BEGIN; INSERT INTO acknowledged VALUES (1)")?;
    plain.run("BEGIN; INSERT INTO acknowledged VALUES (2)")?;
    remote.run("BEGIN; INSERT INTO acknowledged VALUES (3)")?;
    blocked.run("BEGIN")?;
    blocked.send(&[&insert(1)])?;
    plain_blocked.send(&[&insert(2)])?;
    await_waiting(old, "transactionid", 2)?;

    network.isolate(1)?;
    let fault = Instant::now();
    for client in [&mut own, &mut plain, &mut remote] {
        client.send(&[&query("COMMIT")])?;
    }
    expect_end(&mut own, "ERROR 08007")?;
    expect_end(&mut plain, "")?;
    expect_end(&mut plain_blocked, "ERROR 57P01")?;
    blocked.expect("ERROR 40001")?;
    for client in &mut silent {
        expect_end(client, "ERROR 57P01")?;
    }
    ensure_in_time(fault)?;
    await_waiting(old, "SyncRep", 2)?;
    old.expect(ROWS, "none")?;
    remote.expect("ERROR 40001")?;

    // A client that waits for a primary is sent away, and so is a new one.
    idle.send(&[&insert(4)])?;
    expect_end(&mut idle, "ERROR 57P03")?;
    let waited = fault.elapsed();
    ensure!(
        waited > Duration::from_secs(9),
        "the router refused after {waited:?}"
    );
    let hello = startup(0, &[("user", "postgres"), ("database", &cluster.database)]);
    for port in [old.router_port(), old.router_read_port()] {
        let refusal = in_namespace(network.namespace(1)?, || Wire::open(port))?.ask(&[&hello])?;
        ensure!(
            refusal.tags == "E" && refusal.lines == ["ERROR 57P03"],
            "a login got {refusal:?}"
        );
    }
    open(old, old.router_port(), "pgbouncer")?.run("SHOW POOLS")?;

    let new = group::other_primary(&cluster, old)?;
    let mut psql = old.install.command("psql", Some(network.add_clients()?));
    psql.env(
        "PGHOST",
        format!("{},{}", Network::address(1), Network::address(2)),
    )
    .env("PGPORT", format!("{},{}", old.router_port(), other.router_port()))
    .args([
        "-X",
        "-d",
        &cluster.database,
        "-c",
        "INSERT INTO acknowledged VALUES (5)",
    ]);
    output(psql.env("PGUSER", "postgres").env("PGCONNECT_TIMEOUT", "20"))?;
    new.expect(ROWS, "5")?;

    network.heal()?;
    group::wait_complete(&cluster)?;
    wait::until("the router takes clients again", TIMEOUT, || {
        client(old, old.router_port())?.check(ROWS, "5").map(Probe::Ready)
    })?;
    cluster.on_all(|node| node.eventually(ROWS, "5"))
}

fn link(stage: &Stage) -> Result<()> {
    let plan = routed(group::plan(3)).with("ha.router_refuse_after", "4s");
    let cluster = group::start(stage, plan.in_namespaces())?;
    let (primary, network) = (cluster.node(1)?, cluster.network()?);
    let client = |number: usize| {
        in_namespace(network.namespace(number)?, || {
            await_router(cluster.node(number)?)?;
            connect(&cluster, cluster.node(number)?)
        })
    };
    primary.exec("SELECT ha.pause()")?;
    let (mut near, mut far) = (client(2)?, client(3)?);
    network.cut(1, 3, Direction::BothWays)?;
    wait::until("the far router refuses logins", TIMEOUT, || {
        let refusal = client(3).err().map(|error| error.to_string()).unwrap_or_default();
        Ok(Probe::when(refusal.contains("57P03"), refusal))
    })?;
    far.send(&[&insert(1)])?;
    expect_end(&mut far, "ERROR 57P03")?;
    near.run("INSERT INTO acknowledged VALUES (2)")?;
    network.heal()?;
    group::wait_complete(&cluster)?;

    // The controllers' connections go on, but the router cannot open a backend for another database.
    wait::until("the far router takes clients again", TIMEOUT, || {
        client(3).map(Probe::Ready)
    })?;
    network.drop_new_connections(3)?;
    let port = cluster.node(3)?.router_port();
    let hello = startup(0, &[("user", "postgres"), ("database", "template1")]);
    let refusal = in_namespace(network.namespace(3)?, || Wire::open(port))?.ask(&[&hello])?;
    ensure!(
        refusal.tags == "E" && refusal.lines == ["ERROR 57P03"],
        "a login got {refusal:?}"
    );
    network.heal()?;

    // The standbys are a majority, so their routers hold clients for as long as there is no primary.
    primary.stop(Stop::Fast)?;
    let state = "SELECT state FROM ha.status WHERE role = 'primary'";
    cluster.node(2)?.eventually(state, "unreachable")?;
    near.send(&[&insert(3)])?;
    wait::holds("logins are accepted", Duration::from_secs(6), || {
        client(2).map(drop)
    })?;
    primary.start()?;
    near.expect("")?;
    primary.expect(ROWS, "2,3")
}

fn stalled_controller(stage: &Stage) -> Result<()> {
    let cluster = start_strict(stage)?;
    let old = cluster.node(1)?;
    let (mut own, mut idle) = (connect(&cluster, old)?, connect(&cluster, old)?);
    let (mut plain, mut blocked) = (direct(&cluster, old)?, direct(&cluster, old)?);
    let senders = "SELECT min(pid) FROM pg_stat_replication";
    let _senders = [senders.to_owned(), senders.replace("min", "max")]
        .iter()
        .map(|query| Stalled::new(&cluster.nodes[..1], query))
        .collect::<Result<Vec<_>>>()?;
    own.send(&[&insert(1)])?;
    plain.send(&[&insert(2)])?;
    await_waiting(old, "SyncRep", 2)?;
    blocked.send(&[&insert(2)])?;
    await_waiting(old, "transactionid", 1)?;

    let controller = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'pg_ha controller'";
    let _controller = Stalled::new(&cluster.nodes[..1], controller)?;
    let fault = Instant::now();
    expect_end(&mut plain, "")?;
    expect_end(&mut blocked, "ERROR 57P01")?;
    ensure_in_time(fault)?;
    old.expect(ROWS, "none")?;

    let new = group::other_primary(&cluster, old)?;
    own.expect("ERROR 40001")?;
    idle.run("INSERT INTO acknowledged VALUES (3)")?;
    connect(&cluster, old)?.run("INSERT INTO acknowledged VALUES (4)")?;
    new.expect(ROWS, "3,4")
}

fn frozen_member(stage: &Stage) -> Result<()> {
    let cluster = start_strict(stage)?;
    let (primary, standby, entry) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    super::reconfigure(entry, &[("ha.router_refuse_after", "0")])?;
    let mut reader = wait::until("a read goes to the other standby", TIMEOUT, || {
        let mut reader = Wire::connect(entry.router_read_port(), "postgres", &cluster.database, &[])?;
        reader.run("BEGIN")?;
        reader.check("SHOW port", &standby.port.to_string())?;
        Ok(Probe::Ready(reader))
    })?;
    let mut writer = connect(&cluster, entry)?;
    writer.run("BEGIN; INSERT INTO acknowledged VALUES (1)")?;

    // No other primary will be named.
    primary.exec("SELECT ha.pause()")?;
    standby.freeze()?;
    primary.freeze()?;
    let fault = Instant::now();
    reader.send(&[&query(ROWS)])?;
    writer.send(&[&query("COMMIT")])?;
    reader.expect("ERROR 40001")?;
    ensure_in_time(fault)?;
    // Without ha.router_refuse_after the router holds its clients.
    let mut held = connect(&cluster, entry)?;
    held.send(&[&insert(2)])?;
    primary.thaw()?;
    standby.thaw()?;
    ensure!(held.expect("")?.tags == "CZ", "the held client has failed");
    // The old backend reads its COMMIT, unless it is ended first.
    let answer = writer.answer()?;
    ensure!(answer.status == Some('I'), "the writer got {answer:?}");
    primary.expect(ROWS, if answer.tags == "CZ" { "1,2" } else { "2" })
}

fn short_fence(stage: &Stage) -> Result<()> {
    let cluster = start_strict(stage)?;
    let primary = cluster.node(1)?;
    primary.exec("SELECT ha.pause()")?;
    let mut committing = [connect(&cluster, primary)?, direct(&cluster, primary)?];
    let mut open = [connect(&cluster, primary)?, direct(&cluster, primary)?];
    let mut blocked = direct(&cluster, primary)?;
    let mut listener = connect(&cluster, primary)?;
    listener.run("LISTEN n")?;
    for client in &mut open {
        client.run("BEGIN; SELECT 1")?;
    }
    let receivers = Stalled::receivers(&cluster)?;
    for (client, id) in committing.iter_mut().zip(1..) {
        client.send(&[&insert(id)])?;
    }
    await_waiting(primary, "SyncRep", 2)?;
    blocked.run("BEGIN")?;
    blocked.send(&[&query(
        "INSERT INTO acknowledged VALUES (1) ON CONFLICT DO NOTHING",
    )])?;
    await_waiting(primary, "transactionid", 1)?;

    let controller = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'pg_ha controller'";
    let controllers = Stalled::new(&cluster.nodes[1..], controller)?;
    primary.eventually("SHOW transaction_read_only", "on")?;
    for (client, id) in open.iter_mut().zip(3..) {
        client.run(&format!("INSERT INTO acknowledged VALUES ({id})"))?;
    }
    // The standbys confirm the commits before the lease is renewed.
    drop(receivers);
    primary.eventually(ROWS, "1,2")?;
    wait::holds("the fence stays closed", Duration::from_millis(300), || {
        primary.expect("SHOW transaction_read_only", "on")
    })?;
    drop(controllers);
    for client in committing.iter_mut().chain([&mut blocked]) {
        let answer = client.expect("")?;
        ensure!(answer.tags == "CZ", "a client got {answer:?}");
    }
    for client in open.iter_mut().chain([&mut blocked]) {
        client.run("COMMIT")?;
    }
    primary.exec("NOTIFY n, 'open'")?;
    ensure!(listener.notification()? == "open");
    cluster.on_all(|node| node.eventually(ROWS, "1,2,3,4"))
}
