//! Failure story: listeners use up the backends, miss or repeat a notification while they change their channels, or one that
//! does not read takes the router's memory.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Instant;

use anyhow::{Context, Result, anyhow, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

use super::wire::{Wire, query};
use super::{connect, single};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::injection::Points;
use crate::harness::node::Node;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "router_listeners_thousand",
        "a thousand listeners need more than the default connections",
        thousand,
    )
    .full_only(),
    Scenario::new(
        "router_listeners_unread",
        "a listener that does not read is never given up, or costs the others their notifications",
        unread,
    )
    .full_only(),
    Scenario::new(
        "router_listeners_unsignalled",
        "a round ends without a committed notification, because no signal has reached the shared listener",
        unsignalled,
    )
    .needs(&[Need::InjectionPoints])
    .full_only(),
    Scenario::new(
        "router_listeners",
        "a listener misses or repeats a notification, gets another database's, or outlives its backend",
        scenario,
    ),
];

pub(super) const SHARED: &str =
    "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'pg_ha router listener'";
pub(super) const PINNED: &str = "SELECT count(pinned) FROM ha.status_router_clients";

fn listener(cluster: &Cluster, node: &Node, sql: &str) -> Result<Wire> {
    let mut client = connect(cluster, node)?;
    client.run(sql).map(|_| client)
}

fn expect_next(client: &mut Wire, payload: &str) -> Result<()> {
    let seen = client.notification()?;
    ensure!(
        seen == payload,
        "expected the notification {payload:?}, got {seen:?}"
    );
    Ok(())
}

fn scenario(stage: &Stage) -> Result<()> {
    let cluster = single(stage, Plan::nodes(1).with("ha.router_pool_size", "1"))?;
    let node = cluster.node(1)?;
    changing_channels(&cluster, node).context("changing channels")?;
    kept_apart(&cluster, node).context("roles and databases")?;
    pinned(&cluster, node).context("pinned listeners")?;
    connection_limit(&cluster, node).context("a connection limit")?;

    let mut client = listener(&cluster, node, "LISTEN n")?;
    node.eventually(SHARED, "1")?;
    node.exec(&SHARED.replace("count(*)", "pg_terminate_backend(pid)"))?;
    ensure!(client.expect("ERROR 57P01")?.status.is_none());
    let mut client = listener(&cluster, node, "LISTEN n")?;
    node.exec("NOTIFY n, 'again'")?;
    expect_next(&mut client, "again")?;
    client.run("UNLISTEN n")?;
    node.eventually(SHARED, "0")
}

/// Numbers go to two channels in turn. A client that adds the second must get both from some number on, without a gap.
fn changing_channels(cluster: &Cluster, node: &Node) -> Result<()> {
    let is_done = AtomicBool::new(false);
    let send = || {
        let mut sender = Wire::connect(node.port, "postgres", &cluster.database, &[])?;
        for even in (0u64..).step_by(2).take_while(|_| !is_done.load(Relaxed)) {
            sender.run(&format!("NOTIFY even, '{even}'; NOTIFY odd, '{}'", even + 1))?;
        }
        anyhow::Ok(())
    };
    let listen = |round: usize| {
        let mut client = listener(cluster, node, "LISTEN even")?;
        match round % 3 {
            0 => _ = client.run("LISTEN odd")?,
            1 => _ = client.run("BEGIN; LISTEN odd; COMMIT; SELECT pg_sleep(0.005)")?,
            // Back to its own backend.
            _ => _ = client.run("LISTEN odd; SET client_encoding = LATIN1")?,
        }
        for _ in 0..6 {
            let payload = client.notification()?;
            client.notifications.push(payload);
        }
        let numbers = client.notifications.iter().map(|payload| payload.parse());
        let numbers = numbers.collect::<Result<Vec<u64>, _>>()?;
        let both = numbers
            .iter()
            .position(|number| number % 2 == 1)
            .context("no odd number")?;
        let ascends = |part: &[u64], step| part.windows(2).all(|pair| pair[1] == pair[0] + step);
        ensure!(
            ascends(&numbers[..both], 2) && ascends(&numbers[both.saturating_sub(1)..], 1),
            "round {round} got {numbers:?}"
        );
        Ok(())
    };
    thread::scope(|scope| {
        let sender = scope.spawn(send);
        let result = (0..60).try_for_each(listen);
        is_done.store(true, Relaxed);
        sender
            .join()
            .map_err(|_| anyhow!("the sender has panicked"))?
            .and(result)
    })
}

fn kept_apart(cluster: &Cluster, node: &Node) -> Result<()> {
    node.exec("CREATE ROLE app LOGIN; ALTER ROLE app SET idle_session_timeout = '1h'; ALTER ROLE app SET client_encoding = LATIN1")?;
    let mut here = listener(cluster, node, "LISTEN n")?;
    let utf8 = [("client_encoding", "UTF8")];
    let mut other_role = Wire::connect(node.router_port(), "app", &cluster.database, &utf8)?;
    let mut elsewhere = Wire::connect(node.router_port(), "postgres", "template1", &[])?;
    other_role.run("LISTEN n")?;
    elsewhere.run("LISTEN n")?;
    node.expect(SHARED, "3")?;
    node.eventually(PINNED, "0")?;
    node.on("template1").exec("NOTIFY n, 'there'")?;
    node.exec("NOTIFY n, '€'")?;
    expect_next(&mut here, "€")?;
    expect_next(&mut other_role, "€")?;
    expect_next(&mut elsewhere, "there")?;
    for client in [&mut here, &mut other_role, &mut elsewhere] {
        ensure!(client.check("SELECT pg_listening_channels()", "n")?.tags == "TDCZ");
    }
    Ok(())
}

/// Sessions that cannot share still get their notifications.
fn pinned(cluster: &Cluster, node: &Node) -> Result<()> {
    const MANY: &str = "DO $$ BEGIN FOR n IN 1..1200 LOOP EXECUTE format('LISTEN %I', repeat('c', 56) || n); END LOOP; END $$";
    for (sql, end) in [
        (MANY, "UNLISTEN *; LISTEN n"),
        ("SET client_encoding = LATIN1", "RESET client_encoding"),
    ] {
        let mut client = listener(cluster, node, "LISTEN n")?;
        for (sql, pinned) in [(sql, "1"), (end, "0")] {
            client.run(sql)?;
            node.eventually(PINNED, pinned)?;
            node.exec("NOTIFY n, 'one'; NOTIFY n, 'two'")?;
            expect_next(&mut client, "one")?;
            expect_next(&mut client, "two")?;
        }
    }
    // The role's only connection is the client's own backend.
    node.exec("CREATE ROLE lone LOGIN CONNECTION LIMIT 1")?;
    let mut client = Wire::connect(node.router_port(), "lone", &cluster.database, &[])?;
    client.run("LISTEN n")?;
    node.eventually(PINNED, "1")?;
    node.exec("NOTIFY n, 'alone'")?;
    expect_next(&mut client, "alone")
}

/// As on a plain server, a listener and a worker fit into two connections, whichever comes first.
fn connection_limit(cluster: &Cluster, node: &Node) -> Result<()> {
    node.exec("CREATE ROLE pair LOGIN CONNECTION LIMIT 2; ALTER ROLE pair SET ha.router_pool_limit = 5")?;
    let open = |database: &str, sql: &str| {
        let mut client = Wire::connect(node.router_port(), "pair", database, &[])?;
        client.run(sql).map(|_| client)
    };
    let works = |client: &mut Wire, payload: &str| {
        client.check("SELECT pg_listening_channels()", "n")?;
        node.exec(&format!("NOTIFY n, '{payload}'"))?;
        expect_next(client, payload)
    };
    let shared = format!("{SHARED} AND usename = 'pair'");
    let mut client = open(&cluster.database, "LISTEN n")?;
    node.expect(&shared, "1")?;
    let mut worker = open(&cluster.database, "BEGIN; SELECT")?;
    works(&mut client, "beside the worker")?;
    worker.run("COMMIT")?;
    // With room for it, the shared listener takes over again, so that the client survives a switchover.
    drop(worker);
    node.eventually(&shared, "1")?;
    node.eventually(PINNED, "0")?;
    works(&mut client, "alone")?;
    drop(client);
    node.eventually(&shared, "0")?;

    let mut worker = open(&cluster.database, "SELECT")?;
    let mut client = open(&cluster.database, "LISTEN n")?;
    worker.take_backend()?;
    works(&mut client, "after the worker")?;
    // The free backend of a client that has left does not keep out the role's client of another database.
    drop(worker);
    node.eventually(
        "SELECT count(*) FROM ha.status_router_clients WHERE role_name = 'pair'",
        "1",
    )?;
    let _other = open("postgres", "BEGIN; SELECT")?;
    works(&mut client, "beside another database")
}

/// The sender has committed and not yet signalled. On PostgreSQL 19 it can return in that state, if another is to signal.
fn unsignalled(stage: &Stage) -> Result<()> {
    let points = Points::new(stage, "n1")?;
    let cluster = single(stage, points.attach(Plan::nodes(1), 1))?;
    let node = cluster.node(1)?;
    let (mut client, mut sender) = (listener(&cluster, node, "LISTEN n")?, connect(&cluster, node)?);
    let point = points.pause("notify_before_signal")?;
    sender.send(&[&query("NOTIFY n, 'committed'")])?;
    point.wait_reached()?;
    // The sender has its backend, so it waits for a round before it takes another.
    client.run("SELECT")?;
    ensure!(
        client.notifications == ["committed"],
        "the round has brought {:?}",
        client.notifications
    );
    point.release();
    sender.expect("")?;
    sender.run("NOTIFY n, 'next'")?;
    expect_next(&mut client, "next")
}

fn thousand(stage: &Stage) -> Result<()> {
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most)?;
    let cluster = single(stage, Plan::nodes(1).with("max_connections", "100"))?;
    let node = cluster.node(1)?;
    let mut clients = (0..1000)
        .map(|_| connect(&cluster, node))
        .collect::<Result<Vec<_>>>()?;
    let began = Instant::now();
    for (number, client) in clients.iter_mut().enumerate() {
        client.send(&[&query(&format!("LISTEN everyone; LISTEN own{number}"))])?;
    }
    clients
        .iter_mut()
        .try_for_each(|client| client.expect("").map(drop))?;
    stage.measured(format!("1,000 clients listen after {:?}", began.elapsed()));
    node.exec("NOTIFY everyone, 'first'")?;
    node.exec("SELECT count(pg_notify('own' || n, n::text)) FROM generate_series(0, 999) n")?;
    connect(&cluster, node)?.run("NOTIFY everyone, 'last'")?;
    for (number, client) in clients.iter_mut().enumerate() {
        for payload in ["first", &number.to_string(), "last"] {
            expect_next(client, payload)?;
        }
    }
    node.expect(SHARED, "1")?;
    node.expect(PINNED, "0")?;
    node.expect(
        "SELECT count(*) FROM ha.status_router_clients WHERE backend_pid IS NOT NULL",
        "0",
    )
}

fn unread(stage: &Stage) -> Result<()> {
    const COUNT: usize = 12_000;
    let cluster = single(stage, Plan::nodes(1))?;
    let node = cluster.node(1)?;
    let (mut deaf, mut reader) = (
        listener(&cluster, node, "LISTEN n")?,
        listener(&cluster, node, "LISTEN n")?,
    );
    let mut busy = listener(&cluster, node, "LISTEN n")?;
    busy.take_backend()?;
    // Three times the limit for one client.
    for first in (0..COUNT).step_by(1000) {
        node.exec(&format!(
            "SELECT count(pg_notify('n', rpad(n::text, 7999))) FROM generate_series({first}, {first} + 999) n"
        ))?;
        for number in first..first + 1000 {
            let seen = reader.notification()?;
            ensure!(
                seen.trim_end() == number.to_string(),
                "expected {number}, got {seen:.9}"
            );
        }
    }
    node.eventually("SELECT count(*) FROM ha.status_router_clients", "1")?;
    ensure!(busy.expect("ERROR 54000")?.tags == "E");
    // Its last message may be cut off.
    let mut received = 0;
    while let Ok(seen) = deaf.notification() {
        ensure!(
            seen.trim_end() == received.to_string(),
            "expected {received}, got {seen:.9}"
        );
        received += 1;
    }
    ensure!(received < COUNT, "it got all notifications");
    reader.check("SELECT pg_listening_channels()", "n").map(drop)
}
