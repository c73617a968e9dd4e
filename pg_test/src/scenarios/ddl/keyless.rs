//! Guards against updates and deletes of tables without a primary key that are refused, lost, or applied to another row.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use anyhow::{Result, anyhow, ensure};

use super::support::{all_equal, run, three};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::sql::literal;
use crate::harness::template;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::membership::support::join;
use crate::scenarios::support::{disable, enable};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "keyless_bulk",
        "a bulk change of a table without a key takes quadratic time",
        bulk,
    )
    .full_only(),
    Scenario::new(
        "keyless_join",
        "a node that joins applies a change of a table without a key twice, or not at all",
        join_under_load,
    )
    .full_only(),
    Scenario::new(
        "keyless_three_groups",
        "a change of a table without a key is lost because it arrives before its row, or is not forwarded",
        three_groups,
    )
    .full_only(),
    Scenario::new(
        "keyless_changes",
        "a change of a table without a key leaves the nodes with different rows",
        changes,
    )
    .full_only(),
];

/// Runs a statement on n1, then one on n2, before either node has seen the other's.
fn concurrently(cluster: &Cluster, first: &str, second: &str) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    disable(cluster, one, two)?;
    disable(cluster, two, one)?;
    run(cluster, 1, first)?;
    run(cluster, 2, second)?;
    enable(one, two)?;
    enable(two, one)?;
    cluster.sync_all()
}

fn changes(stage: &Stage) -> Result<()> {
    let before = "CREATE ROLE app; GRANT ALL ON SCHEMA public TO app;
                  CREATE TABLE older (v int); INSERT INTO older VALUES (1), (1)";
    let cluster = three(stage, Plan::nodes(2), before)?;
    for paragraph in include_str!("keyless.sql").split("\n\n").skip(1) {
        let node = if paragraph.starts_with("-- n1") { 1 } else { 2 };
        run(
            &cluster,
            node,
            &format!("SET ROLE app; BEGIN; {paragraph}; COMMIT"),
        )?;
        cluster.sync_all()?;
    }
    run(
        &cluster,
        2,
        "SET session_replication_role = replica; DELETE FROM older WHERE ctid = '(0,1)';
         INSERT INTO upserted VALUES (1, 0) ON CONFLICT (k) DO UPDATE SET v = 9",
    )?;
    let moves_key = "INSERT INTO upserted VALUES (1, 0) ON CONFLICT (k) DO UPDATE SET k = 7";
    cluster.node(1)?.rejects(moves_key, &["0A000"], &["MERGE"])?;
    all_equal(&cluster)?;
    cluster.expect_all(
        "SELECT (SELECT count(*) FROM plain), (SELECT count(*) FROM typed), (SELECT count(*) FROM nothing),
                (SELECT sum(step) FROM chained), (SELECT count(*) FROM link), (SELECT count(*) FROM parts),
                (SELECT sum(v) FROM upserted), (SELECT count(*) FROM whole), (SELECT count(*) FROM older),
                (SELECT count(*) FROM ha.conflicts),
                (SELECT relreplident FROM pg_class WHERE oid = 'plain'::regclass)",
        "24 | 8 | 3 | 10 | 3 | 10 | 20 | 7 | 1 | 0 | d",
    )?;
    conflicts(&cluster)?;
    back_to_manual(&cluster)
}

fn conflicts(cluster: &Cluster) -> Result<()> {
    // A unique index on NOT NULL columns is a key like any other.
    concurrently(
        cluster,
        "UPDATE accounts SET v = 1; INSERT INTO accounts VALUES ('new', NULL, 1), ('loser', 'taken', 1)",
        "UPDATE accounts SET v = 2; DELETE FROM accounts WHERE name = 'deleted';
         INSERT INTO accounts VALUES ('new', NULL, 2), ('winner', 'taken', 2)",
    )?;
    let accounts = "SELECT string_agg(name || v, ' ' ORDER BY name) FROM accounts";
    cluster.expect_all(accounts, "both2 new2 winner2")?;
    run(cluster, 1, "DELETE FROM accounts WHERE name = 'winner'")?;
    cluster.on_all(|node| node.eventually(accounts, "both2 loser1 new2"))?;
    // Without one, identical rows are counted, whichever is newer.
    let shared = "SELECT string_agg(v::text, ' ' ORDER BY v) FROM shared";
    concurrently(
        cluster,
        "DELETE FROM shared WHERE v = 1",
        "UPDATE shared SET v = v; INSERT INTO shared VALUES (1)",
    )?;
    cluster.expect_all(shared, "1 2")?;
    concurrently(
        cluster,
        "UPDATE shared SET v = 3 WHERE v = 2",
        "UPDATE shared SET v = 4 WHERE v = 2",
    )?;
    cluster.node(1)?.expect(shared, "1 3")?;
    cluster.node(2)?.expect(shared, "1 4")?;
    cluster.expect_all(
        "SELECT count(*) > 0, (SELECT count(*) FROM ha.exceptions) FROM ha.conflicts
          WHERE conflict_type = 'update_missing'",
        "t | 0",
    )?;
    let (one, finding) = (
        cluster.node(1)?,
        "SELECT found FROM ha.doctor() WHERE check_name ~ 'skipped updates'",
    );
    one.expect(finding, "public.shared")?;
    one.expect("SELECT count(*) FROM ha.table_diff('shared')", "2")?;
    one.expect(finding, "none")?;
    Ok(())
}

fn back_to_manual(cluster: &Cluster) -> Result<()> {
    let set = "SELECT set_name FROM ha.tables WHERE relation = 'older'::regclass";
    cluster.expect_all(set, "default")?;
    run(cluster, 1, "SELECT ha.set_schema_mode('manual')")?;
    cluster.expect_all(set, "default_insert_only")?;
    run(cluster, 1, "DELETE FROM older; INSERT INTO older VALUES (2)")?;
    cluster.sync_all()?;
    cluster.node(2)?.expect("SELECT sum(v) FROM older", "3")
}

fn bulk(stage: &Stage) -> Result<()> {
    let cluster = three(stage, Plan::nodes(2), "SELECT")?;
    run(
        &cluster,
        1,
        "CREATE TABLE distinct_rows (n int, v numeric); CREATE TABLE same_rows (n int); CREATE INDEX ON same_rows (n)",
    )?;
    for statement in [
        "INSERT INTO distinct_rows SELECT n, n FROM generate_series(1, 100000) n",
        "INSERT INTO same_rows SELECT 1 FROM generate_series(1, 100000)",
        "UPDATE distinct_rows SET n = -n; DELETE FROM distinct_rows WHERE n % 2 = 0",
        "DELETE FROM same_rows WHERE ctid > '(10,0)'",
    ] {
        run(&cluster, 1, statement)?;
        cluster.sync_all()?;
    }
    // A row that is missing must not cost a scan either.
    let cleanup = "DELETE FROM distinct_rows WHERE n > -10000";
    concurrently(&cluster, cleanup, cleanup)?;
    all_equal(&cluster)?;
    let scans = "SELECT seq_scan FROM pg_stat_user_tables WHERE relname = 'distinct_rows'";
    let scans = cluster.node(2)?.number(scans)?;
    ensure!(scans < 2000, "n2 scanned the table {scans} times");
    cluster.expect_all("SELECT count(*) FROM distinct_rows", "45000")
}

fn three_groups(stage: &Stage) -> Result<()> {
    let cluster = three(stage, Plan::nodes(3), "SELECT")?;
    let (one, third) = (cluster.node(1)?, cluster.node(3)?);
    run(&cluster, 1, "CREATE TABLE t (v int)")?;
    cluster.sync_all()?;
    disable(&cluster, one, third)?;
    run(&cluster, 1, "INSERT INTO t VALUES (1), (2), (2)")?;
    cluster.sync(1, 2)?;
    run(
        &cluster,
        2,
        "UPDATE t SET v = 3 WHERE v = 1; DELETE FROM t WHERE ctid = '(0,2)'",
    )?;
    let waits = "SELECT current_action FROM ha.status_subscriptions WHERE provider_node = 'n2'";
    third.eventually(waits, "waiting for changes of node 1")?;
    enable(one, third)?;
    all_equal(&cluster)?;
    let rows = "SELECT string_agg(v::text, ' ' ORDER BY v), (SELECT count(*) FROM ha.conflicts) FROM t";
    cluster.expect_all(rows, "2 3 | 0")?;
    // When a group is lost, a survivor forwards what only it has received.
    disable(&cluster, one, third)?;
    run(
        &cluster,
        1,
        "UPDATE t SET v = 4 WHERE v = 2; DELETE FROM t WHERE v = 3",
    )?;
    cluster.sync(1, 2)?;
    one.kill_server()?;
    run(&cluster, 2, "SELECT ha.node_part('n1', force => true)")?;
    third.eventually(rows, "4 | 0")
}

fn join_under_load(stage: &Stage) -> Result<()> {
    // Small enough that the transaction with the savepoint is streamed.
    let cluster = stage.cluster(Plan::nodes(3).with("logical_decoding_work_mem", "64kB"))?;
    let (one, database) = (cluster.node(1)?, &cluster.database);
    template::use_ready_database(one, database)?;
    one.exec(
        "CREATE TABLE bag AS SELECT n % 2 + 1 AS node, 0 AS v FROM generate_series(1, 6) n;
         CREATE TABLE counters (node int NOT NULL UNIQUE, v int); INSERT INTO counters VALUES (1, 0), (2, 0)",
    )?;
    one.exec(&format!(
        "SELECT ha.cluster_create('n1', {})",
        literal(&one.dsn())
    ))?;
    join(&cluster, 2, 1)?;
    let is_done = AtomicBool::new(false);
    let write = |node: usize| -> Result<u32> {
        let mut session = cluster.node(node)?.session()?;
        let mut count = 0;
        while !is_done.load(Relaxed) {
            session.exec(&format!(
                "WITH gone AS (DELETE FROM bag WHERE ctid = (SELECT min(ctid) FROM bag WHERE node = {node}) RETURNING *)
                 INSERT INTO bag TABLE gone;
                 UPDATE bag SET v = v + 1 WHERE node = {node}; UPDATE counters SET v = v + 1 WHERE node = {node};
                 SELECT pg_sleep(0.02)"
            ))?;
            count += 1;
        }
        Ok(count)
    };
    let written = std::thread::scope(|scope| {
        let writers = [1, 2].map(|node| scope.spawn(move || write(node)));
        let joined = join(&cluster, 3, 1);
        is_done.store(true, Relaxed);
        let counts = writers
            .into_iter()
            .map(|writer| writer.join().map_err(|_| anyhow!("a writer panicked"))?);
        joined.and(counts.sum::<Result<u32>>())
    })?;
    let facts = "SELECT count(*), sum(v), (SELECT sum(v) FROM counters), (SELECT count(*) FROM ha.exceptions) FROM bag";
    let expected = format!("6 | {} | {written} | 0", 3 * written);
    cluster.on_all(|node| node.eventually(facts, &expected))?;
    run(
        &cluster,
        3,
        "BEGIN; INSERT INTO bag SELECT 3, n FROM generate_series(1, 2000) n; UPDATE bag SET v = 1 WHERE node = 3;
         SAVEPOINT s; UPDATE bag SET v = 5; DELETE FROM bag; SELECT pg_sleep(0.5); ROLLBACK TO s;
         DELETE FROM bag WHERE node < 3; COMMIT",
    )?;
    let expected = format!("2000 | 2000 | {written} | 0");
    cluster.on_all(|node| node.eventually(facts, &expected))
}
