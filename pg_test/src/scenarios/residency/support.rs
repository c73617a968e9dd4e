//! What the scenarios on residency share. Private values contain their node's `mark()`, which no statement spells out.

use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::template;
use crate::runner::scenario::Stage;
use crate::scenarios::membership::support::join;

const ROLES: &str =
    "CREATE ROLE app LOGIN; CREATE ROLE owner LOGIN IN ROLE app; CREATE ROLE deployer LOGIN IN ROLE owner;
    GRANT CREATE ON DATABASE demo TO owner; GRANT ALL ON SCHEMA public TO app;
    CREATE FUNCTION mark() RETURNS text STABLE RETURN 'private-' || current_setting('port')";

/// n1 gets the schema from an ordinary role while multi-master is dormant, and then n2 joins.
pub(crate) fn two_regions(stage: &Stage, nodes: usize, schema: &str) -> Result<Arc<Cluster>> {
    let cluster = one_region(stage, nodes, schema)?;
    join(&cluster, 2, 1)?;
    Ok(cluster)
}

/// [`two_regions`] before the join.
pub(super) fn one_region(stage: &Stage, nodes: usize, schema: &str) -> Result<Arc<Cluster>> {
    let cluster = stage.cluster(
        Plan::nodes(nodes)
            .with("ha.retry_min", "100ms")
            .with("ha.retry_max", "500ms"),
    )?;
    let first = cluster.node(1)?;
    template::use_ready_database(first, &cluster.database)?;
    cluster.create_node(first)?;
    first.exec("SELECT ha.ddl_start_at(0, 'dormant')")?;
    first.exec(ROLES)?;
    first.exec(&as_owner(schema))?;
    first.expect("SELECT ha.cluster_state()", "dormant")?;
    Ok(cluster)
}

/// The statements as one transaction of an ordinary role.
pub(crate) fn as_owner(sql: &str) -> String {
    format!("SET LOCAL ROLE owner; {sql}")
}

/// Runs them on a node, and waits for all streams.
pub(crate) fn run(cluster: &Cluster, number: usize, sql: &str) -> Result<()> {
    cluster.node(number)?.exec(&as_owner(sql))?;
    cluster.sync_all()
}

/// Runs them, and expects a warning.
pub(super) fn warns(node: &Node, sql: &str, words: &str) -> Result<()> {
    let output = node
        .client("psql")
        .args(["-X", "-c", &as_owner(sql), "demo"])
        .output()?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success() && said.contains(words), "{sql}: {said}");
    Ok(())
}

pub(super) fn refuses(node: &Node, sql: &str, sqlstate: &str, words: &str) -> Result<()> {
    node.rejects(&as_owner(sql), &[sqlstate], &[words]).map(drop)
}

/// Copies the tables that a query names.
pub(crate) fn resync(node: &Node, from: usize, tables: &str) -> Result<()> {
    node.exec(&format!(
        "SELECT ha.sub_resync_table('from_n{from}', t::regclass) FROM ({tables}) q (t)"
    ))?;
    node.eventually(
        "SELECT relname, last_error FROM ha.subscription_tables WHERE state <> 'ready'",
        "(no rows)",
    )
}

/// The files below a directory that contain a text.
pub(crate) fn files_with(directory: &Path, text: &str) -> Result<String> {
    let output = Command::new("grep")
        .args(["-rlsaF", "--", text])
        .arg(directory)
        .env("LC_ALL", "C")
        .output()?;
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Each node's mark is in its own files, and in no table, WAL or log of another.
pub(super) fn marks_stay(cluster: &Cluster) -> Result<()> {
    for node in &cluster.nodes {
        for other in &cluster.nodes {
            let files = files_with(&node.directory, &format!("private-{}", other.port))?;
            if node.number == other.number {
                ensure!(
                    !files.is_empty(),
                    "the search misses the own mark of {}",
                    node.name
                );
            } else {
                ensure_rows!(files.is_empty(), "the mark of {} is in {files}", other.name);
            }
        }
    }
    Ok(())
}

/// Nothing is in quarantine, the shared rows and the rules are equal, and everything is on disk.
pub(super) fn is_sound(node: &Node) -> Result<()> {
    node.expect("TABLE ha.exceptions", "(no rows)")?;
    node.expect("SELECT * FROM ha.table_diff()", "(no rows)")?;
    node.expect(
        "SELECT * FROM ha.doctor() d WHERE NOT ok AND d::text ~ ': (residency|schema)'",
        "(no rows)",
    )?;
    node.exec("CHECKPOINT")
}

pub(super) fn finish(cluster: &Cluster) -> Result<()> {
    cluster.sync_all()?;
    cluster.nodes.iter().try_for_each(is_sound)?;
    marks_stay(cluster)
}
