//! The requests for which an answer would be a lie, and the sessions whose last report is lost with the answer.

use anyhow::{Context, Result, ensure};

use super::super::unconfirmed::await_waiting;
use super::super::wire::{self, Wire, query};
use super::super::{await_router, connect, routed};
use super::Shop;
use crate::harness::injection::Points;
use crate::harness::{group, region};
use crate::runner::scenario::Stage;

const INSERT: &str = "INSERT INTO orders (client) VALUES (1)";
const UNKNOWN: &str = "ERROR 08007";
const ENDED: &str = "ERROR 57P01";

/// The databases in which a transaction can commit on another server.
const OUTSIDE: [(&str, &str); 3] = [
    (
        "with_server",
        "CREATE FOREIGN DATA WRAPPER w; CREATE SERVER s FOREIGN DATA WRAPPER w",
    ),
    (
        "with_language",
        "CREATE LANGUAGE untrusted HANDLER plpgsql_call_handler",
    ),
    ("with_dblink", "CREATE EXTENSION dblink"),
];

/// A request that has committed and is not answered: what ran before it, the request, its answer, and the next statement with
/// its answer.
const COMMITTED: [(&[&str], &str, &str, &str, &str); 22] = [
    // An unlogged table is empty after the failover.
    (
        &["BEGIN", INSERT, "INSERT INTO cache VALUES (1)"],
        "COMMIT",
        UNKNOWN,
        "",
        "",
    ),
    (
        &[],
        "WITH c AS (INSERT INTO parts VALUES (1)) INSERT INTO orders (client) VALUES (1)",
        UNKNOWN,
        "",
        "",
    ),
    (
        &["BEGIN", INSERT, "TRUNCATE other_cache"],
        "COMMIT",
        UNKNOWN,
        "",
        "",
    ),
    // These commit in parts, or can act without a tag.
    (&["BEGIN", INSERT], "COMMIT AND CHAIN", UNKNOWN, "", ""),
    (&["BEGIN", INSERT], "COMMIT; SELECT 1", UNKNOWN, "", ""),
    (
        &[],
        "DO $$ BEGIN PERFORM place_order(1); COMMIT; END $$",
        UNKNOWN,
        "",
        "",
    ),
    (
        &[],
        "DO $$ BEGIN PERFORM place_order(1), ha.consistency(); END $$",
        UNKNOWN,
        "",
        "",
    ),
    (&["BEGIN", "CREATE EXTENSION hstore"], "COMMIT", UNKNOWN, "", ""),
    // The session's state has changed, or cannot move.
    (
        &["BEGIN", INSERT, "SET work_mem = '7MB'"],
        "COMMIT",
        "",
        "SHOW work_mem",
        ENDED,
    ),
    (
        &[],
        "SELECT set_config('app.a', 'x', false) FROM place_order(1)",
        "x",
        "SHOW app.a",
        ENDED,
    ),
    (
        &["BEGIN", INSERT, "SELECT pg_advisory_lock(7)"],
        "COMMIT",
        "",
        "SELECT 1",
        ENDED,
    ),
    (
        &["BEGIN", INSERT, "CREATE TEMP TABLE t ()"],
        "COMMIT",
        "",
        "TABLE t",
        ENDED,
    ),
    (&["PREPARE p AS SELECT 1"], INSERT, "", "EXECUTE p", ENDED),
    (
        &["SELECT nextval('orders_id_seq')"],
        INSERT,
        "",
        "SELECT lastval()",
        "ERROR 55000",
    ),
    (
        &["BEGIN", INSERT, "SELECT set_limit(0.5)"],
        "COMMIT",
        "",
        "SELECT 1",
        ENDED,
    ),
    // It has not.
    (
        &["BEGIN", INSERT, "SELECT uuid_generate_v4(), gen_salt('bf')"],
        "COMMIT",
        "",
        "SELECT 1",
        "1",
    ),
    (
        &["SET app.a = 'x'", "BEGIN", "SET LOCAL app.a = 'y'", INSERT],
        "COMMIT",
        "",
        "SHOW app.a",
        "x",
    ),
    (
        &["BEGIN", "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", INSERT],
        "COMMIT",
        "",
        "SELECT 1",
        "1",
    ),
    (
        &["BEGIN", "SELECT set_config('app.a', 'x', true)", INSERT],
        "COMMIT",
        "",
        "SELECT 1",
        "1",
    ),
    (
        &["BEGIN", "SELECT nextval('counter')", INSERT],
        "COMMIT",
        "",
        "SELECT currval('counter')",
        "5",
    ),
    // A notification has no transaction id before its commit.
    (&["BEGIN", "NOTIFY n"], "COMMIT", "", "SELECT 1", "1"),
    (
        &[],
        "SELECT 'sent' FROM pg_notify('n', '')",
        "sent",
        "SELECT 1",
        "1",
    ),
];

/// A request that waits for a lock, under `ha.router_retry`: what ran before it, the request, and its answer.
const RUNNING: [(&[&str], &str, &str); 5] = [
    (&[], "SELECT count(*) FROM locked", "0"),
    (&[], "SELECT loud()", "ERROR 40001"),
    (&[], "SELECT ha.consistency(), count(*) FROM locked", UNKNOWN),
    (&[], "COPY locked TO STDOUT", "ERROR 40001"),
    (
        &["SELECT pg_advisory_lock(8)"],
        "SELECT count(*) FROM locked",
        ENDED,
    ),
];

const TABLES: &str = "CREATE UNLOGGED TABLE cache (a int); CREATE UNLOGGED TABLE other_cache (a int);
    CREATE TABLE parts (a int) PARTITION BY LIST (a); CREATE UNLOGGED TABLE part PARTITION OF parts DEFAULT;
    CREATE TABLE locked (); CREATE SEQUENCE counter START 5;
    CREATE EXTENSION \"uuid-ossp\"; CREATE EXTENSION pgcrypto; CREATE EXTENSION pg_trgm;
    CREATE FUNCTION loud() RETURNS bigint LANGUAGE plpgsql
        AS $$ BEGIN RAISE NOTICE 'begun'; RETURN count(*) FROM locked; END $$;
    CREATE FUNCTION deaf() RETURNS bigint LANGUAGE plpgsql
        AS $$ BEGIN RETURN count(*) FROM locked; EXCEPTION WHEN query_canceled THEN PERFORM pg_sleep(600); END $$";

pub(super) fn scenario(stage: &Stage) -> Result<()> {
    let shop = Shop::start(stage, |plan| plan)?;
    let (cluster, old, entry) = (&shop.cluster, shop.cluster.node(1)?, shop.cluster.node(2)?);
    old.exec(TABLES)?;
    let open = |database: &str| {
        Wire::connect(
            entry.router_port(),
            "postgres",
            database,
            &[("ha.router_retry", "on")],
        )
    };
    let client = |before: &[&str]| {
        let mut client = open(&cluster.database)?;
        before
            .iter()
            .try_for_each(|sql| client.run(sql).map(drop))
            .map(|()| client)
    };
    let (mut pauses, mut expected) = (Vec::new(), Vec::new());

    // With and without a backend that is older than the object.
    for (database, create) in OUTSIDE {
        old.exec(&format!("CREATE DATABASE {database}"))?;
        old.on(database).exec("CREATE TABLE t (a int)")?;
        entry.on(database).eventually("SELECT count(*) FROM t", "0")?;
        for is_older in [true, false] {
            let mut client = open(database)?;
            client.run("BEGIN")?;
            if is_older {
                old.on(database).exec(create)?;
            }
            client.run("INSERT INTO t VALUES (1)")?;
            client.run("SELECT 1")?;
            if is_older {
                pauses.push(shop.bring_to("commit_untagged", || client.send(&[&query("COMMIT")]))?)
            } else {
                pauses.push(shop.bring_to("commit_unanswered", || client.send(&[&query("COMMIT")]))?)
            }
            expected.push((client, database, UNKNOWN, "", ""));
        }
    }
    for (before, request, answer, next, next_answer) in COMMITTED {
        let mut client = client(before)?;
        let pause = shop.bring_to("commit_unanswered", || client.send(&[&query(request)]));
        pauses.push(pause.context(request)?);
        expected.push((client, request, answer, next, next_answer));
    }
    let mut large = client(&[])?;
    let insert = "INSERT INTO orders (client) SELECT 2 FROM generate_series(1, 3000) RETURNING secret";
    pauses.push(shop.bring_to("commit_unanswered", || large.send(&[&query(insert)]))?);

    let mut lock = old.session()?;
    lock.exec("BEGIN; LOCK locked")?;
    for (before, request, answer) in RUNNING {
        let mut client = client(before)?;
        client.send(&[&query(request)])?;
        expected.push((client, request, answer, "", ""));
    }
    let mut cancelled = client(&[])?;
    cancelled.send(&[&query("SELECT deaf()")])?;
    await_waiting(old, "relation", RUNNING.len() + 1)?;
    wire::cancel(entry.router_port(), &cancelled.key)?;
    await_waiting(old, "PgSleep", 1)?;
    expected.push((cancelled, "a cancelled statement", "ERROR 40001", "", ""));

    old.kill_server()?;
    let new = group::other_primary(cluster, old)?;
    for (mut client, request, answer, next, next_answer) in expected {
        client.expect(answer).context(request)?;
        if !next.is_empty() {
            // The connection may have ended already.
            _ = client.send(&[&query(next)]);
            client
                .expect(next_answer)
                .with_context(|| format!("{next}, after {request}"))?;
        }
    }
    let stored = new.text("SELECT string_agg(secret, E'\\n' ORDER BY id) FROM orders WHERE client = 2")?;
    ensure!(large.expect(&stored)?.completion == "INSERT 0 3000");
    Ok(())
}

/// The commit is stored in its own group, but not acknowledged before another has it.
pub(super) fn other_groups(stage: &Stage) -> Result<()> {
    let points = Points::new(stage, "n1")?;
    let regions = region::start_as(stage, &[3, 1], |plan| points.attach(routed(plan), 1))?;
    let cluster = regions[0].cluster();
    regions[0].subscribe(&regions[1])?;
    regions[1].subscribe(&regions[0])?;
    regions.iter().try_for_each(region::Region::wait_copied)?;
    cluster.node(1)?.exec("SELECT ha.set_schema_mode('automatic')")?;
    let (old, entry) = (cluster.node(1)?, cluster.node(2)?);
    await_router(entry)?;
    old.exec("DROP TABLE counted, noted")?;
    old.exec("SELECT ha.set_consistency('synchronous')")?;
    let (mut pauses, mut clients) = (Vec::new(), Vec::new());
    // The default is that of the mode `synchronous`.
    let levels = [("'all'", UNKNOWN), ("DEFAULT", UNKNOWN), ("'local'", "")];
    for (id, (level, answer)) in levels.into_iter().enumerate() {
        let mut client = connect(cluster, entry)?;
        client.run(&format!("SET ha.commit_groups = {level}"))?;
        let pause = points.pause("commit_unanswered")?;
        client.send(&[&query(&format!("INSERT INTO written VALUES ({id}, 'a')"))])?;
        pause.wait_reached()?;
        pauses.push(pause);
        clients.push((client, level, answer));
    }
    old.kill_server()?;
    for (mut client, level, answer) in clients {
        client.expect(answer).context(level)?;
    }
    Ok(())
}
