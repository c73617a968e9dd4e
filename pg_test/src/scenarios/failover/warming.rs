//! Failure story: a standby takes over within a second, and then reads all that the clients need from its disk.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;
use testkit::page_cache;

use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "group_warm_successor",
    "a candidate lacks the pages that the primary has in memory, or reads all others, or a reporting standby does",
    scenario,
)
.full_only()];

fn file(node: &Node, table: &str) -> Result<PathBuf> {
    Ok(node
        .data()
        .join(node.text(&format!("SELECT pg_relation_filepath('{table}')"))?))
}

/// How many percent of a table's file the kernel has.
fn cached_percent(node: &Node, table: &str) -> Result<u64> {
    let path = file(node, table)?;
    let bytes: u64 = trimmed_output(Command::new("fincore").args(["-rnbo", "RES"]).arg(&path))?.parse()?;
    Ok(bytes * 100 / path.metadata()?.len())
}

fn scenario(stage: &Stage) -> Result<()> {
    const TABLES: [&str; 3] = ["buffered", "cached", "cold"];
    let plan = group::plan(4).on_disk().with("shared_buffers", "16MB");
    let cluster = group::start(
        stage,
        plan.with("ha.warm_interval", "0").with("autovacuum", "off"),
    )?;
    let (primary, candidate, reporting) = (cluster.node(1)?, cluster.node(2)?, cluster.node(4)?);
    primary.exec("SELECT ha.node_set('n4', 'reporting', 'on')")?;
    for (table, rows) in TABLES.into_iter().zip([10_000, 200_000, 200_000]) {
        primary.exec(&format!(
            "CREATE TABLE {table} AS SELECT n, repeat('x', 100) FROM generate_series(1, {rows}) n"
        ))?;
    }
    primary.exec("VACUUM FREEZE")?;
    // This table takes the buffers from the three.
    primary.exec("CREATE TABLE other (n int, t text); INSERT INTO other SELECT n, repeat('x', 100) FROM generate_series(1, 300000) n")?;
    primary.exec("SELECT count(*) FROM buffered; CHECKPOINT")?;
    let end = primary.text("SELECT pg_current_wal_flush_lsn()")?;
    cluster.on_all(|node| {
        node.eventually(
            &format!("SELECT coalesce(pg_last_wal_replay_lsn() >= '{end}', true)"),
            "t",
        )?;
        node.exec("CHECKPOINT")?;
        TABLES
            .iter()
            .try_for_each(|table| page_cache::evict(&file(node, table)?))
    })?;
    std::fs::read(file(primary, "cached")?)?;

    primary.exec("SELECT ha.parameter_set('ha.warm_interval', '1s')")?;
    for table in ["buffered", "cached"] {
        wait::until(&format!("the candidate has read {table}"), TIMEOUT, || {
            let percent = cached_percent(candidate, table)?;
            Ok(Probe::when(percent == 100, format!("{percent}%")))
        })?;
    }
    wait::holds("nothing else is read", Duration::from_secs(3), || {
        for (node, table) in [
            (candidate, "cold"),
            (reporting, "buffered"),
            (reporting, "cached"),
        ] {
            let percent = cached_percent(node, table)?;
            ensure!(percent < 10, "{} has {percent}% of {table}", node.name);
        }
        Ok(())
    })?;
    group::switch_over(primary, candidate)?;
    candidate.eventually("SELECT pg_is_in_recovery()", "f")
}
