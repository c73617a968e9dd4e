//! What the scenarios on replicated DDL share.

use std::sync::Arc;
use std::thread::{self, JoinHandle};

use anyhow::{Result, anyhow};
use testkit::command;

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::sql::{self, Session};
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

/// `slow()` stands for a large table: it waits while [`close_gate`] holds the gate of its node. `other` shows whether rows flow.
pub(super) const SLOW: &str = "CREATE UNLOGGED TABLE gate (); GRANT SELECT ON gate TO PUBLIC;
    CREATE FUNCTION slow(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN PERFORM FROM public.gate; RETURN $1; END';
    CREATE TABLE other (id serial PRIMARY KEY)";

/// A session that has run this in a transaction, which ends when the session is dropped.
pub(super) fn open_transaction(node: &Node, sql: &str) -> Result<Session> {
    let mut session = node.session()?;
    session.exec(&format!("BEGIN ISOLATION LEVEL REPEATABLE READ; {sql}"))?;
    Ok(session)
}

/// It has no snapshot, for which a concurrent build would wait.
pub(super) fn close_gate(node: &Node) -> Result<Session> {
    open_transaction(node, "LOCK gate")
}

pub(super) fn await_gate(node: &Node, waiters: usize) -> Result<()> {
    let query = "SELECT count(*) FROM pg_locks WHERE relation = 'gate'::regclass AND NOT granted";
    node.eventually(query, &waiters.to_string())
}

/// Statements that run in a session of their own while the scenario goes on.
pub(super) struct Running(JoinHandle<Result<()>>);

impl Running {
    pub(super) fn start(node: &Node, statements: &[&str]) -> Result<Running> {
        let mut session = node.session()?;
        let statements: Vec<String> = statements.iter().map(|sql| (*sql).to_owned()).collect();
        Ok(Running(thread::spawn(move || {
            statements.iter().try_for_each(|sql| session.exec(sql))
        })))
    }

    pub(super) fn has_ended(&self) -> bool {
        self.0.is_finished()
    }

    pub(super) fn end(self) -> Result<()> {
        self.0.join().map_err(|_| anyhow!("a session panicked"))?
    }
}

/// Each node must be able to write, and its row must reach the others.
pub(super) fn rows_flow(cluster: &Cluster) -> Result<()> {
    cluster.on_all(|node| row_flows(cluster, node))
}

pub(super) fn row_flows(cluster: &Cluster, writer: &Node) -> Result<()> {
    let id = writer.number("INSERT INTO other DEFAULT VALUES RETURNING id")?;
    cluster.on_all(|node| node.eventually(&format!("SELECT count(*) FROM other WHERE id = {id}"), "1"))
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
