//! Guards against a freeze that is disturbed between its steps: the other group's writers are stopped, and the origin's are not.

use anyhow::{Context, Result, ensure};

use super::support::{Running, all_equal, open_transaction, run, three};
use crate::harness::cluster::Plan;
use crate::harness::injection::{Armed, Points};
use crate::harness::node::Node;
use crate::harness::sql;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "ddl_freeze_between_steps",
    "a row that is written during a freeze misses its statement, or a freeze outlasts an error",
    between_steps,
)
.needs(&[Need::InjectionPoints])
.full_only()];

const POINT: &str = "freeze_writers_stopped";
const CONVERT: &str = "ALTER TABLE t ALTER v TYPE int USING v * 10";
const VALUES: &str = "SELECT string_agg(v::text, ' ' ORDER BY id) FROM t";

/// On a busy machine the other group may seem distant. A reader keeps the origin from the optimistic freeze, which has
/// other steps.
const READ: &str = "LOCK t IN ACCESS SHARE MODE";

fn pause_freeze(origin: &Node, points: &Points) -> Result<(Armed, Running)> {
    let pause = points.pause(POINT)?;
    let _reader = open_transaction(origin, READ)?;
    let statement = Running::start(origin, &[CONVERT])?;
    pause.wait_reached()?;
    Ok((pause, statement))
}

fn between_steps(stage: &Stage) -> Result<()> {
    let points = Points::new(stage, "n1")?;
    let schema = "CREATE TABLE t (id int PRIMARY KEY, v int)";
    let cluster = three(stage, points.attach(Plan::nodes(2), 1), schema)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);

    // The origin's row comes before the statement in both groups, and the other group's row after it.
    let (pause, statement) = pause_freeze(one, &points)?;
    let writer = Running::start(two, &["INSERT INTO t VALUES (2, 2)"])?;
    two.eventually(
        "SELECT count(*) FROM pg_locks WHERE relation = 't'::regclass AND NOT granted",
        "1",
    )?;
    one.exec("INSERT INTO t VALUES (1, 1)")?;
    pause.release();
    statement.end()?;
    writer.end()?;
    cluster.sync_all()?;
    cluster.expect_all("SELECT v FROM t WHERE id = 1", "10")?;
    all_equal(&cluster)?;

    // The other group loses its locks, and writes.
    one.exec("DELETE FROM t")?;
    let (pause, statement) = pause_freeze(one, &points)?;
    two.exec("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE backend_type = 'pg_ha applier'")?;
    two.exec("INSERT INTO t VALUES (3, 3)")?;
    pause.release();
    let expected = match statement.end() {
        Ok(()) => "30",
        Err(error) if sql::server_error(&error).is_some_and(|it| it.sqlstate == "40001") => "3",
        Err(error) => return Err(error),
    };
    cluster.sync_all()?;
    cluster.expect_all(VALUES, expected)?;

    // An error leaves no table frozen, and the session without the DDL lock.
    let _failure = points.fail(POINT)?;
    let mut session = one.session()?;
    let reader = open_transaction(one, READ)?;
    let error = session.exec(CONVERT).err().context("the statement has run")?;
    drop(reader);
    ensure!(
        sql::server_error(&error).is_some_and(|it| it.sqlstate == "XX000"),
        "{error:#}"
    );
    run(&cluster, 2, "UPDATE t SET v = 4; ALTER TABLE t ADD w int")?;
    session.exec(CONVERT)?;
    cluster.sync_all()?;
    cluster.expect_all(VALUES, "40")?;
    all_equal(&cluster)
}
