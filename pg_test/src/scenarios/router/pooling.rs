//! Failure story: a cancel request hits another client's query, a vanished client's query runs on, one pool starves the
//! others, or the limits hold for one thread only.

use std::thread;

use anyhow::{Context, Result, anyhow, ensure};

use super::wire::{self, Wire, query};
use super::{connect, output, program, reconfigure, single};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "router_pools",
        "cancel requests, vanished clients or many pools break a pool's limits",
        |stage| scenario(stage, "4"),
    )
    .full_only(),
    Scenario::new(
        "router_pools_one_thread",
        "the pools behave differently on a single thread",
        |stage| scenario(stage, "1"),
    )
    .full_only(),
    Scenario::new(
        "router_session_mode",
        "in session mode a client loses its backend, or inherits a session",
        session_mode,
    )
    .full_only(),
    Scenario::new(
        "router_pool_limit",
        "a role with a small pool takes the application's backends",
        pool_limit,
    )
    .full_only(),
];

const WAITING: &str = "SELECT sum(clients_waiting) FROM ha.status_router";
const SLEEPING: &str = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";

fn scenario(stage: &Stage, threads: &str) -> Result<()> {
    let plan = Plan::nodes(1)
        .with("ha.router_pool_size", "1")
        .with("ha.router_max_backends", "5");
    let cluster = single(stage, plan.with("ha.router_threads", threads))?;
    let node = cluster.node(1)?;
    cluster.everywhere("CREATE TABLE t (a int)")?;
    cancels(stage, &cluster, node).context("cancel requests")?;
    vanished(&cluster, node).context("vanished clients")?;
    console(&cluster, node).context("the console")?;
    fairness(stage, &cluster, node).context("many pools")?;
    programs(&cluster, node).context("client programs")?;
    limits(&cluster, node).context("limits")
}

fn cancels(stage: &Stage, cluster: &Cluster, node: &Node) -> Result<()> {
    let port = node.router_port();
    let (mut a, mut b) = (connect(cluster, node)?, connect(cluster, node)?);
    a.send(&[&query("SELECT pg_sleep(60)")])?;
    node.eventually(SLEEPING, "1")?;
    b.send(&[&query("INSERT INTO t VALUES (1)")])?;
    node.eventually(WAITING, "1")?;
    wire::cancel(port, &[&a.key[..4], b"oops"].concat())?;
    wire::cancel(port, &b.key)?;
    b.expect("ERROR 57014")?;
    ensure!(node.text(SLEEPING)? == "1", "another key has cancelled the query");
    wire::cancel(port, &a.key)?;
    a.expect("ERROR 57014")?;
    b.check("SELECT count(*) FROM t", "0")?;

    let (key, count) = (a.key.clone(), stage.repetitions(200, 10_000));
    thread::scope(|scope| {
        let canceller = scope.spawn(|| (0..count).try_for_each(|_| wire::cancel(port, &key)));
        while !canceller.is_finished() {
            a.send(&[&query("SELECT pg_sleep(0.001)")])?;
            b.check("SELECT pg_sleep(0.002)", "")?;
            ensure!(a.answer()?.status == Some('I'));
        }
        canceller
            .join()
            .map_err(|_| anyhow!("the canceller has panicked"))?
    })
}

fn vanished(cluster: &Cluster, node: &Node) -> Result<()> {
    let mut clients = (0..200)
        .map(|_| connect(cluster, node))
        .collect::<Result<Vec<_>>>()?;
    for client in &mut clients {
        client.send(&[&query("SELECT pg_sleep(600)")])?;
    }
    node.eventually(WAITING, "199")?;
    node.eventually(SLEEPING, "1")?;
    drop(clients);
    node.eventually("SELECT count(*) FROM ha.status_router_clients", "0")?;
    node.eventually(SLEEPING, "0")?;
    let mut next = connect(cluster, node)?;
    let pid = connect(cluster, node)?.run("BEGIN; INSERT INTO t VALUES (1); SELECT pg_backend_pid()")?;
    next.check("SELECT pg_backend_pid(), count(*) FROM t", &format!("{pid}|0"))?;
    // The server finishes what a client has sent before it said goodbye.
    connect(cluster, node)?.send(&[
        &query("INSERT INTO t SELECT 1 FROM pg_sleep(0.1)"),
        b"X\0\0\0\x04",
    ])?;
    node.eventually("SELECT count(*) FROM t", "1")
}

fn console(cluster: &Cluster, node: &Node) -> Result<()> {
    cluster.everywhere("CREATE ROLE watcher LOGIN IN ROLE pg_monitor")?;
    let open = |user| Wire::connect(node.router_port(), user, "pgbouncer", &[]);
    let (mut admin, mut watcher, mut client) = (open("postgres")?, open("watcher")?, connect(cluster, node)?);
    watcher.check("PAUSE", "ERROR 42501")?;
    watcher.check("SELECT 1", "ERROR 42601")?;
    let pid = client.run("BEGIN; SELECT pg_backend_pid()")?;
    for (subject, wanted) in [
        ("POOLS", "|postgres|1|0|0|0|1|"),
        ("CLIENTS", &pid),
        ("SERVERS", &pid),
        ("STATS", &cluster.database),
        ("DATABASES", "transaction"),
        ("LISTS", "used_clients|1"),
        ("VERSION", "PgBouncer"),
    ] {
        let rows = watcher.run(&format!("SHOW {subject}"))?;
        ensure!(rows.contains(wanted), "SHOW {subject} lacks {wanted}: {rows}");
    }
    admin.send(&[&query("PAUSE")])?;
    wait::until("the pause has begun", TIMEOUT, || {
        watcher
            .run("SHOW DATABASES")
            .map(|rows| Probe::when(rows.ends_with("|1|0"), rows))
    })?;
    client.run("INSERT INTO t VALUES (2); COMMIT")?;
    admin.expect("")?;
    client.send(&[&query("SELECT count(*) FROM t")])?;
    node.eventually(WAITING, "1")?;
    admin.run("RESUME")?;
    client.expect("2")?;
    let pid = client.run("SELECT pg_backend_pid()")?;
    admin.run(&format!("RECONNECT {}", cluster.database))?;
    client
        .check(&format!("SELECT pg_backend_pid() = {pid}"), "f")
        .map(drop)
}

fn fairness(stage: &Stage, cluster: &Cluster, node: &Node) -> Result<()> {
    const BACKENDS: &str = "SELECT count(*) <= 5 FROM pg_stat_activity WHERE usename LIKE 'role%'";
    let roles: Vec<String> = (0..stage.repetitions(20, 100))
        .map(|number| format!("role{number}"))
        .collect();
    cluster.everywhere(
        &roles
            .iter()
            .map(|role| format!("CREATE ROLE {role} LOGIN;"))
            .collect::<String>(),
    )?;
    let work = |role: &str| {
        let mut client = Wire::connect(node.router_port(), role, &cluster.database, &[])?;
        (0..3).try_for_each(|_| {
            client
                .check(
                    &format!("SELECT current_user, ({BACKENDS})"),
                    &format!("{role}|t"),
                )
                .map(drop)
        })
    };
    thread::scope(|scope| {
        let threads: Vec<_> = roles.iter().map(|role| scope.spawn(move || work(role))).collect();
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().map_err(|_| anyhow!("a client has panicked"))?)
    })?;
    let queries = "SELECT sum(queries) FROM ha.status_router WHERE role_name LIKE 'role%'";
    node.eventually(queries, &(3 * roles.len()).to_string())
}

fn programs(cluster: &Cluster, node: &Node) -> Result<()> {
    cluster.everywhere("CREATE DATABASE scratch")?;
    let run = |name, arguments: &[&str]| output(program(cluster, node, name).args(arguments).arg("scratch"));
    run("pgbench", &["-iq"])?;
    for mode in ["simple", "extended", "prepared"] {
        let report = run("pgbench", &["-nc4", "-t20", "-M", mode])?;
        ensure!(report.contains("processed: 80/80"), "{report}");
    }
    ensure!(run("pg_dump", &["-T", "pgbench_accounts"])?.contains("COPY public.pgbench_history"));
    run("dropdb", &[]).map(drop)
}

fn limits(cluster: &Cluster, node: &Node) -> Result<()> {
    let (mut a, mut b) = (connect(cluster, node)?, connect(cluster, node)?);
    reconfigure(
        node,
        &[
            ("ha.router_wait_timeout", "200ms"),
            ("ha.router_max_clients", "2"),
        ],
    )?;
    wait::until("a third client is refused", TIMEOUT, || {
        let seen = connect(cluster, node)
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default();
        Ok(Probe::when(seen.contains("53300"), seen))
    })?;
    wait::until("a backend is free", TIMEOUT, || {
        a.run("BEGIN; SELECT").map(|_| Probe::Ready(()))
    })?;
    b.check_batch(
        &[&wire::parse("", "SELECT 1"), &wire::execute("")],
        "EZ",
        "ERROR 53300",
    )?;
    a.run("COMMIT")?;
    b.check("SELECT 1", "1").map(drop)
}

fn session_mode(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(
        Plan::nodes(1)
            .with("ha.router", "session")
            .with("ha.router_pool_size", "1"),
    )?;
    let node = cluster.node(1)?;
    cluster.create_database()?;
    cluster.everywhere("CREATE EXTENSION pg_ha")?;
    super::await_router(node)?;
    let (mut a, mut b) = (connect(&cluster, node)?, connect(&cluster, node)?);
    a.run("SET work_mem = '9MB'")?;
    let pid = a.run("CREATE TEMP TABLE x (); SELECT pg_backend_pid()")?;
    b.send(&[&query(
        "SELECT pg_backend_pid(), current_setting('work_mem'), to_regclass('x')",
    )])?;
    node.eventually(WAITING, "1")?;
    a.check("SELECT pg_backend_pid()", &pid)?;
    drop(a);
    b.expect(&format!("{pid}|4MB|"))?;
    // An idle session without pins outlives its backend, unless an administrator has ended that.
    b.run("SET work_mem = '7MB'")?;
    let mut admin = Wire::connect(node.router_port(), "postgres", "pgbouncer", &[])?;
    admin.run("PAUSE")?;
    b.send(&[&query("SHOW work_mem")])?;
    node.eventually(WAITING, "1")?;
    admin.run("RESUME")?;
    b.expect("7MB")?;
    let other = b.run("SELECT pg_backend_pid()")?;
    ensure!(other != pid, "the pause has kept the backend");
    node.exec(&format!("SELECT pg_terminate_backend({other})"))?;
    ensure!(b.expect("ERROR 57P01")?.status.is_none());
    Ok(())
}

fn pool_limit(stage: &Stage) -> Result<()> {
    const LOCK: &str = "SELECT pg_advisory_xact_lock_shared(1)";
    const BLOCKED: &str = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'advisory'";
    let cluster = single(stage, Plan::nodes(1).with("ha.router_pool_size", "3"))?;
    let node = cluster.node(1)?;
    node.exec("CREATE ROLE reports LOGIN; CREATE ROLE app LOGIN")?;
    let mut holder = Wire::connect(node.port, "postgres", &cluster.database, &[])?;
    // Six clients of a role want a backend at once.
    let mut expect_size = |role: &str, size: usize| {
        holder.run("SELECT pg_advisory_lock(1)")?;
        let clients = (0..6).map(|_| Wire::connect(node.router_port(), role, &cluster.database, &[]));
        let mut clients = clients.collect::<Result<Vec<_>>>()?;
        clients
            .iter_mut()
            .try_for_each(|client| client.send(&[&query(LOCK)]))?;
        node.eventually(BLOCKED, &size.to_string())?;
        node.eventually(WAITING, &(6 - size).to_string())?;
        holder.run("SELECT pg_advisory_unlock(1)")?;
        clients
            .iter_mut()
            .try_for_each(|client| client.expect("").map(drop))
    };
    node.exec("ALTER ROLE reports SET ha.router_pool_limit = 1")?;
    expect_size("reports", 1)?;
    expect_size("app", 3)?;
    node.exec(&format!(
        "ALTER DATABASE {} SET ha.router_pool_limit = 5",
        cluster.database
    ))?;
    expect_size("app", 5)?;
    expect_size("reports", 1)?;
    node.exec("ALTER ROLE reports SET ha.router_pool_limit = 0")?;
    expect_size("reports", 3)?;

    node.exec(&format!(
        "ALTER DATABASE {} RESET ha.router_pool_limit",
        cluster.database
    ))?;
    for (limit, size) in [("2", 2), ("1", 1), ("4", 4)] {
        reconfigure(node, &[("ha.router_pool_limit", limit)])?;
        node.eventually("SHOW ha.router_pool_limit", limit)?;
        expect_size("app", size)?;
    }

    let mut client = Wire::connect(node.router_port(), "reports", &cluster.database, &[])?;
    client.check("SET ha.router_pool_limit = 9", "ERROR 42501")?;
    client.check("ALTER ROLE reports SET ha.router_pool_limit = 9", "ERROR 42501")?;
    Ok(())
}
