//! Failure story: a table is created while a node joins, and the new node never gets it; or DDL stays suspended after the
//! join; or a dead node's last DDL is on one survivor only.

use anyhow::Result;

use super::support::{await_hold, call, has_peers, hold_before, join, prepare_holds, wait_ready};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::sql::literal;
use crate::harness::template;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "join_automatic",
    "DDL during a join or before a part leaves the nodes with different schemas, or a new node draws another's ids",
    automatic,
)
.full_only()];

/// Creates a table on one node, and inserts a row on each.
fn create_and_write(cluster: &Cluster, table: &str, numbers: &[usize]) -> Result<()> {
    let nodes = numbers
        .iter()
        .map(|number| cluster.node(*number))
        .collect::<Result<Vec<_>>>()?;
    nodes[0].exec(&format!("CREATE TABLE {table} (id serial PRIMARY KEY)"))?;
    for node in &nodes {
        node.eventually(&format!("SELECT to_regclass('{table}') IS NOT NULL"), "t")?;
        node.exec(&format!("INSERT INTO {table} DEFAULT VALUES"))?;
    }
    let count = format!("SELECT count(*) FROM {table}");
    nodes
        .iter()
        .try_for_each(|node| node.eventually(&count, &nodes.len().to_string()))
}

fn automatic(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(3).with("ha.retry_max", "1s"))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let database = &cluster.database;
    template::use_ready_database(one, database)?;
    one.exec("CREATE TABLE old (id serial PRIMARY KEY); INSERT INTO old DEFAULT VALUES")?;
    one.exec(&format!(
        "SELECT ha.cluster_create('n1', {})",
        literal(&one.dsn())
    ))?;
    join(&cluster, 2, 1)?;
    create_and_write(&cluster, "first", &[2, 1])?;

    prepare_holds(&cluster, three)?;
    hold_before(three, "release")?;
    for is_canceled in [true, false] {
        three.exec(&call(&cluster, 3, 1)?)?;
        await_hold(three, "release")?;
        for node in [one, two] {
            let ddl = "SET ha.ddl_lock_timeout = '300ms'; CREATE TABLE meanwhile ()";
            node.rejects(ddl, &["55P03"], &["n3"])?;
            node.exec("INSERT INTO old DEFAULT VALUES")?;
        }
        if is_canceled {
            three.expect("SELECT ha.node_join_cancel()", "t")?;
            three.expect("SELECT ha.schema_mode()", "manual")?;
            create_and_write(&cluster, "second", &[2, 1])?;
        }
    }
    hold_before(three, "")?;
    wait_ready(three)?;
    create_and_write(&cluster, "third", &[3, 1, 2])?;
    cluster.everywhere("INSERT INTO old DEFAULT VALUES")?;
    cluster.on_all(|node| node.eventually("SELECT count(*) FROM old", "8"))?;
    cluster.on_all(|node| {
        node.eventually(
            "SELECT check_name, found FROM ha.doctor() WHERE NOT ok",
            "(no rows)",
        )
    })?;

    // Node 3 dies with DDL and rows that only node 1 has.
    two.exec("SELECT ha.sub_disable('from_n3')")?;
    three.exec("CREATE TABLE last (id serial PRIMARY KEY); INSERT INTO last DEFAULT VALUES")?;
    cluster.sync(3, 1)?;
    three.kill_server()?;
    two.exec("SELECT ha.node_part('n3', force => true)")?;
    two.expect("SELECT count(*) FROM last", "1")?;
    create_and_write(&cluster, "fourth", &[2, 1])?;
    one.expect("SELECT count(*) FROM ha.schema_diff()", "0")?;
    has_peers(one, 1)
}
