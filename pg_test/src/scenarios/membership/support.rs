//! What the scenarios on joining and parting share.

use std::sync::Arc;

use anyhow::{Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::template;
use crate::runner::scenario::Stage;
use crate::workload::tpcb::{self, Account, Branches, Schema, TABLES, Writer};

/// The last arguments of `ha.node_join()` for a scenario that is not about them.
pub(crate) const TERMS: &str = ", consistency => 'eventual', unlogged => 'local'";

/// The call by which one node joins through another, at the level that the cluster has.
pub(crate) fn call(cluster: &Cluster, new: usize, existing: usize) -> Result<String> {
    let dsn = |number| Ok::<_, anyhow::Error>(literal(&cluster.node(number)?.dsn()));
    // Either may lack the extension, and the previous release's function lacks the terms.
    let level = cluster.node(existing)?.text("SELECT ha.consistency()");
    let arguments = cluster
        .node(new)?
        .text("SELECT pronargs FROM pg_proc WHERE proname = 'node_join'");
    let terms = match arguments.as_deref() {
        Ok("4") => String::new(),
        _ => TERMS.replace("eventual", level.as_deref().unwrap_or("eventual")),
    };
    Ok(format!(
        "SELECT ha.node_join({}, 'n{new}', {}{terms})",
        dsn(existing)?,
        dsn(new)?
    ))
}

/// Gives a server the empty database with the extension, and joins it.
pub(crate) fn join(cluster: &Cluster, new: usize, existing: usize) -> Result<()> {
    let node = cluster.node(new)?;
    template::use_ready_database(node, &cluster.database)?;
    node.exec(&call(cluster, new, existing)?)?;
    wait_ready(node)
}

/// Declares the triggers and rules of a node that fire on replicas, as a superuser does for each, so that a join takes them.
pub(crate) fn declare_replica_triggers(node: &Node) -> Result<()> {
    node.exec(
        "INSERT INTO ha.replica_triggers
         SELECT tgrelid, tgname FROM pg_trigger WHERE tgenabled IN ('A', 'R')
         UNION SELECT ev_class, rulename FROM pg_rewrite WHERE ev_enabled IN ('A', 'R')
         UNION SELECT 0, evtname FROM pg_event_trigger WHERE evtenabled IN ('A', 'R') ON CONFLICT DO NOTHING",
    )
}

/// Lets the owners of tables enable triggers on replicas, as they may where groups were connected by hand.
pub(crate) fn forget_level(node: &Node) -> Result<()> {
    node.exec("UPDATE ha.schema_state SET has_level = false")
}

/// Makes node 1 a dormant node with this schema, and gives the others an empty database.
pub(crate) fn dormant(stage: &Stage, plan: Plan, schema: &str) -> Result<Arc<Cluster>> {
    let cluster = stage.cluster(plan.with("ha.retry_max", "1s"))?;
    cluster.on_all(|node| template::use_ready_database(node, &cluster.database))?;
    let first = cluster.node(1)?;
    cluster.create_node(first)?;
    first.exec("SELECT ha.ddl_start_at(0, 'dormant')")?;
    first.exec(schema)?;
    Ok(cluster)
}

pub(crate) fn wait_ready(node: &Node) -> Result<()> {
    // Each call stays below the sessions' statement_timeout.
    let wait = || node.text("SELECT ha.wait_for_join('90 s')");
    let is_ready = wait()? == "t" || wait()? == "t";
    let status = sql::show(&node.rows("TABLE ha.status_join")?);
    ensure!(is_ready, "{} has not joined: {status}", node.name);
    Ok(())
}

/// Lets [`hold_before`] stop the join of a server that is not a node yet.
pub(crate) fn prepare_holds(cluster: &Cluster, node: &Node) -> Result<()> {
    template::use_ready_database(node, &cluster.database)?;
    node.exec(
        "CREATE TABLE ha.held AS SELECT '' AS step;
         CREATE FUNCTION ha.hold() RETURNS trigger LANGUAGE plpgsql AS $$
         BEGIN
             IF NEW.step <> OLD.step AND NEW.step = (SELECT step FROM ha.held) THEN
                 RAISE serialization_failure USING MESSAGE = 'held before ' || NEW.step;
             END IF;
             RETURN NEW;
         END $$;
         CREATE TRIGGER hold BEFORE UPDATE ON ha.join_state FOR EACH ROW EXECUTE FUNCTION ha.hold()",
    )
}

/// Makes the commit fail that would begin this step, so that the step before it is done again and again.
pub(crate) fn hold_before(node: &Node, step: &str) -> Result<()> {
    node.exec(&format!("UPDATE ha.held SET step = '{step}'"))
}

pub(crate) fn await_hold(node: &Node, step: &str) -> Result<()> {
    let query = format!("SELECT last_error FROM ha.status_join WHERE step IS NOT NULL -- {step}");
    node.eventually(&query, &format!("a function raised: held before {step}"))
}

const SCHEMA: Schema = Schema {
    scale: 2,
    accounts_per_branch: 1000,
};

/// Node 1 with the tables of TPC-B: balances are counters, and the history has no key.
pub(crate) fn bank(stage: &Stage, plan: Plan) -> Result<Arc<Cluster>> {
    let cluster = stage.cluster(plan.with("ha.retry_max", "1s"))?;
    let first = cluster.node(1)?;
    template::use_ready_database(first, &cluster.database)?;
    cluster.create_node(first)?;
    first.exec(&tpcb::initial_sql(SCHEMA))?;
    first.exec(
        "SELECT ha.column_set_merge('pgbench_accounts', 'abalance', 'delta'),
                ha.column_set_merge('pgbench_branches', 'bbalance', 'delta'),
                ha.column_set_merge('pgbench_tellers', 'tbalance', 'delta');
         SELECT * FROM ha.repset_add_tables('default', 'pgbench_*')",
    )?;
    Ok(cluster)
}

/// A client on all branches, so that the nodes' changes conflict.
pub(crate) fn writer(stage: &Stage, cluster: &Cluster, number: usize, limit: Option<u64>) -> Result<Writer> {
    let all = Branches::share(1, 1, SCHEMA)?;
    Ok(Writer::start(cluster.node(number)?, &cluster.database, all, stage.seed, limit).paced())
}

/// These nodes have equal tables, every acknowledged transaction once, and no change in quarantine.
pub(crate) fn books_agree(
    cluster: &Cluster,
    numbers: &[usize],
    accounts: &[(usize, &Account)],
) -> Result<()> {
    for (from, to) in numbers
        .iter()
        .flat_map(|from| numbers.iter().map(move |to| (from, to)))
    {
        if from != to {
            cluster.sync(*from, *to)?;
        }
    }
    let sums =
        TABLES.map(|table| format!("(SELECT sum(hashtextextended(t::text, 0)::numeric) FROM {table} t)"));
    let checksums = format!("SELECT {}", sums.join(", "));
    let mut first = None;
    for number in numbers {
        let node = cluster.node(*number)?;
        for (writer, account) in accounts {
            tpcb::audit(node, &format!("n{writer}"), account)?;
        }
        tpcb::balanced(node)?;
        let found = sql::show(&node.rows(&checksums)?);
        node.expect(&checksums, first.get_or_insert(found))?;
        node.expect("SELECT count(*) FROM ha.exceptions", "0")?;
    }
    Ok(())
}

/// Waits until a node has so many other nodes, subscriptions and slots, and knows of no join.
pub(super) fn has_peers(node: &Node, count: usize) -> Result<()> {
    let query = "SELECT (SELECT count(*) - 1 FROM ha.nodes), (SELECT count(*) FROM ha.subscriptions),
                        (SELECT count(*) FROM pg_replication_slots),
                        (SELECT count(*) FROM ha.joins) + (SELECT count(suspended_by) FROM ha.schema_state)";
    node.eventually(query, &format!("{count} | {count} | {count} | 0"))
}
