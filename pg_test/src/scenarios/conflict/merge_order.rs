//! Failure story: changes of a counter's row reach a third node out of causal order, and it ends with a different row
//! than their writers.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::merge_rules::expect;
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::wait;
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{add_everywhere, disable, enable};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "merge_order_null",
        "a counter in a partition is made NULL before its row has come, and shows 0",
        null,
    )
    .full_only(),
    Scenario::new(
        "merge_order_gone",
        "a row that is asked for has been deleted, and the next row with its key is taken for as dead",
        gone,
    )
    .full_only(),
    Scenario::new(
        "merge_order_left_out",
        "a row that was gone when it was asked for is reported as missing by the changes that follow",
        left_out,
    )
    .full_only(),
    Scenario::new(
        "merge_order_retried",
        "a change stays quarantined until all nodes have a delete that its writer had not seen, and \
         brings the row back",
        retried,
    )
    .full_only(),
    Scenario::new(
        "merge_order_truncated",
        "one transaction deletes a row and truncates its table, and the row generations before and after \
         the TRUNCATE are summed",
        truncated,
    )
    .full_only(),
    Scenario::new(
        "merge_order_partition_emptied",
        "a row moves to a key whose partition was truncated after its delete, and the stream stalls \
         permanently",
        partition_truncated,
    )
    .full_only(),
    Scenario::new(
        "merge_order_split",
        "a transaction deletes and reinserts a row, only the insert is quarantined, and its retry treats \
         the row as deleted",
        split,
    )
    .full_only(),
    Scenario::new(
        "merge_order_rival",
        "a retried change takes a unique value from a newer row of its own origin",
        unique_conflict,
    )
    .full_only(),
    Scenario::new(
        "merge_order_gaps",
        "a node with changes in quarantine leaves a large value alone, and another one takes its own \
         for the same",
        gaps,
    )
    .full_only(),
    Scenario::new(
        "merge_order_successor",
        "a row gets another key, and the large value of the next row at its old one, which was asked for",
        successor,
    )
    .full_only(),
];

enum Step {
    /// A node writes.
    On(usize, &'static str),
    /// Delivers one node's changes to another.
    Pass(usize, usize),
}
use Step::{On, Pass};

/// Three nodes with `t`, between which nothing flows but what the steps say, and in the end everything.
fn play(stage: &Stage, schema: &str, steps: &[Step], wanted: &str) -> Result<Arc<Cluster>> {
    play_on(stage, Plan::nodes(3), schema, steps, wanted)
}

fn play_on(stage: &Stage, plan: Plan, schema: &str, steps: &[Step], wanted: &str) -> Result<Arc<Cluster>> {
    let plan = plan
        .with("ha.exception_behaviour", "quarantine_row")
        .with("ha.exception_auto_retry", "off");
    let cluster = stage.mesh(plan, schema)?;
    cluster.everywhere("SELECT ha.column_set_merge('t', 'n', 'delta')")?;
    add_everywhere(&cluster, "default", &["t"])?;
    for (from, to) in cluster.pairs() {
        disable(&cluster, from, to)?;
    }
    for step in steps {
        match *step {
            On(node, statement) => cluster.node(node)?.exec(statement)?,
            Pass(from, to) => {
                enable(cluster.node(from)?, cluster.node(to)?)?;
                cluster.sync(from, to)?;
                disable(&cluster, cluster.node(from)?, cluster.node(to)?)?;
            }
        }
    }
    for (from, to) in cluster.pairs() {
        enable(from, to)?;
    }
    cluster.sync_all()?;
    expect(
        &cluster,
        "SELECT string_agg(left(t::text, 12), ' ' ORDER BY id) FROM t",
        wanted,
    )?;
    Ok(cluster)
}

const PARTITIONED: &str = "CREATE TABLE t (id int PRIMARY KEY, n int) PARTITION BY RANGE (id);
    CREATE TABLE part (n int, id int NOT NULL); ALTER TABLE t ATTACH PARTITION part DEFAULT";

fn partition_truncated(stage: &Stage) -> Result<()> {
    let steps = [
        On(2, "INSERT INTO t VALUES (2, 1); DELETE FROM t"),
        Pass(2, 1),
        On(1, "TRUNCATE part"),
        On(1, "INSERT INTO t VALUES (1, 5)"),
        On(1, "UPDATE t SET id = 2"),
        Pass(1, 2),
    ];
    // The streams sent their watermarks before any of these changes.
    let plan = Plan::nodes(3).with("ha.settle_interval", "100ms");
    play_on(stage, plan, PARTITIONED, &steps, "(2,5)").map(drop)
}

fn null(stage: &Stage) -> Result<()> {
    let steps = [
        On(1, "INSERT INTO t VALUES (1, 5)"),
        Pass(1, 2),
        On(2, "UPDATE t SET n = NULL"),
        Pass(2, 3),
    ];
    play(stage, PARTITIONED, &steps, "(1,)").map(drop)
}

const LARGE: &str =
    "CREATE TABLE t (id int PRIMARY KEY, n int, big text); ALTER TABLE t ALTER big SET STORAGE EXTERNAL";

fn gone(stage: &Stage) -> Result<()> {
    let steps = [
        On(2, "INSERT INTO t VALUES (1, 5, repeat('x', 9000))"),
        Pass(2, 1),
        On(2, "DELETE FROM t"),
        On(1, "UPDATE t SET n = n + 1"),
        Pass(2, 1),
        Pass(1, 3),
        On(2, "INSERT INTO t VALUES (1, 7, 'again')"),
    ];
    play(stage, LARGE, &steps, "(1,7,again)").map(drop)
}

fn left_out(stage: &Stage) -> Result<()> {
    let steps = [
        On(
            1,
            "INSERT INTO t SELECT g, 5, repeat('x', 9000) FROM generate_series(1, 2) g",
        ),
        On(1, "UPDATE t SET id = id + 10"),
        On(1, "UPDATE t SET big = 'small' WHERE id = 12"),
        On(1, "DELETE FROM t"),
        On(1, "INSERT INTO t VALUES (12, 7, 'again')"),
        On(1, "UPDATE t SET id = 3"),
    ];
    let cluster = play(stage, LARGE, &steps, "(3,7,again)")?;
    expect(
        &cluster,
        "SELECT array(SELECT conflict_type FROM ha.conflicts)",
        "{}",
    )
}

const PLAIN: &str = "CREATE TABLE t (id int PRIMARY KEY, n int)";
const REFUSE: &str = "ALTER TABLE t ADD CONSTRAINT small CHECK (n < 10)";
const ACCEPT: &str = "ALTER TABLE t DROP CONSTRAINT small";
const RETRY: &str = "SELECT ha.exception_retry()";

fn retried(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(3)
        .with("ha.settle_interval", "100ms")
        .with("ha.exception_auto_retry", "off");
    let cluster = stage.mesh(plan, PLAIN)?;
    cluster.everywhere("SELECT ha.column_set_merge('t', 'n', 'delta')")?;
    add_everywhere(&cluster, "default", &["t"])?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    for restarts in [false, true] {
        cluster.node(2)?.exec(REFUSE)?;
        cluster.node(1)?.exec("INSERT INTO t VALUES (1, 5)")?;
        cluster.sync_all()?;
        [one, two]
            .into_iter()
            .try_for_each(|to| disable(&cluster, three, to))?;
        cluster.node(3)?.exec("DELETE FROM t")?;
        cluster.node(1)?.exec("UPDATE t SET n = n + 20")?;
        cluster.sync(1, 2)?;
        [one, two].into_iter().try_for_each(|to| enable(three, to))?;
        cluster.sync_all()?;
        if restarts {
            two.kill_server()?;
            two.start()?;
            cluster.wait_replicating()?;
        }
        // Meanwhile all nodes repeatedly send watermarks that cover the delete.
        wait::holds("the update waits on n2", Duration::from_secs(3), || {
            cluster.sync_all()?;
            let waiting = two.number("SELECT count(*) FROM ha.exceptions WHERE state = 'pending'")?;
            ensure!(waiting == 1, "{waiting} changes wait");
            Ok(())
        })?;
        cluster.node(2)?.exec(ACCEPT)?;
        cluster.node(2)?.exec(RETRY)?;
        expect(&cluster, "SELECT count(*) FROM t", "0")?;
    }
    Ok(())
}

fn truncated(stage: &Stage) -> Result<()> {
    for transaction in [
        "INSERT INTO t VALUES (1, 5); DELETE FROM t; INSERT INTO t VALUES (1, 7); TRUNCATE t",
        "TRUNCATE t; INSERT INTO t VALUES (1, 7); TRUNCATE t",
        "TRUNCATE t; INSERT INTO t VALUES (1, 7); DELETE FROM t",
    ] {
        let steps = [
            On(3, transaction),
            Pass(3, 1),
            On(1, "INSERT INTO t VALUES (1, 1)"),
            Pass(1, 2),
            On(3, "INSERT INTO t VALUES (1, 2)"),
        ];
        play(stage, PLAIN, &steps, "(1,3)")?;
    }
    Ok(())
}

fn split(stage: &Stage) -> Result<()> {
    let steps = [
        On(2, REFUSE),
        On(1, "TRUNCATE t; INSERT INTO t VALUES (1, 5), (2, 20)"),
        On(1, "DELETE FROM t WHERE id = 1; INSERT INTO t VALUES (1, 30)"),
        Pass(1, 2),
        On(2, ACCEPT),
        On(2, RETRY),
    ];
    play(stage, PLAIN, &steps, "(1,30) (2,20)")?;
    // The delete is quarantined too, and a third node reports it first.
    let steps = [
        On(2, REFUSE),
        On(
            1,
            "INSERT INTO t VALUES (1, 20); DELETE FROM t; INSERT INTO t VALUES (1, 1)",
        ),
        Pass(1, 2),
        Pass(1, 3),
        On(3, "UPDATE t SET n = n + 2"),
        Pass(3, 2),
        On(2, ACCEPT),
        On(2, RETRY),
    ];
    play(stage, PLAIN, &steps, "(1,3)").map(drop)
}

fn unique_conflict(stage: &Stage) -> Result<()> {
    let steps = [
        On(2, REFUSE),
        On(1, "INSERT INTO t VALUES (1, 20, 7), (3, 20, 8)"),
        On(3, "INSERT INTO t VALUES (4, 0, 7), (5, 0, 8)"),
        On(1, "DELETE FROM t"),
        On(1, "INSERT INTO t VALUES (2, 1, 7), (0, 1, 8)"),
        Pass(1, 2),
        On(2, ACCEPT),
        On(2, RETRY),
    ];
    play(
        stage,
        "CREATE TABLE t (id int PRIMARY KEY, n int, code int UNIQUE)",
        &steps,
        "(0,1,8) (2,1,7)",
    )
    .map(drop)
}

fn gaps(stage: &Stage) -> Result<()> {
    let steps = [
        On(1, "INSERT INTO t VALUES (1, 0, repeat('a', 9000))"),
        Pass(1, 2),
        Pass(1, 3),
        On(1, REFUSE),
        On(3, "UPDATE t SET n = n + 20, big = repeat('b', 9000)"),
        Pass(3, 1),
        Pass(3, 2),
        On(1, "UPDATE t SET n = n + 1"),
        On(1, ACCEPT),
        On(1, RETRY),
        Pass(3, 1),
    ];
    play(stage, LARGE, &steps, "(1,21,aaaaaa").map(drop)
}

fn successor(stage: &Stage) -> Result<()> {
    let steps = [
        On(1, "INSERT INTO t VALUES (1, 0, repeat('a', 9000))"),
        On(1, "UPDATE t SET id = 2"),
        On(
            1,
            "UPDATE t SET id = 3; INSERT INTO t VALUES (2, 0, repeat('b', 9000))",
        ),
    ];
    play(stage, LARGE, &steps, "(2,0,bbbbbbb (3,0,aaaaaaa").map(drop)
}
