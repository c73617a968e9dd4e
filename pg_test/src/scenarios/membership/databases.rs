//! Further databases that are set up in SQL.

use anyhow::Result;

use crate::harness::cluster::Plan;
use crate::harness::node::Node;
use crate::harness::sql::literal;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "databases_peers",
    "a further database gets another database's rows, or loses its own in a crash",
    peers,
)];

const TABLE: &str = "CREATE TABLE t (id int PRIMARY KEY); SELECT ha.repset_add_table('default', 't')";
const IDS: &str = "SELECT string_agg(id::text, ' ' ORDER BY id) FROM t";

fn create_database(node: &Node, name: &str) -> Result<()> {
    node.exec(&format!("CREATE DATABASE {name}"))?;
    node.on(name).exec("CREATE EXTENSION pg_ha")
}

fn node_create(node: &Node, database: &str) -> String {
    let dsn = node.on(database).dsn();
    format!(
        "SELECT ha.node_create({}, {})",
        literal(&node.name),
        literal(&dsn)
    )
}

fn sub_create(provider_dsn: &str) -> String {
    format!("SELECT ha.sub_create('s', {})", literal(provider_dsn))
}

fn replicate(from: &Node, to: &Node, database: &str) -> Result<()> {
    for node in [from, to] {
        let further = node.on(database);
        further.exec(&node_create(node, database))?;
        further.exec(TABLE)?;
    }
    to.on(database).exec(&sub_create(&from.on(database).dsn()))
}

fn peers(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(Plan::nodes(2).with("max_worker_processes", "24"), TABLE)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    for database in ["east", "west"] {
        cluster.on_all(|node| create_database(node, database))?;
    }
    // A rollback leaves no worker behind.
    one.on("east")
        .exec(&format!("BEGIN; {}; ROLLBACK", node_create(one, "east")))?;
    one.eventually(
        "SELECT count(*) FROM pg_stat_activity WHERE datname = 'east'",
        "0",
    )?;
    // The same names of subscriptions, in opposite directions.
    replicate(one, two, "east")?;
    replicate(two, one, "west")?;
    let east = one.on("east");
    east.rejects(&sub_create(&two.dsn()), &["22023"], &["another database"])?;
    east.rejects(
        &sub_create(&two.on("west").dsn()),
        &["22023"],
        &["another database"],
    )?;

    let write = |id: i32| {
        one.exec(&format!("INSERT INTO t VALUES ({id})"))?;
        east.exec(&format!("INSERT INTO t VALUES (1{id})"))?;
        two.on("west").exec(&format!("INSERT INTO t VALUES (2{id})"))
    };
    write(1)?;
    for node in [one, two] {
        node.kill_server()?;
        node.start()?;
    }
    write(2)?;
    two.eventually(IDS, "1 2")?;
    two.on("east").eventually(IDS, "11 12")?;
    one.on("west").eventually(IDS, "21 22")
}
