//! Failure story: one change in a provider's quarantine makes its subscribers fetch every updated row that has a large
//! value, with a login for each transaction. Or they fetch too few, and keep a value that the provider lacks.

use std::time::Duration;

use anyhow::{Result, ensure};

use crate::harness::cluster::Plan;
use crate::harness::compare;
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{add_everywhere, disable, enable};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "fetches_beside_quarantine",
        "a quarantined change makes subscribers fetch unrelated rows, and each transaction logs in again",
        run,
    )
    .full_only(),
    Scenario::new(
        "fetches_behind_quarantine",
        "a quarantined change hides that the writer had a third node's later one, whose large value is lost",
        third_node,
    )
    .full_only(),
    Scenario::new(
        "fetches_after_pruning",
        "a merged row's version is pruned before all writers have seen it, and the row keeps another large value",
        after_pruning,
    )
    .full_only(),
];

const SCHEMA: &str =
    "CREATE TABLE t (id int PRIMARY KEY, n int, large text); ALTER TABLE t ALTER large SET STORAGE EXTERNAL";

/// The backends that have answered fetches since this position of the log, once for each fetch.
fn fetches(node: &Node, position: u64) -> Result<Vec<String>> {
    let log = node.log_since(position)?;
    let lines = log.lines().filter(|line| line.contains("FROM ha.asked_row("));
    Ok(lines
        .filter_map(|line| Some(line.split_once(' ')?.0.to_owned()))
        .collect())
}

fn update_each(node: &Node) -> Result<()> {
    (1..=60).try_for_each(|id| node.exec(&format!("UPDATE t SET n = n + 1 WHERE id = {id}")))
}

fn run(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2)
        .with("ha.settle_interval", "100ms")
        .with("log_line_prefix", "%p ")
        .with("log_statement", "all");
    let cluster = stage.mesh(plan, SCHEMA)?;
    add_everywhere(&cluster, "default", &["t"])?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t SELECT g, 0, repeat('a', 9000) FROM generate_series(1, 61) g")?;
    one.exec("ALTER TABLE t ADD CHECK (n >= 0)")?;
    cluster.sync_all()?;
    two.exec("UPDATE t SET n = -1, large = repeat('q', 9000) WHERE id = 61")?;
    one.eventually("SELECT count(*) FROM ha.exceptions WHERE state = 'pending'", "1")?;

    // Half of the rows were last written by n1, and half by n2 after the quarantined change.
    wait::until("updates need no fetch", TIMEOUT, || {
        two.exec("UPDATE t SET large = repeat('b', 9000) WHERE id BETWEEN 31 AND 60")?;
        cluster.sync(2, 1)?;
        // Time for a heartbeat in each direction.
        wait::let_run(Duration::from_millis(500))?;
        let position = one.log_position();
        update_each(one)?;
        cluster.sync(1, 2)?;
        let count = fetches(one, position)?.len();
        Ok(Probe::when(count == 0, format!("{count} fetches")))
    })?;

    // n1 has not seen this row's large value on n2.
    one.exec("UPDATE t SET n = 1 WHERE id = 61")?;
    cluster.sync(1, 2)?;
    cluster.expect_all("SELECT n, left(large, 1) FROM t WHERE id = 61", "1 | a")?;

    // Real conflicts need fetches, but only one connection. The provider may end it.
    for _ in 0..2 {
        disable(&cluster, two, one)?;
        two.exec("UPDATE t SET large = repeat('c', 9000) WHERE id <= 60")?;
        let position = one.log_position();
        update_each(one)?;
        cluster.sync(1, 2)?;
        let mut backends = fetches(one, position)?;
        ensure!(backends.len() >= 60, "only {} fetches", backends.len());
        backends.dedup();
        ensure!(backends.len() == 1, "{} logins for 60 updates", backends.len());
        one.exec(&format!("SELECT pg_terminate_backend({}, 30000)", backends[0]))?;
        enable(two, one)?;
        cluster.sync(2, 1)?;
    }
    compare::identical(&cluster, &["t"])
}

fn third_node(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(Plan::nodes(3).with("ha.settle_interval", "100ms"), SCHEMA)?;
    add_everywhere(&cluster, "default", &["t"])?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    one.exec("INSERT INTO t SELECT g, 0, repeat('a', 9000) FROM generate_series(1, 2) g")?;
    one.exec("ALTER TABLE t ADD CHECK (n >= 0)")?;
    cluster.sync_all()?;
    three.exec("UPDATE t SET n = -1 WHERE id = 2")?;
    cluster.sync_all()?;
    // n2 is certain to have all that n1 reports of n3.
    wait::let_run(Duration::from_millis(1500))?;
    disable(&cluster, three, two)?;
    three.exec("UPDATE t SET large = repeat('b', 9000) WHERE id = 1")?;
    cluster.sync(3, 1)?;
    one.exec("UPDATE t SET n = 1 WHERE id = 1")?;
    cluster.sync(1, 2)?;
    enable(three, two)?;
    cluster.sync_all()?;
    cluster.expect_all("SELECT n, left(large, 1) FROM t WHERE id = 1", "1 | b")
}

fn after_pruning(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(Plan::nodes(2).with("ha.settle_interval", "100ms"), SCHEMA)?;
    add_everywhere(&cluster, "default", &["t"])?;
    cluster.everywhere("SELECT ha.column_set_merge('t', 'n', 'delta')")?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t SELECT g, 0, repeat('a', 9000) FROM generate_series(1, 2) g")?;
    cluster.sync_all()?;
    disable(&cluster, one, two)?;
    disable(&cluster, two, one)?;
    one.exec("UPDATE t SET n = n + 1, large = repeat('b', 9000) WHERE id = 1")?;
    two.exec("UPDATE t SET n = n + 10 WHERE id = 1")?;
    enable(one, two)?;
    cluster.sync(1, 2)?;

    // This entry goes with the first pruning that could take the row's.
    two.exec("INSERT INTO ha.row_versions (relation, key, committed_at, origin, holds_for) VALUES ('t'::regclass, 'old', '1999-01-01', 1, '1')")?;
    wait::poll("n2 has pruned", TIMEOUT * 3, Duration::from_secs(1), || {
        one.exec("UPDATE t SET n = n + 1 WHERE id = 2")?;
        let left = two.number("SELECT count(*) FROM ha.row_versions WHERE key = 'old'")?;
        Ok(Probe::when(left == 0, "the entry is there"))
    })?;
    one.exec("UPDATE t SET n = n + 100 WHERE id = 1")?;
    cluster.sync(1, 2)?;
    enable(two, one)?;
    cluster.sync_all()?;
    cluster.expect_all("SELECT n, left(large, 1) FROM t WHERE id = 1", "111 | b")
}
