//! Failure story: an index that is built or dropped concurrently holds up the stream, blocks a table, or loses a row.

use anyhow::{Context, Result, ensure};
use testkit::command;

use super::support::{
    Running, SLOW, all_equal, await_gate, close_gate, open_transaction, rows_flow, run, three,
};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Stop;
use crate::harness::sql;
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "ddl_index_jobs",
        "a concurrent index holds up the stream, or blocks its table",
        |stage| jobs(stage, "SELECT"),
    ),
    Scenario::new(
        "ddl_index_jobs_strict",
        "a token waits behind an index build",
        |stage| jobs(stage, "SELECT ha.set_consistency('strict')"),
    )
    .full_only(),
    Scenario::new(
        "ddl_index_status",
        "an index that is being built or dropped is reported as missing DDL",
        status,
    )
    .full_only(),
    Scenario::new(
        "ddl_index_role",
        "the applier keeps the role that has built an index, and fails",
        role,
    )
    .full_only(),
    Scenario::new(
        "ddl_index_duplicates",
        "a duplicate that arrives during a build is lost, or stops the stream",
        duplicates,
    )
    .full_only(),
    Scenario::new(
        "ddl_index_build",
        "an index stays invalid after a crash, or in a group that was down",
        interrupted,
    )
    .full_only(),
];

const TABLE: &str =
    "CREATE TABLE t (id int PRIMARY KEY, v int); INSERT INTO t SELECT g, g FROM generate_series(1, 100) g";

const INDEXES: &str = "SELECT coalesce(string_agg(indexrelid::regclass || ' ' || indisvalid, ', ' ORDER BY indexrelid::regclass::text), '')
                         FROM pg_index WHERE indrelid = 't'::regclass AND NOT indisprimary";

const JOB: &str = "SELECT action, state FROM ha.ddl_jobs";

/// The worker has reached its last wait.
const AWAITS_SNAPSHOTS: &str = "SELECT phase FROM pg_stat_progress_create_index";

fn jobs(stage: &Stage, level: &str) -> Result<()> {
    let cluster = three(stage, Plan::nodes(2), &format!("{SLOW}; {TABLE}"))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec(level)?;
    let goes_on = |name: &str| {
        rows_flow(&cluster)?;
        cluster.on_all(|node| {
            run(
                &cluster,
                node.number,
                &format!("CREATE TABLE {name}_{} ()", node.number),
            )?;
            node.exec(&format!("UPDATE t SET v = v + 1000 WHERE id = {}", node.number))
        })
    };

    // The origin builds, and then the other group, beside a report.
    let (gate, report) = (close_gate(one)?, open_transaction(two, "SELECT 1")?);
    let build = Running::start(one, &["CREATE UNIQUE INDEX CONCURRENTLY unique_v ON t (slow(v))"])?;
    await_gate(one, 1)?;
    goes_on("origin")?;
    drop(gate);
    two.eventually(AWAITS_SNAPSHOTS, "waiting for old snapshots")?;
    goes_on("job")?;
    cluster.expect_all(INDEXES, "unique_v false")?;
    ensure!(
        !build.has_ended(),
        "the statement has not waited for the other group"
    );
    drop(report);
    build.end()?;
    cluster.on_all(|node| node.eventually(INDEXES, "unique_v true"))?;

    // A plain build that was slow on its origin.
    let (gate, remote_gate) = (close_gate(two)?, close_gate(one)?);
    let build = Running::start(two, &["CREATE INDEX plain ON t (slow(id))"])?;
    two.eventually(
        "SELECT count(*) FROM pg_locks WHERE relation = 'gate'::regclass AND now() - waitstart > '1 s'",
        "1",
    )?;
    drop(gate);
    build.end()?;
    await_gate(one, 1)?;
    rows_flow(&cluster)?;
    drop(remote_gate);
    one.eventually(INDEXES, "plain true, unique_v true")?;

    let reader = open_transaction(two, "TABLE t")?;
    let removal = Running::start(one, &["DROP INDEX CONCURRENTLY unique_v"])?;
    two.eventually(JOB, "drop | pending")?;
    goes_on("drop")?;
    drop(reader);
    removal.end()?;
    cluster.expect_all(INDEXES, "plain true")?;
    all_equal(&cluster)
}

fn role(stage: &Stage) -> Result<()> {
    let owner = "CREATE ROLE app; ALTER TABLE t OWNER TO app; GRANT CREATE ON SCHEMA public TO app";
    let cluster = three(stage, Plan::nodes(2), &format!("{TABLE}; {owner}"))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let applier = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'pg_ha applier'";
    let before = two.number(applier)?;
    let statements = [
        "SET ROLE app",
        "CREATE INDEX CONCURRENTLY ON t (v)",
        "TRUNCATE t",
        "ALTER TABLE t ADD w int",
    ];
    Running::start(one, &statements)?.end()?;
    cluster.sync_all()?;
    two.expect(applier, &before.to_string())
}

/// Each statement waits for a reader on its origin, and then for one in the other group.
fn status(stage: &Stage) -> Result<()> {
    let cluster = three(stage, Plan::nodes(2), TABLE)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let differences = "SELECT string_agg(difference, '; ' ORDER BY difference) FROM ha.schema_diff()";
    let check = "SELECT ok FROM ha.doctor() WHERE check_name LIKE 'node %: schema'";
    for (statement, action, done) in [
        ("CREATE INDEX CONCURRENTLY i ON t (v)", "build", "built"),
        ("DROP INDEX CONCURRENTLY i", "drop", "dropped"),
    ] {
        let readers = [
            open_transaction(one, "TABLE t")?,
            open_transaction(two, "TABLE t")?,
        ];
        let running = Running::start(one, &[statement])?;
        for ((busy, other), _reader) in [(one, two), (two, one)].into_iter().zip(readers) {
            // The other group begins a drop at once.
            if action == "drop" && busy.number == one.number {
                cluster.on_all(|node| {
                    node.eventually(differences, "is being dropped here; is being dropped there")
                })?;
            } else {
                busy.eventually(differences, &format!("is being {done} here"))?;
                other.eventually(differences, &format!("is being {done} there"))?;
            }
            cluster.expect_all(check, "t")?;
            if busy.number == two.number {
                let shown = command::run(two.client("pg_ha").args(["status", "-d", &cluster.database]))?;
                ensure!(
                    shown.contains(&format!("on n2: its {action} is in progress")),
                    "{shown}"
                );
            }
        }
        running.end()?;
    }
    // Nobody works on what a failed build has left.
    let failed = one.exec("CREATE UNIQUE INDEX CONCURRENTLY u ON t ((v / 2))");
    ensure!(failed.is_err(), "the index was built");
    one.expect(differences, "is missing there")?;
    one.expect(check, "f")
}

/// Each group accepts a value that is unique among its rows. The rows stay, and the statement fails.
fn duplicates(stage: &Stage) -> Result<()> {
    let cluster = three(stage, Plan::nodes(2), &format!("{SLOW}; {TABLE}"))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let create = "CREATE UNIQUE INDEX CONCURRENTLY u ON t (v)";
    let fails = |build: Running| -> Result<()> {
        let error = build.end().err().context("the index was built")?;
        ensure!(
            sql::server_error(&error).is_some_and(|it| it.sqlstate == "23505"),
            "{error:#}"
        );
        cluster.sync_all()?;
        cluster.expect_all("SELECT count(*) FROM t WHERE v = 7", "2")?;
        cluster.expect_all("SELECT count(*) FROM ha.waiting_rows", "0")
    };

    // It arrives during the origin's own build, which leaves an invalid index as on one server.
    let report = open_transaction(one, "SELECT 1")?;
    let build = Running::start(one, &[create])?;
    one.eventually(AWAITS_SNAPSHOTS, "waiting for old snapshots")?;
    two.exec("INSERT INTO t VALUES (200, 7)")?;
    one.eventually("SELECT count(*) FROM t WHERE v = 7", "2")?;
    drop(report);
    fails(build)?;
    one.expect(INDEXES, "u false")?;
    two.expect(INDEXES, "")?;
    one.exec("DROP INDEX u; DELETE FROM t WHERE id = 200")?;

    // It is written before the other group's index is ready.
    let mut writer = open_transaction(two, "INSERT INTO t VALUES (201, 7)")?;
    let build = Running::start(one, &[create])?;
    two.eventually(JOB, "build | pending")?;
    writer.exec("COMMIT")?;
    fails(build)?;
    cluster.expect_all(INDEXES, "")?;

    one.exec("DELETE FROM t WHERE id = 201")?;
    run(&cluster, 1, create)?;
    run(&cluster, 1, "ALTER TABLE t ADD UNIQUE USING INDEX u")?;
    all_equal(&cluster)
}

fn interrupted(stage: &Stage) -> Result<()> {
    // The domain's check runs while the index's predicate is parsed.
    let schema = format!(
        "{SLOW}; {TABLE}; CREATE ROLE app; ALTER TABLE t OWNER TO app; GRANT CREATE ON SCHEMA public TO app;
                          CREATE DOMAIN own AS int CHECK (current_user = 'app')"
    );
    let cluster = three(stage, Plan::nodes(3), &schema)?;
    let (one, two, down) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    down.stop(Stop::Fast)?;
    let _gate = close_gate(two)?;
    let create = "CREATE INDEX CONCURRENTLY i ON t (slow(v)) WHERE '{1}'::own[] IS NOT NULL";
    let build = Running::start(one, &["SET ROLE app", create])?;
    await_gate(two, 1)?;
    two.exec("INSERT INTO t VALUES (-1, -1)")?;
    two.kill_server()?;
    two.start()?;
    build.end()?;
    two.eventually(INDEXES, "i true")?;

    // The group that was down meets later DDL on the table while its job waits for a report.
    one.exec("ALTER TABLE t ADD late int; ALTER INDEX i RENAME TO renamed; INSERT INTO t VALUES (-2, -2)")?;
    with_report_at_start(&cluster)?;
    down.eventually(INDEXES, "renamed true")?;
    all_equal(&cluster)?;
    cluster.on_all(|node| {
        let check = "SET LOCAL ha.replicate_ddl = off; CREATE EXTENSION amcheck; SELECT bt_index_parent_check('renamed', true)";
        node.exec(check)
    })
}

/// Starts the third group, and lets it catch up beside an old snapshot.
fn with_report_at_start(cluster: &Cluster) -> Result<()> {
    let (one, down) = (cluster.node(1)?, cluster.node(3)?);
    one.freeze()?;
    down.start()?;
    let _report = open_transaction(down, "SELECT 1")?;
    one.thaw()?;
    down.eventually("SELECT count(*) FROM t WHERE id < 0", "2")?;
    down.eventually(AWAITS_SNAPSHOTS, "waiting for old snapshots")
}
