//! The requests that must not be sent again, although they have not committed.

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use super::super::unconfirmed::await_waiting;
use super::super::wire::{Wire, query};
use super::Shop;
use crate::harness::{group, process};
use crate::runner::scenario::Stage;

const LOST: &str = "ERROR 40001";

const TABLES: &str = "CREATE UNLOGGED TABLE staged AS SELECT generate_series(1, 1000) AS a;
    CREATE VIEW staged_view AS TABLE staged;
    CREATE TABLE parts (a int) PARTITION BY LIST (a); CREATE UNLOGGED TABLE part PARTITION OF parts DEFAULT;
    CREATE FUNCTION count_quietly() RETURNS int LANGUAGE plpgsql
        AS $$ BEGIN RETURN count(*) FROM staged; EXCEPTION WHEN OTHERS THEN RETURN 0; END $$;
    CREATE TABLE locked AS SELECT 1 AS b;
    GRANT ALL ON staged, staged_view, parts, locked TO shop";

/// Each waits for the table `locked` on the first primary: whether a `BEGIN` precedes it, and its answer.
const REQUESTS: [(bool, &str, &str); 7] = [
    (
        false,
        "INSERT INTO orders (client) SELECT a FROM locked, staged",
        LOST,
    ),
    (
        true,
        "INSERT INTO orders (client) SELECT a FROM locked, staged_view",
        LOST,
    ),
    (false, "SELECT count(*) FROM locked, parts", LOST),
    (
        false,
        "SELECT 1; DELETE FROM staged USING locked",
        "1\nERROR 40001",
    ),
    (
        false,
        "INSERT INTO orders (client) SELECT count_quietly() FROM locked",
        LOST,
    ),
    (false, "SELECT b FROM locked", "1"),
    (true, "SELECT b FROM locked", "1"),
];

/// A failover empties unlogged tables.
pub(super) fn unlogged_tables(stage: &Stage) -> Result<()> {
    let shop = Shop::start(stage, |plan| plan)?;
    let old = shop.cluster.node(1)?;
    old.exec(TABLES)?;
    let mut lock = old.session()?;
    lock.exec("BEGIN; LOCK locked")?;
    let mut clients = Vec::new();
    for (is_in_block, sql, _) in REQUESTS {
        clients.push(start(&shop, is_in_block, sql)?);
    }
    await_waiting(old, "relation", REQUESTS.len())?;
    old.kill_server()?;
    let new = group::other_primary(&shop.cluster, old)?;
    for (mut client, (_, sql, answer)) in clients.into_iter().zip(REQUESTS) {
        client.expect(answer).context(sql)?;
        // The client's own next attempt is like any statement.
        client.run("ROLLBACK")?;
        client.check("SELECT count(*) FROM staged", "0")?;
    }
    new.expect("SELECT count(*) FROM orders", "0")
}

const SLEEP: &str = "INSERT INTO orders (client) SELECT 1 FROM pg_sleep(600)";
const SLEEPING: &str = "FROM pg_stat_activity WHERE wait_event = 'PgSleep'";

/// The kernel kills a backend. Its server recovers in place, or is replaced.
pub(super) fn crash(stage: &Stage) -> Result<()> {
    let shop = Shop::start(stage, |plan| plan)?;
    let primary = shop.cluster.node(1)?;
    primary.exec("SELECT ha.pause()")?;
    for is_in_block in [false, true] {
        kill_statement(&shop, is_in_block)?;
        group::wait_complete(&shop.cluster)?;
    }

    primary.exec("SELECT ha.resume()")?;
    primary.exec("ALTER SYSTEM SET restart_after_crash = off")?;
    primary.exec("SELECT pg_reload_conf()")?;
    primary.eventually("SHOW restart_after_crash", "off")?;
    // One of these two backends stays free, and reports the crash.
    let mut others = [shop.connect(2, true)?, shop.connect(2, true)?];
    for sql in ["BEGIN; SELECT", "ROLLBACK"] {
        others.iter_mut().try_for_each(|other| other.run(sql).map(drop))?;
    }
    kill_statement(&shop, false)?;
    group::other_primary(&shop.cluster, primary).map(drop)
}

fn kill_statement(shop: &Shop, is_in_block: bool) -> Result<()> {
    let primary = shop.cluster.node(1)?;
    let mut client = start(shop, is_in_block, SLEEP)?;
    await_waiting(primary, "PgSleep", 1)?;
    let backend = primary.text(&format!("SELECT pid {SLEEPING}"))?;
    process::signal(backend.parse()?, Signal::SIGKILL);
    let status = client.expect(LOST)?.status;
    ensure!(
        status == Some(if is_in_block { 'E' } else { 'I' }),
        "its status is {status:?}"
    );
    client
        .check(&format!("ROLLBACK; SELECT count(*) {SLEEPING}"), "0")
        .map(drop)
}

fn start(shop: &Shop, is_in_block: bool, sql: &str) -> Result<Wire> {
    let mut client = shop.connect(2, true)?;
    if is_in_block {
        client.run("BEGIN")?;
    }
    client.send(&[&query(sql)])?;
    Ok(client)
}
