//! Failure story: the database or the extension is dropped, or a transaction around a call is rolled back. That leaves
//! a slot that retains WAL for ever, a worker in a restart loop, or a server that hangs.

use std::sync::Arc;

use anyhow::{Result, bail, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{inventory, left_nothing, left_nothing_within, worker_lines};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "bad_input_rollback",
        "a rolled back sub_create leaves a slot, a rolled back sub_drop a dead subscription",
        rollback,
    )
    .full_only(),
    Scenario::new(
        "bad_input_rollback_crash",
        "a server that dies inside a transaction with sub_create leaves a slot on the provider, which \
         keeps WAL for ever",
        crash,
    ),
    Scenario::new(
        "bad_input_drop_database",
        "DROP DATABASE with subscriptions hangs, or leaves slots behind",
        drop_database,
    )
    .full_only(),
    Scenario::new(
        "bad_input_drop_extension",
        "DROP EXTENSION with subscriptions leaves slots behind and workers that fail for ever",
        drop_extension,
    )
    .full_only(),
];

fn prepare(stage: &Stage) -> Result<Arc<Cluster>> {
    let cluster = stage.mesh(Plan::nodes(2), "CREATE TABLE t (id int PRIMARY KEY, v text)")?;
    crate::scenarios::support::add_everywhere(&cluster, "default", &["t"])?;
    still_replicates(&cluster, 1)?;
    Ok(cluster)
}

fn still_replicates(cluster: &Cluster, id: i32) -> Result<()> {
    cluster.wait_replicating()?;
    cluster
        .node(1)?
        .exec(&format!("INSERT INTO t VALUES ({id}, 'n1')"))?;
    cluster
        .node(2)?
        .exec(&format!("INSERT INTO t VALUES (-{id}, 'n2')"))?;
    cluster.sync_all()?;
    compare::identical(cluster, &["t"])
}

fn rollback(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    cluster.create_database()?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere("CREATE EXTENSION pg_ha; CREATE TABLE t (id int PRIMARY KEY, v text)")?;
    let create = format!("SELECT ha.node_create('n2', {})", literal(&two.dsn()));
    let empty = inventory(two)?;
    two.exec(&format!("BEGIN; {create}; ROLLBACK"))?;
    left_nothing(two, &empty)?;
    for node in &cluster.nodes {
        cluster.create_node(node)?;
        node.exec("SELECT ha.repset_add_table('default', 't')")?;
    }

    let (before_one, before_two) = (inventory(one)?, inventory(two)?);
    let unchanged = || left_nothing(one, &before_one).and_then(|()| left_nothing(two, &before_two));
    let subscribe = format!("SELECT ha.sub_create('sub_n2_n1', {})", literal(&one.dsn()));
    two.exec(&format!("BEGIN; {subscribe}; ROLLBACK"))?;
    unchanged()?;
    two.exec(&format!("BEGIN; SAVEPOINT s; {subscribe}; ROLLBACK TO s; COMMIT"))?;
    unchanged()?;
    let Err(error) = two.exec(&format!("BEGIN; {subscribe}; SELECT 1/0; COMMIT")) else {
        bail!("1/0 did not fail");
    };
    ensure!(
        sql::server_error(&error).is_some_and(|r| r.sqlstate == "22012"),
        "the wrong error: {error:#}"
    );
    unchanged()?;
    // The session dies with the transaction open.
    let mut session = two.session()?;
    session.exec(&format!("BEGIN; {subscribe}"))?;
    let pid = session.text("SELECT pg_backend_pid()")?;
    two.exec(&format!("SELECT pg_terminate_backend({pid})"))?;
    unchanged()?;
    two.exec(&format!("BEGIN; {subscribe}; COMMIT"))?;
    cluster.subscribe(2, 1)?;
    still_replicates(&cluster, 1)?;
    two.exec("BEGIN; SELECT ha.sub_drop('sub_n2_n1'); ROLLBACK")?;
    two.exec("BEGIN; SELECT ha.sub_disable('sub_n2_n1'); ROLLBACK")?;
    still_replicates(&cluster, 2)
}

fn crash(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    cluster.create_nodes()?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let (before_one, before_two) = (inventory(one)?, inventory(two)?);
    let mut session = two.session()?;
    session.exec(&format!(
        "BEGIN; SELECT ha.sub_create('sub_n2_n1', {})",
        literal(&one.dsn())
    ))?;
    two.kill_server()?;
    two.start()?;
    left_nothing(two, &before_two)?;
    // The pending cleanup that n2 recorded before its crash runs in the background.
    left_nothing_within(one, &before_one, TIMEOUT)
}

fn drop_database(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    for (round, force) in ["", " WITH (FORCE)"].into_iter().enumerate() {
        let statement = format!("DROP DATABASE {}{force}", cluster.database);
        match two.on("postgres").exec(&statement) {
            // Carried through: then nothing of it may be left on the provider.
            Ok(()) => return no_slots(one),
            Err(_) => {
                two.on("postgres")
                    .rejects(&statement, &["55006", "2BP01", "55000"], &["sub_drop"])?;
                still_replicates(&cluster, 10 + i32::try_from(round)?)?;
            }
        }
    }
    // Follow the hint.
    tear_down(&cluster)?;
    two.on("postgres")
        .exec(&format!("DROP DATABASE {}", cluster.database))?;
    quiet(two)
}

fn drop_extension(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    for (round, cascade) in ["", " CASCADE"].into_iter().enumerate() {
        let statement = format!("DROP EXTENSION pg_ha{cascade}");
        match two.exec(&statement) {
            Ok(()) => {
                no_slots(one)?;
                return quiet(two);
            }
            Err(_) => {
                two.rejects(&statement, &["55006", "2BP01", "55000"], &["sub_drop"])?;
                still_replicates(&cluster, 10 + i32::try_from(round)?)?;
            }
        }
    }
    tear_down(&cluster)?;
    two.exec("DROP EXTENSION pg_ha")?;
    quiet(two)?;
    two.exec("CREATE EXTENSION pg_ha")?;
    cluster.create_node(two)
}

/// Both directions end, and so does the node.
fn tear_down(cluster: &Cluster) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    two.exec("SELECT ha.sub_drop('sub_n2_n1')")?;
    one.exec("SELECT ha.sub_drop('sub_n1_n2')")?;
    no_slots(one)?;
    no_slots(two)?;
    one.exec("SELECT ha.node_drop('n2')")?;
    two.exec("SELECT ha.node_drop('n1'); SELECT ha.node_drop('n2')")
}

fn no_slots(node: &Node) -> Result<()> {
    wait::until(&format!("{} has no slot left", node.name), TIMEOUT, || {
        let rows = node.rows("SELECT slot_name, active FROM pg_replication_slots")?;
        Ok(Probe::when(rows.is_empty(), sql::show(&rows)))
    })
}

/// No worker fails again and again over something that is gone.
fn quiet(node: &Node) -> Result<()> {
    let since = node.log_position();
    wait::holds("the log stays quiet", std::time::Duration::from_secs(4), || {
        let lines = worker_lines(node, since)?;
        ensure!(
            lines.len() <= 3,
            "{} lines from pg_ha's workers:\n{}",
            lines.len(),
            lines.join("\n")
        );
        Ok(())
    })
}
