//! Failure story: a maintenance job runs on a whole database while a subscriber is behind. Decoding then reads files that
//! are gone, or misses the past rows of the sets and rules. The stream stops for good, loses rows, or sends private ones.
//!
//! Two nodes write to each other, so each job meets a provider and a subscriber at once.

use std::sync::Arc;
use std::time::Instant;

use anyhow::{Context, Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::injection::Points;
use crate::harness::install::private_copy::release_files;
use crate::harness::node::{Node, Stop};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::support::{add_everywhere, disable, enable};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "maintenance_disabled",
        "a maintenance job stops a stream that starts afterwards, or changes what it sends",
        |stage| Site::start(stage, Plan::nodes(2), Mode::Manual, None)?.run_all(JOBS, &Hold::Disable),
    )
    .full_only(),
    Scenario::new(
        "maintenance_paused",
        "the same in schema mode automatic, for a walsender that is within a transaction meanwhile",
        paused,
    )
    .needs(&[Need::InjectionPoints])
    .full_only(),
    Scenario::new("maintenance_repack", "the same with pg_repack", |stage| {
        let site = Site::start(stage, Plan::nodes(2), Mode::Manual, None)?;
        site.cluster.everywhere("CREATE EXTENSION pg_repack")?;
        site.run_all(REPACK, &Hold::Disable)
    })
    .needs(&[Need::Repack])
    .full_only(),
    Scenario::new(
        "maintenance_update",
        "REINDEX stops a stream on the catalog of the previous release, or ALTER EXTENSION pg_ha UPDATE does",
        |stage| {
            let site = Site::start(stage, Plan::nodes(2), Mode::Automatic, Some("0.8.0"))?;
            site.run_all(&[Job::Sql(REINDEX), Job::Sql(UPDATE)], &Hold::Disable)
        },
    )
    .full_only(),
    Scenario::new(
        "maintenance_stuck_release",
        "a stream that REINDEX or a row filter has stopped under 0.4.0 stays stopped with the new library",
        stuck_release,
    )
    .needs(&[Need::Release("0.4.0")])
    .full_only(),
    Scenario::new(
        "maintenance_many_tables",
        "without an index, decoding takes time in the square of the number of tables",
        many_tables,
    )
    .full_only(),
];

#[derive(Debug)]
enum Job {
    /// Statements, one to a line.
    Sql(&'static str),
    /// A program and its arguments.
    Tool(&'static str),
}

const REINDEX: &str = "REINDEX DATABASE demo";
const UPDATE: &str = "ALTER EXTENSION pg_ha UPDATE";
const TO_OTHER: &str = "ALTER TABLE ALL IN TABLESPACE pg_default SET TABLESPACE other
    ALTER INDEX ALL IN TABLESPACE pg_default SET TABLESPACE other";
const TO_DEFAULT: &str = "ALTER INDEX ALL IN TABLESPACE other SET TABLESPACE pg_default
    ALTER TABLE ALL IN TABLESPACE other SET TABLESPACE pg_default";

const JOBS: &[Job] = &[
    Job::Sql(REINDEX),
    Job::Sql("REINDEX DATABASE CONCURRENTLY demo"),
    Job::Sql("REINDEX SYSTEM demo\nREINDEX (TABLESPACE other) SCHEMA ha"),
    Job::Sql("VACUUM FULL"),
    Job::Sql("VACUUM (FREEZE, ANALYZE, DISABLE_PAGE_SKIPPING)"),
    Job::Sql(
        "DO $$ DECLARE s text; BEGIN FOR s IN SELECT format('CLUSTER %s USING %I', indrelid::regclass, relname) \
             FROM pg_index JOIN pg_class c ON c.oid = indexrelid WHERE indisprimary AND relkind = 'i' AND c.oid >= 16384 AND relname !~ '^pg_toast' \
             LOOP EXECUTE s; END LOOP; END $$
         CLUSTER pg_class USING pg_class_oid_index
         CLUSTER",
    ),
    // Before the moves: PostgreSQL forgets that a partitioned table depends on its owner when it returns to pg_default.
    Job::Sql("REASSIGN OWNED BY owner TO heir\nDROP OWNED BY owner\nDROP ROLE owner"),
    Job::Sql(TO_OTHER),
    Job::Sql(TO_DEFAULT),
    Job::Sql("ALTER DATABASE demo REFRESH COLLATION VERSION\nALTER TYPE mood RENAME TO temper"),
    Job::Sql(
        "SELECT pg_truncate_visibility_map(oid), pg_prewarm(oid), pgstattuple(oid::regclass) FROM pg_class WHERE relkind = 'r'",
    ),
    Job::Tool("vacuumdb --full"),
    Job::Tool("reindexdb --concurrently --schema=ha"),
    Job::Tool("clusterdb"),
    Job::Tool("pg_amcheck --heapallindexed --parent-check"),
    Job::Tool("vacuumlo"),
    Job::Tool("pg_dump"),
];

const REPACK: &[Job] = &[
    Job::Tool("pg_repack --exclude-extension=pg_ha"),
    Job::Tool("pg_repack --exclude-extension=pg_ha --tablespace=other --moveidx"),
    Job::Tool("pg_repack --only-indexes --table=plain --table=partial"),
];

const RULES: &str = "
    SELECT ha.table_set_residency('partial', 'shared', row_filter => 'id > 0', columns => '{id}');
    SELECT ha.table_set_residency('kept', 'local'), ha.schema_set_residency('home', 'local');
    SELECT ha.column_set_merge('contested', 'total', 'delta')";

#[derive(PartialEq)]
enum Mode {
    Manual,
    Automatic,
}

/// How the subscribers are kept behind.
enum Hold {
    Disable,
    Pause([Points; 2]),
}

struct Site {
    cluster: Arc<Cluster>,
}

impl Site {
    /// `catalog`: the version of the extension's catalog, if it is not the current one.
    fn start(stage: &Stage, plan: Plan, mode: Mode, catalog: Option<&str>) -> Result<Site> {
        let cluster = stage.cluster(plan.with("ha.retry_min", "100ms").with("fsync", "off"))?;
        match catalog {
            Some(version) => {
                cluster.create_database()?;
                cluster.everywhere(&format!("CREATE EXTENSION pg_ha VERSION '{version}'"))?;
                cluster.on_all(|node| cluster.create_node(node))?;
            }
            None => cluster.create_nodes()?,
        }
        cluster.on_all(|node| {
            let mut session = node.session()?;
            session.exec("SET allow_in_place_tablespaces = on")?;
            session.exec("CREATE TABLESPACE other LOCATION ''")?;
            session.exec(
                "CREATE EXTENSION amcheck; CREATE EXTENSION pg_visibility; CREATE EXTENSION pg_prewarm;
                 CREATE EXTENSION pgstattuple; CREATE ROLE owner; CREATE ROLE heir;
                 GRANT CREATE ON DATABASE demo TO owner; GRANT CREATE ON SCHEMA public TO owner; SET ROLE owner",
            )?;
            session.exec(include_str!("maintenance.sql"))?;
            session.exec("ALTER TABLE keyless REPLICA IDENTITY FULL")
        })?;
        let tables = [
            "plain",
            "contested",
            "parted",
            "keyless",
            "moved",
            "partial",
            "kept",
            "home.kept",
        ];
        add_everywhere(&cluster, "default", &tables)?;
        cluster.everywhere(RULES)?;
        cluster.mesh()?;
        let first = cluster.node(1)?;
        if mode == Mode::Automatic {
            first.exec("SELECT ha.set_schema_mode('automatic')")?;
            first.exec("ALTER TABLE keyless REPLICA IDENTITY DEFAULT")?;
        }
        first.exec("INSERT INTO contested VALUES (1, 0, 0)")?;
        cluster.sync_all()?;
        Ok(Site { cluster })
    }

    fn run_all(&self, jobs: &[Job], hold: &Hold) -> Result<()> {
        for (round, job) in (1..).zip(jobs) {
            self.round(round, job, hold).with_context(|| format!("{job:?}"))?;
        }
        Ok(())
    }

    fn round(&self, round: usize, job: &Job, hold: &Hold) -> Result<()> {
        let cluster = &self.cluster;
        let mut pauses = Vec::new();
        match hold {
            Hold::Disable => cluster
                .pairs()
                .into_iter()
                .try_for_each(|(from, to)| disable(cluster, from, to))?,
            Hold::Pause(points) => {
                pauses = points
                    .iter()
                    .map(|it| it.pause("decoding_describes"))
                    .collect::<Result<_>>()?;
            }
        }
        self.write(2 * round - 1)?;
        pauses.iter().try_for_each(|pause| pause.wait_reached())?;
        cluster.on_all(|node| job.run(node))?;
        self.write(2 * round)?;
        drop(pauses);
        if matches!(hold, Hold::Disable) {
            cluster
                .pairs()
                .into_iter()
                .try_for_each(|(from, to)| enable(from, to))?;
        }
        self.check(2 * round)
    }

    /// The second node writes last. A table leaves its set and returns, so that only deleted rows of the catalog say what is
    /// sent of it.
    fn write(&self, step: usize) -> Result<()> {
        for node in &self.cluster.nodes {
            let id = step * 10 + node.number;
            node.exec(&format!("CALL write({}, {step})", node.number))?;
            node.exec(&format!("INSERT INTO moved VALUES ({id}, true)"))?;
            node.exec("SELECT ha.repset_remove_table('default', 'moved')")?;
            node.exec(&format!("INSERT INTO moved VALUES (-{id}, false)"))?;
            node.exec("SELECT ha.repset_add_table('default', 'moved')")?;
        }
        Ok(())
    }

    fn check(&self, steps: usize) -> Result<()> {
        let cluster = &self.cluster;
        cluster.sync_all()?;
        cluster.expect_all("TABLE ha.exceptions", "(no rows)")?;
        compare::identical(cluster, &["plain", "parted", "keyless"])?;
        cluster.expect_all(
            "SELECT writer, total FROM contested",
            &format!("{steps}2 | {}", 2 * steps),
        )?;
        for node in &cluster.nodes {
            // The number of the other node's rows that have arrived, of those that must and of those that must not.
            let arrived = |table: &str, is_sent: &str| {
                let other = format!("abs(id) % 10 <> {}", node.number);
                format!(
                    "SELECT count(*) FILTER (WHERE {is_sent}), count(*) FILTER (WHERE NOT ({is_sent})) FROM {table} WHERE {other}"
                )
            };
            for (table, is_sent) in [
                ("parted", "true"),
                ("moved", "is_sent"),
                ("partial", "id > 0 AND secret IS NULL"),
            ] {
                node.expect(&arrived(table, is_sent), &format!("{steps} | 0"))?;
            }
            for table in ["kept", "home.kept"] {
                node.expect(&arrived(table, "false"), "0 | 0")?;
            }
        }
        Ok(())
    }
}

impl Job {
    fn run(&self, node: &Node) -> Result<()> {
        match self {
            Job::Sql(statements) => {
                let mut session = node.session()?;
                // Replicated DDL would wait for the other node to catch up.
                session.exec("SET ha.replicate_ddl = off")?;
                statements
                    .lines()
                    .try_for_each(|statement| session.exec(statement))
            }
            Job::Tool(line) => {
                let mut words = line.split(' ');
                let output = node
                    .client(words.next().unwrap_or_default())
                    .args(words)
                    .arg("demo")
                    .output()?;
                let said = String::from_utf8_lossy(&output.stderr);
                ensure!(output.status.success(), "on {}: {said}", node.name);
                Ok(())
            }
        }
    }
}

fn paused(stage: &Stage) -> Result<()> {
    let points = [Points::new(stage, "n1")?, Points::new(stage, "n2")?];
    let plan = points[1].attach(points[0].attach(Plan::nodes(2), 1), 2);
    let site = Site::start(stage, plan, Mode::Automatic, None)?;
    site.run_all(JOBS, &Hold::Pause(points))?;

    // The entry of a move that is rolled back must not stay in the index of the DDL log.
    let moves = TO_OTHER.lines().next().unwrap_or_default();
    site.cluster.node(1)?.exec(&format!("BEGIN; {moves}; ROLLBACK"))?;

    // The jobs that are DDL also run as such, right behind a backlog.
    let statements = format!(
        "REASSIGN OWNED BY heir TO postgres\n{TO_OTHER}\n{TO_DEFAULT}\nALTER TYPE temper RENAME TO mood"
    );
    for (step, statement) in (2 * JOBS.len() + 1..).zip(statements.lines()) {
        site.write(step)?;
        site.cluster.node(1 + step % 2)?.exec(statement)?;
        site.check(step).with_context(|| statement.to_owned())?;
    }
    Ok(())
}

fn stuck_release(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2).private_copies(Some(release_files("0.4.0")?));
    let cluster = stage.mesh(
        plan.with("ha.retry_max", "1s"),
        "CREATE TABLE t (id int PRIMARY KEY)",
    )?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("SELECT ha.repset_add_table('default', 't', row_filter => 'id * 1000 < 5000')")?;
    disable(&cluster, one, two)?;
    one.exec("INSERT INTO t VALUES (1), (3000000), (2)")?;
    one.exec(REINDEX)?;
    enable(one, two)?;
    two.eventually(
        "SELECT last_error ~ 'could not (read block|open file)' FROM ha.status_subscriptions",
        "t",
    )?;
    cluster.on_all(|node| node.stop(Stop::Fast))?;
    for node in [one, two] {
        node.install
            .replace_extension(&stage.install.extension_files()?)?;
        node.start()?;
    }
    two.eventually("SELECT string_agg(id::text, ' ' ORDER BY id) FROM t", "1 2")
}

/// A new walsender describes every table.
fn many_tables(stage: &Stage) -> Result<()> {
    let count = stage.repetitions(500, 5000);
    let each = |statement: &str| {
        format!(
            "DO $$ BEGIN FOR n IN 1..{count} LOOP EXECUTE format('{statement}', n); COMMIT; END LOOP; END $$"
        )
    };
    let cluster = stage.cluster(Plan::nodes(2).with("fsync", "off").with("autovacuum", "off"))?;
    cluster.create_nodes()?;
    cluster.everywhere(&each("CREATE TABLE t%s (id int)"))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec(&each(
        "SELECT ha.repset_add_table(''default_insert_only'', ''t%s'')",
    ))?;
    cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    disable(&cluster, one, two)?;
    one.exec(&each("INSERT INTO t%s VALUES (1)"))?;
    one.exec("REINDEX SCHEMA ha")?;
    let scans = "SELECT seq_scan FROM pg_stat_all_tables WHERE relid = 'ha.replication_set_tables'::regclass";
    let (before, started) = (one.number(scans)?, Instant::now());
    enable(one, two)?;
    cluster.sync(1, 2)?;
    stage.measured(format!(
        "one row in each of {count} tables arrived in {:.1?}",
        started.elapsed()
    ));
    two.expect(&format!("SELECT count(*) FROM t1, t{count}"), "1")?;
    // A walsender reports its statistics when it exits.
    disable(&cluster, one, two)?;
    one.eventually(
        "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'walsender'",
        "0",
    )?;
    let scans = one.number(scans)? - before;
    ensure!(
        (1..50).contains(&scans),
        "the members of the sets were scanned {scans} times"
    );
    Ok(())
}
