//! Failure story: what an extension's script writes arrives twice, tables that an extension creates later stay on one
//! node, or a join fails on them and leaves DDL suspended. Small extensions stand in for those that Debian lacks.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;

use super::require_equal;
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::sql::literal;
use crate::harness::{library, template};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::membership::support::{call, wait_ready};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "extensions_scripts",
        "a script stops a stream or doubles rows, or a table that was added to an extension fails a join",
        scripts,
    )
    .full_only(),
    Scenario::new(
        "extensions_own_tables",
        "a table that C code creates has its rows on one node",
        own_tables,
    )
    .needs(&[Need::Compiler])
    .full_only(),
];

/// `queues` treats its tables as pgmq does, and `paths` the search path as postgis_topology does.
const FILES: [(&str, &str); 7] = [
    ("queues.control", "default_version = '1'"),
    (
        "queues--1.sql",
        "CREATE TABLE meta (id serial PRIMARY KEY, name text UNIQUE); CREATE TABLE versions (n int);
         INSERT INTO meta (name) VALUES ('built in'), ('too'); INSERT INTO versions VALUES (1);
         CREATE FUNCTION create_queue(name text) RETURNS void LANGUAGE plpgsql AS $$ BEGIN
             EXECUTE format('CREATE TABLE %I (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY)', name);
             EXECUTE format('ALTER EXTENSION queues ADD TABLE %I', name);
             INSERT INTO meta (name) VALUES (name); END $$",
    ),
    (
        "queues--1--2.sql",
        "INSERT INTO versions VALUES (2); ALTER TABLE meta ADD since timestamptz DEFAULT now();
         ALTER TABLE meta RENAME name TO queue; DELETE FROM meta WHERE id = 2; INSERT INTO meta VALUES (-1, 'new', NULL);
         CREATE TABLE later (id serial PRIMARY KEY); INSERT INTO later SELECT FROM generate_series(1, 3)",
    ),
    ("paths.control", "default_version = '1'"),
    (
        "paths--1.sql",
        "DO $$ DECLARE path text := (SELECT reset_val FROM pg_settings WHERE name = 'search_path'); BEGIN
             IF path !~ 'extra' THEN
                 EXECUTE format('ALTER DATABASE %I SET search_path = %s, extra', current_database(), path);
             END IF;
             EXECUTE 'SET search_path = ' || path; END $$",
    ),
    ("timescaledb.control", "default_version = '0'"),
    ("timescaledb--0.sql", ""),
];

/// Servers that have these extensions. The first is a cluster whose multi-master is dormant.
fn start(stage: &Stage, plan: Plan) -> Result<Arc<Cluster>> {
    let cluster = stage.cluster(plan.private_copies(None))?;
    cluster.on_all(|node| {
        template::use_ready_database(node, &cluster.database)?;
        let share = node.text("SELECT setting FROM pg_config WHERE name = 'SHAREDIR'")?;
        for (name, text) in FILES {
            let file = Path::new(&share).join("extension").join(name);
            // It may be a link to an installed extension's file.
            drop(fs::remove_file(&file));
            fs::write(file, text)?;
        }
        Ok(())
    })?;
    let one = cluster.node(1)?;
    one.exec(&format!(
        "SELECT ha.cluster_create('n1', {})",
        literal(&one.dsn())
    ))?;
    one.exec("SELECT ha.cluster_dissolve()")?;
    Ok(cluster)
}

fn scripts(stage: &Stage) -> Result<()> {
    let cluster = start(stage, Plan::nodes(3))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let run = |number: usize, statements: &str| {
        cluster.node(number)?.session()?.exec(statements)?;
        cluster.sync(number, 3 - number)
    };
    one.exec("CREATE EXTENSION queues; SELECT create_queue('early'); INSERT INTO early DEFAULT VALUES")?;
    let join = call(&cluster, 2, 1)?;
    let detach = "ALTER EXTENSION queues DROP TABLE public.early;";
    two.rejects(&join, &["0A000"], &["added to extension queues", detach])?;
    one.expect("SELECT ha.cluster_state()", "dormant")?;
    one.exec(detach)?;
    two.exec(&join)?;
    wait_ready(two)?;
    run(
        2,
        "ALTER EXTENSION queues ADD TABLE early; SELECT create_queue('second')",
    )?;
    run(
        1,
        "INSERT INTO second DEFAULT VALUES; SELECT create_queue('first')",
    )?;
    run(2, "INSERT INTO early DEFAULT VALUES")?;
    let counts =
        "SELECT (SELECT count(*) FROM meta), (SELECT count(*) FROM early), (SELECT count(*) FROM second)";
    [one, two]
        .iter()
        .try_for_each(|node| node.expect(counts, "5 | 2 | 1"))?;

    run(
        1,
        "INSERT INTO versions VALUES (0); ALTER EXTENSION queues UPDATE TO '2'; INSERT INTO versions VALUES (3)",
    )?;
    run(
        2,
        "INSERT INTO later DEFAULT VALUES; DELETE FROM meta WHERE id = 1",
    )?;
    require_equal(&cluster, 2)?;
    one.expect(
        "SELECT (SELECT sum(n) FROM versions), (SELECT count(*) FROM later), (SELECT count(since) FROM meta)",
        "6 | 4 | 3",
    )?;

    // An earlier release has left such a table in no set.
    let findings = "SELECT check_name, found FROM ha.doctor() WHERE NOT ok";
    one.exec("SELECT ha.repset_remove_table('default', 'versions')")?;
    one.expect(findings, "tables: of extensions | public.versions")?;

    run(2, "DROP EXTENSION queues; CREATE EXTENSION queues")?;
    run(1, "INSERT INTO meta (name) VALUES ('own')")?;
    // The session's default counts, and not the database's.
    let mut session = one.session()?;
    run(1, "ALTER DATABASE demo SET search_path = public, other")?;
    session.exec("CREATE EXTENSION paths")?;
    cluster.sync(1, 2)?;
    three.exec(&call(&cluster, 3, 2)?)?;
    wait_ready(three)?;
    require_equal(&cluster, 3)?;
    cluster.expect_all(
        "SELECT setconfig[1], (SELECT count(*) FROM meta), (SELECT count(*) FROM versions) FROM pg_db_role_setting",
        "search_path=\"$user\", public, extra | 3 | 1",
    )
}

fn own_tables(stage: &Stage) -> Result<()> {
    let plan = library::preload(stage, Plan::nodes(2), "chunks", include_str!("chunks.c"))?;
    let cluster = start(stage, plan)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec(
        "CREATE EXTENSION timescaledb; CREATE FUNCTION create_chunk() RETURNS void LANGUAGE c AS 'chunks';
         SELECT create_chunk(); INSERT INTO chunk VALUES (1)",
    )?;
    one.expect(
        "SELECT object FROM ha.explain_join() WHERE effect = 'blocks'",
        "timescaledb",
    )?;
    let join = call(&cluster, 2, 1)?;
    two.rejects(&join, &["0A000"], &["timescaledb"])?;
    one.exec("DROP EXTENSION timescaledb")?;
    two.exec(&join)?;
    wait_ready(two)?;
    two.expect("TABLE chunk", "1")?;

    two.rejects("CREATE EXTENSION timescaledb", &["0A000"], &["timescaledb"])?;
    two.exec("VACUUM FULL chunk")?;
    two.exec("DROP TABLE chunk")?;
    two.rejects(
        "SELECT create_chunk()",
        &["0A000"],
        &["table \"chunk\" by an extension"],
    )?;
    two.exec("SET LOCAL ha.replicate_ddl = off; SELECT create_chunk(); DROP TABLE chunk")?;
    require_equal(&cluster, 2)
}
