//! Failure story: the nodes silently diverge in cases that row versions alone do not decide: equal commit times, a
//! second unique column, a prepared transaction, foreign keys, checks and triggers.

use std::sync::Arc;

use anyhow::{Result, bail, ensure};

use crate::faults::Clock;
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::node::Node;
use crate::harness::sql;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::support::{add_everywhere, disable, enable, wait_converged};

const fn scenario(
    name: &'static str,
    story: &'static str,
    run: fn(&Stage) -> Result<()>,
    needs: &'static [Need],
) -> Scenario {
    Scenario::new(name, story, run).needs(needs)
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario(
        "converges_c1_equal_times",
        "of changes that commit at the very same time another one wins on each node",
        equal_times,
        &[Need::Compiler],
    )
    .full_only(),
    scenario(
        "converges_c13_prepared",
        "conflicts with a prepared transaction are resolved by its prepare time on some nodes, and by its \
         commit time on others",
        prepared,
        &[],
    )
    .full_only(),
    scenario(
        "converges_two_streams",
        "one stream deletes a row while another one is bringing it, and it stays on one node for ever",
        two_streams,
        &[],
    )
    .full_only(),
    scenario(
        "converges_foreign_keys",
        "a child that is inserted while its parent is deleted is there on some nodes only",
        foreign_keys,
        &[],
    )
    .full_only(),
    scenario(
        "converges_refused",
        "a row that a check, a trigger or a second unique column rejects on one node is silently missing \
         there",
        refused,
        &[],
    )
    .full_only(),
    scenario(
        "converges_rewrite",
        "a column gets another type on every node, and changes that were in transit are lost on some",
        rewrite,
        &[],
    )
    .full_only(),
    scenario(
        "converges_after_forgetting",
        "tombstones were once pruned too early, and every restarted stream has its counter changes rejected",
        after_pruning,
        &[],
    )
    .full_only(),
];

pub(crate) fn prepare(stage: &Stage, plan: Plan, schema: &str, tables: &[&str]) -> Result<Arc<Cluster>> {
    let cluster = stage.mesh(plan.with("ha.settle_interval", "200ms"), schema)?;
    add_everywhere(&cluster, "default", tables)?;
    cluster.sync_all()?;
    Ok(cluster)
}

pub(crate) fn cut_all(cluster: &Cluster) -> Result<()> {
    cluster
        .pairs()
        .into_iter()
        .try_for_each(|(from, to)| disable(cluster, from, to))
}

pub(crate) fn heal_all(cluster: &Cluster) -> Result<()> {
    for (from, to) in cluster.pairs() {
        enable(from, to)?;
    }
    cluster.wait_replicating()?;
    cluster.sync_all()
}

/// No node sends a watermark while the streams restart, so the earlier watermarks must suffice.
fn after_pruning(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE t (id int PRIMARY KEY, n int)";
    let cluster = prepare(stage, Plan::nodes(2), schema, &["t"])?;
    cluster.everywhere("SELECT ha.column_set_merge('t', 'n', 'delta')")?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t VALUES (1, 0)")?;
    cluster.sync_all()?;
    two.exec("INSERT INTO ha.forgotten_deletes VALUES (0, now())")?;
    two.restart()?;
    cluster.wait_replicating()?;
    wait::until("n2 has recorded the later watermark of n1", TIMEOUT, || {
        let found = sql::show(&two.rows(
            "SELECT settled > extract(epoch FROM up_to - '2000-01-01 00:00:00+00'::timestamptz) * 1000000
               FROM ha.seen_origins, ha.forgotten_deletes",
        )?);
        Ok(Probe::when(found == "t", format!("it has: {found}")))
    })?;
    one.configure(&[("ha.settle_interval", "1h")])?;
    one.on("postgres").exec("SELECT pg_reload_conf()")?;
    let mut count = 0;
    let mut change = |when: &str| -> Result<()> {
        count += 1;
        one.exec("UPDATE t SET n = n + 1")?;
        cluster.sync(1, 2)?;
        let found =
            sql::show(&two.rows("SELECT n, (SELECT string_agg(message, ' ') FROM ha.exceptions) FROM t")?);
        let (wanted, found) = (format!("{count} | "), found.replace("NULL", ""));
        ensure!(found.trim() == wanted.trim(), "{when}: {found}");
        Ok(())
    };
    change("before")?;
    disable(&cluster, one, two)?;
    enable(one, two)?;
    change("after the subscription started again")?;
    two.restart()?;
    change("after the server started again")?;
    one.restart()?;
    change("after the provider started again")
}

fn equal_times(stage: &Stage) -> Result<()> {
    // A worker that commits while the clock stands makes its node's next commit a microsecond later.
    for _ in 0..3 {
        if try_equal_times(stage)? {
            return Ok(());
        }
    }
    bail!("the nodes have never committed at the same time")
}

/// False if the times are not equal.
fn try_equal_times(stage: &Stage) -> Result<bool> {
    let clock = Clock::new(&stage.install)?;
    let mut plan = Plan::nodes(3);
    for number in 1..=3 {
        plan = plan.node(number, |spec| spec.environment = clock.environment());
    }
    let cluster = prepare(stage, plan, "CREATE TABLE t (id int PRIMARY KEY, v text)", &["t"])?;
    cluster
        .node(1)?
        .exec("INSERT INTO t SELECT g, 'first' FROM generate_series(1, 3) g")?;
    cluster.sync_all()?;
    cut_all(&cluster)?;
    // The clock is stopped, so all commits get exactly this time.
    let still = "SELECT extract(epoch FROM now())::bigint + 30";
    clock.stop_at(cluster.node(1)?.number(still)?)?;
    let below = "SET ha.max_clock_skew = 0; SET ha.clock_skew_action = 'advance';";
    for node in &cluster.nodes {
        let name = &node.name;
        let changes = match node.number {
            1 => {
                "UPDATE t SET v = 'n1' WHERE id = 1; UPDATE t SET v = 'n1' WHERE id = 2; INSERT INTO t VALUES (9, 'n1')"
            }
            2 => {
                "UPDATE t SET v = 'n2' WHERE id = 1; DELETE FROM t WHERE id = 2; INSERT INTO t VALUES (9, 'n2')"
            }
            _ => {
                "UPDATE t SET v = 'n3' WHERE id = 1; UPDATE t SET v = 'n3' WHERE id = 3; DELETE FROM t WHERE id = 3"
            }
        };
        node.exec(&format!("{below} {changes}; SELECT '{name}'"))?;
    }
    let times: Vec<String> = cluster
        .nodes
        .iter()
        .map(|node| node.text("SELECT pg_xact_commit_timestamp(xmin) FROM t WHERE id = 1"))
        .collect::<Result<_>>()?;
    if times.iter().any(|time| *time != times[0]) {
        stage.release(&cluster);
        return Ok(false);
    }
    clock.set(60.0)?;
    heal_all(&cluster)?;
    compare::identical(&cluster, &["t"])?;
    cluster.expect_all(
        "SELECT string_agg(concat(id, ' ', v), ', ' ORDER BY id) FROM t",
        "1 n3, 9 n2",
    )?;
    Ok(true)
}

fn prepared(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(3).with("max_prepared_transactions", "5");
    let cluster = prepare(stage, plan, "CREATE TABLE t (id int PRIMARY KEY, v text)", &["t"])?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    for (from, to) in cluster.pairs() {
        let name = Cluster::subscription_name(from, to);
        to.exec(&format!(
            "SELECT ha.sub_alter_options('{name}', '{{\"two_phase\": true}}')"
        ))?;
    }
    cluster.wait_replicating()?;
    one.exec("INSERT INTO t VALUES (1, 'first'), (2, 'first')")?;
    cluster.sync_all()?;
    cut_all(&cluster)?;
    // Prepared before, committed after the other change: it is the newer one. Both before it: the older one.
    each(
        one,
        &[
            "BEGIN; UPDATE t SET v = 'prepared' WHERE id = 1; PREPARE TRANSACTION 'a'",
            "BEGIN; UPDATE t SET v = 'prepared' WHERE id = 2; PREPARE TRANSACTION 'b'",
            "COMMIT PREPARED 'b'",
        ],
    )?;
    two.exec("UPDATE t SET v = 'plain'")?;
    one.exec("COMMIT PREPARED 'a'")?;
    heal_all(&cluster)?;
    compare::identical(&cluster, &["t"])?;
    cluster.expect_all(
        "SELECT string_agg(concat(id, ' ', v), ', ' ORDER BY id) FROM t",
        "1 prepared, 2 plain",
    )
}

fn each(node: &Node, statements: &[&str]) -> Result<()> {
    statements.iter().try_for_each(|statement| node.exec(statement))
}

const FAMILY: &str = "CREATE TABLE parent (id int PRIMARY KEY); CREATE TABLE child (id int PRIMARY KEY, parent int REFERENCES parent)";

fn foreign_keys(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(3), FAMILY, &["parent", "child"])?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    one.exec("INSERT INTO parent SELECT generate_series(1, 4)")?;
    one.exec("INSERT INTO child VALUES (40, 4)")?;
    cluster.sync_all()?;
    cut_all(&cluster)?;
    // Foreign keys are checked on the origin, not on subscribers: a child is left without its parent, equally on all
    // nodes.
    one.exec("DELETE FROM parent WHERE id = 1")?;
    two.exec("INSERT INTO child VALUES (10, 1)")?;
    three.exec("INSERT INTO child VALUES (11, 1)")?;
    // A parent that moves, and a child that follows the old one.
    three.exec("UPDATE parent SET id = 20 WHERE id = 2")?;
    one.exec("INSERT INTO child VALUES (21, 2)")?;
    heal_all(&cluster)?;
    compare::identical(&cluster, &["parent", "child"])?;
    cluster.expect_all(
        "SELECT string_agg(concat(id, '-', parent), ' ' ORDER BY id) FROM child",
        "10-1 11-1 21-2 40-4",
    )?;
    cluster.expect_all(
        "SELECT string_agg(id::text, ' ' ORDER BY id) FROM parent",
        "3 4 20",
    )?;
    // TRUNCATE ... CASCADE against a child and a parent that are newer: these stay.
    cut_all(&cluster)?;
    one.exec("TRUNCATE parent CASCADE")?;
    two.exec("INSERT INTO parent VALUES (5); INSERT INTO child VALUES (50, 5), (30, 3)")?;
    heal_all(&cluster)?;
    compare::identical(&cluster, &["parent", "child"])?;
    cluster.expect_all(
        "SELECT string_agg(concat(id, '-', parent), ' ' ORDER BY id) FROM child",
        "30-3 50-5",
    )?;
    cluster.expect_all("SELECT string_agg(id::text, ' ' ORDER BY id) FROM parent", "5")
}

/// The number of pending quarantine entries on all nodes together.
fn pending(cluster: &Cluster) -> Result<i64> {
    cluster
        .nodes
        .iter()
        .map(|node| node.number("SELECT count(*) FROM ha.exceptions WHERE state = 'pending'"))
        .sum()
}

fn retry_everywhere(cluster: &Cluster) -> Result<()> {
    wait::until("nothing waits any more", TIMEOUT, || {
        for node in &cluster.nodes {
            node.rows("SELECT * FROM ha.exception_retry()")?;
        }
        cluster.sync_all()?;
        let left = pending(cluster)?;
        Ok(Probe::when(left == 0, format!("{left} changes")))
    })
}

fn refused(stage: &Stage) -> Result<()> {
    let schema =
        "CREATE TABLE t (id int PRIMARY KEY, v int); CREATE TABLE u (id int PRIMARY KEY, name text UNIQUE)";
    let cluster = prepare(stage, Plan::nodes(3), schema, &["t", "u"])?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    // A rule of one node alone: what it refuses waits there, and is the same once the rule is gone.
    two.exec("ALTER TABLE t ADD CONSTRAINT small CHECK (v < 10)")?;
    three.exec(
        "CREATE FUNCTION judge() RETURNS trigger LANGUAGE plpgsql AS
             $$ BEGIN IF new.v = 5 THEN RAISE 'not five'; END IF; RETURN new; END $$;
         CREATE TRIGGER judge BEFORE INSERT OR UPDATE ON t FOR EACH ROW EXECUTE FUNCTION judge();
         ALTER TABLE t ENABLE ALWAYS TRIGGER judge",
    )?;
    one.exec("INSERT INTO t VALUES (1, 50), (2, 2)")?;
    one.exec("INSERT INTO t VALUES (3, 5)")?;
    cluster.sync_all()?;
    let waits = "SELECT string_agg(concat(operation, ' ', \"row\" ->> 'id', ' ', sqlstate), ', ' ORDER BY exception_id) FROM ha.exceptions";
    for (node, wanted) in [
        (one, "NULL"),
        (two, "INSERT 1 23514, INSERT 2 "),
        (three, "INSERT 3 P0001"),
    ] {
        let found = sql::show(&node.rows(waits)?);
        ensure!(found == wanted, "{}: {found} waits, not {wanted}", node.name);
    }
    two.exec("ALTER TABLE t DROP CONSTRAINT small")?;
    three.exec("DROP TRIGGER judge ON t")?;
    retry_everywhere(&cluster)?;
    compare::identical(&cluster, &["t"])?;
    // A second unique column: the newer row stays in the table, and the other one is parked.
    cut_all(&cluster)?;
    one.exec("INSERT INTO u VALUES (1, 'taken')")?;
    two.exec("INSERT INTO u VALUES (2, 'taken')")?;
    three.exec("INSERT INTO u VALUES (3, 'free')")?;
    heal_all(&cluster)?;
    wait_converged(&cluster, &["u"])?;
    cluster.expect_all("SELECT string_agg(id::text, ' ' ORDER BY id) FROM u", "2 3")
}

fn rewrite(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE t (id int PRIMARY KEY, v text, n int DEFAULT 0)";
    let cluster = prepare(stage, Plan::nodes(3), schema, &["t"])?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t SELECT g, 'first' FROM generate_series(1, 50) g")?;
    cluster.sync_all()?;
    // The watermarks of all nodes cover these changes.
    let watermark_query = "SELECT count(*) FROM ha.doctor() WHERE check_name = 'deletes: remembered' AND found LIKE 'every node%'";
    wait::until("the watermark covers the writes", TIMEOUT, || {
        Ok(Probe::when(two.number(watermark_query)? == 1, "not yet"))
    })?;
    cut_all(&cluster)?;
    one.exec( "UPDATE t SET v = 'on its way' WHERE id <= 10; DELETE FROM t WHERE id = 11; INSERT INTO t VALUES (60, 'new')")?;
    cluster.everywhere("ALTER TABLE t ALTER n TYPE bigint")?;
    // A later change is newer than those that were in transit.
    two.exec("UPDATE t SET v = 'later' WHERE id = 5")?;
    heal_all(&cluster)?;
    compare::identical(&cluster, &["t"])?;
    cluster.expect_all("SELECT count(*) FROM t WHERE v = 'on its way'", "9")?;
    cluster.expect_all("SELECT v FROM t WHERE id = 5", "later")?;
    cluster.expect_all("SELECT count(*) FROM t WHERE id IN (11, 60)", "1")
}

/// n1 deletes what n2 has inserted, and n3 gets the delete first, in a transaction that is held up there while the insert
/// comes.
fn two_streams(stage: &Stage) -> Result<()> {
    let cluster = stage.mesh(Plan::nodes(3), "CREATE TABLE t (id int PRIMARY KEY, v text)")?;
    add_everywhere(&cluster, "default", &["t"])?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    one.exec("INSERT INTO t VALUES (0, 'held')")?;
    cluster.sync_all()?;
    let blocked = |from: &Node, or: &str| {
        let name = Cluster::subscription_name(from, three);
        let question = format!(
            "SELECT 'seen' FROM ha.status_subscriptions WHERE subscription_name = {} AND blocked_by IS NOT NULL {or}",
            sql::literal(&name)
        );
        wait::until(&format!("{name} is held up"), TIMEOUT, || {
            let rows = three.rows(&question)?;
            Ok(Probe::when(!rows.is_empty(), "it is not"))
        })
    };
    for id in 1..=stage.repetitions(2, 50) {
        disable(&cluster, two, three)?;
        two.exec(&format!("INSERT INTO t VALUES ({id}, 'short')"))?;
        cluster.sync(2, 1)?;
        let mut session = three.session()?;
        session.exec("BEGIN; SELECT FROM t WHERE id = 0 FOR UPDATE")?;
        one.exec(&format!(
            "BEGIN; DELETE FROM t WHERE id = {id}; UPDATE t SET v = 'held {id}' WHERE id = 0; COMMIT"
        ))?;
        blocked(one, "")?;
        enable(two, three)?;
        // Either it waits for the other one, or it has not noticed it.
        blocked(two, &format!("UNION ALL SELECT 'there' FROM t WHERE id = {id}"))?;
        session.exec("COMMIT")?;
        cluster.sync_all()?;
        wait_converged(&cluster, &["t"])?;
    }
    Ok(())
}
