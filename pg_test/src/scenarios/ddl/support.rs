//! What the scenarios on replicated DDL share.

use std::sync::Arc;

use anyhow::Result;
use testkit::command;

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::sql;
use crate::runner::scenario::Stage;

/// The nodes of a plan in schema mode automatic, which had this schema when they were switched.
pub(super) fn three(stage: &Stage, plan: Plan, schema: &str) -> Result<Arc<Cluster>> {
    let cluster = stage.cluster(plan.with("ha.retry_min", "100ms").with("ha.retry_max", "500ms"))?;
    cluster.create_nodes()?;
    cluster.everywhere(schema)?;
    cluster.mesh()?;
    run(&cluster, 1, "SELECT ha.set_schema_mode('automatic')")?;
    cluster.expect_all("SELECT ha.schema_mode()", "automatic")?;
    Ok(cluster)
}

/// Runs SQL in a session of its own.
pub(super) fn run(cluster: &Cluster, number: usize, sql: &str) -> Result<()> {
    cluster.node(number)?.session()?.exec(sql)
}

/// The schema, the rows of each replicated table, the replication sets and the DDL history.
fn contents(node: &Node, database: &str) -> Result<String> {
    let dump = command::run(node.client("pg_dump").args(["--schema-only", database]))?;
    // These lines hold a random key.
    let lines = dump.lines().filter(|line| !line.contains("restrict "));
    let rows = "SELECT relation::text, set_id, xpath('//s/text()', query_to_xml(format(
                    'SELECT count(*) || '' '' || coalesce(sum(hashtext(t::text)), 0) AS s FROM %s t', relation),
                    false, false, '')) FROM ha.replication_set_tables ORDER BY 1, 2";
    // A node that has joined lacks the earlier entries.
    let history = "SELECT ddl_id, at, origin_node, role_name, command FROM ha.ddl_history WHERE command !~ '^join of node'";
    let mut all: Vec<String> = lines.map(str::to_owned).collect();
    for query in [rows, history] {
        all.extend(node.rows(query)?.chunks(1).map(sql::show));
    }
    Ok(all.join("\n"))
}

/// Waits for all streams. Then the nodes must be equal, with nothing in quarantine and no DDL outside its freeze.
pub(super) fn all_equal(cluster: &Cluster) -> Result<()> {
    cluster.sync_all()?;
    let trouble = "SELECT (SELECT count(*) FROM ha.exceptions),
                          (SELECT count(*) FROM ha.ddl_history WHERE state IN ('building', 'unfrozen'))";
    cluster.on_all(|node| node.eventually(trouble, "0 | 0"))?;
    let expected = contents(cluster.node(1)?, &cluster.database)?;
    cluster.on_all(|node| {
        let found = contents(node, &cluster.database)?;
        let first = expected.lines().zip(found.lines()).find(|(a, b)| a != b);
        ensure_rows!(found == expected, "n1 and {} differ: {first:?}", node.name);
        Ok(())
    })
}
