//! Failure story: a node updates a counter whose key another node had deleted earlier. The pre-image omits the
//! tombstone, so other nodes assign the change to the deleted row generation.

use anyhow::{Result, anyhow};

use super::special_cases::prepare;
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::sql::literal;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{counter, disable};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "converges_told_after_crash",
        "what is counted right after a crash is counted on this node only",
        after_crash,
    )
    .full_only(),
    Scenario::new(
        "converges_told_while_deleted",
        "a row that is inserted while its delete is being applied stays on this node only",
        while_deleted,
    )
    .full_only(),
    Scenario::new(
        "converges_told_same_statement",
        "a statement that frees a key and takes it again never ends, or fails",
        same_statement,
    )
    .full_only(),
    Scenario::new(
        "converges_told_comes_again",
        "a restarted stream brings back a row that was deleted before it arrived",
        not_reapplied,
    )
    .full_only(),
];

/// Rows arrive after a delete whose writer had seen them, and are skipped silently. They must not be applied when the
/// stream restarts: the second row's pre-image showed that its writer knew of the first row's delete.
fn not_reapplied(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(3), TABLES, &["t"])?;
    cluster.everywhere("SELECT ha.column_set_merge('t', 'n', 'delta')")?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    cluster.sync_all()?;
    suppress_watermarks(two)?;
    disable(&cluster, two, one)?;
    let name = Cluster::subscription_name(two, one);
    let skipped = counter(&cluster, one, &name, "rows_skipped")?;
    for id in [1, 2] {
        two.exec(&format!("INSERT INTO t VALUES ({id}, 5)"))?;
        // To wait for a marker of n2's would ask n1, too, how far it is.
        wait::until("the row is on n3", TIMEOUT, || {
            let rows = three.number("SELECT count(*) FROM t")?;
            Ok(Probe::when(rows == 1, "it is not"))
        })?;
        three.exec(&format!("DELETE FROM t WHERE id = {id}"))?;
        cluster.sync(3, 2)?;
    }
    cluster.sync(3, 1)?;
    one.exec(&format!("SELECT ha.sub_enable({})", literal(&name)))?;
    wait::until("n1 has skipped both rows", TIMEOUT, || {
        let now = counter(&cluster, one, &name, "rows_skipped")?;
        Ok(Probe::when(
            now >= skipped + 2,
            format!("{now}, not {skipped} + 2"),
        ))
    })?;
    // Without a last question how far n1 is.
    two.kill_server()?;
    two.start()?;
    cluster.wait_replicating()?;
    cluster.sync_all()?;
    cluster.expect_all("SELECT count(*) FROM t", "0")
}

const TABLES: &str =
    "CREATE TABLE t (id int PRIMARY KEY, n int); CREATE TABLE held (id int PRIMARY KEY, v int)";
/// Rows as `id n`, in their order.
const ROWS: &str = "SELECT string_agg(concat(id, ' ', n), ', ' ORDER BY id) FROM t";

/// Suppresses periodic watermarks, so that only the changes themselves carry this node's knowledge.
fn suppress_watermarks(node: &Node) -> Result<()> {
    node.configure(&[("ha.settle_interval", "1h")])?;
    node.on("postgres").exec("SELECT pg_reload_conf()")
}

fn after_crash(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2).with("max_prepared_transactions", "5");
    let cluster = prepare(stage, plan, TABLES, &["t"])?;
    cluster.everywhere("SELECT ha.column_set_merge('t', 'n', 'delta')")?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t VALUES (1, 5)")?;
    cluster.sync_all()?;
    suppress_watermarks(two)?;
    one.exec("DELETE FROM t WHERE id = 1")?;
    one.exec("INSERT INTO t VALUES (1, 27)")?;
    cluster.sync_all()?;
    // A lock that survives the restart keeps the workers from reading their node's identity.
    two.exec("BEGIN; LOCK TABLE ha.node_catalog; PREPARE TRANSACTION 'held'")?;
    two.kill_server()?;
    two.start()?;
    two.exec("UPDATE t SET n = n + 6 WHERE id = 1")?;
    two.exec("ROLLBACK PREPARED 'held'")?;
    cluster.wait_replicating()?;
    cluster.sync_all()?;
    cluster.expect_all(ROWS, "1 33")
}

/// The key of a row that a statement has just freed itself, and the same key several times in one statement.
fn same_statement(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(2), TABLES, &["t"])?;
    cluster.everywhere("SELECT ha.column_set_merge('t', 'n', 'delta')")?;
    let one = cluster.node(1)?;
    for statement in [
        "INSERT INTO t VALUES (2, 20), (3, 30), (4, 40)",
        "UPDATE t SET id = id - 1",
        "WITH gone AS (DELETE FROM t WHERE id = 1 RETURNING *) INSERT INTO t SELECT * FROM gone",
        "INSERT INTO t VALUES (5, 1), (5, 2), (1, 0) ON CONFLICT DO NOTHING",
        "INSERT INTO t VALUES (5, 4) ON CONFLICT (id) DO UPDATE SET n = t.n + excluded.n",
        "BEGIN; DELETE FROM t WHERE id = 2; INSERT INTO t VALUES (2, 7); UPDATE t SET n = n + 1 WHERE id = 2; COMMIT",
    ] {
        one.exec(statement)?;
    }
    cluster.sync_all()?;
    cluster.expect_all(ROWS, "1 20, 2 8, 3 40, 5 5")
}

fn while_deleted(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(2), TABLES, &["t", "held"])?;
    cluster.everywhere("SELECT ha.column_set_merge('t', 'n', 'delta')")?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t VALUES (1, 5); INSERT INTO held VALUES (1, 0)")?;
    cluster.sync_all()?;
    suppress_watermarks(two)?;
    let waiting = |wanted: i64| {
        wait::until(&format!("{wanted} processes wait"), TIMEOUT, || {
            let count = two.number("SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'")?;
            Ok(Probe::when(count >= wanted, format!("{count} do")))
        })
    };
    let mut holder = two.session()?;
    holder.exec("BEGIN; UPDATE held SET v = 5 WHERE id = 1")?;
    one.exec("BEGIN; DELETE FROM t WHERE id = 1; UPDATE held SET v = 1 WHERE id = 1; COMMIT")?;
    waiting(1)?;
    std::thread::scope(|scope| {
        let inserting = scope.spawn(|| two.exec("INSERT INTO t VALUES (1, 6)"));
        let waited = waiting(2);
        holder.exec("ROLLBACK")?;
        inserting
            .join()
            .map_err(|_| anyhow!("the thread that inserts panicked"))??;
        waited
    })?;
    two.exec("UPDATE t SET n = n + 27 WHERE id = 1")?;
    cluster.sync_all()?;
    cluster.expect_all(ROWS, "1 33")
}
