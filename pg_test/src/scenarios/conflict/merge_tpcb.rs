//! Failure story: three branches of a bank book on the same accounts at the same time, and in the evening the balances are
//! not what the books say.

use std::sync::Arc;

use anyhow::{Result, ensure};

use super::merge_rules::expect;
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::sql;
use crate::runner::scenario::{Scenario, Stage};
use crate::workload::tpcb::{self, Branches, Schema, TABLES};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "merge_tpcb_three_nodes",
        "three nodes run TPC-B on the same rows at once, and balances no longer are what the histories \
         say",
        tpcb,
    )
    .weight(3)
    .full_only(),
    Scenario::new(
        "merge_tpcb_in_turn",
        "nodes that update counters alternately, each having seen the others' updates, report false \
         conflicts",
        alternating,
    )
    .weight(3)
    .full_only(),
];

fn bank(stage: &Stage, schema: Schema) -> Result<Arc<Cluster>> {
    let cluster = stage.cluster(Plan::nodes(3))?;
    cluster.create_nodes()?;
    tpcb::initialise(&cluster, &stage.install, schema)?;
    cluster.everywhere(
        "ALTER TABLE pgbench_accounts ALTER abalance SET (LOG_OLD_VALUE = true);
         ALTER TABLE pgbench_branches ALTER bbalance SET (LOG_OLD_VALUE = true);
         ALTER TABLE pgbench_tellers ALTER tbalance SET (LOG_OLD_VALUE = true);
         SELECT * FROM ha.repset_add_tables('default', 'pgbench_*')",
    )?;
    cluster.mesh()?;
    Ok(cluster)
}

/// Balances are the sum of what was written anywhere, on every node.
fn balanced(cluster: &Cluster, transactions: u64) -> Result<()> {
    for node in &cluster.nodes {
        let rows = node.rows(
            "SELECT (SELECT sum(abalance) FROM pgbench_accounts), (SELECT sum(bbalance) FROM pgbench_branches),
                    (SELECT sum(tbalance) FROM pgbench_tellers), sum(delta), count(*) FROM pgbench_history",
        )?;
        let row = rows.first().cloned().unwrap_or_default();
        ensure!(
            row.len() == 5 && row.iter().take(4).all(|sum| *sum == row[3]),
            "accounts, branches, tellers and history of {} do not agree: {}",
            node.name,
            sql::show(&rows)
        );
        ensure_rows!(
            row[4] == Some(transactions.to_string()),
            "{} has {:?} rows of history for {transactions} transactions",
            node.name,
            row[4]
        );
    }
    compare::identical(cluster, &TABLES)
}

fn run_everywhere(stage: &Stage, cluster: &Cluster, all: Branches, each: u32) -> Result<u64> {
    let Some(pgbench) = stage.install.pgbench.as_deref() else {
        anyhow::bail!("there is no pgbench in this installation");
    };
    std::thread::scope(|scope| {
        let running: Vec<_> = cluster
            .nodes
            .iter()
            .map(|node| scope.spawn(move || tpcb::pgbench(pgbench, node, &cluster.database, all, 2, each)))
            .collect();
        running
            .into_iter()
            .map(|thread| {
                thread
                    .join()
                    .map_err(|_| anyhow::anyhow!("a pgbench thread panicked"))?
            })
            .sum()
    })
}

fn tpcb(stage: &Stage) -> Result<()> {
    let schema = Schema::small(2);
    let cluster = bank(stage, schema)?;
    let all = Branches::share(1, 1, schema)?;
    let each = u32::try_from(stage.repetitions(400, 5000))?;
    let written = run_everywhere(stage, &cluster, all, each)?;
    ensure!(
        written == u64::from(each) * 6,
        "pgbench committed {written} transactions, {} were wanted",
        u64::from(each) * 6
    );
    cluster.sync_all()?;
    balanced(&cluster, written)?;
    // A node that was away counts what it missed exactly once.
    let away = &cluster.nodes[2];
    away.kill_server()?;
    let mut more = 0;
    if let Some(pgbench) = stage.install.pgbench.as_deref() {
        for node in &cluster.nodes[..2] {
            more += tpcb::pgbench(pgbench, node, &cluster.database, all, 2, 50)?;
        }
    }
    away.start()?;
    cluster.wait_replicating()?;
    cluster.sync_all()?;
    balanced(&cluster, written + more)
}

fn alternating(stage: &Stage) -> Result<()> {
    let schema = Schema::small(1);
    let cluster = bank(stage, schema)?;
    let Some(pgbench) = stage.install.pgbench.as_deref() else {
        anyhow::bail!("there is no pgbench in this installation");
    };
    let all = Branches::share(1, 1, schema)?;
    let mut written = 0;
    for _ in 0..stage.repetitions(3, 10) {
        for node in &cluster.nodes {
            written += tpcb::pgbench(pgbench, node, &cluster.database, all, 1, 60)?;
            cluster.sync_all()?;
        }
    }
    balanced(&cluster, written)?;
    expect(&cluster, "SELECT count(*) FROM ha.conflicts", "0")
}
