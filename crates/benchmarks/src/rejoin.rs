//! The rejoin benchmark (`--parts rejoin`): a busy primary crashes under pg_ha and under Patroni. It measures the write gap,
//! and the time until the group is whole again. Then it measures the gap of a switchover under the same load.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use devkit::apt;
use devkit::console::Step;
use testkit::command::trimmed_output;
use testkit::server;
use testkit::service::Service;
use testkit::writer::{self, Writer};

use super::failover::PATRONI_PACKAGES;
use super::figures::{Row, section};
use super::managed::{Cluster, Manager, PASSWORD, dsn};
use super::report::{Page, Section};
use super::sharding::await_writes;
use super::site::Rounds;
use super::{DATABASE, LIMIT, Site};

/// pgbench's scale.
const SCALE: usize = 50;
/// For each unit of the scale: `shared_buffers` in MB, mostly idle connections, and the transactions between the last
/// checkpoint and the crash.
const BUFFERS: usize = 30;
const CONNECTIONS: usize = 3;
const TRANSACTIONS: usize = 400;
const POLL_INTERVAL: Duration = Duration::from_millis(200);

fn wait_for(cluster: &Cluster<'_>, port: u16, condition: &str) -> Result<()> {
    let holds = || cluster.query(port, condition).is_ok_and(|answer| answer == "t");
    let is_met = testkit::poll(LIMIT, POLL_INTERVAL, || {
        holds() || testkit::cleanup::interrupted()
    });
    ensure!(is_met, "not true under {:?}: {condition}", cluster.manager);
    Ok(())
}

/// Waits until both standbys stream, and have replayed what the primary has now.
fn await_replay(cluster: &Cluster<'_>, primary: u16) -> Result<()> {
    let end = cluster.query(primary, "SELECT pg_current_wal_flush_lsn()")?;
    let replayed = format!(
        "SELECT count(*) = 2 FROM pg_stat_replication WHERE state = 'streaming' AND replay_lsn >= '{end}'"
    );
    wait_for(cluster, primary, &replayed)
}

/// Four busy writers, which end with their server.
fn start_load(cluster: &Cluster<'_>, port: u16) -> Result<Service> {
    let mut pgbench = cluster.program("pgbench");
    // A session may be slow to start on a server that has just been promoted.
    let patient = format!("{} connect_timeout=60", dsn(port));
    pgbench.args(["-n", "-Mprepared", "-c4", "-T3600", &patient]);
    Service::spawn(
        &mut pgbench,
        &cluster.directory.join(format!("pgbench{port}.log")),
    )
}

/// Connections that each run a query every ten seconds, and end with their server.
fn connect_others(cluster: &Cluster<'_>, port: u16, count: usize) -> Result<Service> {
    let script = cluster.directory.join("idle.sql");
    std::fs::write(&script, "SELECT 1;\n\\sleep 10 s\n")?;
    let mut pgbench = cluster.program("pgbench");
    let source = format!("{} connect_timeout=60 application_name=idle", dsn(port));
    pgbench.args(["-n", "-T3600", "-c", &count.to_string(), "-f"]);
    let log = cluster.directory.join(format!("idle{port}.log"));
    let service = Service::spawn(pgbench.arg(script).arg(source), &log)?;
    let connected =
        format!("SELECT count(*) = {count} FROM pg_stat_activity WHERE application_name = 'idle'");
    wait_for(cluster, port, &connected)?;
    Ok(service)
}

/// Waits until the load has made its transactions, and returns the longest write gap from before `disturb` until after it.
fn gap_of(
    cluster: &Cluster<'_>,
    writer: &Writer,
    (port, transactions): (u16, usize),
    disturb: impl FnOnce() -> Result<()>,
) -> Result<Duration> {
    let condition = format!("SELECT count(*) >= {transactions} FROM pgbench_history");
    wait_for(cluster, port, &condition)?;
    ensure!(await_writes(writer), "the client cannot write");
    writer.take_longest_gap();
    disturb()?;
    let manager = cluster.manager;
    ensure!(await_writes(writer), "writes do not resume under {manager:?}");
    Ok(writer.take_longest_gap())
}

/// The write gap of the crash, the seconds from the old primary's start until it has caught up, and the gap of a switchover.
fn crash(site: &Site<'_>, manager: Manager, scale: usize) -> Result<[f64; 3]> {
    let mut cluster = Cluster::start(site, manager, &[])?;
    cluster.settings = vec![
        ("shared_buffers", format!("{}MB", BUFFERS * scale)),
        ("max_connections", (100 + CONNECTIONS * scale).to_string()),
    ];
    cluster.add_group(3)?;
    let ports: Vec<u16> = cluster.groups[0].iter().map(|member| member.port).collect();
    let old = ports[0];
    trimmed_output(
        cluster
            .program("pgbench")
            .args(["-iq", "-s", &scale.to_string(), &dsn(old)]),
    )?;
    cluster.sql(writer::TABLE)?;
    for port in &ports {
        cluster.query(*port, "CHECKPOINT")?;
        await_replay(&cluster, old)?;
    }

    let hosts: Vec<(String, u16)> = ports.iter().map(|port| ("127.0.0.1".to_owned(), *port)).collect();
    let (user, psql) = (site.user.clone(), site.prefix.bin.join("psql"));
    let writer = Writer::start(
        move || server::program(&user, &psql, &[], &[]),
        format!("{} password={PASSWORD}", writer::conninfo(&hosts, DATABASE)),
        1,
    );
    let _first_others = connect_others(&cluster, old, CONNECTIONS * scale)?;
    let _first_load = start_load(&cluster, old)?;
    let transactions = TRANSACTIONS * scale;
    let gap = gap_of(&cluster, &writer, (old, transactions), || cluster.kill(0, 0))?;

    let new = ports[cluster.primary(0)?];
    let _second_others = connect_others(&cluster, new, CONNECTIONS * scale)?;
    let _second_load = start_load(&cluster, new)?;
    // The old primary may stream for a moment before it is rewound. It gets this table only afterwards.
    cluster.query(new, "CREATE TABLE after_failover ()")?;
    let started = Instant::now();
    cluster.start_member(0, 0)?;
    wait_for(&cluster, old, "SELECT to_regclass('after_failover') IS NOT NULL")?;
    await_replay(&cluster, new)?;
    let whole = started.elapsed();

    cluster.await_standbys(0)?;
    let made: usize = cluster
        .query(new, "SELECT count(*) FROM pgbench_history")?
        .parse()?;
    let planned_gap = gap_of(&cluster, &writer, (new, made + transactions), || {
        cluster.switch_over(0)
    })?;

    let acknowledged = writer.stop();
    let last = ports[cluster.primary(0)?];
    let stored: usize = cluster.query(last, &writer::count(&acknowledged))?.parse()?;
    ensure!(
        stored == acknowledged.len(),
        "{manager:?} has lost acknowledged rows"
    );
    Ok([gap, whole, planned_gap].map(|time| time.as_secs_f64()))
}

pub(super) fn run(site: &Site<'_>) -> Result<Section> {
    apt::install(&PATRONI_PACKAGES)?;
    let site = &site.with_rounds(Rounds::exactly(3));
    let [gap, whole, planned_gap] = site.alternate(
        [Manager::UnshardedPatroni, Manager::Unsharded],
        |manager, round| {
            let step = Step::begin(&format!("a crash under {manager:?}, round {round}"));
            crash(site, manager, site.size(SCALE)).inspect(|_| step.done(""))
        },
    )?;
    let rows = [
        Row::new("Write gap", "s", "Patroni", gap),
        Row::new("Until the group is whole", "s", "Patroni", whole),
        Row::new("Write gap of a switchover", "s", "Patroni", planned_gap),
    ];
    let method = "a primary with two standbys, pgbench's scale 50, 1.5 GB of `shared_buffers`, 150 mostly idle connections and \
                  four busy TPC-B writers. All its processes are killed 20,000 transactions after a checkpoint. It is started \
                  again once the clients are back, and the group is whole when it has been rewound and has caught up with the \
                  load. The switchover follows 20,000 transactions later. Patroni runs in its synchronous mode, and both replicate over TLS.";
    Ok(section(
        Page::Failover,
        "rejoin",
        "A crash at size",
        method,
        &rows,
    ))
}
