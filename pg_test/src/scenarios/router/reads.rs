//! Failure story: a read on a standby misses the client's own write, or a statement that looks like a read is sent to a
//! standby, where its effect fails or is lost.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};

use super::wire::{Wire, execute, parse, query};
use super::{connect, reconfigure, trio};
use crate::harness::cluster::Cluster;
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "router_reads",
    "the read port or read/write splitting returns stale rows, or runs a write on a standby",
    scenario,
)
.full_only()];

const PORT: &str = "SELECT current_setting('port')";

fn scenario(stage: &Stage) -> Result<()> {
    let cluster = trio(stage, |plan| plan)?;
    let (primary, database) = (cluster.node(1)?, &cluster.database);
    primary.exec(
        "CREATE TABLE t (a int); INSERT INTO t VALUES (0); CREATE UNLOGGED TABLE unlogged AS SELECT 1; CREATE SEQUENCE s;
         CREATE TABLE effects (a int); CREATE VIEW numbering AS SELECT nextval('s');
         CREATE FUNCTION quiet() RETURNS int LANGUAGE plpgsql
             AS $$ BEGIN INSERT INTO effects VALUES (1); RETURN 1; EXCEPTION WHEN OTHERS THEN RETURN 0; END $$;
         CREATE FUNCTION disguised() RETURNS int STABLE LANGUAGE plpgsql
             AS $$ BEGIN RETURN quiet(); EXCEPTION WHEN OTHERS THEN RETURN 0; END $$;
         CREATE ROLE app LOGIN SUPERUSER; ALTER ROLE app SET ha.router_split_reads = on",
    )?;
    let (two, three) = (cluster.node(2)?, cluster.node(3)?);
    for standby in [two, three] {
        standby.eventually("SELECT count(*) FROM pg_roles WHERE rolname = 'app'", "1")?;
    }
    let mut reader = Wire::connect(primary.router_read_port(), "postgres", database, &[])?;
    let mut splitter = Wire::connect(primary.router_port(), "app", database, &[])?;
    await_servers(&mut reader, &[two, three])?;
    await_servers(&mut splitter, &[two, three])?;
    await_servers(&mut connect(&cluster, two)?, &[primary])?;
    // The standby's backend must first take on this client's settings.
    let mut named = Wire::connect(
        primary.router_port(),
        "app",
        database,
        &[("application_name", "psql")],
    )?;
    await_servers(&mut named, &[two, three])?;
    // A standby refuses this level, but only to the client that has asked for it.
    let mut strict = Wire::connect(primary.router_read_port(), "postgres", database, &[])?;
    for _ in 0..4 {
        strict.ask(&[&query("SET default_transaction_isolation = serializable")])?;
        reader.check("SELECT 1", "1")?;
    }
    reader.check("INSERT INTO t VALUES (1)", "ERROR 25006")?;
    primary.exec("SELECT ha.node_set('n2', 'weight', '0')")?;
    await_servers(&mut reader, &[three])?;
    primary.exec("SELECT ha.node_set('n2', 'weight', '100')")?;
    await_servers(&mut reader, &[two, three])?;
    splitting(&cluster, &mut splitter).context("splitting")?;

    let mut writer = connect(&cluster, primary)?;
    let mut pairs = |count: usize| {
        for _ in 0..count {
            let value = writer.run("UPDATE t SET a = a + 1 RETURNING a")?;
            reader.check("SELECT a FROM t", &value)?;
            let value = splitter.run("UPDATE t SET a = a + 1 RETURNING a")?;
            splitter.check("SELECT a FROM t", &value)?;
        }
        anyhow::Ok(())
    };
    pairs(50)?;
    two.exec("SELECT pg_wal_replay_pause()")?;
    three.exec("SELECT pg_wal_replay_pause()")?;
    pairs(stage.repetitions(100, 5000)).context("with replay paused")?;
    reader.run("SET ha.router_read_your_writes = off")?;
    await_servers(&mut reader, &[two, three])?;

    three.exec("SELECT pg_wal_replay_resume()")?;
    reconfigure(primary, &[("ha.router_max_lag", "256kB")])?;
    writer.run("CREATE TABLE filler AS SELECT generate_series(1, 20000)")?;
    await_servers(&mut reader, &[three])?;
    primary.exec("SELECT ha.node_set('n3', 'noloadbalance', 'on')")?;
    await_servers(&mut reader, &[primary])?;
    two.exec("SELECT pg_wal_replay_resume()")?;
    await_servers(&mut splitter, &[two])?;
    two.kill_server()?;
    await_servers(&mut splitter, &[primary])
}

/// Waits until a run of reads goes to exactly these servers. No read may fail meanwhile.
pub(super) fn await_servers(client: &mut Wire, servers: &[&Node]) -> Result<()> {
    let wanted: BTreeSet<String> = servers.iter().map(|node| node.port.to_string()).collect();
    wait::until(&format!("reads go to {wanted:?}"), TIMEOUT, || {
        Ok(
            match (0..10).map(|_| client.run(PORT)).collect::<Result<BTreeSet<_>>>() {
                Ok(seen) if seen != wanted => Probe::NotYet(format!("{seen:?}")),
                result => Probe::Ready(result.map(drop)),
            },
        )
    })?
}

fn splitting(cluster: &Cluster, client: &mut Wire) -> Result<()> {
    let primary = cluster.node(1)?;
    let since = [cluster.node(2)?.log_position(), cluster.node(3)?.log_position()];
    for (sql, wanted) in [
        (
            "WITH w AS (INSERT INTO effects VALUES (1) RETURNING a) SELECT * FROM w",
            "1",
        ),
        ("SELECT a FROM t FOR UPDATE", "0"),
        ("SELECT nextval > 0 FROM numbering", "t"),
        ("SELECT last_value FROM s", "2"),
        ("SELECT * FROM unlogged", "1"),
        ("SELECT txid_current() > 0", "t"),
        ("SELECT quiet()", "1"),
        ("SELECT disguised()", "1"),
    ] {
        client
            .check_batch(&[&parse("", sql), &execute("")], "12DCZ", wanted)
            .context(sql)?;
        client.check(&format!("/* another text */ {sql}"), wanted)?;
    }
    client.check("SELECT count(*) FROM effects", "6")?;
    client.check("SELECT 1 / 0", "ERROR 22012")?;
    client.check("SELECT count(*) FROM (SELECT pg_advisory_lock(1)) l", "1")?;
    ensure!(primary.number("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'")? == 1);
    client.check(PORT, &primary.port.to_string())?;
    client.run("SELECT pg_advisory_unlock(1)")?;
    client.run("BEGIN")?;
    client.check(PORT, &primary.port.to_string())?;
    client.run("COMMIT")?;
    ensure!(
        client
            .run("SELECT repeat('x', 1000) FROM generate_series(1, 1000)")?
            .len()
            == 1_000_999
    );
    for (number, since) in [2, 3].into_iter().zip(since) {
        let log = cluster.node(number)?.log_since(since)?;
        ensure!(
            !log.contains("must run on the primary"),
            "a standby logs refusals: {log}"
        );
    }
    Ok(())
}
