//! Failure story: one clock is two hours ahead for a few seconds, as after a boot with the hardware clock in local time.
//! Its timestamps then block the commits of all groups, or the way out lets them diverge.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use crate::faults::Clock;
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::{Node, Stop};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{compare, group, region};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::support::{add_everywhere, disable, enable};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "clock_ahead_briefly",
        "a clock that was two hours ahead stops the other groups, or its own without a way out",
        briefly,
    )
    .needs(&[Need::Compiler])
    .full_only(),
    Scenario::new(
        "clock_ahead_fetched",
        "a row from the future gets in through a fetch or a table copy",
        fetched,
    )
    .needs(&[Need::Compiler])
    .full_only(),
    Scenario::new(
        "clock_ahead_standby",
        "a promoted standby whose clock is ahead stops the other group, or its successors",
        standby,
    )
    .needs(&[Need::Compiler])
    .full_only(),
    Scenario::new(
        "clock_behind_after_idle",
        "an idle group fails over to a slow clock, and commits before the time that it had promised",
        after_idle,
    )
    .needs(&[Need::Compiler])
    .full_only(),
];

const TWO_HOURS: f64 = 7200.0;

/// The statement that errors and the doctor advise.
const WAY_OUT: &str = "SELECT ha.parameter_set('ha.clock_skew_action', 'advance')";

/// The doctor's findings about streams that wait for the clock, if they name the way out.
const WAITING: &str = "SELECT count(*) FROM ha.doctor() \
    WHERE NOT ok AND check_name LIKE 'subscription %: status' AND found LIKE 'waiting: %from the future%''advance''%'";

fn refuses(node: &Node, statement: &str) -> Result<()> {
    node.rejects(statement, &["55000"], &[WAY_OUT]).map(drop)
}

fn take_way_out(node: &Node) -> Result<()> {
    node.exec(WAY_OUT)?;
    node.eventually("SHOW ha.clock_skew_action", "advance")
}

fn briefly(stage: &Stage) -> Result<()> {
    let clock = Clock::new(&stage.install)?;
    let plan = Plan::nodes(3)
        .with("ha.settle_interval", "100ms")
        .with("max_prepared_transactions", "2")
        .with("logical_decoding_work_mem", "64kB")
        .node(2, |spec| spec.environment = clock.environment());
    let cluster = stage.mesh(plan, "CREATE TABLE t (id int PRIMARY KEY, v text)")?;
    add_everywhere(&cluster, "default", &["t"])?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    one.exec("INSERT INTO t SELECT g, 'first' FROM generate_series(1, 9) g")?;
    cluster.sync_all()?;

    let mut forgetful = one.session()?;
    forgetful.exec("SET ha.clock_skew_action = advance")?;
    let reminder = "SELECT count(*) FROM ha.doctor() WHERE check_name = 'ha.clock_skew_action' AND NOT ok";
    ensure!(
        forgetful.number(reminder)? == 1,
        "the doctor accepts a needless advance"
    );
    drop(forgetful);

    // Its heartbeats alone hold up nothing.
    clock.set(TWO_HOURS)?;
    wait::holds("n1 commits", Duration::from_secs(1), || {
        one.exec("UPDATE t SET v = 'heartbeat' WHERE id = 9")?;
        cluster.sync_all()
    })?;

    two.exec("INSERT INTO t VALUES (10, 'future'); UPDATE t SET v = 'future' WHERE id = 1")?;
    clock.set(0.0)?;
    for node in [one, three] {
        node.eventually(WAITING, "1")?;
        node.exec(&format!("UPDATE t SET v = '{}' WHERE id IN (1, 2)", node.name))?;
    }
    one.restart()?;
    one.eventually(WAITING, "1")?;
    one.exec("UPDATE t SET v = 'restarted' WHERE id = 3")?;
    for to in [2, 3] {
        cluster.sync(1, to)?;
        cluster
            .node(to)?
            .expect("SELECT v FROM t WHERE id = 3", "restarted")?;
    }
    three.expect("SELECT count(*) FROM t WHERE v = 'future'", "0")?;

    // Its own group must not commit before what it has committed.
    refuses(two, "UPDATE t SET v = 'lost' WHERE id = 1")?;
    two.restart()?;
    refuses(two, "UPDATE t SET v = 'lost' WHERE id = 1")?;
    take_way_out(two)?;
    two.exec("UPDATE t SET v = 'advanced' WHERE id = 10; DELETE FROM t WHERE id = 4")?;
    two.exec("BEGIN; UPDATE t SET v = 'prepared' WHERE id = 5; PREPARE TRANSACTION 'p'")?;
    two.exec("COMMIT PREPARED 'p'")?;
    ensure!(
        two.exec("COMMIT PREPARED 'none'").is_err(),
        "it has committed nothing"
    );
    two.exec("INSERT INTO t SELECT g, 'streamed' FROM generate_series(1000, 4999) g")?;
    one.exec("UPDATE t SET v = 'concurrent' WHERE id IN (4, 5)")?;
    take_way_out(one)?;
    take_way_out(three)?;
    cluster.wait_replicating()?;
    cluster.sync_all()?;
    cluster.expect_all(
        "SELECT string_agg(id || ' ' || v, ', ' ORDER BY id) FROM t WHERE id IN (1, 4, 5, 10, 4999)",
        "1 future, 5 prepared, 10 advanced, 4999 streamed",
    )?;
    one.expect(WAITING, "0")?;

    // A change wins against the one that it was made from, also after a crash.
    one.kill_server()?;
    one.start()?;
    for node in [one, three, two, one] {
        node.exec(&format!("UPDATE t SET v = v || ' {}' WHERE id = 10", node.name))?;
        cluster.sync_all()?;
    }
    cluster.expect_all("SELECT v FROM t WHERE id = 10", "advanced n1 n3 n2 n1")?;
    write_at_once(&cluster)?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["t"])
}

/// Two sessions on each node insert, update and delete the same few rows.
fn write_at_once(cluster: &Cluster) -> Result<()> {
    let write = |node: &Node, share: usize| -> Result<()> {
        let mut session = node.session()?;
        for step in 0..40 {
            let id = 20 + (step * share + node.number) % 5;
            session.exec(&match (step + node.number) % 4 {
                0 => format!("DELETE FROM t WHERE id = {id}"),
                _ => format!(
                    "INSERT INTO t VALUES ({id}, '{} {step}') ON CONFLICT (id) DO UPDATE SET v = excluded.v",
                    node.name
                ),
            })?;
        }
        Ok(())
    };
    cluster.on_all(|node| {
        std::thread::scope(|scope| {
            let other = scope.spawn(|| write(node, 2));
            write(node, 1)?;
            other.join().ok().context("the session panicked")?
        })
    })
}

fn wait_for_line(node: &Node, words: &[&str]) -> Result<()> {
    wait::until(&format!("{} logs {words:?}", node.name), TIMEOUT, || {
        let log = node.log_since(0)?;
        let is_there = log
            .lines()
            .any(|line| words.iter().all(|word| line.contains(word)));
        Ok(Probe::when(is_there, node.log_tail(3)))
    })
}

fn fetched(stage: &Stage) -> Result<()> {
    let clock = Clock::new(&stage.install)?;
    let plan = Plan::nodes(2)
        .with("ha.retry_max", "1s")
        .node(2, |spec| spec.environment = clock.environment());
    let schema = "CREATE TABLE t (id int PRIMARY KEY, v text, large text); ALTER TABLE t ALTER large SET STORAGE EXTERNAL;
                  CREATE TABLE copied (id int PRIMARY KEY, v text)";
    let cluster = stage.mesh(plan, schema)?;
    add_everywhere(&cluster, "default", &["t", "copied"])?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t VALUES (1, 'first', repeat('a', 9000))")?;
    cluster.sync_all()?;
    for (from, to) in cluster.pairs() {
        disable(&cluster, from, to)?;
    }
    // n1 cannot complete n2's first update from its own row, and finds the second one on n2.
    one.exec("UPDATE t SET large = repeat('b', 9000)")?;
    two.exec("UPDATE t SET v = 'second'")?;
    clock.set(TWO_HOURS)?;
    two.exec("UPDATE t SET v = 'future'; INSERT INTO copied VALUES (1, 'future')")?;
    for (from, to) in cluster.pairs() {
        enable(from, to)?;
    }
    clock.set(0.0)?;
    wait_for_line(one, &["sub_n1_n2", "changes from the future"])?;
    one.exec("INSERT INTO t VALUES (2, 'after the fetch')")?;
    one.exec("SELECT ha.sub_resync_table('sub_n1_n2', 'copied')")?;
    wait_for_line(one, &["copied", "changes from the future"])?;
    one.exec("INSERT INTO t VALUES (3, 'after the copy')")?;

    take_way_out(one)?;
    take_way_out(two)?;
    one.eventually("SELECT v FROM copied", "future")?;
    one.exec("UPDATE copied SET v = 'newer'")?;
    cluster.wait_replicating()?;
    cluster.sync_all()?;
    cluster.expect_all("SELECT v FROM copied", "newer")?;
    cluster.expect_all("SELECT count(*) FROM ha.exceptions", "0")?;
    compare::identical(&cluster, &["t"])
}

fn standby(stage: &Stage) -> Result<()> {
    let clock = Clock::new(&stage.install)?;
    let regions = region::start_as(stage, &[3, 1], |plan| {
        plan.node(2, |spec| spec.environment = clock.environment())
    })?;
    let [group, single] = regions.as_slice() else {
        bail!("two regions were asked for")
    };
    group.subscribe(single)?;
    single.subscribe(group)?;
    let cluster = group.cluster();
    let (first, wrong, third) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    first.exec("INSERT INTO written VALUES (1, 'first')")?;
    single.sync(group)?;
    group.wait_copied()?;
    clock.set(TWO_HOURS)?;
    group::switch_over(first, wrong)?;
    group
        .primary_except(Some(first))?
        .exec("UPDATE written SET region = 'future'")?;
    let other = single.primary()?;
    other.eventually(WAITING, "1")?;
    other.exec("INSERT INTO written VALUES (2, 'other')")?;

    group.wait_complete()?;
    group.wait_copied()?;
    group::switch_over(wrong, third)?;
    clock.set(0.0)?;
    let new = group.primary_except(Some(wrong))?;
    refuses(new, "UPDATE written SET region = 'lost' WHERE id = 1")?;
    take_way_out(new)?;
    new.exec("UPDATE written SET region = region || ', advanced' WHERE id = 1")?;
    take_way_out(other)?;
    single.sync(group)?;
    group.sync(single)?;
    for node in &cluster.nodes {
        node.eventually(
            "SELECT region FROM written ORDER BY id",
            "future, advanced\nother",
        )?;
    }
    Ok(())
}

/// For the primary, two hours pass without a commit. The standbys' clocks are behind by that much.
fn after_idle(stage: &Stage) -> Result<()> {
    let clock = Clock::new(&stage.install)?;
    let regions = region::start_as(stage, &[3, 1], |plan| {
        plan.with("autovacuum", "off")
            .node(1, |spec| spec.environment = clock.environment())
    })?;
    let [group, single] = regions.as_slice() else {
        bail!("two regions were asked for")
    };
    group.subscribe(single)?;
    single.subscribe(group)?;
    let old = group.primary()?;
    old.exec("INSERT INTO written VALUES (1, 'first')")?;
    single.sync(group)?;
    group.wait_copied()?;
    // It would tell the new primary of the promise.
    single.primary()?.stop(Stop::Fast)?;
    let before = old.number("SELECT ha.clock_floor()")?;
    clock.set(TWO_HOURS)?;
    old.eventually(
        &format!(
            "SELECT ha.clock_floor() > {before} + 3600e6 FROM pg_logical_emit_message(false, 'some', 'WAL')"
        ),
        "t",
    )?;
    let promised = old.text(
        "SELECT pg_current_wal_insert_lsn() FROM pg_sleep(1), pg_logical_emit_message(false, 'some', 'WAL')",
    )?;
    old.eventually(
        &format!(
            "SELECT count(*) FROM pg_stat_replication, pg_logical_emit_message(false, 'some', 'WAL') \
              WHERE flush_lsn >= '{promised}'"
        ),
        "2",
    )?;
    old.kill_server()?;
    refuses(
        group.primary_except(Some(old))?,
        "UPDATE written SET region = 'too early'",
    )
}
