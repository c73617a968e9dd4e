//! Failure story: an extension stops a stream as it is created, keeps its rows on one node, fails a join, or runs its jobs
//! twice afterwards.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};

use super::require_equal;
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::sql::{self, SECRET};
use crate::harness::template;
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::membership::support::{call, join, wait_ready};
use crate::scenarios::replication::mesh;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "extensions_contrib",
        "an extension of contrib cannot be created, used from the other node, or joined",
        contrib,
    )
    .full_only(),
    Scenario::new(
        "extensions_packages",
        "the same for PostGIS and pg_partman",
        packages,
    )
    .needs(&[Need::Extensions])
    .weight(2)
    .full_only(),
    Scenario::new(
        "extensions_cron",
        "after a join a job of pg_cron runs twice, and nothing says so",
        cron,
    )
    .needs(&[Need::Extensions])
    .full_only(),
    Scenario::new(
        "extensions_audit",
        "with pgaudit before or after pg_ha, a statement that pg_ha replaces fails, or is missing from the audit",
        |stage| ["pg_ha, pgaudit", "pgaudit, pg_ha"].into_iter().try_for_each(|order| audit(stage, order).context(order)),
    )
    .needs(&[Need::Extensions])
    .full_only(),
];

const MANUAL: &str = include_str!("../../../../docs/guides/other-tools.md");

/// The use of one extension. contrib.txt describes the format.
struct Case {
    name: &'static str,
    /// Statements, and whether the second node runs them.
    steps: Vec<(bool, String)>,
    query: String,
    wanted: &'static str,
}

fn parse(file: &'static str, port: u16) -> Result<Vec<Case>> {
    let fill = |text: &str| {
        text.replace(":port", &port.to_string())
            .replace(":secret", SECRET)
    };
    let paragraphs = file.split("\n\n").filter(|paragraph| !paragraph.starts_with('#'));
    let case = |paragraph: &'static str| {
        let (name, rest) = paragraph.split_once('\n')?;
        let (steps, check) = rest.split_once("? ")?;
        let (query, wanted) = check.split_once("\n= ")?;
        let mut all: Vec<(bool, String)> = Vec::new();
        for line in steps.lines() {
            match line.split_at_checked(2)? {
                ("  ", more) => all.last_mut()?.1.push_str(&fill(more)),
                (node, statements) => all.push((node == "2 ", fill(statements))),
            }
        }
        Some(Case {
            name,
            steps: all,
            query: query.to_owned(),
            wanted: wanted.trim_end(),
        })
    };
    paragraphs
        .map(|paragraph| case(paragraph).with_context(|| format!("invalid case: {paragraph}")))
        .collect()
}

/// Creates each extension on node 1, uses it on nodes 1 and 2, and joins node 3.
fn create_use_and_join(cluster: &Cluster, file: &'static str) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let available = one.rows("SELECT name FROM pg_available_extensions")?;
    let available: BTreeSet<String> = available.into_iter().flatten().flatten().collect();
    let mut cases = parse(file, one.port)?;
    // Each version of PostgreSQL lacks a few.
    cases.retain(|case| available.contains(case.name));
    for Case { name, steps, .. } in &cases {
        ensure!(
            MANUAL.contains(&format!("`{name}`")),
            "the manual does not list {name}"
        );
        let create = (false, format!("CREATE EXTENSION \"{name}\" CASCADE"));
        let own = steps
            .first()
            .is_some_and(|(_, first)| first.contains("CREATE EXTENSION"));
        for (is_second, statements) in [create].iter().filter(|_| !own).chain(steps) {
            let (node, from, to) = if *is_second { (two, 2, 1) } else { (one, 1, 2) };
            node.session()?.exec(statements)?;
            cluster.sync(from, to)?;
        }
    }
    let check = |node: &Node| {
        // A new session, since a script may have changed the database's search path.
        let mut session = node.session()?;
        for Case {
            name, query, wanted, ..
        } in &cases
        {
            let found = sql::show(&session.rows(query)?);
            ensure_rows!(
                found == *wanted,
                "{name} on {}: {found}, and not {wanted}",
                node.name
            );
        }
        Ok(())
    };
    [one, two].into_iter().try_for_each(check)?;
    join(cluster, 3, 2)?;
    check(cluster.node(3)?)?;
    require_equal(cluster, 3)
}

fn contrib(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(3).with("shared_preload_libraries", "pg_stat_statements, pg_ha");
    let cluster = mesh::pair(stage, plan)?;
    // The foreign server of postgres_fdw.
    cluster.node(1)?.on("postgres").exec(
        "CREATE SCHEMA far; CREATE TABLE far.stock (id int NOT NULL DEFAULT 7, \"Na me\" varchar(9) COLLATE \"C\",
                                                   twice int GENERATED ALWAYS AS (id * 2) STORED);
         CREATE TABLE far.empty ()",
    )?;
    create_use_and_join(&cluster, include_str!("contrib.txt"))?;
    cluster
        .node(1)?
        .expect("SELECT count(*) FROM ha.table_diff('t_earthdistance')", "0")?;
    let secrets = format!(
        "SELECT (SELECT count(*) FROM pg_user_mapping WHERE 'password={SECRET}2' = ANY (umoptions)),
                (SELECT count(*) FROM ha.ddl_log WHERE strpos(entry, '{SECRET}') > 0)"
    );
    cluster.expect_all(&secrets, "1 | 0")
}

fn packages(stage: &Stage) -> Result<()> {
    let cluster = mesh::pair(stage, Plan::nodes(3).with("max_locks_per_transaction", "256"))?;
    create_use_and_join(&cluster, include_str!("packages.txt"))?;
    // The new node draws ids of its own, and sends what it writes to the extensions' tables.
    cluster.node(3)?.session()?.exec(
        "SELECT CreateTopology('third', 4326); UPDATE partman.part_config SET premake = 9;
         DELETE FROM spatial_ref_sys WHERE srid = 2000; SELECT partman.run_maintenance()",
    )?;
    require_equal(&cluster, 3)?;
    let counts = "SELECT (SELECT count(*) FROM topology.topology), (SELECT premake FROM partman.part_config)";
    cluster.expect_all(counts, "3 | 9")
}

/// pg_ha turns the REINDEX of a failed index into a CREATE INDEX, which the other node runs too.
fn audit(stage: &Stage, libraries: &str) -> Result<()> {
    let plan = Plan::nodes(2)
        .with("shared_preload_libraries", libraries)
        .with("pgaudit.log", "all");
    let cluster = stage.cluster(plan)?;
    let one = cluster.node(1)?;
    template::use_ready_database(one, &cluster.database)?;
    one.exec(&format!(
        "SELECT ha.cluster_create('n1', {})",
        sql::literal(&one.dsn())
    ))?;
    one.exec("CREATE EXTENSION pgaudit; CREATE TABLE t (id int PRIMARY KEY, n int); CREATE MATERIALIZED VIEW v AS TABLE t")?;
    join(&cluster, 2, 1)?;
    for reindex in [
        "REINDEX INDEX first",
        "REINDEX INDEX CONCURRENTLY first",
        "REINDEX TABLE t",
        "REINDEX SCHEMA public",
    ] {
        one.exec("INSERT INTO t VALUES (1, 0), (2, 0)")?;
        for name in ["first", "second"] {
            let build = one.exec(&format!("CREATE UNIQUE INDEX CONCURRENTLY {name} ON t (n)"));
            let error = build.err().context("the index has accepted duplicates")?;
            ensure!(
                sql::server_error(&error).is_some_and(|it| it.sqlstate == "23505"),
                "{error:#}"
            );
        }
        one.exec("DELETE FROM t")?;
        let position = one.log_position();
        one.exec(reindex).context(reindex)?;
        let log = one.log_since(position)?;
        let is_audited =
            |line: &str| line.contains("AUDIT: ") && line.contains(" INDEX") || line.contains(",REINDEX,");
        ensure!(log.lines().any(is_audited), "the audit lacks {reindex}: {log}");
        let is_valid = "SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass('first')";
        cluster.on_all(|node| node.eventually(is_valid, "t"))?;
        one.exec("DROP INDEX first, second")?;
    }
    one.exec("INSERT INTO t VALUES (3, 3)")?;
    one.exec("REFRESH MATERIALIZED VIEW v")?;
    cluster.on_all(|node| node.eventually("TABLE v", "3 | 3"))?;
    stage.release(&cluster);
    Ok(())
}

fn cron(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2)
        .with("shared_preload_libraries", "pg_ha, pg_cron")
        .with("cron.use_background_workers", "on");
    let cluster = stage.cluster(plan)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cluster.on_all(|node| template::use_ready_database(node, &cluster.database))?;
    let serve_database = |node: &Node| {
        node.configure(&[("cron.database_name", &cluster.database)])?;
        node.restart()
    };
    serve_database(one)?;
    one.exec(&format!(
        "SELECT ha.cluster_create('n1', {})",
        sql::literal(&one.dsn())
    ))?;
    one.exec(
        "CREATE EXTENSION pg_cron; CREATE TABLE runs (port int DEFAULT current_setting('port')::int);
         SELECT cron.schedule('count', '* * * * *', 'INSERT INTO public.runs DEFAULT VALUES')",
    )?;
    let consequence = "SELECT effect, object FROM ha.explain_join() WHERE description ~ 'Jobs of pg_cron'";
    one.expect(consequence, "stays local | count")?;
    let call = call(&cluster, 2, 1)?;
    two.rejects(
        &call,
        &["P0001"],
        &["pg_cron", "can only create extension in database"],
    )?;
    serve_database(two)?;
    two.exec(&call)?;
    wait_ready(two)?;
    let warning = "the jobs of pg_cron will be inactive on this node";
    ensure!(two.log_since(0)?.contains(warning), "the join gave no warning");
    two.expect("SELECT jobname, active FROM cron.job", "count | f")?;

    // The next full minute may be further away than one wait lasts.
    one.exec("DELETE FROM runs")?;
    let has_run = || two.eventually("SELECT count(*) > 0 FROM runs", "t");
    has_run().or_else(|_| has_run()).or_else(|_| has_run())?;
    require_equal(&cluster, 2)?;
    cluster.expect_all("SELECT DISTINCT port FROM runs", &one.port.to_string())?;

    two.exec("SELECT cron.alter_job(jobid, active => true) FROM cron.job")?;
    let findings = "SELECT check_name, found FROM ha.doctor() WHERE NOT ok";
    one.expect(findings, "scheduled jobs | job count also runs on group \"n2\"")?;
    one.exec("SELECT cron.unschedule('count')")?;
    cluster.expect_all(findings, "(no rows)")
}
