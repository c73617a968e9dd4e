//! Guards against an advisory lock that two groups hold at once, that is never released, or whose holder reads stale rows.

use anyhow::{Result, ensure};
use postgres::{Client, NoTls};

use super::support::{Pending, app, expect, fails, groups, strict, strict_with_standbys};
use crate::harness::cluster::Plan;
use crate::harness::node::{Node, Stop};
use crate::harness::sql;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{disable, enable};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "advisory_functions",
        "an advisory lock function ends at its own node",
        functions,
    ),
    Scenario::new(
        "advisory_waits",
        "a wait for an advisory lock hangs, or ends before the holder's commits arrive",
        waits,
    )
    .full_only(),
    Scenario::new(
        "advisory_failover",
        "a session outlives its advisory lock, or a lost group keeps one",
        failover,
    )
    .weight(2)
    .full_only(),
];

const LOCKS: &str = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'";
const QUEUED: &str = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted";

const SCHEMA: &str = "
    CREATE TABLE done (id int PRIMARY KEY);
    CREATE FUNCTION inlined(bigint) RETURNS boolean LANGUAGE sql AS 'SELECT pg_try_advisory_xact_lock($1)';
    CREATE FUNCTION atomic(bigint) RETURNS boolean RETURN pg_try_advisory_xact_lock($1);
    CREATE FUNCTION assigned(bigint) RETURNS boolean LANGUAGE plpgsql AS 'BEGIN RETURN pg_try_advisory_xact_lock($1); END';
    CREATE VIEW viewed AS SELECT pg_try_advisory_xact_lock(1);
    CREATE TABLE defaulted (got boolean DEFAULT pg_try_advisory_xact_lock(1))";

fn functions(stage: &Stage) -> Result<()> {
    let cluster = groups(
        stage,
        Plan::nodes(2).with("max_prepared_transactions", "1"),
        SCHEMA,
    )?;
    let (mut one, mut two) = (app(cluster.node(1)?)?, app(cluster.node(2)?)?);
    let indirect = "SELECT inlined(1), atomic(1), assigned(1), (TABLE viewed), (SELECT * FROM pg_try_advisory_xact_lock(1))";
    one.exec("SELECT pg_advisory_lock(1)")?;
    expect(
        &mut two,
        &format!("PREPARE indirect AS {indirect}; EXECUTE indirect"),
        "t | t | t | t | t",
    )?;
    one.exec("SET ha.advisory_locks = cluster; SELECT pg_advisory_lock(1); SELECT pg_advisory_unlock(1)")?;
    expect(
        &mut two,
        "SET ha.advisory_locks = cluster; EXECUTE indirect",
        "f | f | f | f | f",
    )?;
    fails(
        &mut two,
        "CREATE TEMPORARY TABLE checked (i int CHECK (pg_try_advisory_lock(i))); INSERT INTO checked VALUES (1)",
        "0A000",
    )?;
    expect(
        &mut one,
        "SELECT pg_advisory_unlock(1), pg_advisory_unlock(1)",
        "t | f",
    )?;

    // Each way to take a lock, against each way to try it.
    for (key, other_key) in [("-4294967297", "-2, -1"), ("-2, -1", "-4294967297")] {
        for (function, tried) in [
            ("lock", "f | f | t"),
            ("lock_shared", "f | t | t"),
            ("xact_lock", "f | f | t"),
            ("xact_lock_shared", "f | t | t"),
        ] {
            for prefix in ["pg_advisory", "pg_try_advisory"] {
                one.exec(&format!("BEGIN; SELECT {prefix}_{function}({key})"))?;
                let tries = format!(
                    "SELECT pg_try_advisory_xact_lock({key}), pg_try_advisory_xact_lock_shared({key}), pg_try_advisory_xact_lock({other_key})"
                );
                expect(&mut two, &tries, tried)?;
                one.exec("ROLLBACK")?;
                expect(
                    &mut two,
                    &tries,
                    if function.starts_with("xact") {
                        "t | t | t"
                    } else {
                        tried
                    },
                )?;
                one.exec("SELECT pg_advisory_unlock_all()")?;
                std::mem::swap(&mut one, &mut two);
            }
        }
    }
    cluster.expect_all(LOCKS, "0")?;
    for release in ["BEGIN; SELECT pg_advisory_unlock(1)", "DISCARD ALL"] {
        one.exec("COMMIT; SELECT pg_advisory_lock(1)")?;
        one.exec(release)?;
        expect(&mut two, "SELECT pg_try_advisory_xact_lock(1)", "t")?;
    }
    two.exec("BEGIN; SAVEPOINT s; SELECT pg_advisory_xact_lock(1); ROLLBACK TO s")?;
    cluster.expect_all(LOCKS, "0")?;
    fails(
        &mut two,
        "SELECT pg_advisory_xact_lock(1); PREPARE TRANSACTION 'p'",
        "0A000",
    )?;
    two.exec("SELECT pg_advisory_lock(1)")?;
    drop(two);
    cluster.on_all(|node| node.eventually(LOCKS, "0"))?;

    let first = cluster.node(1)?;
    first.exec("REVOKE EXECUTE ON FUNCTION pg_advisory_lock(bigint) FROM PUBLIC")?;
    fails(
        &mut app(first)?,
        "SET ha.advisory_locks = cluster; SELECT pg_advisory_lock(1)",
        "42501",
    )
    .map(drop)
}

fn waits(stage: &Stage) -> Result<()> {
    let cluster = strict(
        stage,
        Plan::nodes(3),
        "CREATE TABLE done (id int PRIMARY KEY); SELECT ha.table_set_consistency('done', 'eventual')",
    )?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let (mut holder, mut other) = (app(two)?, app(three)?);
    expect(
        &mut holder,
        "SELECT current_setting('ha.advisory_locks'), current_setting('ha.replicate_notify')",
        "cluster | on",
    )?;
    holder.exec("SELECT pg_advisory_lock(1)")?;
    expect(
        &mut other,
        "SET LOCAL ha.advisory_locks = local; SELECT pg_try_advisory_xact_lock(1)",
        "t",
    )?;
    fails(
        &mut other,
        "SET LOCAL lock_timeout = '200ms'; SELECT pg_advisory_lock(1)",
        "55P03",
    )?;
    fails(
        &mut other,
        "SET LOCAL statement_timeout = '200ms'; SELECT pg_advisory_lock(1)",
        "57014",
    )?;

    // The previous holder's group is not among those that grant the lock.
    disable(&cluster, two, three)?;
    holder.exec("INSERT INTO done VALUES (1)")?;
    holder.exec("SELECT pg_advisory_unlock(1)")?;
    three.rejects(
        "SET LOCAL ha.token_timeout = '300ms'; SELECT pg_advisory_lock(1)",
        &["55P03"],
        &["changes of group \"n2\""],
    )?;
    cluster.expect_all(LOCKS, "0")?;
    let waiter = Pending::start(other, "SELECT pg_advisory_lock(1); TABLE done");
    three.eventually(LOCKS, "1")?;
    enable(two, three)?;
    let other = waiter.expect("1")?;

    holder.exec("SELECT pg_advisory_lock(2)")?;
    let crossed = [(holder, 1), (other, 2)]
        .map(|(session, key)| Pending::start(session, &format!("SELECT FROM pg_advisory_lock({key})")));
    wait::until("one of them fails", TIMEOUT, || {
        Ok(Probe::when(crossed.iter().any(Pending::has_ended), "both wait"))
    })?;
    let [first, second] = crossed;
    let (victim, survivor) = if first.has_ended() {
        (first, second)
    } else {
        (second, first)
    };
    drop(victim.expect("40P01")?);
    drop(survivor.expect("")?);

    // The holder waits for a row of a session in its own group, which waits for the lock on another.
    let (mut holder, mut other) = (app(two)?, app(two)?);
    holder.exec("SELECT pg_advisory_lock(1)")?;
    other.exec("BEGIN; DELETE FROM done")?;
    let (blocked, crossing) = (
        Pending::start(holder, "DELETE FROM done"),
        Pending::start(other, "SELECT pg_advisory_lock(1)"),
    );
    crossing.expect("40P01")?;
    drop(blocked.expect("(no rows)")?);

    // Two of three groups are enough, and one is not.
    one.stop(Stop::Fast)?;
    app(three)?.exec("SELECT pg_advisory_lock(1)")?;
    two.stop(Stop::Fast)?;
    three.rejects(
        "SET LOCAL ha.token_timeout = '300ms'; SELECT pg_try_advisory_lock(1)",
        &["55P03"],
        &["majority", "n1", "n2"],
    )?;
    three.eventually(LOCKS, "0")
}

fn through_router(node: &Node) -> Result<Client> {
    let dsn = format!(
        "host=127.0.0.1 port={} user=postgres dbname={}",
        node.router_port(),
        node.text("SELECT current_database()")?
    );
    wait::until("the router accepts a client", TIMEOUT, || {
        Ok(Client::connect(&dsn, NoTls).map_or_else(|error| Probe::NotYet(error.to_string()), Probe::Ready))
    })
}

fn failover(stage: &Stage) -> Result<()> {
    let (cluster, regions) = strict_with_standbys(stage, |plan| plan.with("ha.router", "transaction"), "")?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let try_lock = |client: &mut Client| {
        Ok::<bool, anyhow::Error>(
            client
                .query_one("SELECT pg_try_advisory_lock($1)", &[&1i64])?
                .get(0),
        )
    };
    let (mut routed, mut rival) = (through_router(two)?, through_router(two)?);
    ensure!(
        try_lock(&mut routed)? && !try_lock(&mut rival)?,
        "a client of the router gets another's lock"
    );
    three.expect("SELECT pg_try_advisory_xact_lock(1)", "f")?;
    drop(routed);
    three.eventually("SELECT pg_try_advisory_xact_lock(1)", "t")?;

    // One holder loses a part of its lock, and another its own server.
    let (mut idle, mut on_primary) = (app(two)?, app(one)?);
    idle.exec("SELECT pg_advisory_lock(1)")?;
    on_primary.exec("SELECT pg_advisory_lock(2)")?;
    let waiter = Pending::start(
        app(three)?,
        "SELECT FROM pg_advisory_lock(1) a, pg_advisory_lock(2) b",
    );
    one.eventually(QUEUED, "1")?;
    let position = two.log_position();
    one.kill_server()?;
    let _holder = waiter.expect("")?;
    let ended = idle
        .exec("SELECT")
        .err()
        .map(|error| sql::server_error(&error).map(|error| error.sqlstate));
    ensure!(
        ended.is_some_and(|state| state.is_none_or(|state| state == "57P01")),
        "the session has outlived its lock"
    );
    ensure!(
        two.log_since(position)?.contains("an advisory lock was lost"),
        "the log does not say why the session ended"
    );
    regions[0].primary_except(Some(one))?.expect(
        "SELECT pg_try_advisory_lock(1), pg_try_advisory_xact_lock(3)",
        "f | t",
    )
}
