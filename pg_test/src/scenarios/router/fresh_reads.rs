//! Failure story: the router decides once where a read may run. A later statement of its transaction misses a commit, or a
//! long answer turns out to need the primary.

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use super::reads::await_servers;
use super::wire::{Wire, execute, parse, query};
use super::{connect, output, reconfigure, trio};
use crate::harness::cluster::Cluster;
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "router_reads_later",
        "a later statement on the read port misses its role's commit, or a split read is refused after its first rows",
        later,
    )
    .full_only(),
    Scenario::new(
        "router_reads_pinned",
        "a pinned client of the read port misses its role's commits, or reads far behind the primary",
        pinned,
    )
    .full_only(),
    Scenario::new(
        "router_reads_psycopg",
        "psycopg, which keeps a transaction open, misses its role's commits on the read port",
        psycopg,
    )
    .needs(&[Need::Drivers])
    .full_only(),
];

const READ: &str = "SELECT a FROM t";
const WRITE: &str = "UPDATE t SET a = a + 1 RETURNING a";

const PSYCOPG: &str = r#"
import sys, psycopg
writer, reader = (psycopg.connect(target) for target in sys.argv[1:])
missed, began = 0, reader.execute("SELECT now()").fetchone()
for n in range(600):
    writer.execute("UPDATE t SET a = %s", [n + 1])
    writer.commit()
    missed += reader.execute("SELECT a, pg_is_in_recovery() FROM t").fetchone() != (n + 1, True)
assert reader.execute("SELECT now()").fetchone() == began
print(missed, "missed")
"#;

/// Returns a client of the read port, once the only standby that takes reads is n2.
fn prepare(cluster: &Cluster) -> Result<Wire> {
    let (primary, standby) = (cluster.node(1)?, cluster.node(2)?);
    primary.exec("CREATE TABLE t AS SELECT 0 AS a")?;
    primary.exec("SELECT ha.node_set('n3', 'noloadbalance', 'on')")?;
    standby.eventually(READ, "0")?;
    let mut reader = Wire::connect(primary.router_read_port(), "postgres", &cluster.database, &[])?;
    await_servers(&mut reader, &[standby]).map(|()| reader)
}

fn psycopg(stage: &Stage) -> Result<()> {
    let cluster = trio(stage, |plan| plan)?;
    prepare(&cluster)?;
    let node = cluster.node(1)?;
    let targets = [node.router_port(), node.router_read_port()].map(|port| {
        format!(
            "host=127.0.0.1 port={port} dbname={} user=postgres",
            cluster.database
        )
    });
    let seen = output(
        Command::new("/usr/bin/python3")
            .args(["-c", PSYCOPG])
            .args(targets),
    )?;
    ensure!(seen == "0 missed\n", "psycopg: {seen}");
    Ok(())
}

fn later(stage: &Stage) -> Result<()> {
    let cluster = trio(stage, |plan| plan)?;
    let mut reader = prepare(&cluster)?;
    in_transactions(&cluster, &mut reader).context("open transactions")?;
    late_refusals(&cluster).context("late refusals")?;
    lag_in_session_mode(&cluster).context("session mode")
}

fn pinned(stage: &Stage) -> Result<()> {
    let cluster = trio(stage, |plan| plan.with("ha.router_max_lag", "1MB"))?;
    drop(prepare(&cluster)?);
    let primary = cluster.node(1)?;
    let standby = cluster.node(2)?;
    let mut writer = connect(&cluster, primary)?;
    let pin = || {
        standby.exec("SELECT pg_wal_replay_resume()")?;
        let reader = wait::until("a client is pinned to the standby", TIMEOUT, || {
            let mut reader = Wire::connect(primary.router_read_port(), "postgres", &cluster.database, &[])?;
            reader.check(
                "SELECT pg_is_in_recovery() AND pg_try_advisory_lock_shared(1)",
                "t",
            )?;
            Ok(Probe::Ready(reader))
        })?;
        standby.exec("SELECT pg_wal_replay_pause()")?;
        standby.eventually("SELECT pg_get_wal_replay_pause_state()", "paused")?;
        anyhow::Ok(reader)
    };

    let mut reader = pin()?;
    let value = writer.run(WRITE)?;
    reader.send(&[&query(READ)])?;
    wait::holds("the standby is paused", Duration::from_secs(1), || {
        standby.expect(READ, "0")
    })?;
    standby.exec("SELECT pg_wal_replay_resume()")?;
    reader.expect(&value)?;

    let mut reader = pin()?;
    writer.run(WRITE)?;
    let answer = reader.check(READ, "ERROR 40001")?;
    ensure!(reader.has_ended(&answer)?, "the client has got {answer:?}");

    // The router knows of these commits only by the standby's lag.
    let mut reader = pin()?;
    primary.exec("CREATE TABLE bulk AS SELECT generate_series(1, 100000)")?;
    wait::until("the client is sent away", TIMEOUT, || {
        reader.check(READ, "ERROR 40001").map(Probe::Ready)
    })
    .map(drop)
}

/// Opens a transaction on the standby, and then commits a write that this does not replay. Returns the new value.
fn fall_behind(standby: &Node, reader: &mut Wire, writer: &mut Wire, begin: &str) -> Result<String> {
    standby.exec("SELECT pg_wal_replay_resume()")?;
    wait::until("a transaction is on the standby", TIMEOUT, || {
        reader.run("ROLLBACK")?;
        reader
            .check(&format!("{begin}; SELECT pg_is_in_recovery()"), "t")
            .map(Probe::Ready)
    })?;
    standby.exec("SELECT pg_wal_replay_pause()")?;
    standby.eventually("SELECT pg_get_wal_replay_pause_state()", "paused")?;
    writer.run(WRITE)
}

fn in_transactions(cluster: &Cluster, reader: &mut Wire) -> Result<()> {
    const WAITING: &str =
        "SELECT count(*) FROM pg_stat_activity WHERE state = 'active' AND query = '/*pg_ha directive*/'";
    let (standby, writer) = (cluster.node(2)?, &mut connect(cluster, cluster.node(1)?)?);
    reader.check_batch(&[&parse("read", READ)], "1Z", "")?;
    let sync = super::wire::SYNC.to_vec();
    for request in [
        query(READ),
        query(&format!("{READ} -- {}", "long".repeat(50_000))),
        [parse("", READ), execute(""), sync.clone()].concat(),
        [execute("read"), sync].concat(),
    ] {
        let value = fall_behind(standby, reader, writer, "BEGIN")?;
        reader.send(&[&request])?;
        standby.eventually(WAITING, "1")?;
        standby.exec("SELECT pg_wal_replay_resume()")?;
        reader.expect(&value)?;

        fall_behind(standby, reader, writer, "BEGIN")?;
        reader.run("SET LOCAL statement_timeout = '200ms'")?;
        reader.send(&[&request])?;
        ensure!(reader.expect("ERROR 57014")?.status == Some('E'));
        reader.check(READ, "ERROR 25P02")?;
    }
    let value = fall_behind(standby, reader, writer, "BEGIN")?;
    reader.check(READ, "ERROR 40001")?;
    reader.run("ROLLBACK")?;
    reader.check(READ, &value)?;

    // These could see nothing more, so they do not wait.
    let before = |value: String| value.parse::<u32>().map(|value| (value - 1).to_string());
    let value = before(fall_behind(
        standby,
        reader,
        writer,
        "BEGIN ISOLATION LEVEL REPEATABLE READ",
    )?)?;
    reader.check(READ, &value)?;
    let value = before(fall_behind(
        standby,
        reader,
        writer,
        &format!("BEGIN; DECLARE c CURSOR FOR {READ}"),
    )?)?;
    reader.check("FETCH c", &value)?;
    ensure!(reader.check("COMMIT", "")?.completion == "COMMIT");
    standby.exec("SELECT pg_wal_replay_resume()")
}

/// The last row reads an unlogged table, or calls a function that catches its refusal.
fn late_refusals(cluster: &Cluster) -> Result<()> {
    let (primary, standby) = (cluster.node(1)?, cluster.node(2)?);
    let split = [("ha.router_split_reads", "on")];
    let mut client = Wire::connect(primary.router_port(), "postgres", &cluster.database, &split)?;
    client.run(
        "CREATE UNLOGGED TABLE unlogged AS SELECT 7 AS a;
         CREATE FUNCTION raises(is_last bool) RETURNS int STABLE LANGUAGE plpgsql
             AS $$ BEGIN IF is_last THEN RETURN (SELECT a FROM unlogged); END IF; RETURN 0; END $$;
         CREATE FUNCTION catches(is_last bool) RETURNS int STABLE LANGUAGE plpgsql
             AS $$ BEGIN IF is_last THEN RETURN 7 + floor(random()); END IF; RETURN 0; EXCEPTION WHEN OTHERS THEN RETURN -1; END $$",
    )?;
    for function in ["raises", "catches"] {
        for (name, rows, is_hidden) in [("short", 1000, true), ("long", 6000, false)] {
            await_servers(&mut client, &[standby])?;
            let read = query(&format!(
                "SELECT repeat('x', 1000) AS {name}, {function}(n = {rows}) FROM generate_series(1, {rows}) n"
            ));
            if !is_hidden {
                let last = client.ask(&[&read])?.lines.pop().unwrap_or_default();
                ensure!(
                    last == "ERROR 40001",
                    "{function}: the first attempt ends with {last:.20}"
                );
            }
            let answer = client.ask(&[&read])?;
            ensure!(
                answer.lines.len() == rows && answer.lines.last().is_some_and(|last| last.ends_with("|7")),
                "{function} in {rows} rows: {}",
                answer.message
            );
        }
    }
    // A write behind a long read does not go to that standby.
    client.send(&[
        &query("SELECT repeat('x', 1000) FROM generate_series(1, 20000)"),
        &query("DELETE FROM unlogged RETURNING a"),
    ])?;
    ensure!(client.answer()?.lines.len() == 20_000);
    client.expect("7").map(drop)
}

fn lag_in_session_mode(cluster: &Cluster) -> Result<()> {
    let (primary, standby) = (cluster.node(1)?, cluster.node(2)?);
    reconfigure(
        primary,
        &[("ha.router", "session"), ("ha.router_max_lag", "256kB")],
    )?;
    let mut reader = wait::until("a client keeps a backend of the standby", TIMEOUT, || {
        let mut reader = Wire::connect(primary.router_read_port(), "postgres", &cluster.database, &[])?;
        reader.check("SELECT pg_is_in_recovery()", "t")?;
        primary.expect("SELECT count(backend_pid) FROM ha.status_router_clients", "1")?;
        Ok(Probe::Ready(reader))
    })?;
    standby.exec("SELECT pg_wal_replay_pause()")?;
    primary.exec("CREATE TABLE filler AS SELECT generate_series(1, 20000)")?;
    await_servers(&mut reader, &[primary])
}
