//! Failure story: a concurrent index statement fails, and its invalid index exists in one group only. Later statements
//! depend on it, through a name or a rebuild, so that a stream stops or the groups differ.

use anyhow::{Context, Result, ensure};

use super::support::{Running, all_equal, open_transaction, run, three};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::install::private_copy::release_files;
use crate::harness::node::{Node, Stop};
use crate::harness::sql::{self, SessionCacheGuard};
use crate::harness::template;
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::membership::support::join;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "ddl_failed_indexes",
        "after a concurrent index statement has failed, a retry or a rebuild stops a stream, or the groups differ",
        retries,
    )
    .full_only(),
    Scenario::new(
        "ddl_failed_indexes_races",
        "a statement that has waited for a failing build, or a build of the same name, makes the groups differ",
        races,
    )
    .full_only(),
    Scenario::new(
        "ddl_failed_indexes_join",
        "a statement about an invalid index stops the stream to a group that has joined since",
        joined,
    )
    .full_only(),
    Scenario::new(
        "ddl_failed_indexes_release",
        "an invalid index that release 0.5.0 has left makes the groups differ", left_by_release,
    )
    .needs(&[Need::Release("0.5.0")])
    .full_only(),
    Scenario::new(
        "ddl_chosen_names",
        "the groups choose different names for an index, a constraint, a sequence or statistics",
        chosen_names,
    )
    .full_only(),
];

const OWNER: &str = "CREATE ROLE app; GRANT CREATE ON SCHEMA public TO app";
const NEW_TABLE: &str =
    "DROP TABLE IF EXISTS t; CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t VALUES (1, 1), (2, 2)";

/// The valid indexes of `t`.
const VALID: &str =
    "SELECT coalesce(string_agg(indexrelid::regclass::text, ' ' ORDER BY indexrelid::regclass::text), '')
                       FROM pg_index WHERE indrelid = 't'::regclass AND indisvalid AND NOT indisprimary";

const WAITERS: &str = "SELECT count(*) FROM pg_locks WHERE relation = 't'::regclass AND NOT granted";

/// Runs statements one by one, as the owner.
fn as_app(node: &Node, statements: &[&str]) -> Result<()> {
    Running::start(node, &[&["SET ROLE app"], statements].concat())?.end()
}

fn expect_failure(outcome: Result<()>, sqlstate: &str) -> Result<()> {
    let error = outcome.err().context("the statement has succeeded")?;
    ensure!(
        sql::server_error(&error).is_some_and(|it| it.sqlstate == sqlstate),
        "{error:#}"
    );
    Ok(())
}

/// Lets a statement time out in its last wait for a reader. An index is ready for writes by then.
fn time_out(node: &Node, statement: &str) -> Result<()> {
    let _reader = open_transaction(node, "TABLE t")?;
    expect_failure(as_app(node, &["SET lock_timeout = '200ms'", statement]), "55P03")
}

fn cancel(node: &Node, running: Running) -> Result<()> {
    node.exec("SELECT pg_cancel_backend(pid) FROM pg_stat_activity WHERE query ~ '^CREATE.* CONCURRENTLY'")?;
    expect_failure(running.end(), "57014")
}

/// Cancels a build on the first node while the second builds.
fn cancel_remote_build(cluster: &Cluster, statement: &str) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cluster.sync(1, 2)?;
    let _report = open_transaction(two, "SELECT 1")?;
    let build = Running::start(one, &["SET ROLE app", statement])?;
    await_last_phase(two)?;
    cancel(one, build)
}

fn await_last_phase(node: &Node) -> Result<()> {
    node.eventually(
        "SELECT phase FROM pg_stat_progress_create_index",
        "waiting for old snapshots",
    )
}

/// All nodes must have these valid indexes, and this many rows.
fn expect(cluster: &Cluster, indexes: &str, rows: usize) -> Result<()> {
    cluster.sync_all()?;
    cluster.on_all(|node| node.eventually(VALID, indexes))?;
    let counts = "SELECT count(*), (SELECT count(*) FROM ha.waiting_rows), (SELECT count(*) FROM ha.exceptions) FROM t";
    cluster.expect_all(counts, &format!("{rows} | 0 | 0"))
}

fn retries(stage: &Stage) -> Result<()> {
    let cluster = three(stage, Plan::nodes(2), OWNER)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let _sessions = SessionCacheGuard::new();

    // The invalid index has the name that the other group would choose.
    as_app(one, &[NEW_TABLE, "INSERT INTO t VALUES (3, 2)"])?;
    expect_failure(
        as_app(one, &["CREATE UNIQUE INDEX CONCURRENTLY ON t (v)"]),
        "23505",
    )?;
    as_app(
        one,
        &[
            "DELETE FROM t WHERE id = 3",
            "CREATE UNIQUE INDEX ON t (v)",
            "DROP INDEX t_v_idx",
        ],
    )?;
    expect(&cluster, "t_v_idx1", 2)?;

    // The other group writes rows that it cannot take, before and after a change of type.
    as_app(one, &[NEW_TABLE])?;
    time_out(one, "CREATE UNIQUE INDEX CONCURRENTLY i ON t (v)")?;
    as_app(
        two,
        &["ALTER TABLE t ALTER v TYPE bigint", "INSERT INTO t VALUES (3, 1)"],
    )?;
    expect(&cluster, "", 3)?;
    time_out(one, "CREATE INDEX CONCURRENTLY quotient ON t ((6 / v))")?;
    as_app(two, &["INSERT INTO t VALUES (4, 0)"])?;
    expect(&cluster, "", 4)?;
    as_app(one, &["DROP INDEX i, quotient"])?;

    // A change of type would make it valid for a constraint of the same statement.
    as_app(one, &[NEW_TABLE])?;
    time_out(one, "CREATE UNIQUE INDEX CONCURRENTLY i ON t (v)")?;
    let both = "ALTER TABLE t ALTER v TYPE bigint, ADD CONSTRAINT c UNIQUE USING INDEX i";
    expect_failure(as_app(one, &[both]), "0A000")?;
    as_app(one, &["REINDEX INDEX i", both])?;
    expect(&cluster, "c", 2)?;

    // A drop has timed out.
    as_app(one, &[NEW_TABLE, "CREATE UNIQUE INDEX i ON t (v)"])?;
    time_out(one, "DROP INDEX CONCURRENTLY i")?;
    expect(&cluster, "", 2)?;
    two.eventually("SELECT count(*) FROM ha.ddl_jobs", "0")?;
    as_app(two, &["INSERT INTO t VALUES (3, 1)"])?;
    as_app(
        one,
        &[
            "ALTER INDEX i RENAME TO old",
            "CREATE INDEX i ON t (v)",
            "DROP INDEX CONCURRENTLY old",
        ],
    )?;
    expect(&cluster, "i", 3)?;

    // All groups have the invalid index.
    as_app(one, &[NEW_TABLE])?;
    cancel_remote_build(&cluster, "CREATE UNIQUE INDEX CONCURRENTLY i ON t (v)")?;
    as_app(
        one,
        &[
            "REINDEX TABLE t",
            "ALTER TABLE t ADD CONSTRAINT c UNIQUE USING INDEX i",
        ],
    )?;
    expect(&cluster, "c", 2)?;

    // On one server VACUUM FULL completes the index, so there the retry has nothing to do.
    as_app(one, &[NEW_TABLE])?;
    time_out(one, "CREATE INDEX CONCURRENTLY i ON t (v)")?;
    as_app(one, &["VACUUM FULL t"])?;
    expect(&cluster, "", 2)?;
    as_app(
        one,
        &[
            "CREATE INDEX CONCURRENTLY IF NOT EXISTS i ON t (v)",
            "ALTER INDEX i RENAME TO j",
        ],
    )?;
    expect(&cluster, "j", 2)?;

    time_out(one, "CREATE UNIQUE INDEX CONCURRENTLY i ON t (v)")?;
    as_app(
        one,
        &[
            "COMMENT ON INDEX i IS 'it''s kept'",
            "REINDEX INDEX CONCURRENTLY i",
        ],
    )?;
    expect(&cluster, "i j", 2)?;
    cluster.expect_all("SELECT obj_description('i'::regclass)", "it's kept")?;
    all_equal(&cluster)
}

fn races(stage: &Stage) -> Result<()> {
    let cluster = three(stage, Plan::nodes(2), OWNER)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let create = ["SET ROLE app", "CREATE INDEX CONCURRENTLY i ON t (v)"];
    for (statement, indexes, rows) in [
        ("VACUUM FULL t", "", 2),
        ("TRUNCATE t", "", 0),
        ("REINDEX TABLE t", "i", 2),
        ("REINDEX (TABLESPACE pg_default) INDEX CONCURRENTLY i", "i", 2),
        ("REINDEX DATABASE demo", "i", 2),
    ] {
        as_app(one, &[NEW_TABLE])?;
        let report = open_transaction(one, "SELECT 1")?;
        let build = Running::start(one, &create)?;
        await_last_phase(one)?;
        let waiting = Running::start(one, &[statement])?;
        one.eventually(WAITERS, "1")?;
        cancel(one, build)?;
        drop(report);
        waiting.end()?;
        expect(&cluster, indexes, rows).context(statement)?;
    }

    // The build succeeds while a drop waits for it.
    as_app(one, &[NEW_TABLE])?;
    let report = open_transaction(one, "SELECT 1")?;
    let build = Running::start(one, &create)?;
    await_last_phase(one)?;
    let waiting = Running::start(one, &["DROP INDEX i"])?;
    one.eventually(WAITERS, "1")?;
    drop(report);
    build.end().and(waiting.end())?;
    expect(&cluster, "", 2)?;

    // Both groups run the same migration. The one that ends first gets the name.
    as_app(one, &[NEW_TABLE])?;
    let report = open_transaction(one, "SELECT 1")?;
    let slow = Running::start(one, &create)?;
    await_last_phase(one)?;
    let fast = Running::start(two, &create)?;
    one.eventually("SELECT count(*) FROM pg_class WHERE relname ~ '^ha_dropped'", "1")?;
    drop(report);
    expect_failure(slow.end(), "42P07")?;
    fast.end()?;
    expect(&cluster, "i", 2)?;

    // A unique build goes on through a rewrite.
    let report = open_transaction(two, "SELECT 1")?;
    let build = Running::start(one, &["CREATE UNIQUE INDEX CONCURRENTLY u ON t (v)"])?;
    await_last_phase(two)?;
    run(&cluster, 1, "VACUUM FULL t")?;
    run(&cluster, 1, "REINDEX INDEX t_pkey")?;
    drop(report);
    build.end()?;
    expect(&cluster, "i u", 2)?;

    // Only the owner rebuilds an index.
    time_out(one, "CREATE INDEX CONCURRENTLY own ON t (v)")?;
    one.exec("CREATE ROLE stranger")?;
    expect_failure(run(&cluster, 1, "SET ROLE stranger; REINDEX INDEX own"), "42501")?;
    as_app(one, &["DROP INDEX own"])?;
    all_equal(&cluster)
}

fn joined(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(3))?;
    let one = cluster.node(1)?;
    template::use_ready_database(one, &cluster.database)?;
    cluster.create_node(one)?;
    one.exec("SELECT ha.ddl_start_at(0, 'dormant')")?;
    one.exec(OWNER)?;
    as_app(one, &[NEW_TABLE])?;

    // One group is plain PostgreSQL.
    time_out(one, "CREATE INDEX CONCURRENTLY plain ON t (v)")?;
    as_app(one, &["VACUUM FULL t"])?;
    one.expect(VALID, "plain")?;
    time_out(one, "CREATE UNIQUE INDEX CONCURRENTLY early ON t (v)")?;
    join(&cluster, 2, 1)?;
    as_app(cluster.node(2)?, &["INSERT INTO t VALUES (3, 1)"])?;
    one.eventually("SELECT count(*) FROM t", "3")?;
    as_app(one, &["DELETE FROM t WHERE id = 3"])?;

    cancel_remote_build(&cluster, "CREATE UNIQUE INDEX CONCURRENTLY late ON t (v)")?;
    cluster
        .node(2)?
        .eventually("SELECT state FROM ha.ddl_jobs", "built")?;
    join(&cluster, 3, 1)?;
    as_app(
        one,
        &[
            "ALTER INDEX late RENAME TO later",
            "COMMENT ON INDEX later IS 'invalid'",
        ],
    )?;
    as_app(cluster.node(3)?, &["ALTER TABLE t ADD r float8 DEFAULT random()"])?;
    expect(&cluster, "plain", 2)?;
    as_app(one, &["REINDEX TABLE t"])?;
    expect(&cluster, "early later plain", 2)?;
    cluster.on_all(|node| node.eventually("SELECT count(*) FROM pg_index WHERE NOT indisvalid", "0"))
}

/// Both nodes get the new library after 0.5.0 has left invalid indexes.
fn left_by_release(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2).private_copies(Some(release_files("0.5.0")?));
    let cluster = three(stage, plan, OWNER)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    as_app(one, &[NEW_TABLE, "CREATE INDEX dropped ON t (id, v)"])?;
    time_out(one, "DROP INDEX CONCURRENTLY dropped")?;
    time_out(one, "CREATE INDEX CONCURRENTLY rebuilt ON t (v, id)")?;
    time_out(one, "CREATE INDEX CONCURRENTLY ON t ((v + 1))")?;
    time_out(one, "CREATE UNIQUE INDEX CONCURRENTLY ON t (v)")?;
    as_app(one, &["CREATE UNIQUE INDEX ON t (v)"])?;
    cluster.sync_all()?;
    cluster.on_all(|node| node.stop(Stop::Fast))?;
    for node in [one, two] {
        node.install
            .replace_extension(&stage.install.extension_files()?)?;
        node.start()?;
    }
    cluster.everywhere("ALTER EXTENSION pg_ha UPDATE")?;
    cluster.wait_replicating()?;

    // The other group has given the good index the name of the invalid one.
    as_app(one, &["DROP INDEX t_v_idx, dropped", "VACUUM FULL t"])?;
    cluster.sync_all()?;
    one.expect(VALID, "t_v_idx1")?;
    two.expect(VALID, "t_v_idx")?;
    as_app(
        one,
        &["DROP INDEX IF EXISTS t_v_idx, t_v_idx1", "REINDEX INDEX rebuilt"],
    )?;
    as_app(two, &["CREATE INDEX ON t ((v + 1))"])?;
    expect(&cluster, "rebuilt t_expr_idx", 2)
}

/// Objects of one group have the names that the server would choose first.
fn chosen_names(stage: &Stage) -> Result<()> {
    let roles = format!("{OWNER}; GRANT SET ON PARAMETER ha.replicate_ddl TO app");
    let cluster = three(stage, Plan::nodes(2), &roles)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let own = "CREATE TABLE own (a int CONSTRAINT t_v_check CHECK (a > 0), b int CONSTRAINT t_v_fkey CHECK (b > 0),
                                 CONSTRAINT d_check CHECK (a > b));
               CREATE INDEX t_pkey ON own (a); CREATE INDEX t_v_key ON own (a); CREATE INDEX t_id_seq ON own (a);
               CREATE INDEX t_w_idx ON own (a); CREATE INDEX part_w_idx ON own (a); CREATE INDEX t_w_excl ON own (a);
               CREATE STATISTICS t_v_w_stat ON a, b FROM own; CREATE STATISTICS copy_v_w_stat ON a, b FROM own";
    as_app(one, &["SET ha.replicate_ddl = off", own])?;
    as_app(
        one,
        &[
            "CREATE TABLE t (id serial PRIMARY KEY, v int UNIQUE CHECK (v > 0) CHECK (v < 9) REFERENCES t, w int, EXCLUDE (w WITH =))",
            "CREATE INDEX ON t (w)",
            "CREATE DOMAIN d AS int CHECK (VALUE > 0)",
            "CREATE TABLE p (w int) PARTITION BY LIST (w); CREATE INDEX ON p (w); CREATE INDEX ON p (w DESC)",
            "CREATE TABLE part PARTITION OF p DEFAULT",
        ],
    )?;
    if one.number("SHOW server_version_num")? >= 160_000 {
        as_app(one, &["CREATE STATISTICS ON v, w FROM t"])?;
    }
    as_app(
        one,
        &[
            "CREATE STATISTICS s ON v, w FROM t",
            "CREATE TABLE copy (LIKE t INCLUDING ALL)",
        ],
    )?;
    as_app(one, &["SET ha.replicate_ddl = off", "DROP TABLE own"])?;
    all_equal(&cluster)?;
    two.expect("SELECT pg_get_serial_sequence('t', 'id')", "public.t_id_seq1")?;

    // The server copies indexes in the order of their OIDs, which REINDEX CONCURRENTLY changes in one group.
    as_app(
        one,
        &["CREATE TABLE q (a int, b int); CREATE INDEX first ON q (a); CREATE INDEX second ON q (a DESC)"],
    )?;
    as_app(
        one,
        &[
            "REINDEX INDEX CONCURRENTLY first",
            "CREATE TABLE r (LIKE q INCLUDING ALL)",
        ],
    )?;
    all_equal(&cluster)?;

    // An index of the other group alone has the name.
    as_app(
        two,
        &["SET ha.replicate_ddl = off", "CREATE INDEX q_b_key ON q (a, b)"],
    )?;
    expect_failure(as_app(one, &["ALTER TABLE q ADD UNIQUE (b)"]), "42P07")?;
    as_app(two, &["SET ha.replicate_ddl = off", "DROP INDEX q_b_key"])?;
    all_equal(&cluster)
}
