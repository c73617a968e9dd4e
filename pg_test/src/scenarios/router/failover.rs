//! Failure story: clients get errors at a switchover, stay on the old primary after a failover, or have a commit sent
//! twice.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};

use super::wire::{self, Wire, execute, parse, query};
use super::{await_router, connect, output, program, trio};
use crate::harness::cluster::Cluster;
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::api::least_privilege_tls::make_certificate;
use crate::workload::tpcb;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "router_many_failovers",
        "after one of several failovers an idle client is disconnected, or writes to a standby",
        many_failovers,
    )
    .full_only(),
    Scenario::new(
        "router_many_switchovers",
        "one of twenty switchovers causes a client error",
        |stage| scenario(stage, 20),
    )
    .needs(&[Need::Openssl])
    .full_only(),
    Scenario::new(
        "router_switchover",
        "a switchover causes a client error, or a failover ends idle clients or repeats a commit",
        |stage| scenario(stage, 1),
    )
    .needs(&[Need::Openssl])
    .full_only(),
];

const HBA: &str = "local all postgres trust\nhost all postgres 127.0.0.1/32 trust\nhostssl all app 127.0.0.1/32 scram-sha-256\n\
                   local replication all trust\nhost replication all 127.0.0.1/32 trust\n";

fn scenario(stage: &Stage, switchovers: usize) -> Result<()> {
    let (certificate, key) = make_certificate(stage)?;
    let cluster = trio(stage, |plan| {
        // A loaded machine must not cut the drain short.
        plan.with("ssl", "on")
            .with("ha.switchover_drain_timeout", "60s")
            .node(1, |spec| {
                spec.hba = Some(HBA.to_owned());
                spec.files = vec![
                    ("server.crt".to_owned(), certificate),
                    ("server.key".to_owned(), key),
                ];
            })
    })?;
    switch_under_load(&cluster, switchovers).context("switchover")?;
    fail_over(&cluster).context("failover")
}

fn switch_under_load(cluster: &Cluster, switchovers: usize) -> Result<()> {
    let first = cluster.node(1)?;
    first.exec("CREATE ROLE app LOGIN SUPERUSER PASSWORD 'secret'; CREATE TABLE stop ()")?;
    output(program(cluster, first, "pgbench").arg("-iq"))?;
    // pgbench ends, with a report of its failures, at the only error that this script can raise.
    let script = "SELECT count(*) AS stop FROM stop \\gset\n\\if :stop\n\\shell false\n\\endif\n";
    std::fs::write(first.directory.join("stop.sql"), script)?;
    let script = first.install.inside(&first.directory.join("stop.sql"));

    let mut loads = Vec::new();
    for (node, mode) in cluster.nodes.iter().zip(["prepared", "extended", "simple"]) {
        node.eventually("SELECT count(*) FROM pgbench_branches", "1")?;
        let mut pgbench = program(cluster, node, "pgbench");
        pgbench
            .env("PGUSER", "app")
            .env("PGPASSWORD", "secret")
            .env("PGSSLMODE", "require")
            .env("PGAPPNAME", mode);
        pgbench
            .args(["-nc2", "-R40", "-T900", "-M", mode, "-b", "tpcb-like@4", "-f"])
            .arg(&script);
        loads.push(pgbench.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?);
    }
    let mut idle = cluster
        .nodes
        .iter()
        .map(|node| connect(cluster, node))
        .collect::<Result<Vec<_>>>()?;
    for client in &mut idle {
        client.check_batch(
            &[&parse(
                "where",
                "SELECT current_setting('port'), current_setting('app.kept')",
            )],
            "1Z",
            "",
        )?;
        client.run("SET app.kept = 'yes'")?;
    }
    let mut primary = first;
    let result = (|| {
        for _ in 0..switchovers {
            await_progress(primary)?;
            let target = cluster.node(primary.number % 3 + 1)?;
            // The drain must not wait for the session that has asked for it, or the waiting clients time out.
            connect(cluster, target)?.ask(&[&query(&format!("SELECT ha.switchover('{}')", target.name))])?;
            primary = group::other_primary(cluster, primary)?;
            for client in &mut idle {
                client.check_batch(&[&execute("where")], "2DCZ", &format!("{}|yes", primary.port))?;
            }
            group::wait_complete(cluster)?;
        }
        await_progress(primary)?;
        primary.exec("INSERT INTO stop DEFAULT VALUES")
    })();
    let mut errors = String::new();
    for mut load in loads {
        if result.is_err() {
            load.kill()?;
        }
        errors += &String::from_utf8_lossy(&load.wait_with_output()?.stderr);
    }
    result.with_context(|| errors.clone())?;
    let is_planned = |line: &&str| {
        line.contains("(shell)")
            || line.contains("Run was aborted")
            || line.contains("could not launch shell")
    };
    ensure!(
        errors.matches("(shell)").count() == 6 && errors.lines().all(|line| is_planned(&line)),
        "clients saw errors: {errors}"
    );
    tpcb::balanced(primary)
}

/// Waits until all routers have backends on the primary, and the load goes on.
fn await_progress(primary: &Node) -> Result<()> {
    const COUNT: &str = "SELECT count(*) FROM pgbench_history";
    let routers = "SELECT count(DISTINCT application_name) FROM pg_stat_activity WHERE usename = 'app' AND application_name <> ''";
    primary.eventually(routers, "3")?;
    let before = primary.number(COUNT)?;
    wait::until("the load goes on", TIMEOUT, || {
        let count = primary.number(COUNT)?;
        Ok(Probe::when(count > before + 20, count.to_string()))
    })
}

fn fail_over(cluster: &Cluster) -> Result<()> {
    const SLEEPING: &str = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
    let primary = group::primary(cluster)?;
    let (entry, other) = (
        cluster.node(primary.number % 3 + 1)?,
        cluster.node((primary.number + 1) % 3 + 1)?,
    );
    let client = |sql: &str| {
        let mut client = connect(cluster, entry)?;
        client.run(sql).map(|_| client)
    };
    let mut idle = client("CREATE TABLE t (a int); SET work_mem = '7MB'")?;

    // A load balancer may send a cancel request to another member's router.
    idle.send(&[&query("SELECT pg_sleep(600)")])?;
    primary.eventually(SLEEPING, "1")?;
    wire::cancel(other.router_port(), &idle.key)?;
    idle.expect("ERROR 57014")?;

    let begin = || client("BEGIN; INSERT INTO t VALUES (1)");
    let (mut open, mut committing, mut busy) = (begin()?, begin()?, begin()?);
    let (mut listener, mut single) = (client("LISTEN n")?, client("")?);
    busy.send(&[&query("SELECT pg_sleep(600)")])?;
    single.send(&[&query("INSERT INTO t SELECT 2 FROM pg_sleep(600)")])?;
    primary.eventually(SLEEPING, "2")?;
    primary.kill_server()?;

    let status = |client: &mut Wire, wanted: &str| client.expect(wanted).map(|answer| answer.status);
    ensure!(
        status(&mut single, "ERROR 40001")? == Some('I') && status(&mut listener, "ERROR 57P01")?.is_none()
    );
    ensure!(status(&mut busy, "ERROR 40001")? == Some('E'));
    idle.check("INSERT INTO t VALUES (3); SHOW work_mem", "7MB")?;
    ensure!(committing.check("COMMIT", "ERROR 40001")?.status == Some('I'));
    open.check("INSERT INTO t VALUES (4)", "ERROR 40001")?;
    for client in [&mut open, &mut busy] {
        client.check("INSERT INTO t VALUES (5)", "ERROR 40001")?;
        client.check("ROLLBACK", "")?;
        client.check("SELECT array_agg(a) FROM t", "{3}")?;
    }
    group::other_primary(cluster, primary)?.eventually(SLEEPING, "0")
}

fn many_failovers(stage: &Stage) -> Result<()> {
    let cluster = trio(stage, |plan| plan)?;
    let mut clients = cluster
        .nodes
        .iter()
        .map(|node| connect(&cluster, node))
        .collect::<Result<Vec<_>>>()?;
    clients[0].run("CREATE TABLE t (a int)")?;
    let rounds = stage.repetitions(4, 20);
    for _ in 0..rounds {
        // A router ends with its postmaster; the clients of the other two stay.
        let primary = group::primary(&cluster)?;
        primary.kill_server()?;
        for (_, client) in clients
            .iter_mut()
            .enumerate()
            .filter(|(index, _)| index + 1 != primary.number)
        {
            client.run("INSERT INTO t VALUES (1)")?;
        }
        primary.start()?;
        group::wait_complete(&cluster)?;
        await_router(primary)?;
        clients[primary.number - 1] = connect(&cluster, primary)?;
    }
    clients[0]
        .check("SELECT count(*) FROM t", &(2 * rounds).to_string())
        .map(drop)
}
