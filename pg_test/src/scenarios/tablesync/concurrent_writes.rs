//! Failure story: during a table copy the provider keeps writing on top of a third node's changes. When those changes
//! finally reach the copying node, deleted rows reappear, and large values and increments are lost.

use anyhow::Result;

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{add_everywhere, disable, enable};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "copies_meanwhile_deleted",
        "a row that was deleted during a copy comes back with an older change",
        |stage| {
            run(
                stage,
                PLAIN,
                &[],
                &[(3, "UPDATE t SET big = NULL"), (1, "DELETE FROM t")],
            )
        },
    )
    .full_only(),
    Scenario::new("copies_meanwhile_emptied", "the same after a TRUNCATE", |stage| {
        run(
            stage,
            PLAIN,
            &[],
            &[(3, "UPDATE t SET big = NULL"), (1, "TRUNCATE t")],
        )
    })
    .full_only(),
    Scenario::new(
        "copies_meanwhile_partition",
        "the same where a partition was truncated before the copy",
        |stage| {
            let before = [
                (3, "INSERT INTO t VALUES (2)"),
                (1, "TRUNCATE part; INSERT INTO t VALUES (1)"),
            ];
            run(
                stage,
                "PARTITION BY RANGE (id); CREATE TABLE part PARTITION OF t DEFAULT",
                &before,
                &[],
            )
        },
    )
    .full_only(),
    Scenario::new(
        "copies_meanwhile_unchanged",
        "a large value that an update left alone is taken from the copy, which has an older one",
        |stage| {
            run(
                stage,
                PLAIN,
                &[],
                &[(3, "UPDATE t SET big = big || 'y'"), (1, "UPDATE t SET n = 2")],
            )
        },
    )
    .full_only(),
    Scenario::new(
        "copies_meanwhile_reborn",
        "a counter is reinserted during a copy, and the increments of its new generation are lost",
        |stage| {
            let reinsert = (1, "DELETE FROM t; INSERT INTO t VALUES (1, 10)");
            run(
                stage,
                COUNTED,
                &[],
                &[
                    (3, "UPDATE t SET n = n + 1"),
                    reinsert,
                    reinsert,
                    (3, "UPDATE t SET n = n + 1"),
                ],
            )
        },
    )
    .full_only(),
    Scenario::new(
        "copies_meanwhile_restart",
        "the subscriber dies right after a copy, and the stream brings once more what that had brought",
        restart,
    )
    .full_only(),
];

const PLAIN: &str = "";
const COUNTED: &str = "; SELECT ha.column_set_merge('t', 'n', 'delta')";

/// Blocks a copy at the table before `t` while an advisory lock is held.
const GATE: &str = "
    CREATE FUNCTION gate() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_advisory_xact_lock_shared(7); RETURN NEW; END';
    CREATE TRIGGER gate BEFORE INSERT ON a FOR EACH ROW EXECUTE FUNCTION gate(); ALTER TABLE a ENABLE ALWAYS TRIGGER gate;
    SELECT pg_advisory_lock(7)";

/// n2 copies from n1, and receives n3's changes only afterwards. n1 and n3 write alternately, `before` the snapshot and
/// `meanwhile`.
fn run(stage: &Stage, shape: &str, before: &[(usize, &str)], meanwhile: &[(usize, &str)]) -> Result<()> {
    let cluster = stage.mesh(
        Plan::nodes(3).with("ha.sync_workers", "1"),
        &format!("CREATE TABLE a (id int PRIMARY KEY); INSERT INTO a VALUES (1);
             CREATE TABLE t (id int PRIMARY KEY, n int, big text) {shape}; ALTER TABLE t ALTER big SET STORAGE EXTERNAL"),
    )?;
    add_everywhere(&cluster, "default", &["a", "t"])?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let run_steps = |steps: &[(usize, &str)]| {
        steps.iter().try_for_each(|&(node, statement)| {
            cluster.node(node)?.exec(statement)?;
            cluster.sync(node, 4 - node)
        })
    };
    cluster
        .node(1)?
        .exec("INSERT INTO t VALUES (1, 1, repeat('x', 9000))")?;
    cluster.sync_all()?;
    disable(&cluster, three, two)?;
    disable(&cluster, one, two)?;
    run_steps(before)?;
    let mut gate = two.session()?;
    gate.exec(GATE)?;
    let name = Cluster::subscription_name(one, two);
    gate.exec(&format!(
        "SELECT ha.sub_resync_table('{name}', 'a'), ha.sub_resync_table('{name}', 't')"
    ))?;
    gate.exec(&format!("SELECT ha.sub_enable('{name}')"))?;
    wait::until("the copy has begun", TIMEOUT, || {
        let waiting = gate.number("SELECT count(*) FROM pg_locks WHERE objid = 7 AND NOT granted")?;
        Ok(Probe::when(waiting == 1, "it has not"))
    })?;
    run_steps(meanwhile)?;
    let end = one.text("SELECT ha.sync_event()")?;
    let passed =
        format!("SELECT applied_lsn >= '{end}' FROM ha.status_subscriptions WHERE provider_node = 'n1'");
    wait::until("the applier has left that to the copy", TIMEOUT, || {
        Ok(Probe::when(gate.text(&passed)? == "t", "it is behind"))
    })?;
    gate.exec("SELECT pg_advisory_unlock(7)")?;
    gate.exec(&format!("SELECT ha.sub_wait_for_sync('{name}')"))?;
    enable(three, two)?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["t"])
}

fn restart(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(Plan::nodes(2), "CREATE TABLE t (v int); CREATE TABLE own (v int)")?;
    add_everywhere(&cluster, "default_insert_only", &["t"])?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let name = Cluster::subscription_name(one, two);
    for _ in 0..stage.repetitions(2, 20) {
        disable(&cluster, one, two)?;
        cluster.node(1)?.exec("INSERT INTO t VALUES (1)")?;
        cluster.node(2)?.exec(&format!(
            "SELECT ha.sub_resync_table('{name}', 't'), ha.sub_enable('{name}')"
        ))?;
        wait::until_fast("the table is copied", TIMEOUT, || {
            let left = two.number("SELECT count(*) FROM ha.copied_tables WHERE status <> 'replicating'")?;
            Ok(Probe::when(left == 0, "it is not"))
        })?;
        // Takes that to the disk.
        cluster.node(2)?.exec("INSERT INTO own VALUES (1)")?;
        two.kill_server()?;
        two.start()?;
        cluster.wait_replicating()?;
        cluster.sync_all()?;
        compare::identical(&cluster, &["t"])?;
    }
    Ok(())
}
