//! Guards against statements that see an index which is half built or half dropped in one group, and so end otherwise there.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::support::{Running, SLOW, all_equal, open_transaction, row_flows, run, three};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::injection::{Armed, Points};
use crate::harness::wait;
use crate::runner::scenario::{Need, Scenario, Stage};

const STORY: &str = "a statement sees an index that a job has yet to build or drop, and the groups differ";

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new("ddl_pending_jobs_replayed", STORY, |stage| beside_jobs(stage, 1))
        .needs(&[Need::InjectionPoints])
        .full_only(),
    Scenario::new("ddl_pending_jobs_own", STORY, |stage| beside_jobs(stage, 2))
        .needs(&[Need::InjectionPoints])
        .full_only(),
    Scenario::new(
        "ddl_pending_like",
        "LIKE copies an index that only one group has, and that group keeps one of two rows",
        like_beside_own_index,
    )
    .full_only(),
    Scenario::new(
        "ddl_pending_build_named",
        "DDL waits for another group's index build, and blames transactions on its own table",
        build_is_named,
    )
    .full_only(),
    Scenario::new(
        "ddl_pending_job_awaited",
        "a job that has not begun looks done to a request that is older than its entry",
        job_is_awaited,
    )
    .needs(&[Need::InjectionPoints])
    .full_only(),
];

/// A table with the columns id, v and s, as it is before its job and after a later statement.
struct Case {
    table: &'static str,
    before: &'static str,
    job: &'static str,
    later: &'static str,
}

/// `@` stands for the table.
const CASES: &[Case] = &[
    Case {
        table: "copied",
        before: "CREATE UNIQUE INDEX @_old ON @ (v); CREATE INDEX @_new ON @ (v)",
        job: "DROP INDEX CONCURRENTLY @_old",
        later: "CREATE TABLE @_like (LIKE @ INCLUDING ALL); INSERT INTO @_like VALUES (1, 7), (2, 7)",
    },
    Case {
        table: "converted",
        before: "CREATE UNIQUE INDEX @_old ON @ (v)",
        job: "DROP INDEX CONCURRENTLY @_old",
        later: "ALTER TABLE @ ALTER v TYPE bigint; INSERT INTO @ VALUES (1, 7), (2, 7)",
    },
    Case {
        table: "rewritten",
        before: "CREATE UNIQUE INDEX @_old ON @ (v)",
        job: "DROP INDEX CONCURRENTLY @_old",
        later: "ALTER TABLE @ ADD r float8 DEFAULT random(); INSERT INTO @ VALUES (1, 7), (2, 7)",
    },
    Case {
        table: "truncated",
        before: "CREATE INDEX @_old ON @ (v)",
        job: "DROP INDEX CONCURRENTLY @_old",
        later: "TRUNCATE @",
    },
    Case {
        table: "computed",
        before: "CREATE FUNCTION twice(int) RETURNS int IMMUTABLE RETURN $1 * 2; CREATE INDEX @_old ON @ (twice(v))",
        job: "DROP INDEX CONCURRENTLY @_old",
        later: "DROP FUNCTION twice",
    },
    Case {
        table: "adopted",
        before: "CREATE TABLE @_root (LIKE @) PARTITION BY LIST (id); ALTER TABLE @_root ATTACH PARTITION @ DEFAULT;
                 CREATE INDEX @_old ON @ (v)",
        job: "DROP INDEX CONCURRENTLY @_old",
        later: "CREATE INDEX ON @_root (v)",
    },
    Case {
        table: "attached",
        before: "CREATE TABLE @_root (LIKE @) PARTITION BY LIST (id); CREATE INDEX ON @_root (v)",
        job: "CREATE INDEX CONCURRENTLY @_new ON @ (v)",
        later: "ALTER TABLE @_root ATTACH PARTITION @ DEFAULT",
    },
    Case {
        table: "clustered",
        before: "",
        job: "CREATE INDEX CONCURRENTLY @_new ON @ (v)",
        later: "ALTER TABLE @ CLUSTER ON @_new",
    },
    Case {
        table: "unfit",
        before: "CREATE INDEX @_old ON @ ((1 / v))",
        job: "DROP INDEX CONCURRENTLY @_old",
        later: "",
    },
    Case {
        table: "unrelated",
        before: "",
        job: "CREATE INDEX CONCURRENTLY @_new ON @ (v)",
        later: "",
    },
];

/// Those without a constraint. A unique one has a star.
const INDEXES: &str =
    "SELECT string_agg(relname || repeat('*', indisunique::int), ' ' ORDER BY relname COLLATE \"C\")
                         FROM pg_index JOIN pg_class c ON c.oid = indexrelid
                        WHERE relnamespace = 'public'::regnamespace AND NOT indisprimary AND indisvalid";

/// A pair whose second group has the job of each case pending, until the second result is released.
fn fall_behind(stage: &Stage, points: &Points) -> Result<(Arc<Cluster>, Armed)> {
    let mut schema = format!("{SLOW}; CREATE ROLE app; GRANT CREATE ON SCHEMA public TO app; SET ROLE app;");
    for case in CASES {
        let create = format!(
            "CREATE TABLE @ (id int PRIMARY KEY, v int, s text); {};",
            case.before
        );
        schema.push_str(&create.replace('@', case.table));
    }
    let cluster = three(
        stage,
        points.attach(Plan::nodes(2), 2),
        &format!("{schema} RESET ROLE"),
    )?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let (pause, subscription) = (
        points.pause("ddl_job_started")?,
        Cluster::subscription_between(1, 2),
    );
    two.exec(&format!("SELECT ha.sub_disable('{subscription}')"))?;
    for case in CASES {
        Running::start(one, &["SET ROLE app", &case.job.replace('@', case.table)])?.end()?;
    }
    two.exec(&format!("SELECT ha.sub_enable('{subscription}')"))?;
    pause.wait_reached()?;
    two.eventually("SELECT count(*) FROM ha.ddl_jobs", &CASES.len().to_string())?;
    Ok((cluster, pause))
}

fn beside_jobs(stage: &Stage, origin: usize) -> Result<()> {
    let points = Points::new(stage, "n2")?;
    let (cluster, pause) = fall_behind(stage, &points)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    // Neither the statements nor the rows may wait for these.
    let report = open_transaction(two, "TABLE copied; TABLE unrelated; TABLE unfit")?;
    for case in CASES {
        run(
            &cluster,
            origin,
            &format!("SET ROLE app; {}", case.later.replace('@', case.table)),
        )?;
        row_flows(&cluster, one)?;
    }
    one.exec("INSERT INTO unfit VALUES (1, 0)")?;
    two.eventually("SELECT count(*) FROM unfit", "1")?;
    let untouched = "SELECT string_agg(relation::text, ' ' ORDER BY ddl_id) FROM ha.ddl_jobs WHERE relation <> 'truncated'::regclass";
    two.expect(untouched, "copied unfit unrelated")?;
    drop(report);
    pause.release();
    two.eventually("SELECT count(*) FROM pg_class WHERE relname ~ '^ha_dropped'", "0")?;
    two.eventually("SELECT count(*) FROM ha.ddl_jobs", "0")?;
    cluster.sync_all()?;
    cluster.expect_all(
        INDEXES,
        "adopted_root_v_idx adopted_v_idx attached_new attached_root_v_idx clustered_new copied_like_v_idx copied_new \
         unrelated_new",
    )?;
    let rows = "SELECT count(*) FROM (SELECT FROM copied_like UNION ALL SELECT FROM converted UNION ALL SELECT FROM rewritten) t";
    cluster.expect_all(rows, "6")?;
    all_equal(&cluster)
}

/// The first group has an index that is not logged. One server would copy it too, so the origin's copies count.
fn like_beside_own_index(stage: &Stage) -> Result<()> {
    let schema = "CREATE ROLE app; GRANT CREATE ON SCHEMA public TO app;
                  CREATE TABLE t (id int PRIMARY KEY, v int); ALTER TABLE t OWNER TO app; INSERT INTO t VALUES (1, 7), (2, 7)";
    let cluster = three(stage, Plan::nodes(2), schema)?;
    let one = cluster.node(1)?;
    ensure!(
        one.exec("CREATE UNIQUE INDEX CONCURRENTLY failed ON t (v)")
            .is_err(),
        "the index was built"
    );
    one.exec("COMMENT ON INDEX failed IS 'it''s left over'")?;
    run(
        &cluster,
        1,
        "SET ROLE app; CREATE TABLE first (LIKE t INCLUDING ALL)",
    )?;
    run(
        &cluster,
        2,
        "CREATE TABLE second (LIKE t INCLUDING ALL); INSERT INTO second TABLE t",
    )?;
    run(
        &cluster,
        2,
        "CREATE SCHEMA s CREATE TABLE third (LIKE t INCLUDING ALL); INSERT INTO s.third TABLE t",
    )?;
    cluster.sync_all()?;
    cluster.expect_all(INDEXES, "first_v_idx*")?;
    cluster.expect_all(
        "SELECT count(*) FROM (TABLE second UNION ALL TABLE s.third) t",
        "4",
    )?;
    one.exec("DROP INDEX failed")?;
    all_equal(&cluster)
}

/// As on one server, the build waits for a snapshot that has nothing to do with its table.
fn build_is_named(stage: &Stage) -> Result<()> {
    let cluster = three(
        stage,
        Plan::nodes(2),
        &format!("{SLOW}; CREATE TABLE t (id int PRIMARY KEY, v int, w int)"),
    )?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let report = open_transaction(two, "TABLE other")?;
    let reader = two.number("SELECT pid FROM pg_stat_activity WHERE query ~ 'TABLE other$'")?;
    let subscription = Cluster::subscription_between(1, 2);
    two.exec(&format!("SELECT ha.sub_disable('{subscription}')"))?;
    one.exec("CREATE INDEX CONCURRENTLY ON t (v)")?;
    two.exec(&format!("SELECT ha.sub_enable('{subscription}')"))?;
    two.eventually(
        "SELECT phase FROM pg_stat_progress_create_index",
        "waiting for old snapshots",
    )?;
    one.rejects(
        "SET ha.ddl_lock_timeout = '3s'; ALTER TABLE t DROP w",
        &["55P03"],
        &[
            "an index of table \"public.t\"",
            &format!("transaction of process {reader}"),
            "pg_stat_activity",
        ],
    )?;
    drop(report);
    run(&cluster, 1, "ALTER TABLE t DROP w")?;
    all_equal(&cluster)
}

/// The second group applies the entry while the origin's request for its job already has a snapshot.
fn job_is_awaited(stage: &Stage) -> Result<()> {
    let points = Points::new(stage, "n2")?;
    let schema = format!("{SLOW}; CREATE TABLE t (id int PRIMARY KEY, v int)");
    let cluster = three(stage, points.attach(Plan::nodes(2), 2), &schema)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let subscription = Cluster::subscription_between(1, 2);
    two.exec(&format!("SELECT ha.sub_disable('{subscription}')"))?;
    let (job, request) = (points.hold("ddl_job_started")?, points.pause("ddl_job_asked")?);
    let statement = Running::start(one, &["CREATE INDEX CONCURRENTLY t_v ON t (v)"])?;
    request.wait_reached()?;
    two.exec(&format!("SELECT ha.sub_enable('{subscription}')"))?;
    two.eventually("SELECT count(*) FROM ha.ddl_jobs", "1")?;
    request.release();
    wait::holds("the statement waits for the job", Duration::from_secs(1), || {
        ensure!(!statement.has_ended(), "it has ended");
        Ok(())
    })?;
    job.release();
    statement.end()?;
    cluster.expect_all(INDEXES, "t_v")
}
