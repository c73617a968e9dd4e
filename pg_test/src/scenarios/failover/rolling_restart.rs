//! Failure story: an operator restarts a group, or re-creates a standby. The primary fails over, commits are acknowledged
//! without a standby, a member keeps its old settings or library, or one stops and cannot start again.

use std::fs;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use postgres::{Client, NoTls};

use super::parameters::set;
use crate::faults::fault_run::FaultRun;
use crate::harness::cluster::Cluster;
use crate::harness::group;
use crate::harness::node::{Node, Stop};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_rolling_restart",
        "ha.restart() causes a failover, commits without a standby, or leaves a member with its old limits",
        rolling,
    )
    .full_only(),
    Scenario::new(
        "group_rolling_mixed",
        "after ha.restart(), a standby keeps a lowered limit or the old library, or a broken member was stopped",
        mixed,
    )
    .full_only(),
    Scenario::new(
        "group_rolling_small",
        "a single server or a pair cannot be restarted, or the pair commits without its standby meanwhile",
        small,
    )
    .full_only(),
    Scenario::new(
        "group_rolling_routed",
        "a client of a router gets an error, or loses its connection, during ha.restart()",
        routed,
    )
    .full_only(),
    Scenario::new(
        "group_reinit",
        "ha.reinit() leaves a damaged standby as it is, or replaces the primary's data",
        reinit,
    )
    .full_only(),
];

/// Makes the call, waits until its plan has ended, and checks the outcome of each step.
pub(super) fn run_plan(node: &Node, call: &str, wanted: &str) -> Result<()> {
    let steps = "SELECT string_agg(node_name || ' ' || state, ', ' ORDER BY position) FROM ha.status_restart";
    node.exec(&format!("SELECT {call}"))?;
    let seen = wait::until("the plan has ended", TIMEOUT * 2, || {
        Ok(match node.text(steps) {
            Ok(seen) if !seen.contains("waiting") && !seen.contains("restarting") => Probe::Ready(seen),
            seen => Probe::NotYet(format!("{seen:?}")),
        })
    })?;
    let details = node.value("SELECT max(detail) FROM ha.status_restart")?;
    ensure!(seen == wanted, "{call} ended with {seen}: {details:?}");
    Ok(())
}

fn everywhere(cluster: &Cluster, query: &str, wanted: &str) -> Result<()> {
    cluster.on_all(|node| node.eventually(query, wanted))
}

const PENDING: &str = "SELECT count(*) FROM ha.status WHERE pending_restart IS NOT FALSE";
/// The times that the sync set became empty, or that a standby had to restart by itself.
const MISHAPS: &str =
    "SELECT count(*) FROM ha.events WHERE kind = 'settings_raised' OR message LIKE 'commits wait for 0 of%'";

fn rolling(stage: &Stage) -> Result<()> {
    let run = FaultRun::start(stage, group::plan(3))?;
    let cluster = &run.cluster;
    run.expect_no_failover("a rolling restart", |one| {
        let mishaps = one.text(MISHAPS)?;
        set(one, "max_connections", "70")?;
        one.rejects("SELECT ha.restart('n1')", &["55000"], &["standbys first"])?;
        run_plan(one, "ha.restart()", "n2 done, n3 done, n1 done")?;
        everywhere(cluster, "SHOW max_connections", "70")?;
        everywhere(cluster, PENDING, "0")?;
        one.eventually(MISHAPS, &mishaps)?;
        cluster.node(2)?.eventually(
            "SELECT count(*) FROM ha.events WHERE kind = 'settings_raised'",
            "0",
        )
    })?;
    run.end()
}

fn mixed(stage: &Stage) -> Result<()> {
    let run = FaultRun::start(stage, group::plan(3).private_copies(None))?;
    let cluster = &run.cluster;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    run.expect_no_failover("rolling restarts", |_| {
        set(one, "max_connections", "50")?;
        run_plan(three, "ha.restart()", "n1 done, n2 done, n3 done")?;
        everywhere(cluster, "SHOW max_connections", "50")?;

        cluster.on_all(install_again)?;
        set(one, "max_connections", "40")?;
        set(one, "max_locks_per_transaction", "140")?;
        run_plan(one, "ha.restart()", "n2 done, n3 done, n1 done, n2 done, n3 done")?;
        let limits =
            "SELECT current_setting('max_connections') || current_setting('max_locks_per_transaction')";
        everywhere(cluster, limits, "40140")?;
        everywhere(cluster, PENDING, "0")?;
        cluster.on_all(|node| {
            ensure!(replaced_files(node)?.is_empty(), "{} runs old files", node.name);
            Ok(())
        })?;

        let started = two.text("SELECT pg_postmaster_start_time()")?;
        two.exec("ALTER SYSTEM SET shared_preload_libraries = pg_ha, absent")?;
        run_plan(one, "ha.restart()", "n2 failed, n3 canceled, n1 canceled")?;
        one.eventually("SELECT max(detail) LIKE '%absent%' FROM ha.status_restart", "t")?;
        two.eventually("SELECT pg_postmaster_start_time()", &started)?;
        two.exec("ALTER SYSTEM RESET shared_preload_libraries")?;

        three.stop(Stop::Fast)?;
        // ha.status shows a closed connection sooner than the member counts as down.
        let silent = "SELECT last_seen + value::interval < now() FROM ha.status, ha.config \
                      WHERE node_name = 'n3' AND option = 'lease_duration'";
        one.eventually(silent, "t")?;
        one.rejects(
            "SELECT ha.restart('n2')",
            &["55000"],
            &["no response from \"n3\""],
        )?;
        one.rejects("SELECT ha.restart('n9')", &["42704"], &["not a member"])?;
        one.eventually("SELECT ha.restart_cancel()", "f")?;
        three.start()
    })?;
    run.end()
}

/// The server program and the library among the postmaster's mappings, with their suffix if they were replaced.
fn mapped_files(node: &Node) -> Result<Vec<String>> {
    let maps = fs::read_to_string(format!("/proc/{}/maps", node.pid()?))?;
    let paths = maps.lines().filter_map(|line| line.get(line.find('/')?..));
    let mut paths: Vec<String> = paths
        .filter(|path| path.contains("/pg_ha.so") || path.contains("/bin/postgres"))
        .map(str::to_owned)
        .collect();
    paths.dedup();
    Ok(paths)
}

fn replaced_files(node: &Node) -> Result<Vec<String>> {
    let mut files = mapped_files(node)?;
    files.retain(|path| path.ends_with("(deleted)"));
    Ok(files)
}

/// Replaces both files in the node's private installation, as a package manager does.
fn install_again(node: &Node) -> Result<()> {
    for path in mapped_files(node)? {
        let new = format!("{path}.new");
        fs::copy(&path, &new)?;
        fs::rename(&new, &path)?;
    }
    ensure!(replaced_files(node)?.len() == 2, "{:?}", mapped_files(node)?);
    Ok(())
}

fn routed(stage: &Stage) -> Result<()> {
    // A loaded machine must not cut the drain short.
    let plan = group::plan(3)
        .with("ha.router", "transaction")
        .with("ha.switchover_drain_timeout", "60s");
    let cluster = group::start(stage, plan)?;
    let (one, database) = (cluster.node(1)?, cluster.database.as_str());
    let (stop, rows) = (AtomicBool::new(false), AtomicI64::new(0));
    let connect = |port: u16| {
        let dsn = format!("host=127.0.0.1 port={port} user=postgres dbname={database}");
        wait::until("the router accepts clients", TIMEOUT, || {
            Ok(Probe::Ready(Client::connect(&dsn, NoTls)?))
        })
    };
    let work = |mut writer: Client, mut reader: Client| -> Result<()> {
        let insert = writer.prepare("INSERT INTO acknowledged VALUES ($1)")?;
        while !stop.load(Ordering::Relaxed) {
            let mut transaction = writer.transaction().context("BEGIN")?;
            transaction
                .execute(&insert, &[&rows.fetch_add(1, Ordering::Relaxed)])
                .context("INSERT")?;
            reader
                .batch_execute("SELECT count(*), pg_sleep(0.01) FROM acknowledged")
                .context("SELECT")?;
            transaction.commit().context("COMMIT")?;
            wait::pause(Duration::from_millis(5));
        }
        Ok(())
    };
    let mut clients = Vec::new();
    for node in &cluster.nodes {
        clients.push((connect(node.router_port())?, connect(node.router_read_port())?));
    }
    thread::scope(|scope| {
        let work = &work;
        let start = |(writer, reader)| scope.spawn(move || work(writer, reader));
        let running: Vec<_> = clients.into_iter().map(start).collect();
        let restarted = set(one, "max_connections", "70")
            .and_then(|()| run_plan(one, "ha.restart()", "n2 done, n3 done, n1 done"));
        stop.store(true, Ordering::Relaxed);
        for client in running {
            client.join().map_err(|_| anyhow!("a client panicked"))??;
        }
        restarted
    })?;
    let rows = rows.into_inner();
    stage.measured(format!("{rows} transactions through the routers"));
    ensure!(rows > 0, "the clients did nothing");
    everywhere(&cluster, "SELECT count(*) FROM acknowledged", &rows.to_string())?;
    everywhere(&cluster, "SELECT count(*) FROM ha.history", "1")
}

fn small(stage: &Stage) -> Result<()> {
    let cluster = group::bootstrap(stage, group::plan(2))?;
    let one = cluster.node(1)?;
    set(one, "shared_buffers", "24MB")?;
    one.eventually(PENDING, "1")?;
    run_plan(one, "ha.restart()", "n1 done")?;
    one.eventually("SHOW shared_buffers", "24MB")?;
    group::join(&cluster, cluster.node(2)?)?;
    group::wait_complete(&cluster)?;
    let mishaps = one.text(MISHAPS)?;
    run_plan(one, "ha.restart()", "n2 done, n1 done")?;
    one.eventually(MISHAPS, &mishaps)?;
    one.rejects("SELECT ha.reinit('n2')", &["55000"], &["two voters"])?;
    one.exec("INSERT INTO acknowledged VALUES (1)")
}

fn reinit(stage: &Stage) -> Result<()> {
    let run = FaultRun::start(stage, group::plan(3))?;
    let cluster = &run.cluster;
    let three = cluster.node(3)?;
    run.expect_no_failover("ha.reinit()", |one| {
        one.rejects("SELECT ha.reinit('n1')", &["55000"], &["not a standby"])?;
        let file = three
            .data()
            .join(three.text("SELECT pg_relation_filepath('pg_largeobject')")?);
        fs::remove_file(&file)?;
        run_plan(one, "ha.reinit('n3')", "n3 done")?;
        ensure!(file.exists(), "the damaged data was kept");
        three.eventually("SHOW ha.node_name", "n3")
    })?;
    run.end()
}
