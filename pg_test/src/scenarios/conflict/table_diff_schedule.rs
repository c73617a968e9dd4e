//! Failure story: a comparison takes all of the disks' bandwidth, shows no progress, or goes on after it was canceled; or
//! nodes differ for months because nobody ran one.

use std::io::{BufRead, BufReader};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::table_diff::plant;
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::http;
use crate::harness::node::Node;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "table_diff_scheduled",
        "a difference, an orphan in a large table or a failed comparison is not reported by itself",
        scheduled,
    )
    .full_only(),
    Scenario::new(
        "table_diff_throttled",
        "a comparison ignores its rate, shows no progress, or leaves a scan running when it is canceled",
        throttled,
    )
    .full_only(),
];

/// About 8 MB.
const ITEMS: &str = "CREATE TABLE items (id int PRIMARY KEY, filler text);
                     INSERT INTO items SELECT g, repeat('x', 120) FROM generate_series(1, 52000) g;
                     SELECT ha.repset_add_table('default', 'items')";

const SCANS: &str =
    "SELECT count(*) FROM pg_stat_activity WHERE query LIKE '%compare_rows%' AND pid <> pg_backend_pid()";

fn set(node: &Node, setting: &str, value: &str) -> Result<()> {
    node.exec(&format!("ALTER SYSTEM SET {setting} = '{value}'"))?;
    node.exec("SELECT pg_reload_conf()")
}

fn nothing_runs(cluster: &Cluster) -> Result<()> {
    cluster.on_all(|node| {
        node.eventually(SCANS, "0")?;
        node.eventually("SELECT count(*) FROM ha.status_compare", "0")
    })
}

fn throttled(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(Plan::nodes(2), ITEMS)?;
    let one = cluster.node(1)?;
    let diff = "SET LOCAL ha.compare_max_rate = '8MB'; SELECT count(*) FROM ha.table_diff()";
    // A slow machine only makes it take longer.
    let start = Instant::now();
    one.expect(diff, "0")?;
    let elapsed = start.elapsed();
    ensure!(
        elapsed > Duration::from_millis(800),
        "8 MB were read in {elapsed:?}"
    );

    // It would take two minutes. After an error here, it ends with the servers.
    let mut command = stage.install.command("pg_ha", None);
    command.args(["diff", "--max-rate", "64kB", "-d", &one.dsn()]);
    let mut running = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(running.stderr.take().context("no stderr")?).lines();
    let progress =
        "SELECT purpose, relation, node_name, phase, percent BETWEEN 1 AND 99, tables_done, tables_total
                      FROM ha.status_compare";
    one.eventually(progress, "diff | items | n2 | scanning | t | 0 | 1")?;
    // Both nodes scan at the same time.
    let scanning = format!("{SCANS} AND state = 'active' AND query LIKE '%Sums%'");
    cluster.on_all(|node| node.eventually(&scanning, "1"))?;
    let line = lines.next().context("pg_ha diff shows no progress")??;
    ensure!(
        line.contains("% scanning public.items with n2"),
        "pg_ha diff shows {line:?}"
    );
    one.exec("SELECT pg_cancel_backend(pid) FROM ha.status_compare")?;
    let rest = lines.collect::<Result<String, _>>()?;
    ensure!(
        !running.wait()?.success() && rest.contains("canceling statement"),
        "pg_ha diff ended with {rest:?}"
    );
    nothing_runs(&cluster)?;
    one.expect(
        "SELECT relation, node_name, state FROM ha.comparisons",
        "items | n2 | equal",
    )?;

    // Switching the schedule off ends its worker.
    set(one, "ha.compare_max_rate", "64kB")?;
    set(one, "ha.compare_schedule", "* * * * * *")?;
    one.eventually(
        "SELECT purpose, phase FROM ha.status_compare",
        "schedule | scanning",
    )?;
    set(one, "ha.compare_schedule", "")?;
    nothing_runs(&cluster)
}

fn scheduled(stage: &Stage) -> Result<()> {
    let tables = "CREATE TABLE items (id int PRIMARY KEY, n int); INSERT INTO items VALUES (1, 1), (2, 2);
                  CREATE TABLE filtered (id int PRIMARY KEY);
                  SELECT ha.repset_add_table('default', 'items'), ha.repset_add_table('default', 'filtered', row_filter => 'id > ' || current_setting('port'))";
    let cluster = stage.mesh(Plan::nodes(2).with("ha.http", "on"), tables)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let finding = |check: &str, wanted: &str| {
        let query = format!("SELECT ok, found FROM ha.doctor() WHERE check_name = '{check}'");
        one.eventually(&query, wanted)
    };
    // The doctor reads only the last 64 MB of this table, and the orphan is in its first block.
    one.exec(
        "CREATE TABLE parent (id int PRIMARY KEY); INSERT INTO parent VALUES (1), (2);
         CREATE TABLE child (parent int, filler text) WITH (fillfactor = 10);
         INSERT INTO child SELECT least(g, 2), repeat('x', 500) FROM generate_series(1, 8300) g;
         ALTER TABLE child ADD FOREIGN KEY (parent) REFERENCES parent",
    )?;
    plant(one, "DELETE FROM parent WHERE id = 1")?;
    let incomplete = "t | no orphans; 1 not checked in full, which ha.check_foreign_keys() does";
    finding("foreign keys", incomplete)?;
    plant(two, "UPDATE items SET n = 0")?;
    set(one, "ha.compare_schedule", "* * * * * *")?;

    finding("node n2: rows", "f | 2 rows differ in public.items")?;
    finding(
        "foreign keys",
        "f | orphans violate child_parent_fkey on public.child",
    )?;
    let event = "SELECT DISTINCT severity, message FROM ha.events WHERE kind = 'compare'";
    let message = "warning | compared with node \"n2\": 2 rows differ in public.items; skipped 1 table with a row filter";
    one.eventually(event, message)?;
    http::wait_for(one, "/metrics", |page| {
        let is_metric =
            |line: &str| line.starts_with("pg_ha_compare_differences{") && line.ends_with("node=\"n2\"} 2");
        page.body.lines().any(is_metric)
    })?;
    http::wait_for(one, "/ui", |page| page.body.contains("Rows that differ"))?;

    one.exec("SELECT ha.table_repair('items', 'n1', false); INSERT INTO parent VALUES (1)")?;
    finding("node n2: rows", "t | no differences in 1 table")?;
    finding("foreign keys", incomplete)?;

    two.exec("ALTER TABLE items ADD extra int")?;
    let mismatch = "f | could not compare public.items: Only \"n2\" has the column \"extra\" integer.";
    finding("node n2: rows", mismatch)?;
    two.exec("ALTER TABLE items DROP extra")?;
    two.kill_server()?;
    let failed = "SELECT node_name, state, error FROM ha.comparisons WHERE relation IS NULL";
    one.eventually(
        failed,
        "n2 | failed | could not reach the primary of group \"n2\"",
    )?;
    two.start()?;
    finding("node n2: rows", "t | no differences in 1 table")
}
