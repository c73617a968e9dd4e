//! Failure story: DDL beside a slow statement or a second session fails, or blocks what it would not block on one server.

use anyhow::{Result, ensure};

use super::support::{
    Running, SLOW, all_equal, await_gate, close_gate, open_transaction, rows_flow, run, three,
};
use crate::harness::cluster::{Cluster, Plan};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "ddl_busy",
    "DDL beside a slow statement or a second session fails, or holds up the stream",
    busy,
)
.full_only()];

const SCHEMA: &str =
    "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1); CREATE VIEW w AS SELECT 1 AS a";

/// The applier waits in a lock queue for the origin's DDL.
const QUEUED: &str = "SELECT count(*) FROM pg_locks JOIN pg_stat_activity USING (pid)
                       WHERE NOT granted AND mode = 'AccessExclusiveLock' AND backend_type = 'pg_ha applier'";

fn busy(stage: &Stage) -> Result<()> {
    let cluster = three(stage, Plan::nodes(2), &format!("{SLOW}; {SCHEMA}"))?;
    parallel_queries(&cluster)?;
    for (number, writer) in [(1, 1), (1, 2)] {
        second_deployer(&cluster, number, writer)?;
    }
    readers(&cluster)?;
    validation(&cluster)?;
    backlog(&cluster)?;
    all_equal(&cluster)
}

/// As the threads of dbt.
fn parallel_queries(cluster: &Cluster) -> Result<()> {
    let one = cluster.node(1)?;
    let gate = close_gate(one)?;
    let model = |name| {
        let create = format!("CREATE TABLE {name}_tmp AS SELECT slow(v) FROM t");
        Running::start(
            one,
            &[
                "BEGIN",
                &create,
                &format!("ALTER TABLE {name}_tmp RENAME TO {name}"),
                "COMMIT",
            ],
        )
    };
    let models = [model("a")?, model("b")?];
    await_gate(one, 2)?;
    run(cluster, 2, "CREATE TABLE meanwhile ()")?;
    drop(gate);
    models.into_iter().try_for_each(Running::end)?;
    cluster.sync_all()?;
    cluster.expect_all("SELECT * FROM a, b", "1 | 1")
}

/// One deployer alters a table that another has written, which then runs DDL of its own.
fn second_deployer(cluster: &Cluster, number: usize, writer: usize) -> Result<()> {
    let node = cluster.node(writer)?;
    // Under REPEATABLE READ, DDL fails if its snapshot lacks earlier DDL.
    cluster.sync_all()?;
    let mut first = open_transaction(node, &format!("INSERT INTO t VALUES ({writer} + 1, 0)"))?;
    let second = Running::start(
        cluster.node(number)?,
        &[&format!("ALTER TABLE t ADD c{writer} int")],
    )?;
    node.eventually(
        "SELECT count(*) FROM pg_locks WHERE relation = 't'::regclass AND NOT granted",
        "1",
    )?;
    first.exec(&format!("CREATE TABLE of_first_{writer} (); COMMIT"))?;
    second.end()
}

/// The statement waits for a report in the other group. The stream and other DDL do not.
fn readers(cluster: &Cluster) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    for (read, statement, other_ddl) in [
        ("TABLE t", "ALTER TABLE t ADD d int", "CREATE TABLE beside_d ()"),
        (
            "TABLE t",
            "CREATE POLICY p ON t USING (true)",
            "CREATE TABLE beside_p ()",
        ),
        ("TABLE w", "CREATE OR REPLACE VIEW w AS SELECT 2 AS a", "SELECT"),
        ("TABLE w", "DROP VIEW w", "SELECT"),
    ] {
        let report = open_transaction(two, read)?;
        one.rejects(
            &format!("SET LOCAL lock_timeout = '100ms'; {statement}"),
            &["55P03"],
            &["transactions that use"],
        )?;
        let waiting = Running::start(one, &[statement])?;
        two.eventually(QUEUED, "1")?;
        rows_flow(cluster)?;
        run(cluster, 2, other_ddl)?;
        ensure!(!waiting.has_ended(), "{statement} has not waited for the report");
        drop(report);
        waiting.end()?;
        cluster.sync_all()?;
    }
    Ok(())
}

/// Only the origin scans, and writers go on.
fn validation(cluster: &Cluster) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec(
        "CREATE TABLE child (id int PRIMARY KEY, parent int); INSERT INTO child VALUES (1, 1);
              ALTER TABLE child ADD CONSTRAINT c CHECK (id > 1 OR slow(id) = 1) NOT VALID,
                                ADD CONSTRAINT f FOREIGN KEY (parent) REFERENCES t NOT VALID",
    )?;
    cluster.sync_all()?;
    let (gate, _remote_gate) = (close_gate(one)?, close_gate(two)?);
    let scan = Running::start(
        one,
        &["ALTER TABLE child VALIDATE CONSTRAINT c, VALIDATE CONSTRAINT f"],
    )?;
    await_gate(one, 1)?;
    cluster.on_all(|node| node.exec(&format!("INSERT INTO child VALUES ({} + 1, 1)", node.number)))?;
    run(cluster, 2, "CREATE TABLE beside_scan ()")?;
    drop(gate);
    scan.end()?;
    two.eventually(
        "SELECT count(*) FROM pg_constraint WHERE conrelid = 'child'::regclass AND NOT convalidated",
        "0",
    )
}

/// The other group needs longer than either timeout to apply an UPDATE, and no table is locked meanwhile.
fn backlog(cluster: &Cluster) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("CREATE TABLE large (id int PRIMARY KEY, v int); INSERT INTO large SELECT generate_series(1, 60);
              CREATE FUNCTION dawdle() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.1); RETURN NEW; END';
              CREATE TRIGGER dawdle BEFORE UPDATE ON large FOR EACH ROW EXECUTE FUNCTION dawdle();
              ALTER TABLE large ENABLE REPLICA TRIGGER dawdle")?;
    one.exec("UPDATE large SET v = id")?;
    run(
        cluster,
        1,
        "SET ha.ddl_lock_timeout = '2s'; SET lock_timeout = '2s'; ALTER TABLE large ALTER v SET NOT NULL",
    )?;
    two.expect("SELECT count(v) FROM large", "60")
}
