//! Failure story: a table is copied while people write to it on the node that receives the copy, and what they wrote is
//! gone there, or is there on one of two nodes only.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use super::initial_copy::{NAME, subscribe_with_copy};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{change_options, disable, enable};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "copies_meet_a_writer",
        "a copy truncates a table that looked empty, and removes the rows of an open transaction",
        concurrent_writer,
    )
    .full_only(),
    Scenario::new(
        "copies_meet_own_changes",
        "a table is resynchronized from a lagging node, and local writes end up only on that node",
        concurrent_local_changes,
    )
    .full_only(),
    Scenario::new(
        "copies_rewritten",
        "the provider alters a table between a copy's snapshot and its rows, and the copy is empty",
        rewritten,
    )
    .full_only(),
    Scenario::new(
        "copies_beside_rows",
        "local rows stay next to copied ones, and two of them violate a deferrable constraint, or they \
         cannot be read",
        without_truncate,
    )
    .full_only(),
    Scenario::new(
        "copies_both_ways",
        "two nodes copy from each other, and each waits for ever until the other's copy is through",
        both_directions,
    )
    .full_only(),
];

fn wait_for_table(node: &Node, table: &str, status: &str) -> Result<()> {
    let query = format!(
        "SELECT status, last_error FROM ha.copied_tables WHERE relname = {}",
        literal(table)
    );
    wait::until(&format!("{table} is {status}"), TIMEOUT, || {
        let rows = node.rows(&query)?;
        let reached = rows.first().is_some_and(|row| row[0].as_deref() == Some(status));
        Ok(Probe::when(reached, sql::show(&rows)))
    })
}

fn concurrent_writer(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    cluster.create_nodes()?;
    let (first, second) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere(
        "CREATE TABLE t (id int PRIMARY KEY, v text) WITH (autovacuum_enabled = false);
         SELECT ha.repset_add_table('default', 't')",
    )?;
    first.exec("INSERT INTO t SELECT g, 'copied' FROM generate_series(1, 100) g")?;
    // Many pages and no rows, as a failed copy leaves a table.
    second.exec("INSERT INTO t SELECT g, repeat('x', 500) FROM generate_series(1, 5000) g; DELETE FROM t")?;
    let mut writer = second.session()?;
    writer.exec("BEGIN; INSERT INTO t VALUES (0, 'mine')")?;
    subscribe_with_copy(&cluster)?;
    wait::until("the tablesync worker waits for the writer", TIMEOUT, || {
        let rows = second.rows(
            "SELECT FROM pg_stat_activity WHERE backend_type = 'pg_ha copier' AND wait_event_type = 'Lock'",
        )?;
        Ok(Probe::when(
            !rows.is_empty(),
            "no tablesync worker waits for a lock",
        ))
    })?;
    let shown = second.rows(&format!(
        "SELECT current_action, blocked_by = ARRAY[{}] FROM ha.status_subscriptions",
        writer.number("SELECT pg_backend_pid()")?
    ))?;
    writer.exec("COMMIT")?;
    wait_for_table(second, "t", "failed")?;
    ensure!(
        second.text("SELECT v FROM t WHERE id = 0")? == "mine",
        "what was written during the copy is gone"
    );
    ensure!(
        sql::show(&shown) == "waiting for a relation lock (AccessExclusiveLock) on t | t",
        "while the tablesync worker waited this was shown: {}",
        sql::show(&shown)
    );
    second.exec("DELETE FROM t")?;
    wait_for_table(second, "t", "replicating")?;
    compare::identical(&cluster, &["t"])
}

fn rewritten(stage: &Stage) -> Result<()> {
    // One tablesync worker copies all due tables together.
    let cluster = stage.cluster(Plan::nodes(2).with("ha.sync_workers", "1"))?;
    cluster.create_nodes()?;
    let (first, second) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere("CREATE TABLE t (id int PRIMARY KEY, v text)")?;
    first.exec(
        "SELECT ha.repset_add_table('default', 't'); INSERT INTO t SELECT g, 'row' FROM generate_series(1, 100) g",
    )?;
    subscribe_with_copy(&cluster)?;
    wait_for_table(second, "t", "replicating")?;
    let mut reader = second.session()?;
    reader.exec("BEGIN; SELECT FROM t")?;
    second.exec(&format!("SELECT ha.sub_resync_table({}, 't')", literal(NAME)))?;
    wait_tablesync_blocked(&cluster)?;
    first.exec("ALTER TABLE t ALTER id TYPE bigint")?;
    reader.exec("COMMIT")?;
    wait_for_table(second, "t", "replicating")?;
    first.exec("INSERT INTO t VALUES (0, 'later')")?;
    cluster.sync(1, 2)?;
    let rows = second.number("SELECT count(*) FROM t")?;
    ensure_rows!(rows == 101, "{rows} of 101 rows are there");
    truncated_meanwhile(&cluster)
}

/// The snapshot is there by then.
fn wait_tablesync_blocked(cluster: &Cluster) -> Result<()> {
    wait::until("the tablesync worker waits for the reader", TIMEOUT, || {
        let rows = cluster.node(2)?.rows(
            "SELECT FROM pg_stat_activity WHERE backend_type = 'pg_ha copier' AND wait_event_type = 'Lock'",
        )?;
        Ok(Probe::when(
            !rows.is_empty(),
            "no tablesync worker waits for a lock",
        ))
    })
}

/// A table is truncated after the snapshot, with other tables before it. The stream delivers all its rows.
fn truncated_meanwhile(cluster: &Cluster) -> Result<()> {
    let (first, second) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere("CREATE TABLE u (id int PRIMARY KEY)")?;
    first.exec("INSERT INTO u VALUES (1); SELECT ha.repset_add_table('default', 'u')")?;
    let again = |table: &str| format!("SELECT ha.sub_resync_table({}, '{table}');", literal(NAME));
    second.exec(&again("u"))?;
    wait_for_table(second, "u", "replicating")?;
    let mut reader = second.session()?;
    reader.exec("BEGIN; SELECT FROM t")?;
    second.exec(&format!("{}{}", again("t"), again("u")))?;
    wait_tablesync_blocked(cluster)?;
    first.exec("TRUNCATE u; INSERT INTO u VALUES (2), (3)")?;
    reader.exec("COMMIT")?;
    for table in ["t", "u"] {
        wait_for_table(second, table, "replicating")?;
    }
    cluster.sync(1, 2)?;
    let rows = sql::show(&second.rows("SELECT id FROM u ORDER BY id")?);
    ensure_rows!(rows == "2\n3", "u has {rows:?}");
    let attempts = second.number("SELECT max(attempts) FROM ha.subscription_tables")?;
    ensure!(attempts == 0, "a copy failed {attempts} times");

    // The rendezvous with an applier that is an hour behind happens before the TRUNCATE arrives.
    change_options(cluster, second, NAME, r#"{"apply_delay": "1 hour"}"#)?;
    let mut reader = second.session()?;
    reader.exec("BEGIN; SELECT FROM t")?;
    second.exec(&format!("{}{}", again("t"), again("u")))?;
    wait_tablesync_blocked(cluster)?;
    first.exec("TRUNCATE u; INSERT INTO u VALUES (4)")?;
    reader.exec("COMMIT")?;
    let tables = "SELECT relname, state <> 'init', attempts FROM ha.subscription_tables ORDER BY 1";
    wait::until("both are copied at once", TIMEOUT, || {
        let seen = sql::show(&second.rows(tables)?);
        Ok(Probe::when(seen == "t | t | 0\nu | t | 0", seen))
    })?;
    change_options(cluster, second, NAME, r#"{"apply_delay": null}"#)?;
    cluster.sync(1, 2)?;
    let rows = sql::show(&second.rows("SELECT id FROM u")?);
    ensure_rows!(rows == "4", "u has {rows:?}");
    Ok(())
}

/// With `truncate => false`.
fn without_truncate(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2).with("ha.retry_max", "1s"))?;
    cluster.create_nodes()?;
    let (first, second) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere(
        "CREATE TABLE t (id int PRIMARY KEY, a int, b text, CONSTRAINT places UNIQUE (a, b) DEFERRABLE)",
    )?;
    first.exec(
        "SELECT ha.repset_add_table('default', 't'); INSERT INTO t SELECT g, g, 'row' FROM generate_series(1, 100) g;
         INSERT INTO t VALUES (101, NULL, 'row')",
    )?;
    cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    second.exec("INSERT INTO t VALUES (-1, 7, 'row'), (-2, 7, 'mine'), (-3, NULL, 'row')")?;
    let index = "SELECT pg_relation_filenode('places')";
    let before = second.text(index)?;
    second.exec(&format!(
        "SELECT ha.sub_resync_table({}, 't', truncate => false)",
        literal(NAME)
    ))?;
    wait_for_table(second, "t", "failed")?;
    let error = second.text("SELECT last_error FROM ha.copied_tables")?;
    ensure!(
        error.contains("(7,row)") && error.contains("places"),
        "the error does not mention the two rows: {error}"
    );
    second.exec("DELETE FROM t WHERE id = -1")?;
    wait_for_table(second, "t", "replicating")?;
    let rows = second.number("SELECT count(*) FROM t")?;
    ensure_rows!(rows == 103, "{rows} rows are there, of 103");
    let after = second.text(index)?;
    ensure!(before == after, "the index was rebuilt, which blocks readers");
    let twice = second.rows("INSERT INTO t VALUES (-4, 8, 'row')").err();
    let server_error = twice.as_ref().and_then(sql::server_error);
    ensure!(
        server_error.is_some_and(|server_error| server_error.sqlstate == "23505"),
        "the constraint does not know a row that was copied: {twice:?}"
    );
    Ok(())
}

fn concurrent_local_changes(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2).with("ha.connect_timeout", "60s"))?;
    cluster.create_nodes()?;
    let (first, second) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere(
        "CREATE TABLE t (id int PRIMARY KEY, v text); SELECT ha.repset_add_table('default', 't')",
    )?;
    cluster.mesh()?;
    cluster.wait_replicating()?;
    first.exec("INSERT INTO t SELECT g, 'first' FROM generate_series(1, 100) g")?;
    cluster.sync(1, 2)?;
    // Node 1 cannot apply what node 2 writes now.
    let mut holder = first.session()?;
    holder.exec("BEGIN; LOCK TABLE t IN SHARE ROW EXCLUSIVE MODE")?;
    second.exec(
        "INSERT INTO t VALUES (0, 'second'); UPDATE t SET v = 'second' WHERE id = 1; DELETE FROM t WHERE id = 2",
    )?;
    second.exec(&format!("SELECT ha.sub_resync_table({}, 't')", literal(NAME)))?;
    // Whatever time it takes: what node 2 wrote must be with node 1 first.
    wait::holds("the table is not replaced yet", Duration::from_secs(3), || {
        let state = second.text("SELECT state FROM ha.subscription_tables")?;
        ensure!(state == "init", "it was copied, now it is in state {state}");
        Ok(())
    })?;
    holder.exec("COMMIT")?;
    wait_for_table(second, "t", "replicating")?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["t"])?;
    ensure!(
        second.number("SELECT count(*) FROM t WHERE v = 'second'")? == 2,
        "what node 2 wrote is on neither node"
    );
    // Without lag, the copy finishes before the timeout after which the tablesync worker stops waiting.
    let started = Instant::now();
    second.exec(&format!("SELECT ha.sub_resync_table({}, 't')", literal(NAME)))?;
    wait_for_table(second, "t", "replicating")?;
    ensure!(
        started.elapsed() < Duration::from_secs(40),
        "the copy took {:?}",
        started.elapsed()
    );
    let warnings = "SELECT count(*) FROM ha.events WHERE kind = 'table_resync' AND severity = 'warning'";
    ensure!(
        second.number(warnings)? == 0,
        "the tablesync worker did not wait until its provider had everything"
    );
    // A provider that does not catch up in time is waited for all the same.
    second.configure(&[("ha.connect_timeout", "2s")])?;
    second.on("postgres").exec("SELECT pg_reload_conf()")?;
    let first = cluster.node(1)?;
    disable(&cluster, second, first)?;
    second.exec("UPDATE t SET v = 'late' WHERE v = 'second'")?;
    second.exec(&format!("SELECT ha.sub_resync_table({}, 't')", literal(NAME)))?;
    second.eventually(
        "SELECT last_error LIKE '%has not applied all changes of this node%' FROM ha.status_tables",
        "t",
    )?;
    enable(second, first)?;
    wait_for_table(second, "t", "replicating")?;
    cluster.expect_all("SELECT count(*) FROM t WHERE v = 'late'", "2")
}

fn both_directions(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    cluster.create_nodes()?;
    let (first, second) = (cluster.node(1)?, cluster.node(2)?);
    cluster.everywhere(
        "CREATE TABLE one (id int PRIMARY KEY, v text); CREATE TABLE two (id int PRIMARY KEY, v text);
         SELECT ha.repset_add_table('default', 'one'), ha.repset_add_table('default', 'two')",
    )?;
    cluster.mesh()?;
    cluster.wait_replicating()?;
    first.exec(
        "INSERT INTO one SELECT g, 'one' FROM generate_series(1, 100) g; INSERT INTO two SELECT g, 'two' FROM generate_series(1, 100) g",
    )?;
    cluster.sync(1, 2)?;
    // Slots are not ready while these run, so both tablesync workers start before either continues.
    let mut holders = Vec::new();
    for node in [first, second] {
        let mut holder = node.session()?;
        holder.exec("BEGIN; SELECT pg_current_xact_id()")?;
        holders.push(holder);
    }
    for (node, subscription, table) in [(first, "sub_n1_n2", "two"), (second, NAME, "one")] {
        let call = format!(
            "SELECT ha.sub_resync_table({}, {})",
            literal(subscription),
            literal(table)
        );
        node.exec(&call)?;
    }
    for node in [first, second] {
        wait::until(
            "the other node's tablesync worker creates its slot",
            TIMEOUT,
            || {
                let rows = node.rows("SELECT FROM pg_replication_slots WHERE temporary")?;
                Ok(Probe::when(!rows.is_empty(), "there is none"))
            },
        )?;
    }
    for mut holder in holders {
        holder.exec("COMMIT")?;
    }
    wait_for_table(second, "one", "replicating")?;
    wait_for_table(first, "two", "replicating")?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["one", "two"])
}
