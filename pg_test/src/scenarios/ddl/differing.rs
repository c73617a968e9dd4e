//! Failure story: a statement commits on its origin, and stops the stream of a group whose objects or rows differ.

use anyhow::{Context, Result, ensure};

use super::support::{Running, all_equal, open_transaction, run, three};
use crate::harness::cluster::Plan;
use crate::harness::sql;
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "ddl_differing_objects",
        "an object of one node stops the stream",
        objects,
    )
    .full_only(),
    Scenario::new(
        "ddl_differing_rows",
        "a row that another group deletes is missed by the check of a new partition",
        rows,
    )
    .full_only(),
    Scenario::new(
        "ddl_parked_rows",
        "a parked row returns with a value that a migration has replaced",
        parked_rows,
    )
    .full_only(),
    Scenario::new(
        "ddl_deadlock_victim",
        "a client in a deadlock with a migration gets an error that it does not retry",
        deadlock_victim,
    )
    .full_only(),
];

fn deadlock_victim(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE a (id int PRIMARY KEY); CREATE TABLE b (id int PRIMARY KEY)";
    let cluster = three(stage, Plan::nodes(2), schema)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let mut client = open_transaction(two, "TABLE b")?;
    let migration = Running::start(one, &["ALTER TABLE a ADD x int; ALTER TABLE b ADD x int"])?;
    two.eventually(
        "SELECT count(*) FROM pg_locks WHERE relation = 'b'::regclass AND NOT granted",
        "1",
    )?;
    let error = client
        .exec("INSERT INTO a VALUES (1)")
        .err()
        .context("the row was inserted")?;
    ensure!(
        sql::server_error(&error).is_some_and(|it| it.sqlstate == "40P01"),
        "{error:#}"
    );
    migration.end()?;
    all_equal(&cluster)
}

fn parked_rows(stage: &Stage) -> Result<()> {
    let cluster = three(
        stage,
        Plan::nodes(2),
        "CREATE TABLE t (id int PRIMARY KEY, email text UNIQUE, v int, w int)",
    )?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let mut later = open_transaction(two, "INSERT INTO t VALUES (2, 'x', 2, 2)")?;
    one.exec("INSERT INTO t VALUES (1, 'x', 1, 1)")?;
    later.exec("COMMIT")?;
    for node in [one, two] {
        node.eventually("SELECT count(*) FROM ha.waiting_rows", "1")?;
    }
    one.rejects(
        "ALTER TABLE t ALTER v TYPE bigint USING v * 100",
        &["0A000"],
        &["parked rows"],
    )?;
    one.exec(
        "ALTER TABLE t ALTER w TYPE bigint USING w::bigint; ALTER TABLE t DROP v; ALTER TABLE t ADD v text",
    )?;
    one.exec("UPDATE t SET email = 'y' WHERE id = 2")?;
    for node in [one, two] {
        node.eventually("SELECT t::text FROM t WHERE id = 1", "(1,x,1,)")?;
    }
    all_equal(&cluster)
}

fn objects(stage: &Stage) -> Result<()> {
    let cluster = three(
        stage,
        Plan::nodes(2),
        "CREATE TABLE t (id int PRIMARY KEY, v int, w int); INSERT INTO t VALUES (1)",
    )?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    two.exec("CREATE PUBLICATION cdc FOR TABLE t (id, v)")?;
    let words = ["in group \"n2\"", "publication"];
    // PostgreSQL 15.7 gave this error its SQLSTATE.
    one.rejects("ALTER TABLE t ALTER v TYPE bigint", &["0A000", "XX000"], &words)?;
    one.rejects(
        "ALTER TABLE t RENAME v TO u; ALTER TABLE t DROP u",
        &["2BP01"],
        &words,
    )?;
    // The trial lacks the transaction's rows.
    one.exec("UPDATE t SET w = 1; ALTER TABLE t ALTER w SET NOT NULL; ALTER TABLE t ALTER w TYPE bigint")?;
    two.exec("DROP PUBLICATION cdc")?;

    let locally = |number, sql: &str| run(&cluster, number, &format!("SET ha.replicate_ddl = off; {sql}"));
    locally(
        2,
        "CREATE VIEW report AS SELECT v FROM t; CREATE INDEX own ON t (w)",
    )?;
    one.rejects("ALTER TABLE t DROP v", &["2BP01"], &["view report"])?;
    one.rejects("CREATE TABLE report ()", &["42P07"], &["n2"])?;
    one.rejects("CREATE INDEX CONCURRENTLY own ON t (v)", &["42P07"], &["n2"])?;
    // The invalid index that this has left is another one.
    one.exec("DROP INDEX own")?;
    cluster.sync(1, 2)?;
    two.exec("DROP INDEX own")?;
    two.rejects("CREATE VIEW on_top AS TABLE report", &["42P01"], &["n1"])?;
    locally(2, "DROP VIEW report")?;
    one.exec("ALTER TABLE t DROP v")?;
    all_equal(&cluster)
}

fn rows(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE parent (id int PRIMARY KEY); INSERT INTO parent VALUES (1);
                  CREATE TABLE events (id int PRIMARY KEY, parent int REFERENCES parent) PARTITION BY RANGE (id);
                  CREATE TABLE loaded (id int PRIMARY KEY, parent int); INSERT INTO loaded VALUES (1, 1)";
    let cluster = three(stage, Plan::nodes(2), schema)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let mut deleter = open_transaction(one, "DELETE FROM parent")?;
    let attach = Running::start(two, &["ALTER TABLE events ATTACH PARTITION loaded DEFAULT"])?;
    one.eventually("SELECT count(*) FROM pg_locks WHERE relation IN ('parent'::regclass, 'events'::regclass) AND NOT granted", "1")?;
    deleter.exec("COMMIT")?;
    let error = attach.end().err().context("the partition was attached")?;
    ensure!(
        sql::server_error(&error).is_some_and(|it| it.sqlstate == "23503"),
        "{error:#}"
    );
    all_equal(&cluster)
}
