//! Failure story: the long query of a new table or a materialized view holds up other DDL, deadlocks with it, or is logged in
//! a form that no longer runs. An ordinary role runs the statements, in the order in which dbt's threads send them.

use anyhow::{Context, Result, ensure};

use super::support::{
    Running, SLOW, all_equal, await_gate, close_gate, open_transaction, rows_flow, run, three,
};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::sql;
use crate::runner::scenario::{Scenario, Stage};

const STORY: &str = "the query of a table or a materialized view holds up other DDL, or deadlocks with it";

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new("ddl_queries_eventual", STORY, |stage| queries(stage, "eventual")).full_only(),
    Scenario::new("ddl_queries_strict", STORY, |stage| queries(stage, "strict")).full_only(),
];

const AS_APP: &str = "SET ROLE app";

const SCHEMA: &str =
    "CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1); CREATE VIEW source AS TABLE t;
    CREATE TABLE model (id int); CREATE FUNCTION util.same(int) RETURNS int RETURN $1;
    CREATE MATERIALIZED VIEW m AS SELECT slow(id) AS id FROM t; CREATE UNIQUE INDEX ON m (id);
    CREATE MATERIALIZED VIEW n AS SELECT slow(id) AS id FROM t";

const REFRESH: &str = "REFRESH MATERIALIZED VIEW m";
const REFRESH_CONCURRENTLY: &str = "REFRESH MATERIALIZED VIEW CONCURRENTLY m";

fn queries(stage: &Stage, level: &str) -> Result<()> {
    let cluster = three(stage, Plan::nodes(2), SLOW)?;
    run(
        &cluster,
        1,
        "CREATE ROLE app; GRANT CREATE ON SCHEMA public TO app; CREATE SCHEMA util AUTHORIZATION app",
    )?;
    start(cluster.node(1)?, SCHEMA)?.end()?;
    run(&cluster, 1, &format!("SELECT ha.set_consistency('{level}')"))?;
    cluster.sync_all()?;
    threads(&cluster)?;
    waiting_ddl(&cluster)?;
    overtaking_ddl(&cluster)?;
    all_equal(&cluster)
}

fn start(node: &Node, sql: &str) -> Result<Running> {
    Running::start(node, &[AS_APP, sql])
}

/// All queries run at once, although one model is still in its last hook.
fn threads(cluster: &Cluster) -> Result<()> {
    let one = cluster.node(1)?;
    one.exec("INSERT INTO t VALUES (2)")?;
    let mut hook = open_transaction(one, &format!("{AS_APP}; CREATE TABLE first AS TABLE t"))?;
    let gate = close_gate(one)?;
    let models = [
        "CREATE TABLE model_tmp AS SELECT slow(id) AS id FROM t; CREATE UNIQUE INDEX ON model_tmp (id);
         ALTER TABLE model RENAME TO model_backup; ALTER TABLE model_tmp RENAME TO model",
        "CREATE MATERIALIZED VIEW fresh (id) WITH (fillfactor = 80) AS SELECT util.same(slow(id)) FROM t; CREATE INDEX ON fresh (id)",
        REFRESH_CONCURRENTLY,
        "REFRESH MATERIALIZED VIEW n",
    ]
    .map(|model| start(one, model));
    await_gate(one, models.len())?;
    hook.exec("COMMIT")?;
    start(one, "CREATE TABLE meanwhile ()")?.end()?;
    run(cluster, 2, "ALTER SCHEMA util RENAME TO renamed")?;
    drop(gate);
    models.into_iter().try_for_each(|model| model?.end())?;
    cluster.sync_all()?;
    cluster.expect_all(
        "SELECT sum(id) FROM model NATURAL JOIN fresh NATURAL JOIN m NATURAL JOIN n",
        "3",
    )
}

/// DDL that waits for the query. Both succeed, as on one server.
fn waiting_ddl(cluster: &Cluster) -> Result<()> {
    let one = cluster.node(1)?;
    let cases = [
        (REFRESH, 1, "CREATE VIEW on_m_1 AS TABLE m"),
        (REFRESH, 2, "CREATE VIEW on_m_2 AS TABLE m"),
        (REFRESH, 1, "CREATE TABLE step (); ALTER TABLE t ADD c int"),
        (REFRESH, 1, REFRESH),
        (REFRESH_CONCURRENTLY, 2, REFRESH_CONCURRENTLY),
        (REFRESH_CONCURRENTLY, 2, "CREATE INDEX ON m ((-id))"),
        (
            "CREATE MATERIALIZED VIEW o AS SELECT slow(id) FROM source",
            1,
            "CREATE OR REPLACE VIEW source AS SELECT id FROM t",
        ),
        (
            "CREATE TABLE copy AS SELECT slow(id) FROM source",
            2,
            "DROP VIEW source CASCADE",
        ),
    ];
    for (query, number, ddl) in cases {
        one.exec("INSERT INTO t SELECT max(id) + 1 FROM t")?;
        cluster.sync_all()?;
        let gate = close_gate(one)?;
        let first = start(one, query)?;
        await_gate(one, 1)?;
        let second = start(cluster.node(number)?, ddl)?;
        one.eventually(
            "SELECT count(*) FROM pg_locks WHERE relation <> 'gate'::regclass AND NOT granted",
            "1",
        )?;
        rows_flow(cluster)?;
        drop(gate);
        first.end()?;
        second.end()?;
        cluster.sync_all()?;
        if query.starts_with("REFRESH") {
            cluster.expect_all("SELECT (SELECT sum(id) FROM m) = sum(id) FROM t", "t")?;
        }
    }
    Ok(())
}

/// DDL that commits first, after which the other group could not create the relation.
fn overtaking_ddl(cluster: &Cluster) -> Result<()> {
    let one = cluster.node(1)?;
    one.exec(
        "CREATE SCHEMA lib; GRANT ALL ON SCHEMA lib TO app;
         CREATE FUNCTION lib.f(int) RETURNS int RETURN $1",
    )?;
    for (query, ddl) in [
        (
            "CREATE TABLE lib.late AS SELECT slow(id) FROM t",
            "REVOKE CREATE ON SCHEMA lib FROM app",
        ),
        (
            "CREATE MATERIALIZED VIEW late AS SELECT lib.f(slow(id)) FROM t",
            "REVOKE USAGE ON SCHEMA lib FROM app",
        ),
        (
            "CREATE TABLE late AS SELECT slow(id) FROM t",
            "ALTER ROLE app RENAME TO application",
        ),
    ] {
        let gate = close_gate(one)?;
        let running = start(one, query)?;
        await_gate(one, 1)?;
        one.exec(ddl)?;
        drop(gate);
        let error = running
            .end()
            .err()
            .with_context(|| format!("{query} has followed {ddl}"))?;
        ensure!(
            sql::server_error(&error).is_some_and(|it| it.sqlstate == "40001"),
            "{error:#}"
        );
    }
    Ok(())
}
