//! Failure story: a transaction buffers its tombstones or stores them in batches, one of them is lost or not found, and
//! an older change brings the row back.

use anyhow::{Context, Result, ensure};

use super::special_cases::{cut_all, heal_all, prepare};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::node::{Node, Stop};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{disable, enable};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "bulk_delete_converges",
        "older updates bring back rows of a large delete, after savepoints, a crash or a table copy",
        converges,
    )
    .full_only(),
    Scenario::new(
        "bulk_delete_prepared",
        "an older insert arrives while a large delete is prepared, and its row stays",
        prepared,
    )
    .full_only(),
    Scenario::new(
        "bulk_delete_statements",
        "a kind of statement or key leaves no tombstone, or one under another digest",
        statements,
    )
    .full_only(),
    Scenario::new(
        "single_deletes",
        "a recent tombstone is not found after a crash or a change of type, or names a key that an update has replaced",
        single_deletes,
    )
    .full_only(),
    Scenario::new(
        "settled_deletes",
        "a delete that all other nodes are past still gets a tombstone, or one that a node may need gets none",
        settled,
    ),
    Scenario::new(
        "bulk_delete_limits",
        "batches pile up until every lookup is slow, or a full buffer loses tombstones",
        limits,
    )
    .full_only(),
    Scenario::new(
        "bulk_delete_pruned_after_vacuum",
        "new tombstones fill the pages that VACUUM has freed, and hide the old ones from pruning",
        pruned_after_vacuum,
    )
    .full_only(),
];

const TABLE: &str = "CREATE TABLE t (id int PRIMARY KEY, v text)";

const BATCHES: &str = "SELECT count(*) FROM ha.dead_row_entries WHERE length(key) = 17";
const RECENT: &str = "SELECT count(*) FROM ha.dead_row_entries WHERE length(key) = 8";

/// Checks that a table has tombstones for exactly the keys that a query returns.
fn expect_tombstones(node: &Node, table: &str, keys: &str) -> Result<()> {
    let query = format!(
        "SET LOCAL TimeZone = 'UTC'; SET LOCAL DateStyle = 'ISO';
         SELECT count(*) FILTER (WHERE found.key IS NULL) || ' missing, ' || count(*) FILTER (WHERE wanted.key IS NULL) || ' extra'
           FROM (SELECT key FROM ha.dead_rows WHERE relation = '{table}'::regclass) found
           FULL JOIN (SELECT substr(sha256(convert_to(length(k::text) || ':' || k::text, 'UTF8')), 1, 16) AS key
                        FROM ({keys}) keys (k)) wanted ON found.key = wanted.key"
    );
    let found = node.text(&query)?;
    ensure_rows!(
        found == "0 missing, 0 extra",
        "tombstones of {table} on {}: {found}",
        node.name
    );
    Ok(())
}

fn converges(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(3), TABLE, &["t"])?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    one.exec("INSERT INTO t SELECT g, 'start' FROM generate_series(1, 2000) g")?;
    cluster.sync_all()?;
    for (from, to) in [(three, one), (three, two), (one, three)] {
        disable(&cluster, from, to)?;
    }
    three.exec("UPDATE t SET v = 'older' WHERE id % 20 = 0")?;
    one.exec(
        "BEGIN; DELETE FROM t WHERE id <= 600;
         SAVEPOINT undone; DELETE FROM t WHERE id BETWEEN 601 AND 1000; ROLLBACK TO undone;
         SAVEPOINT kept; DELETE FROM t WHERE id BETWEEN 1001 AND 1600; RELEASE kept;
         INSERT INTO t VALUES (500, 'again'), (520, 'again'); DELETE FROM t WHERE id = 520;
         UPDATE t SET id = -id WHERE id > 1900; COMMIT",
    )?;
    three.exec("UPDATE t SET v = 'newer' WHERE id = 300")?;
    cluster.sync(1, 2)?;
    let deleted =
        "SELECT g FROM generate_series(1, 2000) g WHERE g <= 600 OR g BETWEEN 1001 AND 1600 OR g > 1900";
    for node in [one, two] {
        ensure!(node.number(BATCHES)? > 0, "{} has no batches", node.name);
        expect_tombstones(node, "t", deleted)?;
    }
    one.stop(Stop::Immediate)?;
    one.start()?;
    heal_all(&cluster)?;
    compare::identical(&cluster, &["t"])?;
    cluster.expect_all(
        "SELECT string_agg(v || ' ' || n, ', ' ORDER BY v) FROM (SELECT v, count(*) AS n FROM t GROUP BY v) counts",
        "again 1, newer 1, older 35, start 765",
    )?;

    two.exec("DELETE FROM ha.dead_row_entries")?;
    two.exec("SELECT ha.sub_resync_table('sub_n2_n1', 't')")?;
    let copied = two.text("SELECT ha.sub_wait_for_sync('sub_n2_n1', '60 s')")?;
    ensure!(copied == "t", "the table is not copied");
    expect_tombstones(two, "t", deleted)
}

fn prepared(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2).with("max_prepared_transactions", "5");
    let cluster = prepare(stage, plan, TABLE, &["t"])?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cut_all(&cluster)?;
    two.exec("INSERT INTO t SELECT g, 'older' FROM generate_series(1001, 900, -1) g")?;
    one.exec(
        "BEGIN; INSERT INTO t SELECT g, 'newer' FROM generate_series(1, 1000) g; DELETE FROM t;
         PREPARE TRANSACTION 'bulk'",
    )?;
    one.stop(Stop::Immediate)?;
    one.start()?;
    enable(two, one)?;
    wait::until("the applier waits for the delete", TIMEOUT, || {
        let waiting =
            one.number("SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'transactionid'")?;
        Ok(Probe::when(waiting > 0, "no process waits"))
    })?;
    one.exec("COMMIT PREPARED 'bulk'")?;
    ensure!(one.number(BATCHES)? > 0, "n1 has no batches");
    heal_all(&cluster)?;
    cluster.expect_all("SELECT string_agg(id::text, ' ') FROM t", "1001")
}

fn single_deletes(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2).with("max_prepared_transactions", "5");
    let cluster = prepare(stage, plan, TABLE, &["t"])?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t SELECT g, 'start' FROM generate_series(1, 9) g")?;
    cluster.sync_all()?;
    cut_all(&cluster)?;
    two.exec("UPDATE t SET v = 'older'; INSERT INTO t VALUES (15, 'older'), (25, 'older'), (30, 'older')")?;
    one.exec(
        "BEGIN; DELETE FROM t WHERE id = 1; SAVEPOINT s; DELETE FROM t WHERE id = 2; ROLLBACK TO s; COMMIT",
    )?;

    // The DELETE waits. It then finds one row under another key, and one that no longer matches.
    one.exec(
        "BEGIN; UPDATE t SET id = 15 WHERE id = 5; UPDATE t SET id = 25 WHERE id = 15;
         UPDATE t SET v = 'kept' WHERE id = 6; PREPARE TRANSACTION 'update'",
    )?;
    let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'transactionid'";
    let mut session = one.session()?;
    std::thread::scope(|scope| {
        let deleting = scope.spawn(move || session.exec("DELETE FROM t WHERE id >= 4 AND v = 'start'"));
        let waited = one.eventually(waiting, "1");
        one.exec("COMMIT PREPARED 'update'")?;
        waited.and(deleting.join().ok().context("the session panicked")?)
    })?;
    expect_tombstones(one, "t", "SELECT unnest(ARRAY[1, 4, 5, 7, 8, 9, 15, 25])")?;
    one.expect(RECENT, "8")?;

    cluster.everywhere("ALTER TABLE t ALTER id TYPE bigint")?;
    one.exec("BEGIN; INSERT INTO t VALUES (30); DELETE FROM t WHERE id = 30; PREPARE TRANSACTION 'delete'")?;
    one.stop(Stop::Immediate)?;
    one.start()?;
    enable(two, one)?;
    one.eventually(waiting, "1")?;
    one.exec("COMMIT PREPARED 'delete'")?;
    heal_all(&cluster)?;
    cluster.expect_all(
        "SELECT string_agg(id || ' ' || v, ', ' ORDER BY id) FROM t",
        "2 older, 3 older, 6 kept",
    )
}

/// A statement on a table with the keys 1 to 5, and the keys that it frees.
const STATEMENTS: &[(&str, &str)] = &[
    ("UPDATE $t SET v = 'x'; UPDATE $t SET id = id; UPDATE $t SET id = 9 WHERE id = 1", "1"),
    ("WITH gone AS (DELETE FROM $t WHERE id < 3 RETURNING id) SELECT * FROM gone LIMIT 1", "1, 2"),
    ("WITH gone AS (DELETE FROM $t WHERE id = 1) UPDATE $t SET v = 'x' WHERE id = 2", "1"),
    ("WITH moved AS (UPDATE $t SET id = 8 WHERE id = 1) INSERT INTO $t VALUES (9)", "1"),
    ("INSERT INTO $t VALUES (1), (7) ON CONFLICT (id) DO UPDATE SET id = 9", "1"),
    (
        "MERGE INTO $t USING generate_series(1, 3) g ON id = g WHEN MATCHED AND g = 1 THEN DELETE
          WHEN MATCHED AND g = 2 THEN UPDATE SET id = 9 WHEN MATCHED THEN UPDATE SET v = 'x'",
        "1, 2",
    ),
    (
        "MERGE INTO $t USING generate_series(1, 2) g ON id = g WHEN MATCHED AND g = 1 THEN DELETE
          WHEN MATCHED THEN UPDATE SET v = 'x'",
        "1",
    ),
    ("CREATE VIEW $t_view AS SELECT v, id AS k FROM $t; UPDATE $t_view SET k = 9 WHERE k = 2", "2"),
    (
        "CREATE TRIGGER shift BEFORE UPDATE ON $t FOR EACH ROW EXECUTE FUNCTION shift();
         UPDATE $t SET v = 'x' WHERE id = 3",
        "3",
    ),
    (
        "CREATE TABLE $t_parent (id int PRIMARY KEY); INSERT INTO $t_parent SELECT id FROM $t;
         ALTER TABLE $t ADD FOREIGN KEY (id) REFERENCES $t_parent ON DELETE CASCADE ON UPDATE CASCADE;
         DELETE FROM $t_parent WHERE id = 1; UPDATE $t_parent SET id = 9 WHERE id = 2",
        "1, 2",
    ),
    ("SET LOCAL session_replication_role = replica; DELETE FROM $t WHERE id = 4", "4"),
    ("EXPLAIN DELETE FROM $t; EXPLAIN ANALYZE DELETE FROM $t WHERE id = 5", "5"),
    (
        "DO $$ BEGIN DELETE FROM $t WHERE id = 1;
                BEGIN DELETE FROM $t WHERE id = 2; RAISE 'undo'; EXCEPTION WHEN raise_exception THEN END; END $$",
        "1",
    ),
    ("SET LOCAL enable_indexscan = off; DELETE FROM $t WHERE id < 3 OR id = 5", "1, 2, 5"),
    ("DELETE FROM $t x WHERE x::text IN ('(2,)', '(5,)')", "2, 5"),
    ("DELETE FROM $t USING (VALUES (1), (1), (3)) v (k) WHERE id = k", "1, 3"),
    ("CREATE RULE purge AS ON INSERT TO $t DO ALSO DELETE FROM $t WHERE id = 1; INSERT INTO $t VALUES (9)", "1"),
    ("CREATE INDEX $t_extra ON ha.dead_row_entries (step); DELETE FROM $t WHERE id = 2", "2"),
];

/// A key type, and values whose digests must not depend on the session's settings.
const KEYS: &[(&str, &str)] = &[
    ("int2", "-32768, 0, 32767"),
    ("int4", "-2147483648, -1, 2147483647"),
    ("int8", "-9223372036854775808, 10, 9223372036854775807"),
    ("text", "7, 07, -0, +7, seven"),
    ("date", "2020-02-03, 0044-03-15 BC, infinity"),
    (
        "timestamp",
        "2020-02-03 04:05:06.7, 0044-03-15 12:00 BC, -infinity",
    ),
    (
        "timestamptz",
        "2020-02-03 04:05:06.7+02, 0001-01-01 00:00+00, 0001-12-31 23:59:59.999999+00 BC, 20000-01-01 00:00+00, infinity, -infinity",
    ),
];

fn statements(stage: &Stage) -> Result<()> {
    let mut tables = vec!["parts".to_owned()];
    let mut schema = "CREATE TABLE parts (id int PRIMARY KEY, v text) PARTITION BY RANGE (id);
        CREATE TABLE low PARTITION OF parts FOR VALUES FROM (0) TO (10);
        CREATE TABLE high (v text, id int NOT NULL); ALTER TABLE parts ATTACH PARTITION high DEFAULT;
        CREATE FUNCTION shift() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.id := NEW.id + 10; RETURN NEW; END';"
        .to_owned();
    let plain = (0..STATEMENTS.len()).map(|number| (format!("s{number}"), "int"));
    let typed = KEYS.iter().map(|(kind, _)| (format!("of_{kind}"), *kind));
    for (table, kind) in plain.chain(typed) {
        schema += &format!("CREATE TABLE {table} (id {kind} PRIMARY KEY, v text);");
        tables.push(table);
    }
    let tables: Vec<&str> = tables.iter().map(String::as_str).collect();
    let cluster = prepare(stage, Plan::nodes(2), &schema, &tables)?;
    let one = cluster.node(1)?;
    cut_all(&cluster)?;
    for (kind, values) in KEYS {
        let (table, keys) = (
            format!("of_{kind}"),
            format!("SELECT unnest('{{{values}}}'::{kind}[])"),
        );
        for style in ["ISO, DMY", "German"] {
            one.exec(&format!("INSERT INTO {table} {keys}"))?;
            let settings = format!("SET LOCAL TimeZone = 'Asia/Kolkata'; SET LOCAL DateStyle = '{style}'");
            one.exec(&format!("{settings}; DELETE FROM {table}"))?;
            expect_tombstones(one, &table, &keys)?;
        }
    }
    for (number, (statement, freed)) in STATEMENTS.iter().enumerate() {
        let table = format!("s{number}");
        one.exec(&format!("INSERT INTO {table} SELECT generate_series(1, 5)"))?;
        one.exec(&statement.replace("$t", &table))?;
        expect_tombstones(one, &table, &format!("SELECT unnest(ARRAY[{freed}])"))?;
    }
    one.exec(
        "INSERT INTO parts VALUES (1), (2), (11), (12); UPDATE parts SET v = 'x';
         UPDATE parts SET id = 21 WHERE id = 1; UPDATE parts SET id = 22 WHERE id = 11; DELETE FROM high WHERE id = 12",
    )?;
    expect_tombstones(one, "parts", "VALUES (1), (11), (12)")
}

fn limits(stage: &Stage) -> Result<()> {
    // The rows are there before replication begins, and the large table's deletes are never applied.
    let schema = format!(
        "{TABLE}; INSERT INTO t SELECT generate_series(1, 200000);
         CREATE TABLE large (id int PRIMARY KEY); INSERT INTO large SELECT generate_series(1, 130000)"
    );
    let cluster = prepare(stage, Plan::nodes(2), &schema, &["t", "large"])?;
    let one = cluster.node(1)?;
    cut_all(&cluster)?;
    let mut deleted = 0;
    let mut is_batched = || -> Result<bool> {
        let before = one.number(BATCHES)?;
        deleted += 1000;
        one.exec(&format!(
            "DELETE FROM t WHERE id > {deleted} - 1000 AND id <= {deleted}"
        ))?;
        Ok(one.number(BATCHES)? > before)
    };
    let mut rounds = 0;
    while is_batched()? {
        rounds += 1;
        ensure!(rounds < 100, "batches are added without a limit");
    }
    ensure!(rounds >= 64, "only {rounds} deletes were batched");
    heal_all(&cluster)?;
    wait::until("old batches no longer count", TIMEOUT, || {
        let batched = is_batched()?;
        cluster.sync_all()?;
        Ok(Probe::when(batched, "tombstones are stored singly"))
    })?;
    expect_tombstones(one, "t", &format!("SELECT generate_series(1, {deleted})"))?;

    // The buffer fills up in a subtransaction that is rolled back, and then in one that is not.
    cut_all(&cluster)?;
    one.exec(
        "BEGIN; DELETE FROM large WHERE id <= 1000; SAVEPOINT undone; DELETE FROM large; ROLLBACK TO undone;
         DELETE FROM large WHERE id <= 120000; COMMIT",
    )?;
    expect_tombstones(one, "large", "SELECT generate_series(1, 120000)")
}

fn pruned_after_vacuum(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2)
        .with("ha.settle_interval", "100ms")
        .with("ha.conflict_horizon", "1d");
    let cluster = prepare(stage, plan, TABLE, &["t"])?;
    let node = cluster.node(1)?;
    // As a table copy stores them, with their times.
    let add = |hours: u32| {
        node.exec(&format!(
            "INSERT INTO ha.dead_row_entries
             SELECT 't'::regclass, decode(md5(g::text), 'hex'), 0, now() - interval '{hours} h' + g * interval '1 ms', 2
               FROM generate_series(1, 5000) g"
        ))
    };
    let keep = |hours: u32, left: &str| {
        node.exec(&format!("ALTER SYSTEM SET ha.conflict_horizon = '{hours}h'"))?;
        node.exec("SELECT pg_reload_conf()")?;
        node.eventually(
            "SELECT count(*), extract(hour FROM now() - min(deleted_at)) FROM ha.dead_rows",
            left,
        )
    };
    add(9)?;
    add(6)?;
    keep(7, "5000 | 6")?;
    node.exec("VACUUM ha.dead_row_entries")?;
    add(1)?;
    keep(2, "5000 | 1")
}

/// Runs `deletes` on n1 while n2 does not receive, and lets n2 apply them once n3 has reported that it is past them.
fn apply_late(cluster: &Cluster, deletes: &str, hears_third: bool) -> Result<()> {
    let one = cluster.node(1)?;
    let two = cluster.node(2)?;
    disable(cluster, one, two)?;
    one.exec(deletes)?;
    let now = one.number("SELECT (extract(epoch FROM clock_timestamp()) * 1e6)::bigint - 946684800000000")?;
    let is_past = format!(
        "SELECT count(*) FROM ha.seen_origins JOIN ha.subscription_catalog USING (subscription_id)
          WHERE provider_node_id = 3 AND settled > {now}"
    );
    wait::until("n3 reports a watermark after the deletes", TIMEOUT, || {
        // An idle node reports only once a minute.
        cluster.everywhere("SELECT pg_current_xact_id()")?;
        Ok(Probe::when(one.number(&is_past)? == 1, "n1 has no such report"))
    })?;
    if hears_third {
        cluster.sync(3, 2)?;
    }
    enable(one, two)?;
    cluster.sync(1, 2)
}

fn settled(stage: &Stage) -> Result<()> {
    let schema = format!("{TABLE}; CREATE TABLE counters (id int PRIMARY KEY, n int)");
    let cluster = prepare(stage, Plan::nodes(3), &schema, &["t", "counters"])?;
    cluster.everywhere("SELECT ha.column_set_merge('counters', 'n', 'delta')")?;
    let one = cluster.node(1)?;
    let two = cluster.node(2)?;
    let three = cluster.node(3)?;
    one.exec("INSERT INTO t SELECT generate_series(1, 400); INSERT INTO counters VALUES (1, 0)")?;
    cluster.sync_all()?;

    apply_late(
        &cluster,
        "DELETE FROM t WHERE id > 100; DELETE FROM counters",
        true,
    )?;
    expect_tombstones(two, "t", "SELECT 1 WHERE false")?;
    expect_tombstones(two, "counters", "VALUES (1)")?;

    // An older update is still to come from n3.
    disable(&cluster, three, two)?;
    three.exec("UPDATE t SET v = 'older' WHERE id = 1")?;
    apply_late(&cluster, "DELETE FROM t WHERE id = 1", false)?;
    enable(three, two)?;
    cluster.sync_all()?;
    cluster.expect_all("SELECT count(*) FROM t", "99")?;

    // The reader of this slot could copy the table from n2, and then get older changes of n3.
    three.exec("SELECT pg_create_logical_replication_slot('newcomer', 'pg_ha')")?;
    apply_late(&cluster, "DELETE FROM t WHERE id = 2", true)?;
    expect_tombstones(two, "t", "VALUES (1), (2)")?;
    compare::identical(&cluster, &["t", "counters"])
}
