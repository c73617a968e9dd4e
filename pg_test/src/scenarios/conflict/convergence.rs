//! Failure stories common to multi-master replication: changes of one row arrive in a different order on each node, and
//! the nodes diverge. The case numbers are those of docs/internals/verification.md.

use std::sync::Arc;

use anyhow::{Context, Result, anyhow, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::node::Node;
use crate::harness::sql;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{add_everywhere, disable, enable};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "converges_c2_delete_and_update",
        "an older delete takes a newer row away, or a newer delete leaves an older row",
        delete_and_update,
    )
    .full_only(),
    Scenario::new(
        "converges_c3_insert_after_delete",
        "an insert that arrives after its row was deleted brings the row back",
        insert_after_delete,
    )
    .full_only(),
    Scenario::new(
        "converges_c4_update_before_insert",
        "an update that arrives before the insert of its row is lost, or the two are reported as a conflict",
        update_before_insert,
    ),
    Scenario::new(
        "converges_unfinished",
        "a commit waits for a subscriber, which asks for a row that it changed: each waits for the \
         other, or the row ends as it was",
        unfinished,
    )
    .full_only(),
    Scenario::new(
        "converges_deleted_on_its_way",
        "a row is given another key while a delete of that key comes by another stream, and stands on \
         one node for ever",
        deleted_during_key_change,
    )
    .full_only(),
    Scenario::new(
        "converges_c5_vacuum",
        "whether an old update brings a deleted row back depends on whether VACUUM ran",
        vacuum,
    )
    .full_only(),
    Scenario::new(
        "converges_c6_frozen",
        "a frozen row has lost its version, and an older change wins over it",
        frozen,
    )
    .full_only(),
    Scenario::new(
        "converges_c7_key_changes",
        "keys that change at once, onto each other or away from an update, leave the nodes different",
        key_changes,
    )
    .full_only(),
    Scenario::new(
        "converges_c9_unchanged_values",
        "a large value that an update left alone is taken from a row that is older than the writer's",
        unchanged_values,
    )
    .full_only(),
    Scenario::new(
        "converges_c10_truncate",
        "a TRUNCATE takes newer rows along, or lets older ones come back",
        truncate,
    )
    .full_only(),
    Scenario::new(
        "converges_c14_partial_arrival",
        "a node dies when its change has reached one other node, and the nodes end up different",
        partial_arrival,
    )
    .full_only(),
    Scenario::new(
        "converges_in_turn",
        "three nodes that change rows alternately, each having seen the others' changes, report false \
         conflicts",
        alternating,
    )
    .full_only(),
    Scenario::new(
        "converges_joins",
        "a node that copies its tables gets rows back from another node's stream that were deleted before",
        joins,
    )
    .full_only(),
    Scenario::new(
        "converges_crash",
        "a crash loses tombstones, and an older change brings a deleted row back",
        crash,
    )
    .full_only(),
    Scenario::new(
        "converges_forgets",
        "tombstones are kept for ever, or so briefly that a node that was cut off brings deleted rows back",
        prunes,
    )
    .full_only(),
];

const TABLE: &str =
    "CREATE TABLE t (id int PRIMARY KEY, v text, big text); ALTER TABLE t ALTER big SET STORAGE EXTERNAL;";

/// Three nodes, each subscribed to the others.
struct Three(Arc<Cluster>);

impl Three {
    fn start(stage: &Stage) -> Result<Three> {
        Self::start_as(stage, Plan::nodes(3))
    }

    fn start_as(stage: &Stage, plan: Plan) -> Result<Three> {
        let cluster = stage.mesh(plan.with("ha.settle_interval", "200ms"), TABLE)?;
        add_everywhere(&cluster, "default", &["t"])?;
        cluster.sync_all()?;
        Ok(Three(cluster))
    }

    fn node(&self, number: usize) -> Result<&Node> {
        self.0.node(number)
    }

    /// Runs a statement on a node.
    fn on(&self, number: usize, sql: &str) -> Result<()> {
        self.node(number)?.exec(sql)
    }

    /// Nothing travels from the one to the other.
    fn cut(&self, from: usize, to: usize) -> Result<()> {
        disable(&self.0, self.node(from)?, self.node(to)?)
    }

    fn heal(&self, from: usize, to: usize) -> Result<()> {
        enable(self.node(from)?, self.node(to)?)
    }

    fn cut_all(&self) -> Result<()> {
        self.0
            .pairs()
            .into_iter()
            .try_for_each(|(from, to)| disable(&self.0, from, to))
    }

    /// Everything travels again; waits until it has arrived.
    fn heal_all(&self) -> Result<()> {
        for (from, to) in self.0.pairs() {
            enable(from, to)?;
        }
        self.wait_replicated()
    }

    fn wait_replicated(&self) -> Result<()> {
        self.0.wait_replicating()?;
        self.0.sync_all()
    }

    /// Checks that all nodes hold these rows.
    fn holds(&self, wanted: &str) -> Result<()> {
        compare::identical(&self.0, &["t"])?;
        let sql = "SELECT string_agg(id || '=' || v, ' ' ORDER BY id) FROM t";
        for node in &self.0.nodes {
            let found = node.value(sql)?.unwrap_or_default();
            ensure!(
                found == wanted,
                "{} should hold {wanted:?} and holds {found:?}",
                node.name
            );
        }
        Ok(())
    }

    /// Checks the conflict types that a node has reported.
    fn expect_conflicts(&self, number: usize, wanted: &str) -> Result<()> {
        let sql =
            "SELECT string_agg(conflict_type || ' ' || resolution, ', ' ORDER BY conflict_type, resolution)
                     FROM ha.conflicts";
        let node = self.node(number)?;
        let found = node.value(sql)?.unwrap_or_default();
        ensure!(
            found == wanted,
            "{} should report {wanted:?} and reports {found:?}:\n{}",
            node.name,
            sql::show(&node.rows(
                "SELECT conflict_type, resolution, key, local_row, local_origin, local_commit_ts, remote_row, remote_origin, remote_commit_ts FROM ha.conflicts"
            )?)
        );
        Ok(())
    }

    fn expect_some_conflict(&self, number: usize, wanted: &str) -> Result<()> {
        let node = self.node(number)?;
        let found = node.number(&format!(
            "SELECT count(*) FROM ha.conflicts WHERE conflict_type || ' ' || resolution = '{wanted}'"
        ))?;
        ensure!(found > 0, "{} reports no {wanted}", node.name);
        Ok(())
    }

    fn expect_no_conflicts(&self) -> Result<()> {
        (1..=3).try_for_each(|number| self.expect_conflicts(number, ""))
    }
}

fn delete_and_update(stage: &Stage) -> Result<()> {
    let nodes = Three::start(stage)?;
    nodes.on(1, "INSERT INTO t VALUES (1, 'start'), (2, 'start'), (3, 'start')")?;
    nodes.wait_replicated()?;
    nodes.cut_all()?;
    nodes.on(1, "DELETE FROM t WHERE id IN (1, 3)")?;
    nodes.on(2, "UPDATE t SET v = 'early' WHERE id = 2")?;
    nodes.on(2, "UPDATE t SET v = 'late' WHERE id = 1")?;
    nodes.on(3, "DELETE FROM t WHERE id IN (2, 3)")?;
    nodes.heal_all()?;
    nodes.holds("1=late")?;
    // In either order, a node that deleted the row reports the update and the other node's delete.
    for (number, wanted) in [
        (1, "update_deleted apply_remote"),
        (1, "delete_missing skip"),
        (3, "update_deleted skip"),
        (3, "delete_missing skip"),
    ] {
        nodes.expect_some_conflict(number, wanted)?;
    }
    Ok(())
}

fn insert_after_delete(stage: &Stage) -> Result<()> {
    let nodes = Three::start(stage)?;
    nodes.cut(1, 3)?;
    nodes.on(1, "INSERT INTO t VALUES (1, 'first'), (2, 'first')")?;
    nodes.0.sync(1, 2)?;
    nodes.on(2, "DELETE FROM t")?;
    nodes.0.sync(2, 3)?;
    nodes.on(3, "INSERT INTO t VALUES (2, 'second')")?;
    nodes.heal(1, 3)?;
    nodes.wait_replicated()?;
    nodes.holds("2=second")?;
    nodes.expect_no_conflicts()
}

fn update_before_insert(stage: &Stage) -> Result<()> {
    let nodes = Three::start(stage)?;
    nodes.cut(1, 3)?;
    nodes.on(
        1,
        "INSERT INTO t VALUES (1, 'first', repeat('x', 5000)), (2, 'first', NULL)",
    )?;
    nodes.0.sync(1, 2)?;
    nodes.on(2, "UPDATE t SET v = 'second'")?;
    nodes.0.sync(2, 3)?;
    let row = nodes
        .node(3)?
        .text("SELECT string_agg(concat_ws(' ', id, v, length(big)), ', ' ORDER BY id) FROM t")?;
    ensure_rows!(
        row == "1 second 5000, 2 second",
        "the updates should have brought whole rows: {row:?}"
    );
    nodes.heal(1, 3)?;
    nodes.wait_replicated()?;
    nodes.holds("1=second 2=second")?;
    nodes.expect_no_conflicts()
}

/// The stream delivers a commit as soon as it is in the provider's WAL. Sessions there see it only once it is
/// acknowledged, by the same subscriber that has to fetch the rows.
fn unfinished(stage: &Stage) -> Result<()> {
    let nodes = Three::start(stage)?;
    nodes.cut(1, 3)?;
    nodes.on(
        1,
        "INSERT INTO t SELECT g, 'first', repeat(g::text, 5000) FROM generate_series(1, 3) g",
    )?;
    nodes.0.sync(1, 2)?;
    let (two, three) = (nodes.node(2)?, nodes.node(3)?);
    let subscription = Cluster::subscription_name(two, three);
    let wait_for = |names: &str| -> Result<()> {
        two.configure(&[("synchronous_standby_names", names)])?;
        two.on("postgres").exec("SELECT pg_reload_conf()")
    };
    wait_for(&subscription)?;
    wait::until("commits wait for n3", TIMEOUT, || {
        let seen =
            sql::show(&two.rows("SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'sync'")?);
        Ok(Probe::when(seen == "1", seen))
    })?;
    let mut session = two.session()?;
    std::thread::scope(|scope| -> Result<()> {
        let update = scope.spawn(move || {
            session.exec("BEGIN; UPDATE t SET v = 'second' WHERE id < 3; UPDATE t SET id = id + 10 WHERE id > 1; COMMIT")
        });
        let ends = wait::until("the commit is acknowledged by n3", TIMEOUT, || {
            let found = three.number("SELECT count(*) FROM t")?;
            Ok(Probe::when(update.is_finished(), format!("n3 has {found} rows")))
        });
        // Whatever was found, or the session waits for ever.
        wait_for("")?;
        let updated = update
            .join()
            .map_err(|_| anyhow!("the session ended in a panic"))?;
        ends.and(updated)
    })?;
    let there = three.text("SELECT string_agg(id || left(big, 1) || length(big), ' ' ORDER BY id) FROM t")?;
    ensure_rows!(
        there == "115000 1225000 1335000",
        "n3 should have all three rows: {there}"
    );
    nodes.heal_all()?;
    nodes.holds("1=second 12=second 13=first")
}

/// The applier of one stream has looked at the new key and waits for the row at the old one; that of another stream finds
/// nothing to delete at the new key meanwhile.
fn deleted_during_key_change(stage: &Stage) -> Result<()> {
    let nodes = Three::start(stage)?;
    for node in &nodes.0.nodes {
        node.exec(
            "CREATE TABLE parted (id int PRIMARY KEY, v text) PARTITION BY RANGE (id);
             CREATE TABLE low PARTITION OF parted FOR VALUES FROM (0) TO (10);
             CREATE TABLE high PARTITION OF parted FOR VALUES FROM (10) TO (20)",
        )?;
    }
    add_everywhere(&nodes.0, "default", &["parted"])?;
    nodes.wait_replicated()?;
    nodes.on(1, "INSERT INTO t VALUES (1, 'first')")?;
    nodes.on(1, "INSERT INTO parted VALUES (1, 'stays'), (2, 'goes')")?;
    nodes.wait_replicated()?;
    let two = nodes.node(2)?;
    for (held, moves, deletes) in [
        ("t", "UPDATE t SET id = 2", "DELETE FROM t"),
        (
            "parted WHERE id = 1",
            "UPDATE parted SET id = 3 WHERE id = 1",
            "DELETE FROM parted WHERE id = 3",
        ),
        (
            "parted WHERE id = 2",
            "UPDATE parted SET id = 12 WHERE id = 2",
            "DELETE FROM parted WHERE id = 12",
        ),
    ] {
        let mut session = two.session()?;
        session.exec(&format!("BEGIN; SELECT FROM {held} FOR UPDATE"))?;
        nodes.on(1, moves)?;
        wait::until("the applier waits for the row", TIMEOUT, || {
            let seen = sql::show(
                &two.rows("SELECT count(*) FROM ha.status_subscriptions WHERE blocked_by IS NOT NULL")?,
            );
            Ok(Probe::when(seen == "1", seen))
        })?;
        nodes.0.sync(1, 3)?;
        nodes.on(3, deletes)?;
        nodes.0.sync(3, 2)?;
        session.exec("COMMIT")?;
        nodes.wait_replicated()?;
        compare::identical(&nodes.0, &["t", "parted"]).with_context(|| moves.to_owned())?;
    }
    nodes.holds("")
}

fn vacuum(stage: &Stage) -> Result<()> {
    let nodes = Three::start(stage)?;
    nodes.on(1, "INSERT INTO t VALUES (1, 'start')")?;
    nodes.wait_replicated()?;
    nodes.cut(2, 1)?;
    nodes.cut(2, 3)?;
    nodes.cut(1, 2)?;
    nodes.on(2, "UPDATE t SET v = 'old'")?;
    nodes.on(1, "DELETE FROM t")?;
    nodes.0.sync(1, 3)?;
    // Of the row itself nothing is left on either; the other has all of it.
    nodes.on(1, "VACUUM t")?;
    nodes.on(1, "VACUUM (FREEZE) ha.dead_row_entries")?;
    nodes.heal_all()?;
    nodes.holds("")
}

fn frozen(stage: &Stage) -> Result<()> {
    let nodes = Three::start(stage)?;
    nodes.on(1, "INSERT INTO t VALUES (1, 'start')")?;
    nodes.wait_replicated()?;
    nodes.cut_all()?;
    nodes.on(2, "UPDATE t SET v = 'old'")?;
    nodes.on(1, "UPDATE t SET v = 'new'")?;
    nodes.on(1, "VACUUM (FREEZE) t")?;
    nodes.on(2, "VACUUM (FREEZE) t")?;
    nodes.heal_all()?;
    nodes.holds("1=new")
}

fn key_changes(stage: &Stage) -> Result<()> {
    let nodes = Three::start(stage)?;
    nodes.on(
        1,
        // If the stream has the complete row, the applier does not ask the provider whether it still exists.
        "INSERT INTO t SELECT g, 'r' || g, CASE WHEN g <> 4 THEN repeat('y', 4000) END FROM generate_series(1, 8) g",
    )?;
    nodes.wait_replicated()?;
    nodes.cut_all()?;
    // To two keys at once: both rows are there.
    nodes.on(1, "UPDATE t SET id = 11 WHERE id = 1")?;
    nodes.on(2, "UPDATE t SET id = 12 WHERE id = 1")?;
    // Two rows to one key: the newer one.
    nodes.on(1, "UPDATE t SET id = 20 WHERE id = 2")?;
    nodes.on(2, "UPDATE t SET id = 20 WHERE id = 3")?;
    // Away from an update: older, and newer.
    nodes.on(3, "UPDATE t SET v = 'early' WHERE id = 4")?;
    nodes.on(1, "UPDATE t SET id = 40 WHERE id = 4")?;
    nodes.on(1, "UPDATE t SET id = 50 WHERE id = 5")?;
    nodes.on(3, "UPDATE t SET v = 'late' WHERE id = 5")?;
    // Onto a key that another node inserts.
    nodes.on(2, "INSERT INTO t VALUES (60, 'taken')")?;
    nodes.on(3, "UPDATE t SET id = 60 WHERE id = 6")?;
    // Onto a key that is deleted elsewhere, and round.
    nodes.on(1, "DELETE FROM t WHERE id = 8")?;
    nodes.on(
        2,
        "BEGIN; DELETE FROM t WHERE id = 8; UPDATE t SET id = 8 WHERE id = 7; COMMIT",
    )?;
    nodes.heal_all()?;
    nodes.holds("5=late 8=r7 11=r1 12=r1 20=r3 40=r4 50=r5 60=r6")?;
    let lengths = nodes
        .node(3)?
        .text("SELECT count(*) FROM t WHERE length(big) = 4000")?;
    ensure_rows!(lengths == "7", "{lengths} of 7 rows have their large values");
    Ok(())
}

fn unchanged_values(stage: &Stage) -> Result<()> {
    let nodes = Three::start(stage)?;
    nodes.on(1, "INSERT INTO t VALUES (1, 'start', repeat('a', 5000))")?;
    nodes.wait_replicated()?;
    nodes.cut(1, 3)?;
    nodes.on(1, "UPDATE t SET big = repeat('b', 6000)")?;
    nodes.0.sync(1, 2)?;
    nodes.on(2, "UPDATE t SET v = 'second'")?;
    nodes.0.sync(2, 3)?;
    let there = nodes.node(3)?.text("SELECT length(big) FROM t")?;
    ensure!(
        there == "6000",
        "the third node took the value that it had: {there} characters"
    );
    nodes.heal(1, 3)?;
    nodes.wait_replicated()?;
    nodes.holds("1=second")?;
    nodes.expect_no_conflicts()
}

fn truncate(stage: &Stage) -> Result<()> {
    let nodes = Three::start(stage)?;
    nodes.on(1, "INSERT INTO t VALUES (1, 'start'), (2, 'start')")?;
    nodes.wait_replicated()?;
    nodes.cut_all()?;
    nodes.on(
        3,
        "UPDATE t SET v = 'early' WHERE id = 1; INSERT INTO t VALUES (3, 'early')",
    )?;
    nodes.on(2, "TRUNCATE t")?;
    nodes.on(1, "UPDATE t SET v = 'late' WHERE id = 2")?;
    nodes.on(1, "INSERT INTO t VALUES (4, 'late')")?;
    nodes.on(2, "INSERT INTO t VALUES (5, 'after')")?;
    // On each node in another order.
    nodes.heal(2, 3)?;
    nodes.heal(3, 1)?;
    nodes.0.sync(2, 3)?;
    nodes.0.sync(3, 1)?;
    nodes.heal_all()?;
    nodes.holds("2=late 4=late 5=after")
}

fn partial_arrival(stage: &Stage) -> Result<()> {
    let nodes = Three::start(stage)?;
    nodes.on(1, "INSERT INTO t VALUES (1, 'start'), (2, 'start'), (3, 'start')")?;
    nodes.wait_replicated()?;
    nodes.cut(1, 3)?;
    nodes.on(
        1,
        "UPDATE t SET v = 'one' WHERE id < 3; DELETE FROM t WHERE id = 3",
    )?;
    nodes.0.sync(1, 2)?;
    nodes.node(1)?.kill_server()?;
    nodes.on(2, "UPDATE t SET v = 'two' WHERE id = 1")?;
    nodes.on(
        3,
        "UPDATE t SET v = 'three' WHERE id = 2; INSERT INTO t VALUES (4, 'three')",
    )?;
    nodes.0.sync(2, 3)?;
    nodes.0.sync(3, 2)?;
    nodes.node(1)?.start()?;
    nodes.heal(1, 3)?;
    nodes.wait_replicated()?;
    nodes.holds("1=two 2=three 4=three")
}

fn alternating(stage: &Stage) -> Result<()> {
    let nodes = Three::start(stage)?;
    // A table on each node that delays that node's changes wherever it is locked.
    for number in 1..=3 {
        nodes
            .0
            .everywhere(&format!("CREATE TABLE of_{number} (n int PRIMARY KEY)"))?;
        nodes.on(
            number,
            &format!("SELECT ha.repset_add_table('default', 'of_{number}')"),
        )?;
    }
    nodes.on(1, "INSERT INTO t SELECT g, 'start' FROM generate_series(1, 10) g")?;
    nodes.wait_replicated()?;
    for round in 0..4 {
        for number in 1..=3 {
            // The third node receives it late, through the second node's write.
            let others: Vec<usize> = (1..=3).filter(|other| *other != number).collect();
            let last = *stage.pick(&others).unwrap_or(&1);
            let second = 6 - number - last;
            let mut held = nodes.node(last)?.session()?;
            held.exec(&format!("BEGIN; LOCK TABLE of_{number} IN ACCESS EXCLUSIVE MODE"))?;
            nodes.on(
                number,
                &format!(
                    "INSERT INTO of_{number} VALUES ({round});
                     UPDATE t SET v = '{round} {number}' WHERE id <= 5;
                     DELETE FROM t WHERE id BETWEEN 6 AND 8;
                     UPDATE t SET id = id + 100 WHERE id = 9;"
                ),
            )?;
            nodes.on(
                number,
                "INSERT INTO t SELECT g, 'again' FROM generate_series(6, 8) g; UPDATE t SET id = 9 WHERE id = 109",
            )?;
            nodes.0.sync(number, second)?;
            nodes.on(
                second,
                &format!("UPDATE t SET v = '{round} {second} after' WHERE id < 8"),
            )?;
            nodes.0.sync(second, last)?;
            held.exec("COMMIT")?;
            nodes.wait_replicated()?;
        }
    }
    compare::identical(&nodes.0, &["t"])?;
    nodes.expect_no_conflicts()
}

fn joins(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(3).with("ha.settle_interval", "200ms"))?;
    cluster.create_nodes()?;
    cluster.everywhere(TABLE)?;
    add_everywhere(&cluster, "default", &["t"])?;
    let nodes = Three(cluster);
    let cluster = &nodes.0;
    cluster.subscribe(1, 2)?;
    cluster.subscribe(2, 1)?;
    cluster.wait_replicating()?;
    nodes.on(2, "INSERT INTO t VALUES (1, 'start'), (2, 'start')")?;
    cluster.subscribe(2, 3)?;
    cluster.wait_replicating()?;
    nodes.cut(2, 3)?;
    nodes.on(2, "UPDATE t SET v = 'old'; INSERT INTO t VALUES (3, 'old')")?;
    cluster.sync(2, 1)?;
    nodes.on(1, "DELETE FROM t WHERE id <> 2")?;
    cluster.sync(1, 2)?;
    // Neither of these two nodes needs the tombstones any more, and new rows are not looked up.
    wait::until("the watermarks of both nodes cover the deletes", TIMEOUT, || {
        let reported =
            "SELECT NOT EXISTS (SELECT FROM ha.doctor() WHERE check_name = 'deletes: remembered' AND NOT ok)";
        let found = nodes.node(1)?.text(reported)?;
        Ok(Probe::when(found == "t", format!("they have: {found}")))
    })?;
    let dsn = nodes.node(1)?.dsn();
    nodes.node(3)?.rows(&format!(
        "SELECT ha.sub_create('sub_n3_n1', {}, synchronize_data => true)",
        sql::literal(&dsn)
    ))?;
    wait::until("the copy is done", TIMEOUT, || {
        let state = nodes
            .node(3)?
            .text("SELECT string_agg(state, ' ') FROM ha.subscription_tables")?;
        Ok(Probe::when(state == "ready", state))
    })?;
    nodes.heal(2, 3)?;
    cluster.wait_replicating()?;
    cluster.sync(1, 3)?;
    cluster.sync(2, 3)?;
    nodes.holds("2=old")
}

fn crash(stage: &Stage) -> Result<()> {
    let nodes = Three::start(stage)?;
    nodes.on(1, "INSERT INTO t SELECT g, 'start' FROM generate_series(1, 6) g")?;
    nodes.wait_replicated()?;
    nodes.cut(2, 1)?;
    nodes.cut(2, 3)?;
    nodes.cut(1, 2)?;
    nodes.on(2, "UPDATE t SET v = 'old'; INSERT INTO t VALUES (7, 'old')")?;
    nodes.on(1, "DELETE FROM t WHERE id < 4")?;
    nodes.on(
        1,
        "INSERT INTO t VALUES (7, 'new'); DELETE FROM t WHERE id = 7; UPDATE t SET id = 10 WHERE id = 4",
    )?;
    nodes.0.sync(1, 3)?;
    for number in [1, 3] {
        nodes.node(number)?.kill_server()?;
        nodes.node(number)?.start()?;
    }
    nodes.heal_all()?;
    nodes.holds("5=old 6=old 10=start")
}

fn prunes(stage: &Stage) -> Result<()> {
    let nodes = Three::start_as(stage, Plan::nodes(3).with("ha.conflict_horizon", "0"))?;
    nodes.on(
        1,
        "INSERT INTO t SELECT g, 'start' FROM generate_series(1, 100) g",
    )?;
    nodes.wait_replicated()?;
    let expect_tombstones = |number: usize, wanted: &str| -> Result<()> {
        let node = nodes.node(number)?;
        wait::until(&format!("{} has {wanted} tombstones", node.name), TIMEOUT, || {
            let found = node.text("SELECT count(*) FROM ha.dead_rows")?;
            Ok(Probe::when(found == wanted, format!("it has {found}")))
        })
    };
    // No tombstone may be pruned while a node is unreachable.
    nodes.cut(3, 1)?;
    nodes.on(1, "DELETE FROM t WHERE id <= 50; TRUNCATE t")?;
    nodes.0.sync(1, 2)?;
    expect_tombstones(1, "51")?;
    let tombstones = nodes.node(1)?.text(
        "SELECT concat_ws(' ', count(*) FILTER (WHERE key IS NULL), bool_and(relation = 't'::regclass AND deleted_at <= now()))
           FROM ha.dead_rows",
    )?;
    ensure!(tombstones == "1 t", "one of them is the TRUNCATE: {tombstones}");
    nodes.heal(3, 1)?;
    nodes.wait_replicated()?;
    (1..=3).try_for_each(|number| expect_tombstones(number, "0"))?;
    let pruned = nodes.node(1)?.text("SELECT count(*) FROM ha.forgotten_deletes")?;
    ensure!(pruned == "0", "no tombstone was pruned early");

    // Above the tombstone limit, the node reports up to which time it has pruned, and continues.
    let one = nodes.node(1)?;
    one.on("postgres")
        .exec("ALTER SYSTEM SET ha.max_dead_rows = 1000")?;
    one.on("postgres").exec("SELECT pg_reload_conf()")?;
    nodes.on(
        1,
        "INSERT INTO t SELECT g, 'more' FROM generate_series(1, 1500) g",
    )?;
    nodes.wait_replicated()?;
    nodes.cut(3, 1)?;
    nodes.on(1, "DELETE FROM t WHERE id > 5")?;
    let bound =
        "SELECT (SELECT count(*) <= 1000 FROM ha.dead_rows) AND EXISTS (SELECT FROM ha.forgotten_deletes)
                        AND EXISTS (SELECT FROM ha.events WHERE kind = 'deletes_forgotten')";
    wait::until("n1 prunes the oldest tombstones", TIMEOUT, || {
        let seen = one.text(bound)?;
        Ok(Probe::when(seen == "t", "it still has them all"))
    })?;
    nodes.heal(3, 1)?;
    nodes.wait_replicated()?;
    nodes.holds("1=more 2=more 3=more 4=more 5=more")
}
