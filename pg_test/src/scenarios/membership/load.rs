//! Failure story: a node joins while the others take writes, and some of those writes reach it twice or never; or two nodes
//! join at once and never hear of each other.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::support::{bank, books_agree, call, has_peers, join, wait_ready, writer};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::sql::literal;
use crate::harness::template;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::membership::support::TERMS;
use crate::workload::tpcb::{self, Writer};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "join_under_load",
        "a fourth node that joins under TPC-B has other balances, or history rows twice",
        under_load,
    )
    .weight(3)
    .full_only(),
    Scenario::new(
        "join_two_at_once",
        "two nodes that join at the same time get the same id, or do not subscribe to each other",
        two_at_once,
    )
    .full_only(),
];

fn under_load(stage: &Stage) -> Result<()> {
    // Every node that has ever written keeps an origin.
    let cluster = bank(stage, Plan::nodes(4).with("max_replication_slots", "64"))?;
    join(&cluster, 2, 1)?;
    join(&cluster, 3, 2)?;
    let (new, database) = (cluster.node(4)?, &cluster.database);
    template::use_ready_database(new, database)?;
    let (rounds, mut longest) = (stage.repetitions(2, 50), Duration::ZERO);
    for round in 0..rounds {
        let writers = [1, 2, 3].map(|number| writer(stage, &cluster, number, None));
        let writers = writers.into_iter().collect::<Result<Vec<Writer>>>()?;
        wait::until("all nodes take writes", TIMEOUT, || {
            Ok(Probe::when(
                writers.iter().all(|writer| writer.progress() > 20),
                "one does not",
            ))
        })?;
        new.exec(&call(&cluster, 4, 1 + round % 3)?)?;
        longest = longest.max(longest_pause(&cluster, &writers)?);
        wait_ready(new)?;
        let own = writer(stage, &cluster, 4, Some(20))?.finish()?;
        let accounts = writers
            .into_iter()
            .map(Writer::stop)
            .collect::<Result<Vec<_>>>()?;
        let accounts: Vec<_> = (1..).zip(accounts.iter().chain([&own])).collect();
        books_agree(&cluster, &[1, 2, 3, 4], &accounts)?;
        cluster.on_all(|node| has_peers(node, 3))?;
        if round + 1 < rounds {
            start_afresh(&cluster)?;
        }
    }
    stage.measured(format!("longest pause of a writer during a join: {longest:.2?}"));
    Ok(())
}

/// Watches the writers until node 4 has joined.
fn longest_pause(cluster: &Cluster, writers: &[Writer]) -> Result<Duration> {
    let mut seen: Vec<(u64, Instant)> = writers
        .iter()
        .map(|writer| (writer.progress(), Instant::now()))
        .collect();
    let mut longest = Duration::ZERO;
    wait::until("n4 has joined", TIMEOUT * 2, || {
        for (writer, (progress, since)) in writers.iter().zip(&mut seen) {
            if writer.progress() == *progress {
                longest = longest.max(since.elapsed());
            } else {
                (*progress, *since) = (writer.progress(), Instant::now());
            }
        }
        let query = "SELECT concat_ws(' ', state, step, last_error) FROM ha.status_join";
        let state = cluster.node(4)?.text(query)?;
        Ok(Probe::when(state.starts_with("ready"), state))
    })?;
    Ok(longest)
}

/// Parts node 4, gives it an empty database, and restarts the writers' transaction numbers.
fn start_afresh(cluster: &Cluster) -> Result<()> {
    let (new, database) = (cluster.node(4)?, &cluster.database);
    new.exec("SELECT ha.node_part('n4')")?;
    new.exec("SELECT ha.node_drop('n4')")?;
    new.on("postgres")
        .exec(&format!("DROP DATABASE {database} (FORCE)"))?;
    new.on("postgres").exec(&format!("CREATE DATABASE {database}"))?;
    new.exec("CREATE EXTENSION pg_ha; SELECT pg_replication_origin_drop(roname) FROM pg_replication_origin")?;
    // The history's set sends no updates.
    (1..=3).try_for_each(|number| {
        cluster
            .node(number)?
            .exec("UPDATE pgbench_history SET filler = ''")
    })
}

fn two_at_once(stage: &Stage) -> Result<()> {
    let cluster = bank(stage, Plan::nodes(4))?;
    join(&cluster, 2, 1)?;
    let (first, database) = (writer(stage, &cluster, 1, None)?, &cluster.database);
    cluster.node(1)?.exec("CREATE SEQUENCE ids")?;
    cluster.node(2)?.exec("CREATE SEQUENCE ids")?;
    cluster
        .node(1)?
        .exec("SELECT ha.sequence_set_kind('ids', 'interleaved')")?;
    cluster.on_all(|node| {
        if node.number > 2 {
            template::use_ready_database(node, database)?;
            let existing = literal(&cluster.node(node.number - 2)?.dsn());
            // Both names suggest the same id.
            let (name, own) = (["east7", "west7"][node.number - 3], literal(&node.dsn()));
            node.exec(&format!(
                "SELECT ha.node_join({existing}, '{name}', {own}{TERMS})"
            ))?;
            wait_ready(node)?;
        }
        Ok(())
    })?;
    let written = first.stop()?.acknowledged.len();
    ensure!(written > 0, "nothing was written during the joins");
    let slot = |node: &Node| node.number("SELECT nextval('ids') % 16");
    let slots = cluster
        .nodes
        .iter()
        .map(slot)
        .collect::<Result<BTreeSet<i64>>>()?;
    ensure!(slots.len() == 4, "the nodes draw from the slots {slots:?}");
    for number in [3, 4] {
        writer(stage, &cluster, number, Some(10))?.finish()?;
    }
    cluster.on_all(|node| {
        has_peers(node, 3)?;
        node.expect(
            "SELECT array_agg(node_id ORDER BY node_id) FROM ha.nodes",
            "{1,2,3,7}",
        )?;
        let history = "SELECT count(*) FROM pgbench_history";
        node.eventually(history, &(written + 20).to_string())?;
        tpcb::balanced(node)
    })
}
