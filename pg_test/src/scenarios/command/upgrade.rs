//! Failure story: a major upgrade loses an acknowledged row, repeats an id, gives clients errors, admits a login that was
//! revoked, or is interrupted and leaves no group that takes writes.

mod adopted;
mod interrupted;
mod meaning;
mod omissions;
mod oracle;

use std::fs;
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use testkit::command::trimmed_output;

use super::load::{BALANCED, Background, Load};
use super::operator::{Operator, refused};
use super::setup::{application, init};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::command::operator::BARE_JOIN;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "command_upgrade_manual",
        "an upgrade in schema mode manual leaves tables behind or repeats ids, or an old router admits a revoked login",
        manual,
    )
    .full_only(),
    Scenario::new(
        "command_upgrade_versions",
        "clients under TPC-B lose a row or get an error while they move to a new major version and back",
        versions,
    )
    .needs(&[Need::OtherVersion])
    .weight(2)
    .full_only(),
    Scenario::new(
        "command_upgrade_faults",
        "after Ctrl-C or a failover of either group, no group takes the clients' writes, or both do",
        faults,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "command_upgrade_regression",
        "the regression suite's database needs --force, or differs from what pg_upgrade makes of it",
        oracle::regression,
    )
    .needs(&[Need::From15To18, Need::Suites, Need::Compiler]).weight(2)
    .full_only(),
    Scenario::new(
        "command_upgrade_wagtail",
        "a Wagtail site notices its upgrade, or its database differs from what pg_upgrade makes of it",
        oracle::wagtail,
    )
    .needs(&[Need::From15To18, Need::Python])
    .full_only(),
    Scenario::new(
        "command_upgrade_rehearsal",
        "step 1 misses a setting or an object that the new version rejects",
        meaning::rehearsal,
    )
    .needs(&[Need::From15To18])
    .full_only(),
    Scenario::new(
        "command_upgrade_meaning",
        "SQL, a type's OID, a sequence, a setting or a right means something else after the move",
        meaning::meaning,
    )
    .needs(&[Need::From15To18, Need::Python])
    .full_only(),
    Scenario::new(
        "command_upgrade_adopted",
        "a server with a history fails the join, needs --force, or gets another order of columns",
        adopted::scenario,
    )
    .needs(&[Need::From15To18])
    .full_only(),
    Scenario::new(
        "command_upgrade_interrupted",
        "kill -9 or a failover between the last steps of a move leaves two groups that take writes",
        interrupted::scenario,
    )
    .needs(&[Need::InjectionPoints]).weight(2)
    .full_only(),
    Scenario::new(
        "command_upgrade_omissions",
        "the clients move to a group without backups, or without options and rows that pg_upgrade would have kept",
        omissions::scenario,
    )
    .full_only(),
    Scenario::new(
        "command_upgrade_plain",
        "a row that differs is not found or not repaired, or clients do not follow the move to a new group",
        plain,
    ),
];

const PORT: &str = "SELECT current_setting('port')";
const MOVED: &str = "clients were moved";
/// Keeps the session's changes from being replicated.
const HIDDEN: &str =
    "SELECT pg_replication_origin_create('other'), pg_replication_origin_session_setup('other');";
const MOVE: &[&str] = &["upgrade", "--to", "m1", "--yes", "--no-compare"];

fn superuser(user: &Operator<'_>, name: &str) -> Result<String> {
    user.superuser(name, "shop")
}

fn psql(user: &Operator<'_>, dsn: &str, statement: &str) -> Command {
    let mut command = user.program("psql");
    command.args(["-XqAtw", "-d", dsn, "-c", statement]);
    command
}

/// Waits until the application's login at each of these routers leads to `server`.
fn await_route(user: &Operator<'_>, routers: &[&str], server: &str) -> Result<()> {
    let port = user.port(server)?.to_string();
    routers
        .iter()
        .try_for_each(|router| user.wait_for_value(&application(user, router)?, PORT, &port))
}

/// Waits until `pg_ha upgrade` has no objection. A subscription may still be starting.
fn await_ready(user: &Operator<'_>, name: &str, more: &[&str]) -> Result<()> {
    let words = [&["upgrade", "--to", "m1", "--dry-run", "--no-compare"], more].concat();
    user.wait_for(name, &words, "can be moved")
}

/// Waits until `pg_ha upgrade` fails with this text among its findings.
fn await_objection(user: &Operator<'_>, words: &[&str], wanted: &str) -> Result<()> {
    wait::until(&format!("pg_ha {words:?} objects: {wanted}"), TIMEOUT, || {
        let output = user.on("n1", words)?.output()?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        Ok(Probe::when(
            output.status.code() == Some(1) && text.contains(wanted),
            text,
        ))
    })
}

/// The output of a `pg_ha upgrade` that must find something.
fn objections(user: &Operator<'_>, words: &[&str]) -> Result<String> {
    let output = user.on("n1", words)?.output()?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.code() == Some(1), "{text}");
    Ok(text)
}

fn now() -> Result<Duration> {
    Ok(SystemTime::now().duration_since(UNIX_EPOCH)?)
}

/// Both groups have the same version.
fn plain(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    let routed = application(&user, "n1")?;
    user.sql(
        &routed,
        "CREATE TABLE orders (id serial PRIMARY KEY); INSERT INTO orders DEFAULT VALUES",
    )?;
    user.add("join", "m1", "n1")?;
    let new = superuser(&user, "m1")?;

    user.sql(&new, &format!("{HIDDEN} INSERT INTO orders VALUES (-1)"))?;
    await_objection(&user, &["diff"], "orders")?;
    let repaired = user.run("n1", &["repair", "--source", "n1", "--yes"])?;
    ensure!(repaired.contains("Rows repaired: 1."), "{repaired}");
    user.wait_for("n1", &["diff"], "No differences.")?;

    user.wait_for("n1", MOVE, "serves the clients")?;
    await_route(&user, &["n1"], "m1")?;
    user.wait_for("n1", &["upgrade", "--finish", "--yes"], "is finished")?;
    user.sql(&routed, "INSERT INTO orders DEFAULT VALUES")?;
    let rows = user.sql(&new, "SELECT count(*), min(id) FROM orders")?;
    ensure_rows!(rows == "2|1", "the new group's count and lowest id are {rows}");
    Ok(())
}

fn versions(stage: &Stage) -> Result<()> {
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
    Load::create_tables(&user, "shop")?;
    user.sql(&application(&user, "n1")?, "CREATE UNLOGGED TABLE cache (id int)")?;
    let load = Load::start(&user, "shop", &[("n1", "prepared"), ("n2", "simple")])?;

    let plan = user.run("n2", &["upgrade"])?;
    ensure!(
        plan.contains("unlogged tables: public.cache") && plan.contains("pg_ha join"),
        "{plan}"
    );
    add(BARE_JOIN, "m1", "n1", &new)?;
    let early = user.sql(&superuser(&user, "m1")?, "CREATE TABLE early ()");
    ensure!(
        early.is_err_and(|error| format!("{error:#}").contains("has not got the clients")),
        "the new group takes writes"
    );
    await_objection(&user, &["upgrade", "--yes"], "too few working members")?;
    add("standby", "m2", "m1", &new)?;
    await_ready(&user, "n1", &[])?;
    refused(
        &mut user.on("n1", &["upgrade", "--finish", "--yes"])?,
        1,
        "still serves",
    )?;
    refused(&mut user.on("n1", &["upgrade", "--no-compare"])?, 1, "--yes")?;
    // A difference between the two versions is found, and repaired.
    let damage =
        format!("SET ha.replicate_ddl = off; {HIDDEN} UPDATE pgbench_accounts SET filler = '' WHERE aid = 0");
    user.sql(&superuser(&user, "m1")?, &damage)?;
    await_objection(
        &user,
        &["upgrade", "--dry-run"],
        "Rows differ in tables: public.pgbench_accounts (1)",
    )?;
    let repair = "SELECT key ->> 'aid', action FROM ha.table_repair('pgbench_accounts', 'n1', false) \
                   WHERE action <> 'skip: undecided'";
    let repaired = user.sql(&superuser(&user, "n1")?, repair)?;
    ensure!(repaired == "0|update", "{repaired}");

    let mut moves = Vec::new();
    for (through, option, from, to) in [
        ("n2", None, "n1", "m1"),
        ("n1", Some("--back"), "m1", "n1"),
        ("m2", Some("--no-compare"), "n1", "m1"),
    ] {
        let object = user.sql(&superuser(&user, from)?, "SELECT lo_from_bytea(0, 'file')")?;
        let began = now()?;
        user.run(
            through,
            &["upgrade", "--yes"].into_iter().chain(option).collect::<Vec<_>>(),
        )?;
        let read = format!("SELECT encode(lo_get({object}), 'escape')");
        ensure_rows!(
            user.sql(&superuser(&user, to)?, &read)? == "file",
            "a large object has stayed behind"
        );
        load.await_progress(to)?;
        moves.push((to, began, now()?));
        await_route(&user, &["n1", "n2", "m1", "m2"], to)?;
        let drawn = "SELECT nextval('pgbench_history_id_seq') > max(id) FROM pgbench_history";
        ensure!(
            user.sql(&application(&user, "n1")?, drawn)? == "t",
            "ids have gone back"
        );
        refused(
            &mut psql(&user, &superuser(&user, from)?, "DELETE FROM cache"),
            1,
            MOVED,
        )?;
        // The way home stays open for DDL too.
        let table = format!("t{}", moves.len());
        let create = format!(
            "CREATE TABLE {table} (id serial PRIMARY KEY); ALTER TABLE {table} ADD n int UNIQUE; INSERT INTO {table} DEFAULT VALUES"
        );
        user.sql(&application(&user, "n2")?, &create)?;
        user.wait_for_value(
            &superuser(&user, from)?,
            &format!("SELECT count(*) FROM {table}"),
            "1",
        )?;
    }
    user.wait_for("n1", &["status"], "its clients were moved to group \"m1\"")?;
    refused(
        &mut user.on("n1", &["part", "m1", "--yes"])?,
        1,
        "serves the clients",
    )?;
    for name in ["n1", "n1", "m1"] {
        ensure!(
            user.run(name, &["upgrade", "--finish", "--yes"])?
                .contains("is finished")
        );
    }
    refused(
        &mut user.on("n1", &["upgrade", "--back", "--yes"])?,
        1,
        "cannot go back",
    )?;
    let plain = "SELECT ha.cluster_state(), (SELECT max(increment_by) FROM pg_sequences WHERE schemaname = 'public'), \
                        (SELECT count(*) FROM pg_trigger WHERE tgname LIKE 'ha_remember%')";
    let state = user.sql(&superuser(&user, "m1")?, plain)?;
    ensure!(state == "dormant|1|0", "the upgrade has left: {state}");
    load.await_progress("m1")?;
    let times = load.finish("m1")?;
    for (to, began, ended) in moves {
        let during = times.windows(2).filter(|pair| pair[1] > began && pair[0] < ended);
        let gap = during.map(|pair| pair[1] - pair[0]).max().unwrap_or_default();
        stage.measured(format!(
            "longest time without a commit in the move to {to}: {gap:.2?}"
        ));
    }
    Ok(())
}

fn faults(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &["-c", "ha.switchover_drain_timeout=60s"])?;
    for (verb, name, from) in [
        ("standby", "n2", "n1"),
        ("witness", "v", "n1"),
        ("join", "m1", "n1"),
        ("standby", "m2", "m1"),
        ("witness", "w", "m1"),
    ] {
        user.add(verb, name, from)?;
    }
    Load::create_tables(&user, "shop")?;
    let (direct, write) = (
        superuser(&user, "n1")?,
        "UPDATE pgbench_accounts SET filler = '' WHERE aid = 1",
    );
    await_ready(&user, "n1", &[])?;
    // An open transaction keeps each move at the point where clients wait and writes are refused.
    let _writer = Background::session(&user, &direct, "BEGIN; INSERT INTO stop DEFAULT VALUES;")?;
    let start_move = || {
        let child = user
            .on("n2", MOVE)?
            .stdout(Stdio::null())
            .stderr(fs::File::create(user.home.join("move.log"))?)
            .spawn()?;
        let child = Background(child);
        user.wait_for_value(&direct, "SHOW transaction_read_only", "on")
            .map(|()| child)
    };
    let await_writes = || {
        user.wait_for_value(
            &application(&user, "n2")?,
            &format!("{write} RETURNING current_setting('port')"),
            &user.port("n1")?.to_string(),
        )
    };
    let mut command = start_move()?;
    testkit::process::signal(command.0.id(), Signal::SIGINT);
    ensure!(!command.succeeds()?);
    await_writes().context("after Ctrl-C")?;

    let mut command = start_move()?;
    testkit::process::signal(command.0.id(), Signal::SIGKILL);
    command.succeeds()?;
    user.sql(
        &direct,
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE query LIKE 'SELECT ha.move_clients%'",
    )?;
    await_writes().context("after the backend's end")?;
    refused(
        &mut psql(&user, &direct, "SELECT ha.move_clients('m2', '100 ms')"),
        1,
        "open or prepared transaction",
    )?;
    await_writes().context("after a timeout")?;

    // The command carries on with the next primary, which has no open transaction.
    let mut command = start_move()?;
    user.crash("n1")?;
    ensure!(
        command.succeeds()?,
        "{}",
        fs::read_to_string(user.home.join("move.log"))?
    );
    await_route(&user, &["n2"], "m1")?;
    init(&user, &[])?;
    await_route(&user, &["n1"], "m1")?;

    // Neither group's switchover is noticed by the old routers' clients.
    let load = Load::start(&user, "shop", &[("n1", "extended"), ("n2", "prepared")])?;
    for primary in ["n1", "m2"] {
        // A member that has just returned is not eligible at once.
        wait::until(&format!("{primary} is the primary"), TIMEOUT, || {
            let answer = user.run(primary, &["switchover", primary]);
            let is_standby = user.sql(&superuser(&user, primary)?, "SELECT pg_is_in_recovery()")?;
            Ok(Probe::when(is_standby == "f", format!("{answer:?}")))
        })?;
        load.await_progress("m2")?;
    }
    await_route(&user, &["n1", "n2"], "m2")?;
    refused(&mut psql(&user, &direct, write), 1, MOVED)?;
    load.finish("m2")?;

    // The read port leads to the new group's standby.
    let reader = format!("host=127.0.0.1 port={} user=shop", user.port("n2")? + 1001);
    user.wait_for_value(&reader, PORT, &user.port("m1")?.to_string())?;
    user.wait_for_value(
        &superuser(&user, "m2")?,
        "SELECT eligible FROM ha.explain_failover() WHERE node_name = 'm1'",
        "t",
    )?;
    user.crash("m2")?;
    user.wait_for_value(
        &application(&user, "n2")?,
        &format!("{write} RETURNING current_setting('port')"),
        &user.port("m1")?.to_string(),
    )?;
    user.wait_for("n2", &["upgrade", "--back", "--yes"], "serves the clients")?;
    await_route(&user, &["n1", "n2", "m1"], "n1")?;
    ensure!(user.sql(&direct, BALANCED)? == "t", "an update did not come home");
    Ok(())
}

fn manual(stage: &Stage) -> Result<()> {
    const ORDER: &str = "INSERT INTO orders DEFAULT VALUES RETURNING id || ' on ' || current_setting('port')";
    let user = Operator::new(stage)?;
    init(&user, &["--manual-schema"])?;
    let (old, new, routed) = (
        superuser(&user, "n1")?,
        superuser(&user, "m1")?,
        application(&user, "n1")?,
    );
    let on = |id: u32, name: &str| user.port(name).map(|port| format!("{id} on {port}"));
    user.sql(
        &routed,
        "CREATE TABLE orders (id serial PRIMARY KEY); CREATE SEQUENCE reset",
    )?;
    user.sql(&old, "CREATE DATABASE reports")?;
    user.sql(
        &old,
        "CREATE TABLE log (line text); SELECT ha.repset_add_table('default_insert_only', 'log'), lo_create(5), \
         ha.replicate_large_objects(false)",
    )?;
    for wanted in [
        "stay on the old group: reports",
        "tables without a key: public.log",
        "large objects after the join: 1 not replicated",
        "in no replication set: public.orders",
        "GRANT EXECUTE ON FUNCTION ha.node_join TO ha_link",
    ] {
        await_objection(&user, &["upgrade"], wanted)?;
    }
    refused(
        &mut user.on("n1", &["upgrade", "--back"])?,
        1,
        "no upgrade is under way",
    )?;
    user.sql(
        &old,
        "SELECT ha.repset_add_table('default', 'orders'); GRANT EXECUTE ON FUNCTION ha.node_join TO ha_link",
    )?;
    ensure!(
        user.run("n1", &["upgrade"])?
            .contains("the schema mode is manual")
    );
    user.sql(&old, "DROP DATABASE reports")?;
    user.sql(&old, "SELECT ha.parameter_set('work_mem', '5MB')")?;
    user.wait_for_value(&old, "SHOW work_mem", "5MB")?;
    user.add("join", "m1", "n1")?;
    // Within one version the value comes along, and ALTER SYSTEM can still change it.
    ensure!(
        user.sql(
            &new,
            "SELECT current_setting('work_mem'), count(*) FROM ha.parameters"
        )? == "5MB|0"
    );
    ensure!(user.sql(&routed, ORDER)? == on(1, "n1")?);

    // Each of these would break the application on the new group.
    let _client = Background::session(&user, &routed, "SELECT;")?;
    user.wait_for_value(&new, "SELECT count(*) FROM orders", "1")?;
    for (damage, objection, cure) in [
        (
            "ALTER TABLE orders ADD note text",
            "schema of group",
            "ALTER TABLE orders DROP note",
        ),
        (
            "ALTER ROLE shop NOLOGIN",
            "same stored password: shop",
            "ALTER ROLE shop LOGIN",
        ),
        (
            "ALTER ROLE shop CONNECTION LIMIT 0",
            "Routers cannot log their clients in",
            "ALTER ROLE shop CONNECTION LIMIT -1",
        ),
        (
            "SELECT lo_create(7)",
            "large objects differ",
            "SELECT lo_unlink(7)",
        ),
        (
            &format!("{HIDDEN} INSERT INTO orders VALUES (-1)"),
            "Rows differ in tables: public.orders (1)",
            "DELETE FROM orders WHERE id < 0",
        ),
    ] {
        user.sql(&new, damage)?;
        await_objection(&user, &["upgrade", "--to", "m1", "--dry-run"], objection)?;
        user.sql(&new, cure)?;
    }
    refused(&mut user.on("m1", &["upgrade", "--to", "n1"])?, 1, "is older")?;
    user.sql(&routed, "SELECT setval('reset', 50, false)")?;
    user.wait_for("n1", MOVE, "serves the clients")?;

    // A sequence that is not interleaved goes on where the other group has stopped.
    ensure!(user.sql(&routed, ORDER)? == on(2, "m1")?);
    ensure!(user.sql(&routed, "SELECT nextval('reset')")? == "50");
    let either = format!(
        "host=127.0.0.1,127.0.0.1 port={},{} user=shop target_session_attrs=read-write",
        user.port("n1")?,
        user.port("m1")?
    );
    ensure!(user.sql(&either, ORDER)? == on(3, "m1")?);
    ensure!(
        user.sql(&format!("{routed} dbname=postgres"), PORT)? == user.port("n1")?.to_string(),
        "another database has moved"
    );
    // The old group lacks a large object that was declared local.
    user.sql(&new, "SELECT lo_create(8)")?;
    await_objection(&user, &["upgrade", "--back", "--yes"], "large objects differ")?;
    user.sql(&new, "SELECT lo_unlink(8)")?;
    user.wait_for("n1", &["upgrade", "--back", "--yes"], "serves the clients")?;
    ensure!(user.sql(&either, ORDER)? == on(4, "n1")?);
    user.wait_for("m1", MOVE, "serves the clients")?;

    // The move outlasts a crash.
    user.crash("n1")?;
    init(&user, &["--manual-schema"])?;
    refused(&mut psql(&user, &old, ORDER), 1, MOVED)?;
    await_route(&user, &["n1"], "m1")?;
    user.wait_for("n1", &["upgrade", "--finish", "--yes"], "is finished")?;

    // The old group hears of none of these, and its router has a warm pool.
    let _client = Background::session(&user, &routed, "SELECT;")?;
    ensure!(user.sql(&routed, ORDER)? == on(5, "m1")?);
    for (revoke, error) in [
        (
            "REVOKE CONNECT ON DATABASE shop FROM PUBLIC, shop",
            "permission denied for database",
        ),
        ("ALTER ROLE shop NOLOGIN", "not permitted to log in"),
        (
            "ALTER ROLE shop PASSWORD 'another'",
            "password authentication failed",
        ),
    ] {
        user.sql(&new, revoke)?;
        refused(&mut psql(&user, &routed, PORT), 2, error)?;
    }
    ensure!(user.sql(&old, "SELECT ha.node_accept_writes()")? == "t");
    await_route(&user, &["n1"], "n1")
}
