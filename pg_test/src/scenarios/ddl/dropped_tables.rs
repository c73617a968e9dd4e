//! Failure story: an application creates a table for each job, and drops it. The applier grows until it is killed.

use std::fs;

use anyhow::{Context, Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "ddl_dropped_tables",
    "an applier keeps memory for each table that was ever created",
    run,
)
.full_only()];

const APPLIER: &str = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'pg_ha applier'";
const TABLES: usize = 1500;

/// Uses and drops so many tables. Returns the kilobytes that the other node's applier has then.
fn churn(cluster: &Cluster, tables: usize) -> Result<usize> {
    let job = "CREATE TABLE job (a int, b int, c int, d int, e int, f int); INSERT INTO job VALUES (1); DROP TABLE job;";
    for _ in 0..tables / 10 {
        cluster.node(1)?.exec(&job.repeat(10))?;
    }
    cluster.sync(1, 2)?;
    let status = fs::read_to_string(format!("/proc/{}/status", cluster.node(2)?.text(APPLIER)?))?;
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:"));
    let number = line.and_then(|line| line.split_whitespace().next());
    Ok(number.context("no RssAnon")?.parse()?)
}

fn run(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(Plan::nodes(2), "CREATE TABLE kept (id int PRIMARY KEY)")?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("SELECT ha.set_schema_mode('automatic')")?;
    one.exec("INSERT INTO kept VALUES (1)")?;
    let before = churn(&cluster, 400)?;
    let applier = two.text(APPLIER)?;
    let each = churn(&cluster, TABLES)?.saturating_sub(before) * 1024 / TABLES;
    stage.measured(format!("{each} bytes for each table"));
    ensure!(each < 500, "the applier has grown by {each} bytes for each table");
    // A table that still exists is not forgotten, which would restart the stream.
    one.exec("INSERT INTO kept VALUES (2)")?;
    two.eventually("SELECT count(*) FROM kept", "2")?;
    two.expect(APPLIER, &applier)
}
