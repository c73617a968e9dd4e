//! Guards against reads that miss an acknowledged commit under the consistency synchronous: on a group without a lease,
//! in the defaults of a COPY, and of large objects.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};

use super::history::{BUMP, READ};
use super::support::{
    CURRENT, HOLDER, Pending, STRICT, SYNCHRONOUS, TROUBLE, WAITING, app, expect, fails, set_up, synchronous,
};
use crate::faults::Direction;
use crate::harness::cluster::Plan;
use crate::harness::node::Node;
use crate::harness::region::Region;
use crate::harness::sql::Session;
use crate::harness::wire::Wire;
use crate::harness::{group, template, wait};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::support::{disable, enable};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "stale_reads_error",
        "with ha.stale_reads = error, a group without a lease answers a read, or a current one refuses it",
        refused,
    )
    .full_only(),
    Scenario::new(
        "stale_reads_ddl",
        "a majority changes the schema while the holder of the token is cut off and goes on with the old one",
        ddl_needs_lease,
    )
    .full_only(),
    Scenario::new(
        "stale_reads_third_group",
        "a group that has its lease from a third one misses acknowledged DDL",
        ddl_of_unheard,
    )
    .needs(&[Need::Root])
    .full_only(),
    Scenario::new(
        "stale_reads_copy",
        "a COPY that has waited for the token computes its defaults from old rows",
        copy_defaults,
    )
    .full_only(),
    Scenario::new(
        "stale_reads_large_objects",
        "a large object is read in its old state after another group's commit was acknowledged",
        large_objects,
    )
    .full_only(),
    Scenario::new(
        "stale_reads_switchover",
        "a switchover fails the reads that the router has held, because the new primary has no lease yet",
        switchover,
    )
    .full_only(),
];

const SCHEMA: &str = "
    CREATE TABLE counter (id int PRIMARY KEY, n int); INSERT INTO counter VALUES (1, 0);
    CREATE FUNCTION counted() RETURNS int STABLE LANGUAGE plpgsql AS $$ BEGIN RETURN (SELECT n FROM public.counter); END $$;
    CREATE VIEW shown AS SELECT n FROM counter;
    CREATE MATERIALIZED VIEW stored AS TABLE counter;
    CREATE TABLE priced (id int PRIMARY KEY, n int DEFAULT counted());
    CREATE TABLE log (id serial PRIMARY KEY, n int); SELECT ha.table_set_consistency('log', 'eventual')";

/// The sessions that wait for a lease.
const READING: &str = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'client backend' AND wait_event_type = 'Extension'";

fn careful(node: &Node) -> Result<Session> {
    let mut session = app(node)?;
    session.exec("SET ha.stale_reads = error")?;
    Ok(session)
}

fn refused(stage: &Stage) -> Result<()> {
    let cluster = synchronous(stage, Plan::nodes(2), SCHEMA)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let (mut reader, mut report, mut too_early) = (careful(two)?, careful(two)?, careful(two)?);
    reader.exec(&format!("PREPARE prepared AS {READ}"))?;
    expect(&mut reader, "EXECUTE prepared", "0")?;
    report.exec("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")?;

    disable(&cluster, one, two)?;
    one.expect(BUMP, "1")?;
    two.expect(&format!("SET LOCAL ha.stale_reads = allow; {READ}"), "0")?;
    let error = fails(&mut reader, READ, "55P03")?.full_text();
    ensure!(
        error.contains("read lease") && error.contains("\"n1\""),
        "{error}"
    );
    reader.exec("SET lock_timeout = '50ms'")?;
    for statement in [
        "EXECUTE prepared",
        "TABLE shown",
        "TABLE stored",
        "SELECT counted()",
        "COPY counter TO STDOUT",
        "COPY (TABLE counter) TO STDOUT",
        "DECLARE held CURSOR WITH HOLD FOR TABLE counter",
        "INSERT INTO log (n) SELECT n FROM counter",
        "CREATE TEMP TABLE copied AS TABLE counter",
    ] {
        fails(&mut reader, statement, "55P03")?;
    }
    // What needs no lease goes on: eventual tables, the status, the holder, and a snapshot that was complete.
    expect(
        &mut reader,
        "INSERT INTO log (n) VALUES (0); SELECT count(*) FROM log",
        "1",
    )?;
    two.expect(&format!("SET LOCAL ha.stale_reads = error; {CURRENT}"), "f")?;
    two.expect(
        "SET LOCAL ha.stale_reads = error; SELECT count(*) > 0 FROM ha.doctor()",
        "t",
    )?;
    expect(&mut careful(one)?, READ, "1")?;
    expect(&mut report, READ, "0")?;

    // A read that is waiting when the lease returns sees the commits that have arrived meanwhile.
    too_early.exec("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")?;
    let retried = |query: &str| -> Result<Pending> {
        let retry = format!(
            "DO $$ BEGIN LOOP BEGIN PERFORM set_config('my.n', ({query})::text, false); RETURN;
                 EXCEPTION WHEN lock_not_available THEN COMMIT; END; END LOOP; END $$"
        );
        Ok(Pending::start(careful(two)?, &retry))
    };
    let in_function = retried("SELECT counted()")?;
    let direct = Pending::start(careful(two)?, READ);
    two.eventually(&format!("SELECT ({READING}) > 0"), "t")?;
    enable(one, two)?;
    let (_, read) = direct.finish()?;
    ensure_rows!(
        ["1", "55P03"].contains(&read.as_str()),
        "the waiting read gives {read}"
    );
    expect(&mut in_function.expect("(no rows)")?, "SHOW my.n", "1")?;
    two.eventually(CURRENT, "t")?;
    fails(&mut too_early, READ, "40001")?;
    expect(&mut careful(two)?, "SELECT counted()", "1")?;

    // Under strict, reads promise nothing.
    one.exec(STRICT)?;
    disable(&cluster, one, two)?;
    two.eventually(CURRENT, "f")?;
    expect(&mut reader, READ, "1")
}

fn ddl_needs_lease(stage: &Stage) -> Result<()> {
    const DDL: &str = "CREATE OR REPLACE VIEW shown AS SELECT n + 100 AS n FROM counter";
    let cluster = synchronous(stage, Plan::nodes(3), SCHEMA)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let mut migration = careful(two)?;
    one.kill_server()?;
    two.eventually(CURRENT, "f")?;
    let error = fails(&mut migration, DDL, "55P03")?.full_text();
    ensure!(error.contains("read lease"), "{error}");
    migration.exec("CREATE TEMP TABLE scratch (n int)")?;
    one.start()?;
    cluster.on_all(|node| node.eventually(CURRENT, "t"))?;
    migration.exec(DDL)?;
    one.expect("TABLE shown", "100")
}

fn ddl_of_unheard(stage: &Stage) -> Result<()> {
    let cluster = synchronous(stage, Plan::nodes(3).in_namespaces(), SCHEMA)?;
    let (mut migration, mut reader) = (careful(cluster.node(2)?)?, careful(cluster.node(3)?)?);
    reader.exec("SET lock_timeout = '50ms'")?;
    cluster.network()?.cut(2, 3, Direction::BothWays)?;
    migration.exec("CREATE OR REPLACE VIEW shown AS SELECT n + 100 AS n FROM counter")?;
    fails(&mut reader, "TABLE shown", "55P03").map(drop)
}

fn copy_defaults(stage: &Stage) -> Result<()> {
    let cluster = synchronous(stage, Plan::nodes(2), SCHEMA)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    for (id, statement) in [
        (1, "INSERT INTO priced (id) VALUES (1)"),
        (2, "COPY priced (id) FROM PROGRAM 'echo 2'"),
    ] {
        let mut holder = app(one)?;
        holder.exec(&format!("BEGIN; {BUMP}"))?;
        let waiting = Pending::start(two.session()?, statement);
        two.eventually(WAITING, "1")?;
        holder.exec("COMMIT")?;
        waiting.expect("(no rows)")?;
        cluster.expect_all(&format!("SELECT n FROM priced WHERE id = {id}"), &id.to_string())?;
    }
    Ok(())
}

fn large_objects(stage: &Stage) -> Result<()> {
    let cluster = synchronous(stage, Plan::nodes(2), SCHEMA)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("SELECT ha.replicate_large_objects()")?;
    cluster.sync_all()?;
    let mut sessions = [careful(one)?, careful(two)?];
    let object = sessions[0].number("SELECT lo_from_bytea(0, '100')")?;
    let read = format!("SELECT encode(lo_get({object}), 'escape')");
    for turn in 101..131 {
        let (writer, reader) = (turn / 10 % 2, 1 - turn / 10 % 2);
        sessions[writer].exec(&match turn % 2 {
            0 => format!("SELECT lo_put({object}, 0, '{turn}')"),
            _ => format!("SELECT lowrite(lo_open({object}, 131072), '{turn}')"),
        })?;
        let found = sessions[reader].text(&read)?;
        ensure_rows!(found == turn.to_string(), "turn {turn} reads {found}");
    }
    sessions[0].exec(&format!("COMMENT ON LARGE OBJECT {object} IS 'mine'"))?;
    two.expect(
        &format!("SELECT obj_description({object}, 'pg_largeobject')"),
        "mine",
    )?;

    // Writers of two groups take turns, so both parts stay.
    sessions[0].exec(&format!("BEGIN; SELECT lo_put({object}, 0, 'a')"))?;
    let second = Pending::start(
        app(two)?,
        &format!("DO $$ BEGIN PERFORM lo_put({object}, 2, 'b'); END $$"),
    );
    two.eventually(WAITING, "1")?;
    sessions[0].exec("COMMIT")?;
    second.expect("(no rows)")?;
    cluster.expect_all(&read, "a3b")?;
    cluster.expect_all(HOLDER, "n2")?;

    disable(&cluster, two, one)?;
    sessions[1].exec(&format!("SELECT lo_put({object}, 1, '-')"))?;
    fails(&mut sessions[0], &read, "55P03")?;
    enable(two, one)?;
    one.eventually(CURRENT, "t")?;
    expect(&mut sessions[0], &read, "a-b")?;
    one.exec("SELECT ha.replicate_large_objects(false)")?;
    cluster.expect_all(TROUBLE, "0 | 0 | 0")
}

/// Nodes 1 and 3 are one group, and node 2 another. The first switches over without the token, and back with it.
fn switchover(stage: &Stage) -> Result<()> {
    let plan = group::plan(3).with("ha.router", "transaction");
    let cluster = stage.cluster(plan.node(2, |spec| spec.later = false))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    for founder in [one, two] {
        template::use_ready_database(founder, &cluster.database)?;
        cluster.create_node(founder)?;
    }
    cluster.subscribe(1, 2)?;
    cluster.subscribe(2, 1)?;
    set_up(&cluster, SCHEMA)?;
    group::register(one, three, &cluster.database)?;
    three.copy_from(one)?;
    three.start()?;
    let region = Region::of(&cluster, vec![1, 3]);
    one.exec(SYNCHRONOUS)?;
    for (old, new, holder) in [(one, three, two), (three, one, three)] {
        region.wait_complete()?;
        region.wait_copied()?;
        let value = holder.text(BUMP)?;
        old.eventually(CURRENT, "t")?;
        two.eventually(CURRENT, "t")?;
        let mut reader = Wire::connect(new.router_port(), "postgres", &cluster.database, &[])?;
        let has_switched = AtomicBool::new(false);
        thread::scope(|scope| {
            let reads = scope.spawn(|| -> Result<()> {
                while !has_switched.load(SeqCst) {
                    reader.check(READ, &value)?;
                    wait::pause(Duration::from_millis(10));
                }
                Ok(())
            });
            let switched = group::switch_over(old, new)
                .and_then(|()| new.eventually("SELECT pg_is_in_recovery()", "f"))
                .and_then(|()| new.eventually(CURRENT, "t"));
            has_switched.store(true, SeqCst);
            reads
                .join()
                .map_err(|_| anyhow!("the reader panicked"))?
                .and(switched)
        })?;
    }
    Ok(())
}
