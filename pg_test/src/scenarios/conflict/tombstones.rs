//! Failure story: tombstones and row versions grow with each change of a busy row until the stream cannot keep up; or a
//! node prunes a tombstone before the other nodes know that it had applied the delete.

use std::time::Duration;

use anyhow::{Result, ensure};

use super::special_cases::{cut_all, heal_all, prepare};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::node::{Node, Stop};
use crate::harness::sql;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{disable, wait_converged};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "converges_busy_rows",
        "a counter that all nodes change, or a key that is deleted again and again, costs more with \
         each change",
        busy_rows,
    )
    .full_only(),
    Scenario::new(
        "converges_absent_node",
        "a node is down for so long that tombstones are pruned, and the other nodes reject one another's \
         changes",
        absent_node,
    )
    .full_only(),
    Scenario::new(
        "converges_after_absence",
        "a group was away for days, and one pruned delete quarantines its inserts into all tables",
        after_absence,
    )
    .full_only(),
    Scenario::new(
        "converges_lost_node",
        "a node is lost for good, its last changes had reached some of the others, and these differ for \
         ever",
        lost_node,
    )
    .full_only(),
    Scenario::new(
        "converges_next_life",
        "a node stops sending a tombstone before its watermark covers it, and the row that it reinserts \
         is lost elsewhere",
        next_generation,
    )
    .full_only(),
    Scenario::new(
        "converges_second_direction",
        "a node that sent its changes begins to get others', and a row that it was deleting at that \
         moment comes back",
        second_direction,
    )
    .full_only(),
    Scenario::new(
        "converges_emptied",
        "a TRUNCATE empties tables that were never sent, or silently removes rows that its writer had not \
         seen",
        truncated,
    )
    .full_only(),
    Scenario::new(
        "converges_emptied_twice",
        "two nodes empty a table of counters at once, and what one of them counts afterwards is gone \
         there",
        truncated_twice,
    )
    .full_only(),
    Scenario::new(
        "converges_beside_quarantine",
        "a change of one node waits in quarantine, and changes that others make in turn are reported as \
         conflicts",
        with_quarantine,
    )
    .full_only(),
    Scenario::new(
        "converges_old_life",
        "a restarted node sends a tombstone that another node pruned long ago, and a counter starts over \
         there",
        old_generation,
    )
    .full_only(),
];

fn second_direction(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    cluster.create_nodes()?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere(
        "CREATE TABLE t (id int PRIMARY KEY, v text); SELECT ha.repset_add_table('default', 't')",
    )?;
    cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    one.exec("INSERT INTO t VALUES (1, 'first'), (2, 'second')")?;
    cluster.sync(1, 2)?;
    let mut deleting = one.session()?;
    deleting.exec("BEGIN; DELETE FROM t WHERE id = 1")?;
    std::thread::scope(|scope| {
        let subscribing = scope.spawn(|| cluster.subscribe(2, 1));
        let held = wait::holds(
            "n2 sends nothing before it knows what n1 deletes",
            Duration::from_secs(1),
            || {
                let slots = two.number("SELECT count(*) FROM pg_replication_slots")?;
                ensure!(slots == 0, "n2 has a slot already");
                Ok(())
            },
        );
        two.exec("UPDATE t SET v = 'late'")?;
        deleting.exec("COMMIT")?;
        held?;
        subscribing
            .join()
            .map_err(|_| anyhow::anyhow!("the thread that subscribes panicked"))??;
        anyhow::Ok(())
    })?;
    cluster.wait_replicating()?;
    two.exec("UPDATE t SET v = 'last'")?;
    cluster.sync_all()?;
    cluster.expect_all("SELECT string_agg(concat(id, v), ' ') FROM t", "2last")
}

fn truncated(stage: &Stage) -> Result<()> {
    let cluster = prepare(
        stage,
        Plan::nodes(2),
        "CREATE TABLE parent (id int PRIMARY KEY)",
        &["parent"],
    )?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO parent VALUES (1)")?;
    cluster.sync_all()?;
    two.exec(
        "CREATE TABLE own (id int PRIMARY KEY, parent int REFERENCES parent); INSERT INTO own VALUES (1, 1)",
    )?;
    // In turn: no conflict.
    one.exec("TRUNCATE parent CASCADE")?;
    cluster.sync_all()?;
    let kept = two.number("SELECT count(*) FROM own")?;
    ensure!(kept == 1, "a remote TRUNCATE has truncated a local-only table");
    cluster.expect_all("SELECT count(*) FROM parent", "0")?;
    cluster.expect_all("SELECT count(*) FROM ha.conflicts", "0")?;
    // Not seen by the writer.
    cut_all(&cluster)?;
    two.exec("INSERT INTO parent VALUES (2), (3)")?;
    one.exec("TRUNCATE parent")?;
    heal_all(&cluster)?;
    cluster.expect_all("SELECT count(*) FROM parent", "0")?;
    let conflicts_text = sql::show(&two.rows(
        "SELECT conflict_type, resolution, local_origin, local_commit_ts < remote_commit_ts, string_agg(local_row::text, ' ' ORDER BY key)
           FROM ha.conflicts GROUP BY 1, 2, 3, 4",
    )?);
    ensure!(
        conflicts_text == r#"delete_origin_differs | apply_remote | n2 | t | {"id": 2} {"id": 3}"#,
        "n2 reports {conflicts_text:?} for the rows that it lost"
    );
    // Counters are removed although they are newer, except those of a later generation.
    cluster.everywhere(
        "CREATE TABLE counters (id int PRIMARY KEY, n int) PARTITION BY RANGE (id);
         CREATE TABLE below (n int, id int NOT NULL); ALTER TABLE counters ATTACH PARTITION below DEFAULT;
         SELECT ha.repset_add_table('default', 'counters'), ha.column_set_merge('counters', 'n', 'delta')",
    )?;
    one.exec("INSERT INTO counters VALUES (1, 0), (2, 0), (3, 0)")?;
    cluster.sync_all()?;
    cut_all(&cluster)?;
    one.exec("TRUNCATE counters")?;
    two.exec(
        "UPDATE counters SET n = 7 WHERE id = 1; DELETE FROM counters WHERE id = 2; INSERT INTO counters VALUES (2, 8)",
    )?;
    heal_all(&cluster)?;
    cluster.expect_all("SELECT n FROM counters", "8")?;
    let conflicts_text = sql::show(
        &two.rows("SELECT key, local_row FROM ha.conflicts WHERE relation = 'counters'::regclass")?,
    );
    ensure!(
        conflicts_text == r#"{"id": 1} | {"n": 7, "id": 1}"#,
        "n2 reports {conflicts_text:?} for the counters that it lost"
    );
    Ok(())
}

/// The second TRUNCATE ends every row generation that the first one ends, and changes after it belong to later
/// generations.
fn truncated_twice(stage: &Stage) -> Result<()> {
    const TABLES: &str = "CREATE TABLE t (id int PRIMARY KEY, n int);
        CREATE TABLE parts (id int PRIMARY KEY, n int) PARTITION BY RANGE (id);
        CREATE TABLE low PARTITION OF parts FOR VALUES FROM (0) TO (10);
        CREATE TABLE high PARTITION OF parts FOR VALUES FROM (10) TO (20)";
    let cluster = prepare(stage, Plan::nodes(2), TABLES, &["t", "parts"])?;
    cluster.everywhere(
        "SELECT ha.column_set_merge('t', 'n', 'delta'), ha.column_set_merge('parts', 'n', 'delta')",
    )?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t VALUES (1, 1); INSERT INTO parts VALUES (1, 1), (11, 1)")?;
    cluster.sync_all()?;
    cut_all(&cluster)?;
    one.exec("TRUNCATE t, parts")?;
    two.exec("TRUNCATE t, low")?;
    two.exec(
        "INSERT INTO t VALUES (1, 7), (2, 7); INSERT INTO parts VALUES (1, 7); UPDATE parts SET n = n + 1 WHERE id = 11",
    )?;
    heal_all(&cluster)?;
    cluster.expect_all(
        "SELECT string_agg(concat(id, ' ', n), ', ' ORDER BY id) FROM t",
        "1 7, 2 7",
    )?;
    // Of the other partition the first one ends all that its writer had not seen end.
    cluster.expect_all(
        "SELECT string_agg(concat(id, ' ', n), ', ' ORDER BY id) FROM parts",
        "1 7",
    )
}

const COUNTERS: &str = "CREATE TABLE t (id int PRIMARY KEY, n int)";

fn counters(stage: &Stage, nodes: usize) -> Result<std::sync::Arc<Cluster>> {
    let cluster = prepare(stage, Plan::nodes(nodes), COUNTERS, &["t"])?;
    cluster.everywhere("SELECT ha.column_set_merge('t', 'n', 'delta')")?;
    Ok(cluster)
}

/// Runs a statement so often, each time in a transaction of its own.
fn repeat(node: &Node, times: usize, statement: &str) -> Result<()> {
    let body = format!("BEGIN FOR i IN 1..{times} LOOP {statement}; COMMIT; END LOOP; END");
    node.exec(&format!("DO $$ {body} $$"))
}

fn busy_rows(stage: &Stage) -> Result<()> {
    let cluster = counters(stage, 2)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t VALUES (1, 0), (2, 0)")?;
    cluster.sync_all()?;
    cut_all(&cluster)?;
    let times = 2000;
    for node in [one, two] {
        repeat(node, times, "UPDATE t SET n = n + 1 WHERE id = 1")?;
    }
    repeat(
        one,
        times,
        "DELETE FROM t WHERE id = 2; INSERT INTO t VALUES (2, i)",
    )?;
    heal_all(&cluster)?;
    compare::identical(&cluster, &["t"])?;
    cluster.expect_all(
        "SELECT string_agg(concat(id, ' ', n), ', ' ORDER BY id) FROM t",
        "1 4000, 2 2000",
    )?;
    for node in &cluster.nodes {
        for what in ["row_versions", "dead_rows"] {
            let kept = node.number(&format!("SELECT count(*) FROM ha.{what}"))?;
            // Entries that a snapshot may still see stay, like any dead tuple.
            ensure!(
                kept < 500,
                "{}: {kept} entries of ha.{what} for two rows that were changed {times} times",
                node.name
            );
        }
    }
    Ok(())
}

/// The pending quarantine entries; empty if there are none.
fn pending(node: &Node) -> Result<String> {
    node.text(
        "SELECT coalesce(string_agg(concat_ws(' ', operation, \"row\", message), ', '), '') FROM ha.exceptions
          WHERE state = 'pending'",
    )
}

fn keep_few_tombstones(node: &Node) -> Result<()> {
    node.configure(&[("ha.max_dead_rows", "1000")])?;
    node.on("postgres").exec("SELECT pg_reload_conf()")
}

fn after_absence(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2)
        .with("ha.dead_row_retention", "1s")
        .with("ha.settle_interval", "100ms");
    let schema = "CREATE TABLE t (id int PRIMARY KEY) PARTITION BY RANGE (id); CREATE TABLE t_all PARTITION OF t DEFAULT;
                  CREATE TABLE other (id int PRIMARY KEY)";
    let cluster = prepare(stage, plan, schema, &["t", "other"])?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t SELECT generate_series(1, 1500)")?;
    cluster.sync_all()?;
    let insert = |id: i32| -> Result<()> {
        two.exec(&format!("INSERT INTO t VALUES ({id})"))?;
        two.exec(&format!("INSERT INTO other VALUES ({id})"))
    };
    let quarantined = "SELECT relation, \"row\" -> 'id' FROM ha.exceptions";
    cut_all(&cluster)?;
    insert(-1)?;
    one.exec("DELETE FROM t WHERE id = 1")?;
    one.eventually(
        "SELECT count(*) FROM ha.dead_rows WHERE deleted_at < now() - interval '3 s'",
        "1",
    )?;
    heal_all(&cluster)?;
    one.expect(quarantined, "(no rows)")?;

    cut_all(&cluster)?;
    insert(-2)?;
    one.exec("DELETE FROM t WHERE id > 1")?;
    keep_few_tombstones(one)?;
    one.eventually("SELECT count(*) FROM ha.forgotten_deletes", "1")?;
    one.restart()?;
    heal_all(&cluster)?;
    one.expect(quarantined, "public.t | -2")?;
    one.expect("SELECT count(*) FROM other", "2")
}

fn absent_node(stage: &Stage) -> Result<()> {
    let cluster = counters(stage, 3)?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    one.exec("INSERT INTO t VALUES (1, 0), (2, 0), (3, 0)")?;
    cluster.sync_all()?;
    three.kill_server()?;
    // One node has pruned a tombstone that the other still has and sends. The row generation is the same.
    one.exec("DELETE FROM t WHERE id = 3; INSERT INTO t VALUES (3, 0); UPDATE t SET n = n + 9 WHERE id = 3")?;
    cluster.sync(1, 2)?;
    let so_far = format!(
        "SELECT count(*) > 0 FROM ha.dead_rows WHERE deleted_at < '{}'",
        one.text("SELECT now()")?
    );
    one.exec("INSERT INTO t SELECT generate_series(101, 1600), 0; DELETE FROM t WHERE id > 100")?;
    cluster.sync(1, 2)?;
    keep_few_tombstones(one)?;
    one.eventually(&so_far, "f")?;
    two.expect(&so_far, "t")?;
    two.exec("UPDATE t SET n = n + 1 WHERE id = 3")?;
    cluster.sync(2, 1)?;
    let counted = one.number("SELECT n FROM t WHERE id = 3")?;
    ensure!(counted == 10, "n1 counts {counted}, not 10");
    keep_few_tombstones(two)?;
    two.exec("DELETE FROM t WHERE id = 1")?;
    cluster.sync(2, 1)?;
    for node in [one, two] {
        wait::until(&format!("{} has pruned a tombstone", node.name), TIMEOUT, || {
            let found = node.number("SELECT count(*) FROM ha.forgotten_deletes")?;
            Ok(Probe::when(found > 0, "it has not"))
        })?;
    }
    for (from, to, node) in [(1, 2, one), (2, 1, two)] {
        node.exec(&format!(
            "UPDATE t SET n = n + 1 WHERE id = 2; INSERT INTO t VALUES (1{from}, 0)"
        ))?;
        cluster.sync(from, to)?;
        let refused = pending(cluster.node(to)?)?;
        ensure!(refused.is_empty(), "n{to} refuses what n{from} does: {refused}");
    }
    three.start()?;
    cluster.wait_replicating()?;
    cluster.sync_all()?;
    wait_converged(&cluster, &["t"])?;
    cluster.expect_all(
        "SELECT string_agg(concat(id, ' ', n), ', ' ORDER BY id) FROM t",
        "2 2, 3 10, 11 0, 12 0",
    )
}

/// Follows "A node that is gone for good" in docs/guides/join-and-part.md.
fn lost_node(stage: &Stage) -> Result<()> {
    let cluster = counters(stage, 3)?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    one.exec("INSERT INTO t VALUES (1, 0), (2, 0), (3, 0)")?;
    cluster.sync_all()?;
    disable(&cluster, three, two)?;
    three.exec(
        "UPDATE t SET n = n + 5 WHERE id = 1; DELETE FROM t WHERE id = 2; INSERT INTO t VALUES (4, 7)",
    )?;
    cluster.sync(3, 1)?;
    three.kill_server()?;
    two.exec("SELECT ha.sub_enable('sub_n2_n3')")?;
    for (node, id) in [(one, 1), (two, 1), (two, 3)] {
        node.exec(&format!("UPDATE t SET n = n + 1 WHERE id = {id}"))?;
    }
    cluster.sync(1, 2)?;
    cluster.sync(2, 1)?;
    let reached = |node: &Node| {
        let applied = "SELECT coalesce(applied_lsn, '0/0') - '0/0' FROM ha.status_subscriptions WHERE provider_node = 'n3'";
        node.number(applied)
    };
    ensure!(
        reached(one)? > reached(two)?,
        "n1 has {} of n3, n2 has {}",
        reached(one)?,
        reached(two)?
    );
    two.exec("SELECT ha.sub_resync_table('sub_n2_n1', 't')")?;
    ensure!(
        two.text("SELECT ha.sub_wait_for_sync('sub_n2_n1', '60 s')")? == "t",
        "the table is not copied"
    );
    two.exec("UPDATE t SET n = n + 1 WHERE id = 4")?;
    cluster.sync(1, 2)?;
    cluster.sync(2, 1)?;
    for node in [one, two] {
        let found = node.text("SELECT string_agg(concat(id, ' ', n), ', ' ORDER BY id) FROM t")?;
        ensure!(found == "1 7, 3 1, 4 8", "{} has {found}", node.name);
        // It is not there to be asked, and nothing of it is left.
        node.exec(&format!("SELECT ha.sub_drop('sub_{}_n3')", node.name))?;
        node.exec("SELECT pg_drop_replication_slot(slot_name) FROM ha.status_slots WHERE subscriber = 'n3'")?;
        node.exec("SELECT ha.node_drop('n3')")?;
        let left = node.number("SELECT count(*) FROM pg_replication_slots")?;
        ensure!(left == 1, "{} has {left} slots", node.name);
    }
    Ok(())
}

/// A little more than two of the intervals at which the supervisor checks the cluster watermark.
const TWO_GC_INTERVALS: Duration = Duration::from_millis(11_000);

fn next_generation(stage: &Stage) -> Result<()> {
    let cluster = counters(stage, 2)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t VALUES (1, 5), (2, 0), (3, 0)")?;
    cluster.sync_all()?;
    one.configure(&[("ha.settle_interval", "1h")])?;
    one.on("postgres").exec("SELECT pg_reload_conf()")?;
    two.exec("DELETE FROM t WHERE id = 1")?;
    cluster.sync(2, 1)?;
    one.exec("UPDATE t SET n = 1 WHERE id = 2")?;
    cluster.sync(1, 2)?;
    // n2 repeatedly sends a watermark that covers all this; n1 does not yet.
    wait::holds("n2 writes", TWO_GC_INTERVALS, || {
        two.exec("UPDATE t SET n = n + 1 WHERE id = 3")
    })?;
    let written = two.number("SELECT n FROM t WHERE id = 3")?;
    one.exec("INSERT INTO t VALUES (1, 7)")?;
    cluster.sync_all()?;
    cluster.expect_all(
        "SELECT string_agg(concat(id, ' ', n), ', ' ORDER BY id) FROM t",
        &format!("1 7, 2 1, 3 {written}"),
    )
}

fn with_quarantine(stage: &Stage) -> Result<()> {
    let cluster = prepare(
        stage,
        Plan::nodes(3),
        "CREATE TABLE t (id int PRIMARY KEY, v text)",
        &["t"],
    )?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    two.exec("ALTER TABLE t ADD CONSTRAINT good CHECK (v <> 'bad')")?;
    one.exec("INSERT INTO t VALUES (1, 'bad')")?;
    cluster.sync_all()?;
    ensure!(!pending(two,)?.is_empty(), "n2 has taken what it must refuse");
    three.exec("INSERT INTO t VALUES (2, 'by n3')")?;
    for iteration in 0..3 {
        for (from, to, node) in [(3, 2, three), (2, 3, two)] {
            node.exec(&format!(
                "UPDATE t SET v = 'by n{from}, {iteration}' WHERE id = 2"
            ))?;
            cluster.sync(from, to)?;
        }
    }
    let reported = three.rows("SELECT conflict_type, local_row, remote_row FROM ha.conflicts")?;
    ensure!(
        reported.is_empty(),
        "nothing was concurrent, but n3 reports:\n{}",
        sql::show(&reported)
    );
    two.exec("ALTER TABLE t DROP CONSTRAINT good")?;
    two.rows("SELECT * FROM ha.exception_retry()")?;
    wait_converged(&cluster, &["t"])
}

fn old_generation(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(3)
        .with("ha.settle_interval", "200ms")
        .node(2, |spec| {
            spec.settings
                .push(("ha.conflict_horizon".to_owned(), "0".to_owned()));
        });
    let cluster = prepare(stage, plan, "CREATE TABLE t (id int PRIMARY KEY, n int)", &["t"])?;
    cluster.everywhere("SELECT ha.column_set_merge('t', 'n', 'delta')")?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    for (id, node) in [(2, two), (3, three)] {
        let insert = format!("INSERT INTO t VALUES ({id}, 5)");
        node.exec(&format!("{insert}; DELETE FROM t WHERE id = {id}; {insert}"))?;
    }
    wait::until("n2 has pruned the tombstone", TIMEOUT, || {
        cluster.sync_all()?;
        let tombstone_count = two.number("SELECT count(*) FROM ha.dead_rows")?;
        Ok(Probe::when(tombstone_count == 0, "it has not"))
    })?;
    // Without n3, the cluster watermark advances on neither node.
    for node in [three, one, two] {
        node.stop(Stop::Fast)?;
    }
    one.start()?;
    two.start()?;
    one.exec("UPDATE t SET n = n + 1")?;
    cluster.sync(1, 2)?;
    let counted = two.number("SELECT min(n) FROM t")?;
    ensure!(counted == 6, "n2 has counted {counted}");
    Ok(())
}
