//! Guards against writes that pass a freeze, freezes that end with a primary or never, and DDL that stays blocked.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicI64};
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};

use super::support::{all_equal, run, three};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, sql};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::replication::mesh;
use crate::scenarios::support::{disable, enable};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "ddl_freeze_holds",
        "a write passes a slow replay or a restart, and is lost",
        holds,
    )
    .full_only(),
    Scenario::new(
        "ddl_freeze_new_primary",
        "a freeze ends with a switchover or failover",
        new_primary,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "ddl_freeze_origin_hangs",
        "a table stays locked for a primary that was replaced",
        origin_hangs,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "ddl_freeze_origin_crashes",
        "a stored freeze stays although its DDL was never committed",
        origin_crashes,
    )
    .full_only(),
    Scenario::new(
        "ddl_freeze_busy_partitions",
        "writers of a third group keep tables from being frozen",
        busy_partitions,
    )
    .full_only(),
    Scenario::new(
        "ddl_lost_in_failover",
        "DDL that an async failover has lost blocks all later DDL",
        lost_in_failover,
    )
    .weight(2)
    .full_only(),
];

/// `slow` returns when the table `gate` of its own group is empty.
const SCHEMA: &str = "
    CREATE TABLE t (id int PRIMARY KEY, v int, old int); INSERT INTO t VALUES (0, 0, 0);
    CREATE TABLE migrations (version int PRIMARY KEY);
    CREATE FUNCTION pass() RETURNS void LANGUAGE plpgsql AS
        'BEGIN WHILE EXISTS (TABLE public.gate) LOOP PERFORM pg_sleep(0.02); END LOOP; END';
    CREATE FUNCTION slow(v bigint) RETURNS bigint IMMUTABLE LANGUAGE plpgsql AS
        'BEGIN PERFORM public.pass(); RETURN v; END'";

const GATE: &str = "SET ha.replicate_ddl = off; CREATE TABLE gate (closed bool PRIMARY KEY)";
const CLOSE_GATE: &str = "INSERT INTO gate VALUES (true)";
const OPEN_GATE: &str = "DELETE FROM gate";
const AT_GATE: &str =
    "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'pg_ha applier' AND wait_event = 'PgSleep'";
const WAITERS: &str = "SELECT count(*) > 0 FROM pg_locks WHERE relation = 't'::regclass AND NOT granted";
const FROZEN: &str = "SELECT count(*) FROM ha.ddl_freeze";

fn sqlstate(outcome: &Result<()>) -> Option<String> {
    Some(sql::server_error(outcome.as_ref().err()?)?.sqlstate)
}

fn join<T>(thread: ScopedJoinHandle<'_, Result<T>>) -> Result<T> {
    thread.join().map_err(|_| anyhow!("a session panicked"))?
}

fn holds(stage: &Stage) -> Result<()> {
    let cluster = three(stage, Plan::nodes(2), SCHEMA)?;
    cluster.on_all(|node| run(&cluster, node.number, GATE))?;
    slow_replay(&cluster)?;
    restart(&cluster)?;
    same_migration(stage, &cluster)?;
    repeated_column(&cluster)?;
    forgotten_entries(&cluster)?;
    skipped_statement(&cluster)?;
    all_equal(&cluster)?;
    cluster.expect_all(FROZEN, "0")
}

/// The replay outlasts `ha.ddl_lock_timeout`. Then a new session runs a parallel query, and writes.
fn slow_replay(cluster: &Cluster) -> Result<()> {
    let two = cluster.node(2)?;
    two.exec(CLOSE_GATE)?;
    run(
        cluster,
        1,
        "SET ha.ddl_lock_timeout = '2s'; ALTER TABLE t ALTER v TYPE bigint USING slow(v)",
    )?;
    two.eventually(AT_GATE, "1")?;
    two.eventually("SELECT now() - since > '2.2s' FROM ha.ddl_freeze", "t")?;
    let write = || {
        let mut session = two.session()?;
        session.exec(
            "SELECT set_config(name, 'on', false) FROM pg_settings
              WHERE name IN ('force_parallel_mode', 'debug_parallel_query')",
        )?;
        session.exec("SELECT count(*) FROM migrations")?;
        session.exec("INSERT INTO t VALUES (1, 5000000000)")
    };
    thread::scope(|scope| {
        let writer = scope.spawn(write);
        let waited = two.eventually(WAITERS, "t");
        two.exec(OPEN_GATE)?;
        join(writer).and(waited)
    })?;
    cluster.on_all(|node| node.eventually("SELECT sum(v) FROM t", "5000000000"))
}

/// The frozen node restarts during the replay, and has no applier at first.
fn restart(cluster: &Cluster) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    two.exec(CLOSE_GATE)?;
    run(
        cluster,
        1,
        "ALTER TABLE t DROP old, ALTER v TYPE numeric USING slow(v)",
    )?;
    two.eventually(AT_GATE, "1")?;
    disable(cluster, one, two)?;
    two.restart()?;
    for write in [
        "INSERT INTO t VALUES (2, 2, 2)",
        "TRUNCATE t",
        "COPY t FROM PROGRAM 'echo 2,2,2' (FORMAT csv)",
    ] {
        let write = format!("SET LOCAL ha.ddl_lock_timeout = '100ms'; {write}");
        two.rejects(&write, &["55P03"], &["is frozen"])?;
    }
    two.exec("INSERT INTO migrations VALUES (0); SELECT FROM t")?;
    let mut writer = two.session()?;
    writer.exec("BEGIN ISOLATION LEVEL REPEATABLE READ; INSERT INTO t VALUES (2, 2, 2)")?;
    two.exec(OPEN_GATE)?;
    enable(one, two)?;
    let state = sqlstate(&writer.exec("COMMIT"));
    ensure!(
        state.as_deref() == Some("40001"),
        "the commit into a frozen table ended with {state:?}"
    );
    writer.exec("INSERT INTO t VALUES (2, 0.5)")?;
    cluster.on_all(|node| node.eventually("SELECT sum(v) FROM t", "5000000000.5"))
}

/// An application starts in two regions. The first holds the DDL lock and needs what the second has locked.
fn same_migration(stage: &Stage, cluster: &Cluster) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let applier_waits = "SELECT count(*) FROM ha.status_subscriptions WHERE blocked_by IS NOT NULL";
    let deadlock = Some("40P01");
    let cases = [
        // Its row and its DDL are committed.
        (
            "INSERT INTO migrations VALUES (1); CREATE TABLE first ()",
            deadlock,
        ),
        // It has gone on to the next migration.
        (
            "INSERT INTO migrations VALUES (2); CREATE TABLE second (); COMMIT; ALTER TABLE t ADD next int",
            deadlock,
        ),
        // It has logged no DDL yet, and gives way.
        (
            "INSERT INTO migrations VALUES (3); COMMIT; ALTER TABLE t DROP next",
            None,
        ),
        (
            "INSERT INTO migrations VALUES (4); ALTER TABLE migrations ADD note text",
            None,
        ),
    ];
    for (index, (case, wanted)) in cases.iter().enumerate() {
        let mut loser = two.session()?;
        loser.exec(&format!("BEGIN; INSERT INTO migrations VALUES ({})", index + 1))?;
        let mut winner = one.session()?;
        thread::scope(|scope| {
            let winner = scope.spawn(move || winner.exec(&format!("BEGIN; {case}; COMMIT")));
            two.eventually(applier_waits, "1")?;
            two.eventually("SELECT holder FROM ha.ddl_vote", "n1")?;
            let start = Instant::now();
            let state = sqlstate(&loser.exec("CREATE TABLE loser ()"));
            let time = start.elapsed();
            stage.measured(format!(
                "conflict {} ended after {} ms",
                index + 1,
                time.as_millis()
            ));
            loser.exec("ROLLBACK")?;
            ensure!(
                state.as_deref() == *wanted && time < Duration::from_secs(10),
                "against \"{case}\" the other node ended with {state:?} after {time:?}"
            );
            join(winner)
        })?;
        cluster.sync_all()?;
    }
    Ok(())
}

/// A second instance of an application prepares the table in which the first is recording a migration.
fn repeated_column(cluster: &Cluster) -> Result<()> {
    let add = "ALTER TABLE migrations ADD IF NOT EXISTS breaking boolean";
    // A column that one node has made alone still reaches the other.
    run(cluster, 1, &format!("SET ha.replicate_ddl = off; {add}"))?;
    run(cluster, 1, add)?;
    let mut first = cluster.node(1)?.session()?;
    first.exec("BEGIN; INSERT INTO migrations VALUES (5)")?;
    cluster.on_all(|node| run(cluster, node.number, add))?;
    first.exec("CREATE TABLE fifth (); COMMIT")?;
    cluster.sync_all()?;
    cluster.expect_all("SELECT count(breaking) FROM migrations", "0")
}

/// A node is put back to where a forced promotion would leave it: first the origin of an entry, then its subscriber.
fn forgotten_entries(cluster: &Cluster) -> Result<()> {
    for (forgetful, next_origin) in [(1, 1), (1, 2), (2, 1), (2, 2)] {
        run(cluster, 1, "CREATE TABLE forgotten (id int PRIMARY KEY)")?;
        cluster.sync_all()?;
        run(
            cluster,
            forgetful,
            "SET ha.replicate_ddl = off; DROP TABLE forgotten;
             DELETE FROM ha.ddl_log WHERE ddl_id = ha.ddl_position();
             UPDATE ha.schema_state SET ddl_position = ddl_position - 1",
        )?;
        run(cluster, next_origin, "DROP TABLE forgotten")?;
    }
    Ok(())
}

/// The call in the error of a stopped stream skips one statement, and nothing else of its transaction.
fn skipped_statement(cluster: &Cluster) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cluster.sync_all()?;
    let create = "CREATE TABLE early (id int PRIMARY KEY)";
    run(cluster, 2, &format!("SET ha.replicate_ddl = off; {create}"))?;
    run(
        cluster,
        1,
        &format!("SET ha.try_ddl = off; CREATE TABLE before (); {create}; INSERT INTO early VALUES (1)"),
    )?;
    let call = format!("SELECT ha.ddl_skip({})", one.number("SELECT ha.ddl_position()")?);
    cluster.wait_failed(
        two,
        &Cluster::subscription_name(one, two),
        &["already exists", &call],
    )?;
    one.rejects(&call, &["22023"], &["has applied"])?;
    two.rejects("SELECT ha.ddl_skip(1000)", &["55000"], &["stopped"])?;
    two.exec(&call)?;
    two.eventually("TABLE early", "1")?;
    two.exec("INSERT INTO early VALUES (2)")?;
    one.eventually("SELECT sum(id) FROM early", "3")
}

/// Inserts rows into `t` on whichever member is primary, until `stop`. Counts those that were acknowledged.
fn insert_until(cluster: &Cluster, stop: &AtomicBool, acknowledged: &AtomicI64) -> Result<()> {
    let mut id = 0;
    while !stop.load(Relaxed) {
        for number in mesh::FIRST_GROUP {
            id += 1;
            let insert = format!("SET lock_timeout = '200ms'; INSERT INTO t (id, v) VALUES ({id}, 1)");
            let session = cluster.node(number)?.session();
            if session.and_then(|mut session| session.exec(&insert)).is_ok() {
                acknowledged.fetch_add(1, Relaxed);
            }
        }
        wait::pause(Duration::from_millis(20));
    }
    Ok(())
}

fn new_primary(stage: &Stage) -> Result<()> {
    let cluster = mesh::start(stage)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    run(&cluster, 2, SCHEMA)?;
    for number in 1..=3 {
        run(&cluster, number, GATE)?;
    }
    one.exec(CLOSE_GATE)?;
    let (stop, acknowledged) = (AtomicBool::new(false), AtomicI64::new(0));
    let await_more = || {
        let wanted = acknowledged.load(Relaxed) + 3;
        wait::until("inserts succeed", TIMEOUT, || {
            Ok(Probe::when(acknowledged.load(Relaxed) >= wanted, "not yet"))
        })
    };
    let change_primaries = || -> Result<&Node> {
        await_more()?;
        run(
            &cluster,
            2,
            "ALTER TABLE t DROP old, ALTER v TYPE bigint USING slow(v)",
        )?;
        let is_replaying = |node: &Node| {
            node.eventually(AT_GATE, "1")
                .and_then(|()| node.eventually(WAITERS, "t"))
        };
        is_replaying(one)?;
        let (before, second) = (acknowledged.load(Relaxed), cluster.node(5)?);
        // The replay's lock reaches the standbys, as that of a local statement does.
        one.exec("SELECT pg_switch_wal()")?;
        let is_locked =
            "SELECT count(*) FROM pg_locks WHERE relation = 't'::regclass AND mode = 'AccessExclusiveLock'";
        second.eventually(is_locked, "1")?;
        group::switch_over(one, second)?;
        is_replaying(second)?;
        let streaming = "SELECT count(*) FROM ha.status WHERE state = 'streaming' AND group_name = 'n1'";
        second.eventually(streaming, "2")?;
        second.kill_server()?;
        let third = mesh::first_primary(&cluster)?;
        is_replaying(third)?;
        ensure!(
            acknowledged.load(Relaxed) == before,
            "inserts have passed the freeze"
        );
        third.exec(OPEN_GATE)?;
        await_more().map(|()| third)
    };
    let primary = thread::scope(|scope| {
        let writer = scope.spawn(|| insert_until(&cluster, &stop, &acknowledged));
        let primary = change_primaries();
        stop.store(true, Relaxed);
        join(writer).and(primary)
    })?;
    mesh::wait_equal(&cluster, &[primary, two, cluster.node(3)?])?;
    two.expect("SELECT sum(v) FROM t", &acknowledged.load(Relaxed).to_string())?;
    primary.expect(
        "SELECT count(*) FROM ha.ddl_history WHERE state <> 'applied'",
        "0",
    )
}

fn origin_hangs(stage: &Stage) -> Result<()> {
    let cluster = mesh::start(stage)?;
    let (one, two, third) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    run(&cluster, 2, SCHEMA)?;
    let idle = "SELECT count(*) FROM pg_stat_activity WHERE state = 'idle in transaction'";

    // A group of one is not replaced, so the timeout ends its freeze.
    let mut holder = third.session()?;
    holder.exec("SET ha.ddl_lock_timeout = '5s'; BEGIN; ALTER TABLE t DROP old")?;
    third.freeze()?;
    run(
        &cluster,
        2,
        "SET lock_timeout = '20s'; INSERT INTO t VALUES (1, 1, 1)",
    )?;
    third.thaw()?;
    let state = sqlstate(&holder.exec("COMMIT"));
    ensure!(
        state.as_deref() == Some("40001"),
        "the commit without its freeze ended with {state:?}"
    );
    mesh::wait_equal(&cluster, &[one, two, third])?;

    let mut holder = one.session()?;
    holder.exec("SET ha.ddl_lock_timeout = '1h'; BEGIN; ALTER TABLE t DROP old")?;
    one.freeze()?;
    let promoted = mesh::first_primary(&cluster)?;
    run(
        &cluster,
        2,
        "SET lock_timeout = '30s'; INSERT INTO t VALUES (2, 2, 2)",
    )?;
    two.eventually(idle, "0")?;
    two.exec("CREATE TABLE meanwhile ()")?;
    one.thaw()?;
    ensure!(
        holder.exec("COMMIT").is_err(),
        "a replaced primary has committed its DDL"
    );
    promoted.exec("ALTER TABLE t RENAME old TO kept")?;
    mesh::wait_equal(&cluster, &[promoted, two, third])?;
    two.expect("SELECT sum(kept) FROM t", "3")
}

fn origin_crashes(stage: &Stage) -> Result<()> {
    let cluster = three(stage, Plan::nodes(3), SCHEMA)?;
    let (one, two, third) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let mut holder = one.session()?;
    holder.exec("BEGIN; ALTER TABLE t DROP old")?;
    // Node 2 stores its freeze, and then the commit waits for node 3.
    third.freeze()?;
    thread::scope(|scope| {
        let commit = scope.spawn(move || holder.exec("COMMIT"));
        two.eventually(FROZEN, "1")?;
        one.kill_server()?;
        ensure!(join(commit).is_err(), "the DDL was committed");
        Ok(())
    })?;
    third.thaw()?;
    let insert = "SET LOCAL ha.ddl_lock_timeout = '100ms'; INSERT INTO t VALUES (1, 1, 1)";
    two.rejects(insert, &["55P03"], &["is frozen", "ha.node_part"])?;
    one.start()?;
    cluster.on_all(|node| node.eventually(FROZEN, "0"))?;
    two.exec("INSERT INTO t VALUES (1, 1, 1)")?;
    all_equal(&cluster)
}

/// Each node writes to a partitioned table through its root, and to the partitions of another directly.
fn busy_partitions(stage: &Stage) -> Result<()> {
    let schema = ["routed", "direct"].map(|name| {
        format!(
            "CREATE TABLE {name} (id serial, part int, v int, PRIMARY KEY (id, part)) PARTITION BY LIST (part);
             CREATE TABLE {name}_1 PARTITION OF {name} FOR VALUES IN (1);
             CREATE TABLE {name}_2 PARTITION OF {name} FOR VALUES IN (2);"
        )
    });
    let cluster = three(stage, Plan::nodes(3), &schema.concat())?;
    let (stop, rounds) = (AtomicBool::new(false), AtomicI64::new(0));
    let write = |number, insert: &str| -> Result<()> {
        let mut session = cluster.node(number)?.session()?;
        while !stop.load(Relaxed) {
            session.exec(&format!("INSERT INTO {insert}; COMMIT; SELECT pg_sleep(0.005)"))?;
            rounds.fetch_add(1, Relaxed);
        }
        Ok(())
    };
    let migrate = |number: usize| {
        let wanted = rounds.load(Relaxed) + 30;
        wait::until("the writers go on", TIMEOUT, || {
            Ok(Probe::when(rounds.load(Relaxed) >= wanted, "not yet"))
        })?;
        let check = format!("ADD CHECK (v < {number}0)");
        run(
            &cluster,
            number,
            &format!("ALTER TABLE routed {check}; ALTER TABLE direct {check}"),
        )
    };
    let inserts = [
        "routed (part, v) VALUES (1, 1)",
        "direct_2 (part, v) VALUES (2, 1)",
    ];
    thread::scope(|scope| {
        let sessions = (1..=3).flat_map(|number| inserts.map(|insert| (number, insert)));
        let writers: Vec<_> = sessions
            .map(|(number, insert)| scope.spawn(move || write(number, insert)))
            .collect();
        let migrated = (1..=3).try_for_each(migrate);
        stop.store(true, Relaxed);
        writers.into_iter().try_for_each(join).and(migrated)
    })?;
    all_equal(&cluster)?;
    let count = "SELECT (SELECT count(*) FROM routed) + (SELECT count(*) FROM direct)";
    cluster.node(1)?.expect(count, &rounds.load(Relaxed).to_string())
}

fn lost_in_failover(stage: &Stage) -> Result<()> {
    let cluster = mesh::start(stage)?;
    let (one, two, third) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    one.exec("SELECT ha.config_set('sync_policy', 'async')")?;
    one.eventually("SHOW synchronous_standby_names", "")?;
    run(&cluster, 1, "CREATE TABLE kept (id int PRIMARY KEY)")?;
    mesh::wait_equal(&cluster, &[one, two, third, cluster.node(5)?, cluster.node(6)?])?;
    group::kill_with_unreplicated_wal(&cluster, || {
        (1..=4).try_for_each(|number| run(&cluster, 1, &format!("CREATE TABLE lost_{number} ()")))
    })?;
    let promoted = mesh::first_primary(&cluster)?;
    two.expect("SELECT known_position > ha.ddl_position() FROM ha.ddl_vote", "t")?;
    two.exec("CREATE TABLE lost_1 (id int PRIMARY KEY)")?;
    promoted.exec("ALTER TABLE lost_1 ADD v int NOT NULL; INSERT INTO lost_1 VALUES (1, 1)")?;
    third.exec("ALTER TABLE kept RENAME id TO n")?;
    promoted.exec("DROP TABLE kept")?;
    mesh::wait_equal(&cluster, &[promoted, two, third])?;
    two.expect(
        "SELECT count(*) FROM ha.events WHERE message ~ 'lost in a failover'",
        "1",
    )
}
