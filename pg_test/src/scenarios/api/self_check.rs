//! Failure story: an injected fault has no effect. A cut that lets packets through, a clock that is right after all or
//! a disk that is never full would make every scenario built on it pass, whatever the extension does. These checks run
//! on any server, with or without pg_ha.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use testkit::proxy::{Link, Proxy};

use crate::faults::{Ballast, Clock, Direction};
use crate::harness::cluster::Plan;
use crate::harness::compare;
use crate::harness::node::{Node, Stop};
use crate::harness::sql;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::workload::tpcb::{self, Branches, Schema, Writer};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "self_check_servers",
        "a kill that spares a process, or indistinguishable copies of one server, make crash tests pass \
         trivially",
        servers,
    )
    .stock(),
    Scenario::new(
        "self_check_network",
        "a cut that lets packets through makes every partition test pass for nothing",
        network,
    )
    .needs(&[Need::Root])
    .stock()
    .full_only(),
    Scenario::new(
        "self_check_clock",
        "a wrong clock that is right after all makes every clock test pass for nothing",
        clock,
    )
    .needs(&[Need::Compiler])
    .stock(),
    Scenario::new(
        "self_check_disk",
        "a full disk that still has free space makes every disk test pass trivially",
        disk,
    )
    .needs(&[Need::Root])
    .stock(),
    Scenario::new(
        "self_check_slow_link",
        "a slow link that is fast makes every latency test pass for nothing",
        slow_link,
    )
    .stock(),
    Scenario::new(
        "self_check_audit",
        "a comparison or an audit that overlooks a difference makes every scenario pass for nothing",
        audit,
    )
    .stock(),
];

fn identifier(node: &Node) -> Result<String> {
    node.on("postgres")
        .text("SELECT system_identifier FROM pg_control_system()")
}

fn servers(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    ensure!(
        identifier(one)? != identifier(two)?,
        "two nodes share the system identifier {}",
        identifier(one)?
    );

    one.on("postgres").exec("CREATE TABLE kept (a int)")?;
    one.on("postgres").exec("INSERT INTO kept VALUES (1)")?;
    let mut session = one.on("postgres").session()?;
    one.kill_server()?;
    ensure!(
        session.exec("SELECT 1").is_err(),
        "a session survived the kill of its server"
    );
    one.start()?;
    ensure_rows!(
        one.on("postgres").number("SELECT a FROM kept")? == 1,
        "the row is gone after crash recovery"
    );

    let mut session = one.on("postgres").session()?;
    one.kill_backend("checkpointer")?;
    wait::until(
        "the killed checkpointer took the sessions with it",
        TIMEOUT,
        || {
            Ok(Probe::when(
                session.exec("SELECT 1").is_err(),
                "the session still works",
            ))
        },
    )?;
    one.wait_accepting()?;

    one.freeze()?;
    let mark = Instant::now();
    let (directory, port) = (one.directory.clone(), one.port);
    let asking = std::thread::spawn(move || {
        sql::Session::connect(&directory, port, "postgres", "frozen")?
            .exec("SELECT 1")
            .map(|()| Instant::now())
    });
    wait::holds(
        "a frozen server gives no answer",
        Duration::from_millis(300),
        || {
            ensure!(!asking.is_finished(), "it answered after {:?}", mark.elapsed());
            Ok(())
        },
    )?;
    one.thaw()?;
    match asking.join() {
        Ok(answer) => drop(answer?),
        Err(_) => bail!("the asking thread panicked"),
    }

    two.stop(Stop::Immediate)?;
    two.start()?;
    two.restart()
}

/// Whether a TCP connection from one node's namespace to the other's server comes about.
fn reaches(from: &Node, to: &Node) -> Result<bool> {
    let Some(namespace) = &from.namespace else {
        bail!("{} has no namespace", from.name)
    };
    let connect = format!("exec 3<>/dev/tcp/{}/{}", to.address, to.port);
    let status = std::process::Command::new("ip")
        .args(["netns", "exec", namespace, "timeout", "1", "bash", "-c", &connect])
        .stderr(std::process::Stdio::null())
        .status()?;
    match status.code() {
        Some(0) => Ok(true),
        // 124: timed out. Anything else (refused, no route) is not what a cut looks like.
        Some(124) => Ok(false),
        _ => bail!("connecting from {} to {} ended with {status}", from.name, to.name),
    }
}

fn network(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(3).in_namespaces())?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let network = cluster.network()?;
    ensure!(
        reaches(one, two)? && reaches(two, one)?,
        "the nodes do not reach each other before any cut"
    );
    network.cut(1, 2, Direction::BothWays)?;
    ensure!(
        !reaches(one, two)?,
        "n1 reaches n2 although both directions are cut"
    );
    ensure!(
        !reaches(two, one)?,
        "n2 reaches n1 although both directions are cut"
    );
    ensure!(
        reaches(one, three)?,
        "n1 does not reach n3, which was not cut off"
    );
    network.heal()?;
    ensure!(reaches(one, two)?, "n1 does not reach n2 after healing");
    // A cut in one direction is enough to stop TCP, and affects only these two nodes.
    network.cut(2, 1, Direction::OneWay)?;
    ensure!(!reaches(one, two)?, "n1 reaches n2 although answers are cut");
    network.heal()?;
    network.isolate(3)?;
    ensure!(
        !reaches(three, one)? && !reaches(three, two)?,
        "n3 reaches another node although it is isolated"
    );
    ensure!(
        reaches(two, one)?,
        "n2 does not reach n1 although only n3 is isolated"
    );
    network.heal()
}

fn clock(stage: &Stage) -> Result<()> {
    let clock = Clock::off_by(&stage.install, 5.0)?;
    let ahead = clock.environment();
    let cluster = stage.cluster(Plan::nodes(2).node(2, |spec| spec.environment = ahead))?;
    let now = "SELECT extract(epoch FROM clock_timestamp())";
    let right: f64 = cluster.node(1)?.on("postgres").text(now)?.parse()?;
    let wrong: f64 = cluster.node(2)?.on("postgres").text(now)?.parse()?;
    let difference = wrong - right;
    ensure!(
        (4.0..8.0).contains(&difference),
        "the clock of n2 should be 5 s ahead, it is {difference:.2} s"
    );
    let started = Instant::now();
    cluster.node(2)?.on("postgres").exec("SELECT pg_sleep(0.3)")?;
    let slept = started.elapsed();
    ensure!(
        (0.25..3.0).contains(&slept.as_secs_f64()),
        "pg_sleep(0.3) took {slept:?} under a wrong clock"
    );
    Ok(())
}

fn disk(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(1).node(1, |spec| spec.disk_megabytes = Some(200)))?;
    let node = cluster.node(1)?;
    let small = node.directory.join("small");
    node.mount_small_disk(&small, 4)?;
    let location = stage.install.inside(&small);
    node.on("postgres").exec(&format!(
        "CREATE TABLESPACE small LOCATION '{}'",
        location.display()
    ))?;
    node.on("postgres")
        .exec("CREATE TABLE t (a text) TABLESPACE small")?;
    let insert = "INSERT INTO t SELECT repeat('x', 1000) FROM generate_series(1, 200)";
    node.on("postgres").exec(insert)?;
    let ballast = Ballast::fill(&small)?;
    let error = match node.on("postgres").exec(insert) {
        Ok(()) => bail!("200 kB went into a full tablespace"),
        Err(error) => error,
    };
    let state = sql::server_error(&error).map(|server_error| server_error.sqlstate);
    ensure!(
        state.as_deref() == Some("53100"),
        "a full disk should be SQLSTATE 53100, it was {error:#}"
    );
    drop(ballast);
    node.on("postgres").exec(insert)
}

fn slow_link(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(1))?;
    let node = cluster.node(1)?;
    let link = Link {
        latency: Duration::from_millis(40),
        bytes_per_second: 1_000_000,
    };
    let proxy = Proxy::start(node.port, link)?;
    let text = format!("host=127.0.0.1 port={} user=postgres dbname=postgres", proxy.port);
    let mut client = postgres::Client::connect(&text, postgres::NoTls)?;
    let started = Instant::now();
    client.simple_query("SELECT 1")?;
    let round_trip = started.elapsed();
    ensure!(
        round_trip >= 2 * link.latency,
        "a round trip of 2 x 40 ms took {round_trip:?}"
    );
    let started = Instant::now();
    client.simple_query("SELECT repeat('x', 500000)")?;
    let transfer = started.elapsed();
    ensure!(
        transfer >= Duration::from_millis(400),
        "500 kB at 1 MB/s took {transfer:?}"
    );
    ensure!(
        proxy.carried() > 500_000,
        "the proxy carried {} bytes of 500 kB",
        proxy.carried()
    );
    Ok(())
}

fn audit(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    cluster.create_database()?;
    let schema = Schema::small(2);
    tpcb::initialise(&cluster, &stage.install, schema)?;
    compare::identical(&cluster, &tpcb::TABLES)?;

    let one = cluster.node(1)?;
    let writer = Writer::start(
        one,
        &cluster.database,
        Branches::share(1, 2, schema)?,
        stage.seed,
        None,
    );
    wait::until("the writer has written", TIMEOUT, || {
        Ok(Probe::when(
            writer.progress() > 50,
            format!("{} transactions", writer.progress()),
        ))
    })?;
    one.kill_server()?;
    one.start()?;
    let before = writer.progress();
    wait::until("the writer goes on after the crash", TIMEOUT, || {
        Ok(Probe::when(
            writer.progress() > before + 50,
            format!("{} transactions", writer.progress()),
        ))
    })?;
    let account = writer.stop()?;
    tpcb::audit(one, "n1", &account)?;
    tpcb::balanced(one)?;

    match compare::identical(&cluster, &tpcb::TABLES) {
        Ok(()) => bail!("the comparison did not notice what only n1 has"),
        Err(error) => ensure!(
            format!("{error}").contains("rows only on n1"),
            "the wrong story: {error}"
        ),
    }
    one.exec("DELETE FROM pgbench_history WHERE ctid = (SELECT min(ctid) FROM pgbench_history)")?;
    ensure!(
        tpcb::audit(one, "n1", &account).is_err(),
        "the audit did not notice a lost transaction"
    );
    ensure!(
        tpcb::balanced(one,).is_err(),
        "the sums did not notice a lost transaction"
    );
    Ok(())
}
