//! Failure story: a further database loses rows in a failover or an upgrade, is held up by another, gets role DDL out of
//! order, or leaves something behind when it is removed.

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::load::{Background, Load};
use super::operator::{Operator, refused};
use super::setup::init;
use crate::harness::http;
use crate::harness::injection::Points;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::command::operator::BARE_JOIN;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "command_databases_level",
        "a join needs no level, or a further database of a synchronous cluster is eventual",
        level,
    )
    .full_only(),
    Scenario::new(
        "command_databases_life",
        "two databases lose a row or a client in a failover, a join or a major upgrade",
        life,
    )
    .needs(&[Need::OtherVersion])
    .weight(2)
    .full_only(),
    Scenario::new(
        "command_databases_daily",
        "a further database depends on the first, gets roles out of order, or cannot be removed and dropped",
        daily,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "command_databases_new_dsn",
        "a further database copies the members from the first, and undoes a change of a connection string",
        new_dsn,
    )
    .needs(&[Need::InjectionPoints])
    .full_only(),
];

const DATABASES: [&str; 2] = ["shop", "wiki"];
const PAGES: &str = "CREATE TABLE pages (id bigserial PRIMARY KEY, title text)";
const PAGE: &str = "INSERT INTO pages (title) VALUES ('tea')";
const COUNT: &str = "SELECT count(*) FROM pages";

fn fails(user: &Operator<'_>, dsn: &str, statement: &str, wanted: &str) -> Result<()> {
    refused(
        user.program("psql").args(["-XqAtw", "-d", dsn, "-c", statement]),
        1,
        wanted,
    )
    .map(drop)
}

fn daily(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    user.add("join", "m1", "n1")?;
    for _ in 0..2 {
        let added = user.run("m1", &["database", "add", "wiki"])?;
        ensure!(added.contains("is replicated on groups"), "{added}");
    }
    for database in DATABASES {
        user.sql(&user.owner("n1", database)?, PAGES)?;
        let other = user.owner("m1", database)?;
        user.wait_for_value(&other, "SELECT to_regclass('pages')", "pages")?;
        user.sql(&other, PAGE)?;
        user.wait_for_value(&user.owner("n1", database)?, COUNT, "1")?;
    }
    user.wait_for("n1", &["doctor"], "checks passed")?;
    a_stopped_stream_delays_only_its_database_and_its_roles(&user)?;
    owners_change_a_role_in_turn(&user)?;
    a_difference_is_found_and_repaired(&user)?;
    what_stays_local_is_reported(&user)?;
    bad_input_changes_nothing(&user)?;
    a_removed_database_leaves_nothing(&user)
}

fn a_stopped_stream_delays_only_its_database_and_its_roles(user: &Operator<'_>) -> Result<()> {
    let (shop, wiki) = (user.superuser("n1", "shop")?, user.superuser("n1", "wiki")?);
    let (other_shop, other_wiki) = (user.superuser("m1", "shop")?, user.superuser("m1", "wiki")?);
    let subscription = "(subscription_name) FROM ha.status_subscriptions";
    user.sql(&other_wiki, &format!("SELECT ha.sub_disable{subscription}"))?;
    user.sql(&wiki, PAGE)?;
    user.sql(&shop, &format!("ALTER TABLE pages ADD body text; {PAGE}"))?;
    user.wait_for_value(&other_shop, &format!("{COUNT} WHERE body IS NULL"), "2")?;
    ensure!(user.sql(&other_wiki, COUNT)? == "1");
    user.wait_for("n1", &["status"], "wiki m1 n1 DISABLED")?;
    user.wait_for(
        "n1",
        &["database", "list", "--json"],
        "\"stopped_on\": [\n \"m1\"",
    )?;
    wait::until("the metrics have the further database", TIMEOUT, || {
        let metrics = http::send(user.port("m1")? + 1002, b"GET /metrics HTTP/1.0\r\n\r\n")?.body;
        let series = ["\"m1\",database=\"wiki\",subscription=", "\"m1\",subscription="];
        Ok(Probe::when(
            series.iter().all(|labels| metrics.contains(labels)),
            metrics,
        ))
    })?;
    user.sql(&other_wiki, &format!("SELECT ha.sub_enable{subscription}"))?;
    user.wait_for_value(&other_wiki, COUNT, "2")?;

    // Each statement needs the one before it, which is in the other database's stream.
    for round in 0..5 {
        user.sql(&wiki, &format!("CREATE ROLE reader{round}"))?;
        user.sql(&shop, &format!("GRANT SELECT ON pages TO reader{round}"))?;
        user.sql(
            &other_wiki,
            &format!("ALTER ROLE reader{round} RENAME TO old{round}"),
        )?;
        user.sql(&other_shop, &format!("DROP OWNED BY old{round}"))?;
        user.sql(&other_wiki, &format!("DROP ROLE old{round}"))?;
    }
    for dsn in [&shop, &wiki, &other_shop, &other_wiki] {
        user.wait_for_value(
            dsn,
            "SELECT count(*) FROM pg_roles WHERE rolname ~ '^(reader|old)'",
            "0",
        )?;
        user.wait_for_value(
            dsn,
            "SELECT count(*) FROM ha.ddl_history WHERE state <> 'applied'",
            "0",
        )?;
    }
    Ok(())
}

fn owners_change_a_role_in_turn(user: &Operator<'_>) -> Result<()> {
    let (wiki, other_shop) = (user.owner("n1", "wiki")?, user.owner("m1", "shop")?);
    user.sql(
        &user.superuser("n1", "shop")?,
        "ALTER ROLE shop CREATEROLE; ALTER ROLE wiki CREATEROLE",
    )?;
    user.sql(
        &wiki,
        "CREATE ROLE editor; GRANT editor TO shop WITH ADMIN OPTION",
    )?;
    let limit = "SELECT rolconnlimit FROM pg_roles WHERE rolname = 'editor'";
    user.wait_for_value(&other_shop, limit, "-1")?;
    let mut first = Background::session(user, &wiki, "BEGIN; ALTER ROLE editor CONNECTION LIMIT 1;")?;
    let second = "ALTER ROLE editor CONNECTION LIMIT 2";
    fails(user, &other_shop, second, "concurrent change in another group")?;
    first.send("COMMIT;")?;
    ensure!(first.succeeds()?, "the first change failed too");
    user.sql(&other_shop, second)?;
    [&wiki, &other_shop]
        .into_iter()
        .try_for_each(|dsn| user.wait_for_value(dsn, limit, "2"))
}

fn a_difference_is_found_and_repaired(user: &Operator<'_>) -> Result<()> {
    let hidden =
        "SELECT pg_replication_origin_create('other'), pg_replication_origin_session_setup('other');";
    user.sql(&user.superuser("m1", "wiki")?, &format!("{hidden} {PAGE}"))?;
    let json = user.on("n1", &["diff", "--json"])?.output()?;
    let rows: serde_json::Value = serde_json::from_slice(&json.stdout)?;
    ensure!(rows[0]["database"] == "wiki" && rows[1].is_null(), "{rows}");
    ensure!(user.run("n1", &["diff", "--database", "shop"])? == "No differences.");
    let repaired = user.run("n1", &["repair", "--source", "m1", "--yes"])?;
    ensure!(repaired.contains("Rows repaired: 1."), "{repaired}");
    user.wait_for_value(&user.owner("n1", "wiki")?, COUNT, "3")
}

fn what_stays_local_is_reported(user: &Operator<'_>) -> Result<()> {
    let postgres = user.superuser("n1", "postgres")?;
    fails(
        user,
        &postgres,
        "CREATE ROLE solo",
        "CREATE ROLE is not replicated",
    )?;
    for statement in [
        "ALTER DATABASE wiki RESET work_mem",
        "GRANT CONNECT ON DATABASE postgres, wiki TO PUBLIC",
    ] {
        fails(
            user,
            &postgres,
            statement,
            "is not replicated for database \"wiki\"",
        )?;
    }
    // As one that is older than the second group.
    user.sql(
        &format!("{postgres} options=-cha.replicate_ddl=off"),
        "CREATE DATABASE scratch",
    )?;
    user.sql(&postgres, "ALTER DATABASE scratch RESET ALL")?;
    let doctor = user.on("m1", &["doctor"])?.output()?;
    let found = String::from_utf8_lossy(&doctor.stdout);
    ensure!(found.contains("\"scratch\" on group \"n1\""), "{found}");
    user.sql(&postgres, "ALTER SYSTEM SET ha.local_databases = 'scratch'")?;
    user.sql(&postgres, "SELECT pg_reload_conf()")?;
    user.wait_for("m1", &["doctor"], "checks passed")
}

fn bad_input_changes_nothing(user: &Operator<'_>) -> Result<()> {
    let (postgres, scratch) = (
        user.superuser("n1", "postgres")?,
        user.superuser("n1", "scratch")?,
    );
    fails(
        user,
        &postgres,
        "DROP DATABASE wiki WITH (FORCE)",
        "pg_ha database remove",
    )?;
    fails(
        user,
        &postgres,
        "ALTER DATABASE wiki RENAME TO w",
        "pg_ha database remove",
    )?;
    fails(user, &postgres, "CREATE DATABASE copy TEMPLATE wiki", "pg_dump")?;
    refused(
        &mut user.on("n1", &["database", "remove", "shop"])?,
        1,
        "first database",
    )?;
    refused(
        &mut user.on("n1", &["database", "add", "template1"])?,
        1,
        "it is a template",
    )?;
    user.sql(&scratch, "CREATE EXTENSION pg_ha")?;
    let create = |name: &str, dsn: &str| format!("SELECT ha.node_create('{name}', '{dsn}')");
    fails(user, &scratch, &create("other", &scratch), "pass the name \"n1\"")?;
    fails(
        user,
        &scratch,
        &create("n1", &user.superuser("n1", "wiki")?),
        "database",
    )?;
    fails(user, &scratch, "SELECT ha.database_check(30)", "max_")?;
    let replicated =
        "SELECT string_agg(database, ' ' ORDER BY database) FROM ha.status_databases WHERE replicated";
    ensure!(user.sql(&scratch, replicated)? == "shop wiki");
    ensure!(user.sql(&scratch, "SELECT node_name FROM ha.status WHERE is_local")? == "n1");
    user.sql(&postgres, "DROP DATABASE scratch").map(drop)
}

fn a_removed_database_leaves_nothing(user: &Operator<'_>) -> Result<()> {
    let traces = "SELECT (SELECT count(*) FROM pg_replication_slots), \
                         (SELECT count(*) FROM pg_replication_origin WHERE roname LIKE '%\\_db%'), \
                         (SELECT count(*) FROM pg_stat_activity WHERE datname = 'wiki' AND backend_type <> 'client backend')";
    user.sql(&user.superuser("m1", "wiki")?, PAGE)?;
    refused(
        &mut user.on("n1", &["database", "remove", "wiki"])?,
        1,
        "needs confirmation",
    )?;
    user.run("n1", &["database", "remove", "wiki", "--yes"])?;
    for name in ["n1", "m1"] {
        user.wait_for_value(&user.superuser(name, "shop")?, traces, "1|0|0")?;
        ensure!(user.sql(&user.superuser(name, "wiki")?, &format!("{PAGE}; {COUNT}"))? == "5");
    }
    // The router's pools do not hold it either.
    user.sql(&user.superuser("m1", "postgres")?, "DROP DATABASE wiki")?;
    user.sql(
        &user.superuser("n1", "postgres")?,
        "ALTER DATABASE wiki RENAME TO notes",
    )?;
    user.run("n1", &["database", "add", "notes"])?;
    ensure!(user.sql(&user.superuser("m1", "notes")?, &format!("{PAGE}; {COUNT}"))? == "6");
    user.wait_for_value(&user.superuser("n1", "notes")?, COUNT, "6")?;
    user.wait_for("n1", &["doctor"], "checks passed")?;
    // A dropped subscription takes the role statement with it, and the other database must not wait for that.
    let (notes, subscription) = (
        user.superuser("m1", "notes")?,
        "(subscription_name) FROM ha.status_subscriptions",
    );
    user.sql(&notes, &format!("SELECT ha.sub_disable{subscription}"))?;
    user.sql(
        &user.superuser("n1", "notes")?,
        "ALTER ROLE shop CONNECTION LIMIT 50",
    )?;
    user.sql(&user.owner("n1", "shop")?, "CREATE TABLE later ()")?;
    user.sql(&notes, &format!("SELECT ha.sub_drop{subscription}"))?;
    user.wait_for_value(&user.owner("m1", "shop")?, "SELECT to_regclass('later')", "later")?;
    for verb in ["add", "remove"] {
        refused(
            &mut user.on("m1", &["database", verb, "notes"])?,
            1,
            "has no subscription to group \"n1\"",
        )?;
    }
    let doctor = user.on("n1", &["doctor"])?.output()?;
    ensure!(String::from_utf8_lossy(&doctor.stdout).contains("\"notes\" on group \"m1\""));
    user.run("n1", &["database", "remove", "notes", "--yes"])
        .map(drop)
}

fn life(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let [old, new] = user.bindirs()?;
    let add = |verb, name, from, bindir: &str| {
        trimmed_output(user.setup(verb, name, Some(from))?.args(["--bindir", bindir]))
    };
    // A loaded machine must not cut the drain short.
    init(
        &user,
        &["--bindir", &old, "-c", "ha.switchover_drain_timeout=60s"],
    )?;
    add("standby", "n2", "n1", &old)?;
    user.run("n2", &["database", "add", "wiki"])?;
    add("witness", "w", "n1", &old)?;
    for database in DATABASES {
        user.sql(&user.owner("n2", database)?, PAGES)?;
        Load::create_tables(&user, database)?;
    }
    add("join", "e1", "n2", &old)?;
    add("standby", "e2", "e1", &old)?;
    let mut acknowledged = 0;
    let mut write = |routers: [&str; 2]| {
        acknowledged += routers.len();
        for (router, database) in routers
            .into_iter()
            .flat_map(|router| DATABASES.map(|database| (router, database)))
        {
            let login = user.owner(router, database)?;
            user.wait_for_value(&login, "SHOW transaction_read_only", "off")?;
            user.sql(&login, PAGE)?;
        }
        anyhow::Ok(acknowledged.to_string())
    };
    let await_rows = |servers: &[&str], rows: &str| {
        for (server, database) in servers
            .iter()
            .flat_map(|server| DATABASES.map(|database| (server, database)))
        {
            user.wait_for_value(&user.superuser(server, database)?, COUNT, rows)?;
        }
        anyhow::Ok(())
    };
    write(["n1", "e1"])?;
    user.wait_for("n1", &["doctor"], "checks passed")?;
    write(["n1", "e1"])?;
    user.crash("n1")?;
    user.wait_for_value(&user.superuser("n2", "wiki")?, "SELECT pg_is_in_recovery()", "f")?;
    write(["n2", "e2"])?;
    // The primary's shutdown may end the session before it answers.
    let _answer = user.sql(&user.superuser("e1", "wiki")?, "SELECT ha.switchover('e2')");
    user.wait_for_value(&user.superuser("e2", "wiki")?, "SELECT pg_is_in_recovery()", "f")?;
    init(&user, &["--bindir", &old])?;
    await_rows(&["n1", "n2", "e1", "e2"], &write(["n2", "e2"])?)?;

    let start = |database| Load::start(&user, database, &[("n2", "prepared")]);
    let loads = [start("shop")?, start("wiki")?];
    add(BARE_JOIN, "m1", "n2", &new)?;
    // It must begin on the older version.
    user.run("m1", &["database", "add", "late"])?;
    user.run("m1", &["database", "remove", "late", "--yes"])?;
    // The new group has no standby, to save servers.
    user.run("n2", &["upgrade", "--to", "m1", "--yes", "--force"])?;
    let port = user.port("m1")?.to_string();
    for (load, database) in loads.iter().zip(DATABASES) {
        load.await_progress("m1")?;
        user.wait_for_value(&user.owner("n1", database)?, "SHOW port", &port)?;
    }
    user.run("n2", &["upgrade", "--finish", "--yes"])?;
    for load in loads {
        load.finish("m1")?;
    }
    await_rows(&["m1", "e1", "e2"], &write(["n2", "e1"])?)?;
    user.wait_for("m1", &["diff"], "No differences.")
}

fn new_dsn(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let points = Points::new(stage, "n1")?;
    trimmed_output(
        user.setup("init", "n1", None)?
            .args(["--dbname", "shop"])
            .envs([points.variable()]),
    )?;
    user.run("n1", &["database", "add", "wiki"])?;
    let wiki = user.superuser("n1", "wiki")?;
    let pause = points.pause("mirror_found_changes")?;
    user.sql(
        &user.superuser("n1", "shop")?,
        "SELECT ha.node_set('n1', 'priority', '7')",
    )?;
    pause.wait_reached()?;
    user.sql(
        &wiki,
        "SELECT ha.node_set('n1', 'dsn', dsn || ' keepalives=1') FROM ha.node_catalog",
    )?;
    pause.release();
    user.wait_for_value(&wiki, "SELECT priority FROM ha.node_catalog", "7")?;
    let dsn = user.sql(&wiki, "SELECT dsn FROM ha.node_catalog")?;
    ensure!(dsn.contains("keepalives=1"), "the change is undone: {dsn}");
    Ok(())
}

fn level(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    user.run("n1", &["database", "add", "wiki"])?;
    user.sql(
        &user.superuser("n1", "wiki")?,
        "CREATE UNLOGGED TABLE leader (name text PRIMARY KEY)",
    )?;
    let join = || user.setup(BARE_JOIN, "m1", Some("n1"));
    refused(&mut join()?, 1, "needs a consistency level")?;
    refused(join()?.args(["--consistency", "synchronous"]), 1, "public.leader")?;
    ensure!(
        !user.home.join("m1").exists(),
        "a refused join has created its server"
    );
    trimmed_output(join()?.args(["--consistency", "synchronous", "--unlogged", "logged"]))?;
    user.run("m1", &["database", "add", "blog"])?;
    user.run("m1", &["database", "add", "logs", "--consistency", "eventual"])?;
    trimmed_output(&mut user.setup(BARE_JOIN, "k1", Some("m1"))?)?;
    for (database, level) in [
        ("shop", "synchronous"),
        ("wiki", "synchronous"),
        ("blog", "synchronous"),
        ("logs", "eventual"),
    ] {
        for node in ["n1", "m1", "k1"] {
            user.wait_for_value(&user.superuser(node, database)?, "SELECT ha.consistency()", level)?;
        }
    }
    Ok(())
}
