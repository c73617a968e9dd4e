//! A cluster in schema mode `automatic`: three groups, of which the first has two standbys, and a spare server.

use std::sync::Arc;

use anyhow::{Result, ensure};
use testkit::command;
use testkit::group::{Member, SYNCHRONOUS};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, template};
use crate::runner::scenario::Stage;
use crate::scenarios::membership::support::join;

/// The members of the first group. Nodes 2 and 3 are the other groups, and node 4 is the spare.
pub(crate) const FIRST_GROUP: [usize; 3] = [1, 5, 6];

pub(crate) fn start(stage: &Stage) -> Result<Arc<Cluster>> {
    let plan = (2..=4).fold(group::plan(6), |plan, number| {
        plan.node(number, |spec| spec.later = false)
    });
    let cluster = stage.cluster(plan)?;
    let (db, first) = (&cluster.database, cluster.node(1)?);
    create(&cluster)?;
    for number in &FIRST_GROUP[1..] {
        group::join(&cluster, cluster.node(*number)?)?;
    }
    wait::until("the standbys stream", TIMEOUT, || {
        let status = first.status(db, FIRST_GROUP.len(), SYNCHRONOUS)?;
        Ok(Probe::when(status.complete, status.text))
    })?;
    join(&cluster, 2, 1)?;
    join(&cluster, 3, 2)?;
    Ok(cluster)
}

/// Only two groups, of one node each.
pub(crate) fn pair(stage: &Stage, plan: Plan) -> Result<Arc<Cluster>> {
    let cluster = stage.cluster(plan)?;
    create(&cluster)?;
    join(&cluster, 2, 1)?;
    Ok(cluster)
}

/// Makes node 1 a cluster.
fn create(cluster: &Cluster) -> Result<()> {
    let (db, first) = (&cluster.database, cluster.node(1)?);
    template::use_ready_database(first, db)?;
    first.exec(&format!(
        "SELECT ha.cluster_create('n1', {})",
        literal(&first.dsn())
    ))
}

/// A connection string that leads to the primary of the first group, whichever member that is.
pub(crate) fn first_group_dsn(cluster: &Cluster) -> Result<String> {
    let mut ports = Vec::new();
    for number in FIRST_GROUP {
        ports.push(cluster.node(number)?.port.to_string());
    }
    Ok(format!(
        "host=127.0.0.1,127.0.0.1,127.0.0.1 port={} dbname={} user=postgres target_session_attrs=read-write",
        ports.join(","),
        cluster.database
    ))
}

/// Kills node 1, and returns the standby that takes over.
pub(crate) fn fail_over(cluster: &Cluster) -> Result<&Node> {
    cluster.node(1)?.kill_server()?;
    first_primary(cluster)
}

/// Waits until a member of the first group accepts writes.
pub(crate) fn first_primary(cluster: &Cluster) -> Result<&Node> {
    wait::until("a standby is promoted", TIMEOUT, || {
        for number in FIRST_GROUP {
            let node = cluster.node(number)?;
            if node.is_running() && !node.is_frozen() && node.accepts_writes(&cluster.database)? {
                return Ok(Probe::Ready(node));
            }
        }
        Ok(Probe::NotYet("all are read-only".to_owned()))
    })
}

/// One line per table: name, rows and checksum. Unlogged tables are left out, because each group has its own rows.
fn contents(node: &Node) -> Result<String> {
    let query = "SELECT relation::text, xpath('//s/text()', query_to_xml(format(
                     'SELECT count(*) || '' '' || coalesce(sum(hashtext(t::text)), 0) AS s FROM %s t', relation),
                     false, false, ''))
                   FROM ha.tables JOIN pg_class c ON c.oid = relation WHERE c.relpersistence = 'p' ORDER BY 1";
    Ok(sql::show(&node.rows(query)?))
}

fn schema(node: &Node, database: &str) -> Result<String> {
    let dump = command::run(node.client("pg_dump").args(["--schema-only", database]))?;
    // These lines hold a random key.
    let lines = dump
        .lines()
        .filter(|line| !line.starts_with("\\restrict") && !line.starts_with("\\unrestrict"));
    Ok(lines.collect::<Vec<_>>().join("\n"))
}

fn ensure_same(nodes: &[&Node], read: impl Fn(&Node) -> Result<String>) -> Result<()> {
    let expected = read(nodes[0])?;
    for node in &nodes[1..] {
        let found = read(node)?;
        let first = expected.lines().zip(found.lines()).find(|(a, b)| a != b);
        ensure_rows!(
            found == expected,
            "{} and {} differ: {first:?}",
            nodes[0].name,
            node.name
        );
    }
    Ok(())
}

/// Waits until these nodes have the same schema and rows, and checks that no change has failed and no key was drawn twice.
pub(crate) fn wait_equal(cluster: &Cluster, nodes: &[&Node]) -> Result<()> {
    let db = &cluster.database;
    let trouble = "SELECT relation::text, message FROM ha.exceptions
                    UNION ALL SELECT relation::text, conflict_type FROM ha.conflicts WHERE conflict_type ~ 'exists'
                    UNION ALL SELECT relation::text, 'a row is parked' FROM ha.waiting_rows LIMIT 5";
    let equal = wait::until("all nodes have the same rows and schema", TIMEOUT, || {
        ensure_same(nodes, contents)?;
        ensure_same(nodes, |node| schema(node, db))?;
        Ok(Probe::Ready(()))
    });
    for node in nodes {
        let rows = node.rows(trouble)?;
        ensure!(rows.is_empty(), "{} reports:\n{}", node.name, sql::show(&rows));
    }
    equal
}
