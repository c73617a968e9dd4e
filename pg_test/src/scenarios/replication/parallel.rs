//! Failure story: writers apply a backlog out of order, twice or not at all, hide a conflict, deadlock where the server
//! cannot see it, or take the worker slots that others need.

use anyhow::{Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::injection::Points;
use crate::harness::node::Node;
use crate::harness::{compare, sql};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::support::{add_everywhere, disable, enable};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "parallel_equals_serial",
        "under kills, four writers leave other rows, conflicts or another order of commits than one applier",
        equals_serial,
    ),
    Scenario::new(
        "parallel_backlog",
        "a backlog stays serial, a session deadlocks with the writers, or the subscription's limit is ignored",
        backlog,
    )
    .full_only(),
    Scenario::new(
        "parallel_failed_commit",
        "a writer that fails or is ended in its turn loses a transaction, or lets a later one commit",
        failed_commit,
    )
    .needs(&[Need::InjectionPoints])
    .full_only(),
    Scenario::new(
        "parallel_partition_trigger",
        "writers go on after a partition has got a replica trigger, which then fires out of order",
        partition_trigger,
    )
    .full_only(),
    Scenario::new(
        "parallel_without_workers",
        "with too few worker slots a backlog stops, or is slow without a word",
        without_workers,
    )
    .full_only(),
];

/// `slow` stands for a table with expensive indexes. The key of `spelled` has several texts for each value.
const SCHEMA: &str = "
    CREATE FUNCTION paused(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN
        PERFORM pg_sleep(0.002) WHERE current_setting('session_replication_role') = 'replica'; RETURN $1; END $$;
    CREATE TABLE slow (id int PRIMARY KEY, n int);
    CREATE INDEX ON slow (paused(id));
    INSERT INTO slow VALUES (-1, 0), (-2, 0);
    CREATE TABLE accounts (id int PRIMARY KEY, n int, big text);
    ALTER TABLE accounts ALTER big SET STORAGE EXTERNAL;
    INSERT INTO accounts SELECT i, 0, CASE WHEN i < 5 THEN repeat('x', 9000) END FROM generate_series(0, 199) i;
    CREATE TABLE seats (id int PRIMARY KEY, seat int UNIQUE);
    CREATE TABLE spelled (id numeric PRIMARY KEY, n int);
    CREATE TABLE parts (id int PRIMARY KEY, n int) PARTITION BY HASH (id);
    CREATE TABLE parts_0 PARTITION OF parts FOR VALUES WITH (MODULUS 2, REMAINDER 0);
    CREATE TABLE parts_1 PARTITION OF parts FOR VALUES WITH (MODULUS 2, REMAINDER 1);
    CREATE TABLE journal (n int)";

const KEYED: [&str; 5] = ["slow", "accounts", "seats", "spelled", "parts"];

/// Node 1 is the provider of all others.
fn start(cluster: &Cluster) -> Result<()> {
    cluster.create_nodes()?;
    cluster.everywhere(SCHEMA)?;
    add_everywhere(cluster, "default", &KEYED)?;
    add_everywhere(cluster, "default_insert_only", &["journal"])?;
    for subscriber in 2..=cluster.nodes.len() {
        cluster.subscribe(1, subscriber)?;
    }
    cluster.wait_replicating()
}

/// Commits one transaction for each `i`, which also enters its number into the journal.
fn transactions(node: &Node, numbers: std::ops::Range<u64>, body: &str) -> Result<()> {
    node.exec(&format!(
        "DO $$ DECLARE k int; BEGIN FOR i IN {}..{} LOOP
            INSERT INTO journal VALUES (i); {body}; COMMIT; END LOOP; END $$",
        numbers.start,
        numbers.end - 1
    ))
}

fn plan(nodes: usize) -> Plan {
    Plan::nodes(nodes)
        .with("fsync", "off")
        .with("ha.apply_workers", "4")
}

const SLOW: &str = "INSERT INTO slow VALUES (i, 0)";

const RANDOM: &str = "
    k := floor(random() * 200);
    CASE floor(random() * 12)
    WHEN 0 THEN DELETE FROM accounts WHERE id = k + 5;
    WHEN 1 THEN INSERT INTO accounts VALUES (k, i) ON CONFLICT DO NOTHING;
    WHEN 2 THEN INSERT INTO seats VALUES (i, k % 4) ON CONFLICT DO NOTHING;
    WHEN 3 THEN DELETE FROM seats WHERE seat = k % 4;
    WHEN 4 THEN DELETE FROM spelled WHERE id = k % 3;
    WHEN 5 THEN INSERT INTO spelled VALUES (round(k % 3, k % 5), i) ON CONFLICT (id) DO UPDATE SET n = i;
    WHEN 6 THEN INSERT INTO parts VALUES (k % 20, i) ON CONFLICT (id) DO UPDATE SET n = i;
    WHEN 7 THEN UPDATE parts SET id = i + 20 WHERE id = k % 20 AND k < 40;
    WHEN 8 THEN INSERT INTO slow VALUES (i, 0);
    ELSE UPDATE accounts SET n = i WHERE id IN (k, k % 10);
    END CASE";

fn equals_serial(stage: &Stage) -> Result<()> {
    const ROUND: u64 = 600;
    const HISTORY: &str =
        "SELECT relation_name, conflict_type, resolution, key, local_row, remote_row, remote_commit_ts
                             FROM ha.conflict_history ORDER BY conflict_id";
    let cluster = stage.cluster(plan(3).with("ha.debug_parallel_apply", "on"))?;
    let (provider, serial, parallel) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    start(&cluster)?;
    serial.exec("ALTER SYSTEM SET ha.apply_workers = 1")?;
    serial.exec("SELECT pg_reload_conf()")?;
    parallel.exec("SELECT pg_create_logical_replication_slot('commits', 'test_decoding')")?;
    let on_both = |work: &dyn Fn(&Node) -> Result<()>| [serial, parallel].into_iter().try_for_each(work);
    let write_locally = || {
        let statement = format!(
            "UPDATE accounts SET n = -n WHERE id > 10 AND id % 23 = {}",
            stage.random(0..23)
        );
        on_both(&|node| node.exec(&statement))
    };
    let rounds = stage.repetitions(4, 16) as u64;
    for round in 0..rounds {
        on_both(&|node| disable(&cluster, provider, node))?;
        write_locally()?;
        let body = format!(
            "PERFORM setseed(0.{}) WHERE i % {ROUND} = 0; {RANDOM}",
            stage.random(1..1 << 30)
        );
        transactions(provider, round * ROUND..(round + 1) * ROUND, &body)?;
        write_locally()?;
        on_both(&|node| enable(provider, node))?;
        let reached = round * ROUND + stage.random(50..ROUND / 2);
        parallel.eventually(&format!("SELECT count(*) > {reached} FROM journal"), "t")?;
        parallel.eventually("SELECT parallel_transactions > 0 FROM ha.status_apply", "t")?;
        let kind = ["pg_ha apply writer", "pg_ha applier"][round as usize % 2];
        if round % 4 < 2 {
            parallel.kill_backend(kind)?;
        } else {
            parallel.exec(&format!(
                "SELECT pg_terminate_backend(min(pid)) FROM pg_stat_activity WHERE backend_type = '{kind}'"
            ))?;
        }
        on_both(&|node| node.eventually("SELECT count(*) FROM journal", &((round + 1) * ROUND).to_string()))?;
    }
    let tables = KEYED
        .iter()
        .map(|table| format!("SELECT * FROM {table} ORDER BY id"));
    for query in tables.chain([HISTORY.to_owned()]) {
        let (wanted, found) = (
            sql::show(&serial.rows(&query)?),
            sql::show(&parallel.rows(&query)?),
        );
        ensure_rows!(wanted == found, "{query}\nserial: {wanted}\nparallel: {found}");
    }
    parallel.expect("SELECT count(DISTINCT resolution) > 1 FROM ha.conflicts", "t")?;
    parallel.expect(
        "SELECT parallel_transactions > 300, handed_back > 0 FROM ha.status_apply",
        "t | t",
    )?;
    serial.expect("SELECT parallel_transactions FROM ha.status_apply", "0")?;
    parallel.eventually(
        r"SELECT count(*), bool_and(n = place - 1)
            FROM (SELECT substring(data, '\d+$')::int AS n, row_number() OVER () AS place
                    FROM pg_logical_slot_peek_changes('commits', NULL, NULL) WHERE data LIKE 'table public.journal:%') c",
        &format!("{} | t", rounds * ROUND),
    )
}

fn backlog(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(plan(2))?;
    let (provider, subscriber) = (cluster.node(1)?, cluster.node(2)?);
    start(&cluster)?;
    let mut session = subscriber.session()?;
    session.exec("BEGIN; SELECT FROM slow WHERE id = -1 FOR UPDATE")?;
    let body = format!("{SLOW}; UPDATE slow SET n = i WHERE id = 999 - i AND id < 0");
    transactions(provider, 0..1100, &body)?;
    // Transaction 1000 waits for the session, which then wants the row of transaction 1001.
    subscriber.eventually("SELECT cardinality(blocked_by) FROM ha.status_subscriptions", "1")?;
    subscriber.expect("SELECT count(*) FROM journal", "1000")?;
    session.exec("SELECT FROM slow WHERE id = -2 FOR UPDATE NOWAIT; COMMIT")?;
    cluster.sync(1, 2)?;
    subscriber.expect(
        "SELECT parallel_transactions > 0, limited_by IS NULL FROM ha.status_apply",
        "t | t",
    )?;

    subscriber.exec(
        r#"SELECT ha.sub_alter_options(subscription_name, '{"apply_workers": 1}') FROM ha.subscriptions"#,
    )?;
    subscriber.eventually("SELECT writers FROM ha.status_apply", "0")?;
    let counted = "SELECT parallel_transactions FROM ha.status_apply";
    let before = subscriber.text(counted)?;
    transactions(provider, 1100..1300, SLOW)?;
    cluster.sync(1, 2)?;
    subscriber.expect(counted, &before)?;
    compare::identical(&cluster, &["slow", "journal"])
}

fn failed_commit(stage: &Stage) -> Result<()> {
    const POINT: &str = "writer_has_turn";
    let points = Points::new(stage, "n2")?;
    let cluster = stage.cluster(points.attach(plan(2).with("ha.debug_parallel_apply", "on"), 2))?;
    let (provider, subscriber) = (cluster.node(1)?, cluster.node(2)?);
    start(&cluster)?;
    let failure = points.fail(POINT)?;
    transactions(provider, 0..50, SLOW)?;
    failure.wait_reached()?;
    failure.release();
    cluster.sync(1, 2)?;
    subscriber.expect("SELECT handed_back > 0 FROM ha.status_apply", "t")?;
    for (first, kind) in [(50, "pg_ha applier"), (100, "pg_ha apply writer")] {
        let pause = points.pause(POINT)?;
        transactions(provider, first..first + 50, SLOW)?;
        pause.wait_reached()?;
        subscriber.expect("SELECT count(*) = max(n) + 1 FROM journal", "t")?;
        subscriber.exec(&format!(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE backend_type = '{kind}'"
        ))?;
        cluster.sync(1, 2)?;
    }
    subscriber.expect(
        "SELECT conflicts, exceptions FROM ha.status_subscriptions",
        "0 | 0",
    )?;
    compare::identical(&cluster, &["slow", "journal"])
}

fn without_workers(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(plan(2).with("max_worker_processes", "8"))?;
    let subscriber = cluster.node(2)?;
    start(&cluster)?;
    transactions(cluster.node(1)?, 0..400, SLOW)?;
    cluster.sync(1, 2)?;
    subscriber.expect(
        "SELECT writers, parallel_transactions, limited_by FROM ha.status_apply",
        "0 | 0 | too few of max_worker_processes are free",
    )?;
    let lines = subscriber
        .log_since(0)?
        .matches("applies its backlog serially")
        .count();
    ensure!(lines == 1, "the log says so {lines} times");
    compare::identical(&cluster, &["slow", "journal"])
}

fn partition_trigger(stage: &Stage) -> Result<()> {
    const PARALLEL: &str = "SELECT parallel_transactions FROM ha.status_apply";
    let cluster = stage.cluster(plan(2).with("ha.debug_parallel_apply", "on"))?;
    let (provider, subscriber) = (cluster.node(1)?, cluster.node(2)?);
    start(&cluster)?;
    // A backlog waits behind a lock. A restart of the subscription would empty the caches.
    let backlog = |numbers: std::ops::Range<u64>| -> Result<u64> {
        let mut blocker = subscriber.session()?;
        blocker.exec("BEGIN; SELECT FROM slow WHERE id = -1 FOR UPDATE")?;
        provider.exec("UPDATE slow SET n = n + 1 WHERE id = -1")?;
        transactions(provider, numbers, "INSERT INTO parts VALUES (i, 1)")?;
        blocker.exec("COMMIT")?;
        cluster.sync(1, 2)?;
        Ok(subscriber.text(PARALLEL)?.parse()?)
    };
    let before = backlog(0..200)?;
    ensure!(before > 0, "the writers have applied nothing");
    subscriber.exec(
        "CREATE FUNCTION add_up() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
             NEW.n := 1 + (SELECT count(*) FROM public.parts); RETURN NEW; END $$;
         CREATE TRIGGER add_up BEFORE INSERT ON parts_1 FOR EACH ROW EXECUTE FUNCTION add_up()",
    )?;
    // Let the writers see the new function first, so that only the partition changes afterwards.
    backlog(200..250)?;
    subscriber.exec("ALTER TABLE parts_1 ENABLE REPLICA TRIGGER add_up")?;
    let serial = backlog(250..1050)?;
    subscriber.expect(
        "SELECT count(*) > 300, count(*) FILTER (WHERE n <> id + 1) FROM parts_1 WHERE id >= 250",
        "t | 0",
    )?;
    subscriber.exec("DROP TRIGGER add_up ON parts_1")?;
    ensure!(backlog(1050..1250)? > serial, "the writers do not return");
    Ok(())
}
