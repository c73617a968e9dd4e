//! What the owner chooses before a database has a second writable group, and what no group does behind the others' backs.

use anyhow::Result;

use super::support::{TERMS, dormant, wait_ready};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Stop;
use crate::harness::sql::literal;
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "terms_first_join",
        "a first join gives last-write-wins, two leaders and shared OIDs without anyone's choice",
        first_join,
    ),
    Scenario::new(
        "terms_shared_objects",
        "a role, a database or a large object changes in one group only",
        shared_objects,
    )
    .full_only(),
    Scenario::new(
        "terms_deferred_level",
        "the new group of an upgrade takes writes beside the old one",
        deferred_level,
    )
    .full_only(),
];

/// The call by which a node joins through node 1, with these last arguments.
fn call(cluster: &Cluster, new: usize, terms: &str) -> Result<String> {
    let (source, own) = (
        literal(&cluster.node(1)?.dsn()),
        literal(&cluster.node(new)?.dsn()),
    );
    Ok(format!("SELECT ha.node_join({source}, 'n{new}', {own}{terms})"))
}

const QUEUE: &str = "
    CREATE TABLE log (line text);
    CREATE TABLE files (id serial PRIMARY KEY, body text, file oid);
    INSERT INTO files (body, file) VALUES ('old', lo_from_bytea(0, 'old'));
    CREATE UNLOGGED TABLE claims (id serial PRIMARY KEY, leader text);
    CREATE UNLOGGED TABLE leader (name text PRIMARY KEY);
    ALTER TABLE claims ADD FOREIGN KEY (leader) REFERENCES leader;
    INSERT INTO leader VALUES ('mail');
    SET ha.replicate_ddl = off;
    CREATE UNLOGGED TABLE scratch (id int PRIMARY KEY);
    RESET ha.replicate_ddl";

const UNLOGGED: &str = "SELECT string_agg(relname, ' ' ORDER BY relname) FROM pg_class WHERE relpersistence = 'u' AND relkind IN ('r', 'S')";

fn first_join(stage: &Stage) -> Result<()> {
    let cluster = dormant(stage, Plan::nodes(3), QUEUE)?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    two.rejects(
        &call(&cluster, 2, "")?,
        &["55000"],
        &["needs a consistency level", "synchronous:", "public.log"],
    )?;
    two.rejects(
        &call(&cluster, 2, ", consistency => 'strong'")?,
        &["22023"],
        &["strong"],
    )?;
    let level = ", consistency => 'synchronous'";
    two.rejects(
        &call(&cluster, 2, level)?,
        &["55000"],
        &["public.claims, public.leader would"],
    )?;
    one.expect(
        "SELECT ha.cluster_state() || (SELECT count(*) FROM ha.joins)",
        "dormant0",
    )?;

    two.exec(&call(&cluster, 2, &format!("{level}, unlogged => 'logged'"))?)?;
    wait_ready(two)?;
    three.rejects(
        &call(&cluster, 3, ", consistency => 'eventual'")?,
        &["55000"],
        &["the cluster has synchronous"],
    )?;
    three.exec(&call(&cluster, 3, "")?)?;
    wait_ready(three)?;
    cluster.expect_all("SELECT ha.consistency()", "synchronous")?;
    three.exec("INSERT INTO leader VALUES ('sms')")?;
    two.expect("WITH won AS (INSERT INTO leader VALUES ('mail'), ('sms') ON CONFLICT DO NOTHING RETURNING 1) SELECT count(*) FROM won", "0")?;
    cluster.on_all(|node| {
        node.exec("INSERT INTO claims (leader) VALUES ('mail')")?;
        node.exec(&format!(
            "INSERT INTO files (body, file) VALUES ('{0}', lo_from_bytea(0, '{0}'))",
            node.name
        ))
    })?;

    // A job queue's migration, and its siblings.
    two.exec(
        "CREATE UNLOGGED TABLE jobs (id serial PRIMARY KEY); CREATE UNLOGGED SEQUENCE tickets;
         CREATE UNLOGGED TABLE copied AS TABLE leader; SELECT * INTO UNLOGGED selected FROM leader;
         CREATE SCHEMA river CREATE UNLOGGED TABLE leader (name text); ALTER TABLE log SET UNLOGGED",
    )?;
    two.exec("INSERT INTO jobs DEFAULT VALUES; INSERT INTO log VALUES ('kept')")?;
    cluster.on_all(|node| {
        node.eventually("SELECT count(*) FROM jobs, copied, selected, log", "4")?;
        node.eventually("SELECT count(*) FROM claims", "3")?;
        node.eventually(
            "SELECT count(*) FROM files WHERE convert_from(lo_get(file), 'UTF8') = body",
            "4",
        )?;
        node.expect(UNLOGGED, "scratch")?;
        node.expect(
            "SELECT count(*) FROM ha.doctor() WHERE check_name = 'unlogged tables'",
            "0",
        )
    })
}

fn shared_objects(stage: &Stage) -> Result<()> {
    let cluster = dormant(stage, Plan::nodes(2), "CREATE ROLE anna LOGIN")?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let database = &cluster.database;
    let elsewhere = |sql: &str| one.on("postgres").exec(sql);
    elsewhere("CREATE ROLE alone; DROP ROLE alone")?;
    cluster.node(2)?.exec(&call(&cluster, 2, TERMS)?)?;
    wait_ready(cluster.node(2)?)?;

    for sql in [
        "ALTER ROLE anna NOLOGIN",
        "DROP ROLE anna",
        "GRANT pg_monitor TO anna",
        "GRANT SET ON PARAMETER log_statement TO anna",
        &format!("REVOKE CONNECT ON DATABASE {database} FROM PUBLIC"),
        "CREATE DATABASE wiki",
    ] {
        one.on("postgres")
            .rejects(sql, &["0A000"], &["is not replicated", "ha.replicate_ddl = off"])?;
    }
    two.rejects("CREATE DATABASE wiki", &["0A000"], &["pg_ha database add wiki"])?;
    elsewhere("ALTER ROLE anna IN DATABASE postgres SET work_mem = '1MB'")?;
    let mut local = one.on("postgres").session()?;
    local.exec("SET ha.replicate_ddl = off")?;
    local.exec("CREATE DATABASE scratch")?;
    one.expect(
        "SELECT ok FROM ha.doctor() WHERE check_name = 'databases: on some groups only'",
        "t",
    )?;

    // As the update leaves a cluster that did not replicate its large objects.
    one.exec("SELECT ha.replicate_large_objects(false)")?;
    cluster.everywhere("UPDATE ha.schema_state SET has_local_large_objects = false")?;
    cluster.on_all(|node| {
        node.rejects(
            "SELECT lo_create(0)",
            &["55000"],
            &["ha.replicate_large_objects(false)"],
        )
        .map(drop)
    })?;
    two.exec("SELECT ha.replicate_large_objects(false)")?;
    cluster.everywhere("SELECT lo_create(0)")?;

    two.stop(Stop::Fast)?;
    local.exec("ALTER ROLE anna NOLOGIN")?;
    one.expect("SELECT rolcanlogin FROM pg_roles WHERE rolname = 'anna'", "f")
}

/// The state is that which a join to a newer major version leaves. `command_upgrade` has the real one.
fn deferred_level(stage: &Stage) -> Result<()> {
    let cluster = dormant(stage, Plan::nodes(2), "CREATE TABLE notes (id int PRIMARY KEY)")?;
    let (old, new) = (cluster.node(1)?, cluster.node(2)?);
    cluster.node(2)?.exec(&call(&cluster, 2, TERMS)?)?;
    wait_ready(cluster.node(2)?)?;
    let defer = || {
        cluster.everywhere("UPDATE ha.schema_state SET has_level = false, defers_level = true")?;
        new.exec("UPDATE ha.schema_state SET awaits_clients = true")?;
        new.restart()?;
        cluster.wait_replicating_on(new)?;
        new.rejects("INSERT INTO notes VALUES (0)", &["25006"], &["pg_ha upgrade"])?;
        new.rejects("DROP TABLE notes", &["25006"], &[])
    };
    defer()?;
    old.exec("SELECT ha.set_consistency('eventual')")?;
    new.eventually("SELECT awaits_clients FROM ha.schema_state", "f")?;
    new.exec("INSERT INTO notes VALUES (1)")?;
    defer()?;
    old.eventually("SELECT status FROM ha.status_subscriptions", "replicating")?;
    old.exec("SELECT ha.move_clients('n2')")?;
    new.exec("INSERT INTO notes VALUES (2)")?;
    old.eventually("SELECT count(*) FROM notes", "2")
}
