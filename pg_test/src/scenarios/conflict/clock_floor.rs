//! Failure story: a server's clock is behind the changes that it has applied, so a local update loses against the
//! version that it replaced; or the clock steps backwards, and row versions with it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use crate::faults::Clock;
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::node::{Node, Stop};
use crate::harness::sql;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::support::add_everywhere;

const fn scenario(name: &'static str, story: &'static str, run: fn(&Stage) -> Result<()>) -> Scenario {
    Scenario::new(name, story, run).needs(&[Need::Compiler])
}

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario(
        "converges_c12_clock_behind",
        "a change made on a node whose clock is behind loses against what it was made from",
        behind,
    )
    .full_only(),
    scenario(
        "clock_floor_set_back",
        "after a clock steps backwards, or a restart with a wrong clock, new changes lose against old ones",
        clock_regression,
    ),
    scenario(
        "clock_floor_at_start",
        "a commit stops waiting for the clock when the supervisor starts",
        at_start,
    )
    .full_only(),
    Scenario::new(
        "clock_stored_warn",
        "a stored ha.clock_skew_action = warn is an error in the configuration, or can still be chosen",
        stored_warn,
    ),
];

const TABLE: &str = "CREATE TABLE t (id int PRIMARY KEY, v text)";

fn prepare(stage: &Stage, plan: Plan) -> Result<Arc<Cluster>> {
    let cluster = stage.mesh(plan, TABLE)?;
    add_everywhere(&cluster, "default", &["t"])?;
    Ok(cluster)
}

fn refuses(node: &Node, statement: &str) -> Result<()> {
    node.rejects(
        statement,
        &["55000"],
        &["clock", "ha.max_clock_skew is 500 ms", "clock_skew in ha.status"],
    )
    .map(drop)
}

/// Has a node apply changes from the future, which would otherwise wait for its clock.
fn admit(cluster: &Cluster, from: usize, to: usize) -> Result<()> {
    let node = cluster.node(to)?;
    node.exec("ALTER SYSTEM SET ha.clock_skew_action = 'advance'")?;
    node.exec("SELECT pg_reload_conf()")?;
    cluster.sync(from, to)?;
    node.exec("ALTER SYSTEM RESET ha.clock_skew_action")?;
    node.exec("SELECT pg_reload_conf()")?;
    node.eventually("SHOW ha.clock_skew_action", "refuse")
}

fn behind(stage: &Stage) -> Result<()> {
    let clock = Clock::off_by(&stage.install, 20.0)?;
    let ahead = clock.environment();
    let plan = Plan::nodes(3)
        .with("max_prepared_transactions", "5")
        .node(2, |spec| spec.environment = ahead);
    let cluster = prepare(stage, plan)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t SELECT g, 'n1' FROM generate_series(1, 9) g")?;
    one.exec("BEGIN; INSERT INTO t VALUES (50, 'prepared'); PREPARE TRANSACTION 'p'")?;
    cluster.sync_all()?;
    // How far it is off shows before it does harm.
    let skew = "SELECT node_name, round(extract(epoch FROM clock_skew)) FROM ha.status ORDER BY 1";
    wait::until("ha.status reports the clock that is ahead", TIMEOUT, || {
        let seen = sql::show(&one.rows(skew)?);
        Ok(Probe::when(seen == "n1 | 0\nn2 | 20\nn3 | 0", seen))
    })?;
    two.exec("UPDATE t SET v = 'n2' WHERE id < 5")?;
    admit(&cluster, 2, 1)?;
    admit(&cluster, 2, 3)?;
    // Reads continue, and every kind of write fails.
    one.exec("SELECT count(*) FROM t; CREATE TEMP TABLE gone (id int) ON COMMIT DROP; ROLLBACK")?;
    refuses(one, "UPDATE t SET v = 'lost' WHERE id = 1")?;
    refuses(
        one,
        "DO $$ BEGIN INSERT INTO t VALUES (99, 'lost'); COMMIT; END $$",
    )?;
    refuses(one, "COMMIT PREPARED 'p'")?;
    let found = sql::show(&one.rows(
        "SELECT ok, found LIKE '%ms behind the newest commit%', wanted FROM ha.doctor() WHERE check_name = 'local node: clock'",
    )?);
    ensure!(
        found == "f | t | at most 500 ms behind (ha.max_clock_skew)",
        "ha.doctor() says {found}"
    );
    // While commits fail anyway, an applied change does not wait.
    two.exec("UPDATE t SET v = 'again' WHERE id = 4")?;
    cluster.sync(2, 1)?;
    // A commit that waits for the clock is newer.
    let started = Instant::now();
    one.exec("SET ha.max_clock_skew = '1min'; UPDATE t SET v = 'n1 again' WHERE id = 1")?;
    let waited = started.elapsed();
    ensure!(
        waited > Duration::from_secs(3),
        "the commit waited for {waited:?} only"
    );
    cluster.sync_all()?;
    compare::identical(&cluster, &["t"])?;
    let won = one.text("SELECT v FROM t WHERE id = 1")?;
    ensure!(won == "n1 again", "{won} won");
    // The prepared one can commit again, and is newer, too.
    one.exec("COMMIT PREPARED 'p'")?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["t"])
}

/// The value is gone, but earlier releases have stored it.
fn stored_warn(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(1).with("ha.clock_skew_action", "warn"))?;
    cluster.create_nodes()?;
    let node = cluster.node(1)?;
    node.expect(
        "SELECT setting, source, enumvals FROM pg_settings WHERE name = 'ha.clock_skew_action'",
        "refuse | configuration file | {refuse,advance}",
    )?;
    // An error in a file would keep the member from taking part in a failover.
    node.expect(
        "SELECT count(*) FROM pg_file_settings WHERE error IS NOT NULL",
        "0",
    )?;
    for statement in [
        "SET ha.clock_skew_action = warn",
        "ALTER SYSTEM SET ha.clock_skew_action = warn",
        "SELECT ha.parameter_set('ha.clock_skew_action', 'warn')",
    ] {
        node.rejects(statement, &["22023"], &["refuse, advance"])?;
    }
    // As in the restore of a dump.
    node.exec("ALTER ROLE CURRENT_USER SET ha.clock_skew_action = warn")?;
    let found = node
        .session()?
        .rows("SELECT setting, source FROM pg_settings WHERE name = 'ha.clock_skew_action'")?;
    ensure!(
        sql::show(&found) == "refuse | user",
        "a role's value is {found:?}"
    );
    Ok(())
}

fn at_start(stage: &Stage) -> Result<()> {
    let clock = Clock::new(&stage.install)?;
    let environment = clock.environment();
    let plan = Plan::nodes(2)
        .with("max_prepared_transactions", "1")
        .node(1, |spec| spec.environment = environment);
    let cluster = prepare(stage, plan)?;
    let one = cluster.node(1)?;
    one.exec("INSERT INTO t VALUES (1, 'before')")?;
    cluster.sync_all()?;
    // The lock keeps the next supervisor from publishing the node.
    one.exec("BEGIN; LOCK ha.subscription_catalog; PREPARE TRANSACTION 'p'")?;
    one.kill_server()?;
    clock.set(-600.0)?;
    one.start()?;
    let insert = "SET ha.max_clock_skew = '15min'; INSERT INTO t VALUES (2, 'after')";
    let mut session = one.session()?;
    std::thread::scope(|scope| {
        let waiting = scope.spawn(|| session.exec(insert));
        let waits = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'SET ha.max%' AND wait_event_type = 'Extension'";
        let started = one
            .eventually(waits, "1")
            .and_then(|()| one.exec("ROLLBACK PREPARED 'p'"))
            .and_then(|()| cluster.wait_replicating());
        clock.set(0.0)?;
        waiting.join().ok().context("the session panicked")??;
        started
    })?;
    one.expect(
        "SELECT v FROM t ORDER BY pg_xact_commit_timestamp(xmin)",
        "before\nafter",
    )
}

fn clock_regression(stage: &Stage) -> Result<()> {
    let clock = Clock::new(&stage.install)?;
    let environment = clock.environment();
    let plan = Plan::nodes(2)
        .with("ha.settle_interval", "100ms")
        .node(1, |spec| spec.environment = environment);
    let cluster = prepare(stage, plan)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t VALUES (1, 'first'), (2, 'first')")?;
    cluster.sync_all()?;
    // While it runs,
    clock.set(-3600.0)?;
    refuses(one, "UPDATE t SET v = 'lost' WHERE id = 1")?;
    // after a restart, and after a crash: by its own commits,
    one.stop(Stop::Fast)?;
    one.start()?;
    refuses(one, "UPDATE t SET v = 'lost' WHERE id = 1")?;
    one.kill_server()?;
    one.start()?;
    refuses(one, "UPDATE t SET v = 'lost' WHERE id = 1")?;
    clock.set(0.0)?;
    // and once the clock is right, all is as before.
    one.exec("UPDATE t SET v = 'second' WHERE id = 1")?;
    cluster.wait_replicating()?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["t"])?;
    // Applied changes from a node that is ahead raise the floor like local ones, also after a crash.
    clock.set(60.0)?;
    one.exec("INSERT INTO t VALUES (3, 'ahead')")?;
    admit(&cluster, 1, 2)?;
    refuses(two, "UPDATE t SET v = 'lost' WHERE id = 3")?;
    two.kill_server()?;
    two.start()?;
    refuses(two, "UPDATE t SET v = 'lost' WHERE id = 3")?;
    // A short step is waited out: by the newest commit, a moment after the clock was set.
    clock.set(61.0)?;
    one.exec("UPDATE t SET v = 'third' WHERE id = 2")?;
    clock.set(60.8)?;
    one.exec("UPDATE t SET v = 'fourth' WHERE id = 2")?;
    cluster.wait_replicating()?;
    cluster.sync(1, 2)?;
    let arrived = two.text("SELECT v FROM t WHERE id = 2")?;
    ensure!(arrived == "fourth", "{arrived} is what arrived");
    compare::identical(&cluster, &["t"])
}
