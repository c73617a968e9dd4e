//! Guards against an advisory lock that two groups hold at once, that is never released, or whose holder reads stale rows.

use std::time::Duration;

use anyhow::{Result, ensure};
use postgres::{Client, NoTls};

use super::support::{Pending, WAITING, app, expect, fails, groups, strict, strict_with_standbys};
use crate::harness::cluster::Plan;
use crate::harness::group;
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
        "advisory_queue",
        "shared locks overtake a waiter, or a wait without a cycle ends with 40P01",
        queue,
    )
    .full_only(),
    Scenario::new(
        "advisory_index_build",
        "after a wait for other groups, a statement uses an index that lacks its rows",
        index_build,
    )
    .full_only(),
    Scenario::new(
        "advisory_changes_of_primary",
        "another group's change of primary ends a holder, or allows a second",
        changes_of_primary,
    )
    .weight(2)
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
    fails(
        &mut two,
        "CREATE FUNCTION in_worker() RETURNS bool PARALLEL SAFE RETURN pg_try_advisory_xact_lock(9);
         SELECT set_config(name, 'on', true) FROM pg_settings WHERE name IN ('force_parallel_mode', 'debug_parallel_query');
         SELECT in_worker()",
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
    let local = "SET LOCAL ha.advisory_locks = local; SELECT pg_try_advisory_xact_lock(3)";
    expect(&mut other, &format!("BEGIN; {local}"), "t")?;
    one.expect(local, "t")?;
    other.exec("COMMIT")?;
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

fn queue(stage: &Stage) -> Result<()> {
    let cluster = strict(stage, Plan::nodes(2), "CREATE TABLE done (id int PRIMARY KEY)")?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    // The queue is on the first group, so one waiter is in it itself, and the other through its proxy.
    for (node, other) in [(one, two), (two, one)] {
        let mut holder = app(node)?;
        holder.exec("SELECT pg_advisory_lock_shared(1)")?;
        let exclusive = Pending::start(app(node)?, "SELECT FROM pg_advisory_lock(1)");
        one.eventually(QUEUED, "1")?;
        let shared = [node, other].map(|node| {
            anyhow::Ok(Pending::start(
                app(node)?,
                "SELECT FROM pg_advisory_lock_shared(1)",
            ))
        });
        let shared = shared.into_iter().collect::<Result<Vec<_>>>()?;
        wait::holds("the shared requests wait", Duration::from_secs(2), || {
            ensure!(!shared.iter().any(Pending::has_ended), "one has overtaken");
            other.expect("SELECT pg_try_advisory_xact_lock_shared(1)", "f")
        })?;
        holder.exec("SELECT pg_advisory_unlock_shared(1)")?;
        drop(exclusive.expect("")?);
        shared
            .into_iter()
            .try_for_each(|waiter| waiter.expect("").map(drop))?;
        cluster.on_all(|node| node.eventually(LOCKS, "0"))?;

        // A waiter that has given up is in nobody's way.
        holder.exec("SELECT pg_advisory_lock_shared(1)")?;
        let mut impatient = app(node)?;
        fails(
            &mut impatient,
            "SET lock_timeout = '700ms'; SELECT pg_advisory_lock(1)",
            "55P03",
        )?;
        other.expect("SELECT pg_try_advisory_xact_lock_shared(1)", "t")?;
        holder.exec("SELECT pg_advisory_unlock_all()")?;
    }

    // A writer waits for the lock while another group wants its token. That is a cycle only if the lock's holder does.
    let (mut holder, mut writer) = (app(two)?, app(one)?);
    holder.exec("SELECT pg_advisory_lock(1)")?;
    writer.exec("BEGIN; INSERT INTO done VALUES (1)")?;
    let writer = Pending::start(writer, "SELECT pg_advisory_xact_lock(1); COMMIT");
    let rival = Pending::start(app(two)?, "SET ha.token_timeout = 0; INSERT INTO done VALUES (2)");
    two.eventually(WAITING, "1")?;
    wait::holds("the writer waits", Duration::from_secs(4), || {
        ensure!(!writer.has_ended(), "it has given up");
        Ok(())
    })?;
    holder.exec("INSERT INTO done VALUES (3)")?;
    writer.expect("40P01")?;
    rival.expect("(no rows)").map(drop)
}

fn index_build(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE t (id int PRIMARY KEY, n int); INSERT INTO t SELECT g, g FROM generate_series(1, 100) g;
                  CREATE TABLE gate ();
                  CREATE FUNCTION counted() RETURNS bigint STABLE LANGUAGE plpgsql SET enable_seqscan = off
                      AS 'DECLARE c bigint; BEGIN EXECUTE $$SELECT count(*) FROM t WHERE n > 0$$ INTO c; RETURN c; END';
                  CREATE FUNCTION pass() RETURNS void LANGUAGE plpgsql AS 'BEGIN LOCK gate IN ACCESS SHARE MODE; END'";
    let cluster = strict(stage, Plan::nodes(2), schema)?;
    let one = cluster.node(1)?;
    let waits = [
        "pg_advisory_xact_lock(1)",
        "ha.wait_for_position(ha.commit_position())",
    ];
    // The wait is in the counting statement, or in an earlier one of its transaction.
    for (before, within) in waits.into_iter().flat_map(|wait| [(wait, "1"), ("1", wait)]) {
        let (mut gate, mut reader, mut builder) = (app(one)?, app(one)?, one.session()?);
        gate.exec("BEGIN; LOCK gate")?;
        reader.exec("BEGIN")?;
        reader.exec(&format!("SELECT {before}"))?;
        let reader = Pending::start(
            reader,
            &format!(
                "WITH c AS MATERIALIZED (SELECT {within}, counted() a, pass(), counted() b) SELECT a, b FROM c"
            ),
        );
        one.eventually(
            "SELECT count(*) FROM pg_locks WHERE relation = 'gate'::regclass AND NOT granted",
            "1",
        )?;
        one.exec("DELETE FROM t WHERE id > 50")?;
        builder.exec("SET ha.replicate_ddl = off")?;
        let builder = Pending::start(builder, "CREATE INDEX CONCURRENTLY by_n ON t (n)");
        one.eventually(
            "SELECT phase FROM pg_stat_progress_create_index",
            "waiting for old snapshots",
        )?;
        gate.exec("COMMIT")?;
        reader.expect("100 | 100")?.exec("COMMIT")?;
        builder.expect("(no rows)")?.exec("DROP INDEX by_n")?;
        one.exec("INSERT INTO t SELECT g, g FROM generate_series(51, 100) g")?;
    }
    Ok(())
}

fn changes_of_primary(stage: &Stage) -> Result<()> {
    let (cluster, regions) = strict_with_standbys(stage, |plan| plan, "")?;
    let (one, two, three, four) = (
        cluster.node(1)?,
        cluster.node(2)?,
        cluster.node(3)?,
        cluster.node(4)?,
    );
    let is_taken = |keys: &str| {
        let tries = format!("SELECT bool_or(pg_try_advisory_xact_lock(key)) FROM unnest(ARRAY[{keys}]) key");
        three.eventually(&tries, "f")
    };
    let (mut early, mut pooled) = (app(two)?, app(two)?);
    early.exec("SELECT pg_advisory_lock(1)")?;
    let waiter = Pending::start(
        app(three)?,
        "SET ha.token_timeout = '60s'; SELECT FROM pg_advisory_lock(1)",
    );
    one.eventually(QUEUED, "1")?;
    group::switch_over(one, four)?;
    pooled.exec("SET ha.token_timeout = '60s'; SELECT pg_advisory_lock(2)")?;
    is_taken("1, 2")?;
    early.exec("SELECT")?;
    ensure_rows!(!waiter.has_ended(), "the waiter has failed, or has the lock too");
    drop(early);
    drop(waiter.expect("")?);

    // The new primary hangs, and the first one takes over again.
    regions[0].wait_complete()?;
    four.freeze()?;
    let successor = regions[0].primary_except(Some(four))?;
    let outcome =
        is_taken("2").and_then(|()| successor.eventually("SELECT pg_try_advisory_xact_lock(2)", "f"));
    let outcome = outcome.and_then(|()| pooled.exec("SELECT"));
    // With its part on the hung server, the holder has lost its majority too.
    let outcome = outcome.and_then(|()| three.kill_server()).and_then(|()| {
        wait::until("the holder is terminated", TIMEOUT, || {
            Ok(Probe::when(pooled.exec("SELECT").is_err(), "it runs"))
        })
    });
    four.thaw().and(outcome)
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
        "SET ha.token_timeout = '60s'; SELECT FROM pg_advisory_lock(2)",
    );
    one.eventually(QUEUED, "1")?;
    one.kill_server()?;
    let _holder = waiter.expect("")?;
    idle.exec("SELECT")?;
    regions[0].primary_except(Some(one))?.eventually(
        "SELECT pg_try_advisory_lock(1), pg_try_advisory_lock(2), pg_try_advisory_xact_lock(3)",
        "f | f | t",
    )?;

    let position = two.log_position();
    three.kill_server()?;
    let error = wait::until("the session ends", TIMEOUT, || {
        Ok(idle.exec("SELECT").map_or_else(Probe::Ready, |()| {
            Probe::NotYet("it has outlived its lock".to_owned())
        }))
    })?;
    ensure!(
        sql::server_error(&error).is_none_or(|error| error.sqlstate == "57P01"),
        "it has ended with {error}"
    );
    ensure!(
        two.log_since(position)?.contains("an advisory lock was lost"),
        "the log does not say why the session ended"
    );
    Ok(())
}
