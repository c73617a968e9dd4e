//! Failure story: private rows reach a shared table through a statement or a tool that pg_ha does not expect.

use anyhow::{Result, ensure};

use super::support::{finish, run, two_regions};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "residency_indirect",
        "a table that is filled from private rows by a detour is sent",
        indirect,
    )
    .full_only(),
    Scenario::new(
        "residency_repack",
        "pg_repack of a private table warns of a loss, or causes one",
        repack,
    )
    .needs(&[Need::Repack])
    .full_only(),
];

/// Statements that each make the table `%` from the table `people`.
const DETOURS: &[&str] = &[
    "PREPARE p% AS TABLE people; CREATE TABLE % AS EXECUTE p%",
    "PREPARE p% AS SELECT * INTO % FROM people; EXECUTE p%",
    "DO $$ DECLARE found text := (SELECT email FROM people); BEGIN CREATE TABLE % AS SELECT found; END $$",
    "DECLARE c CURSOR FOR SELECT email FROM people; CREATE TABLE % AS SELECT next_of('c'); CLOSE c",
    "CREATE TEMP TABLE via% (LIKE people); INSERT INTO via% TABLE people; CREATE TABLE % AS TABLE via%",
    "CREATE TABLE % AS TABLE older",
    "SET LOCAL parallel_setup_cost = 0; SET LOCAL parallel_tuple_cost = 0; SET LOCAL min_parallel_table_scan_size = 0;
     SET LOCAL parallel_leader_participation = off; CREATE TABLE % AS SELECT peek(id) FROM plain",
];

fn detours(prefix: &str) -> Vec<String> {
    let named = |(number, sql): (usize, &&str)| sql.replace('%', &format!("{prefix}{number}"));
    DETOURS.iter().enumerate().map(named).collect()
}

fn indirect(stage: &Stage) -> Result<()> {
    let schema =
        "CREATE TABLE people (id int PRIMARY KEY, email text); INSERT INTO people VALUES (1, mark());
        CREATE TABLE plain (id int PRIMARY KEY); INSERT INTO plain VALUES (1);
        CREATE FUNCTION peek(int) RETURNS text STABLE PARALLEL SAFE LANGUAGE plpgsql
            AS 'BEGIN RETURN (SELECT max(email) FROM public.people); END';
        CREATE FUNCTION next_of(c refcursor) RETURNS text LANGUAGE plpgsql
            AS 'DECLARE found text; BEGIN FETCH c INTO found; RETURN found; END';
        CREATE MATERIALIZED VIEW older AS SELECT peek(1);
        SELECT ha.table_set_residency('people', 'local');
        EXPLAIN ANALYZE CREATE TABLE made_explained AS TABLE people";
    let dormant = detours("made_dormant").join("; ");
    let cluster = two_regions(stage, 2, &format!("{schema}; {dormant}"))?;
    run(&cluster, 2, "INSERT INTO people VALUES (1, mark())")?;
    for sql in detours("made_running") {
        run(&cluster, 1, &sql)?;
    }
    cluster.expect_all(
        "SELECT residency, count(*) FROM ha.tables WHERE relation::text ~ '^made_' GROUP BY 1",
        &format!("local | {}", 2 * DETOURS.len() + 1),
    )?;
    let finding = "SELECT found FROM ha.doctor() d WHERE d::text ~ 'residency: derived'";
    cluster.expect_all(
        finding,
        "public.older can read private relation \"public.people\" through a function",
    )?;
    run(
        &cluster,
        1,
        "REFRESH MATERIALIZED VIEW older; CREATE TABLE copied AS TABLE plain",
    )?;
    cluster.expect_all(finding, "none")?;
    for node in &cluster.nodes {
        node.eventually("SELECT peek = mark(), id FROM older, copied", "t | 1")?;
    }
    finish(&cluster)
}

fn repack(stage: &Stage) -> Result<()> {
    const ROWS: &str = "INSERT INTO notes VALUES (1, mark()); INSERT INTO people VALUES (1, mark())";
    let schema =
        "CREATE TABLE notes (id int PRIMARY KEY, email text); CREATE TABLE people (LIKE notes INCLUDING ALL);
        SELECT ha.table_set_residency('notes', 'local'), ha.table_set_residency('people', 'shared', 'id > 1');
        INSERT INTO people VALUES (2)";
    let cluster = two_regions(stage, 2, &format!("{schema}; {ROWS}"))?;
    run(&cluster, 2, ROWS)?;
    let eu = cluster.node(1)?;
    eu.exec("CREATE EXTENSION pg_repack")?;
    let files = "SELECT pg_relation_filenode('notes')::int8 + pg_relation_filenode('people')::int8";
    let before = eu.number(files)?;
    let output = stage
        .install
        .command("pg_repack", None)
        .args([
            "-U",
            "postgres",
            "-d",
            &cluster.database,
            "-t",
            "notes",
            "-t",
            "people",
        ])
        .args(["-p", &eu.port.to_string(), "-h"])
        .arg(&eu.directory)
        .output()?;
    let said = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(
        output.status.success() && !said.contains("WARNING") && !said.contains("NOTICE"),
        "{said}"
    );
    ensure!(
        eu.number(files)? != before,
        "pg_repack did not rewrite the tables"
    );
    cluster.everywhere("INSERT INTO notes VALUES (2, mark())")?;
    cluster.sync_all()?;
    cluster.expect_all(
        "SELECT count(*), count(*) FILTER (WHERE email = mark()), (SELECT count(*) FROM ha.residency_rules) \
           FROM (TABLE notes UNION ALL TABLE people) t",
        "4 | 3 | 2",
    )?;
    finish(&cluster)
}
