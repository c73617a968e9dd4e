//! Failure story: a lone group pays for multi-master, or waking and dissolving it under load loses a row, fails a
//! transaction, or misses a table.

use std::process::Stdio;

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::load::{Background, Load};
use super::operator::{Operator, refused};
use super::setup::{application, init};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "command_dormant_join",
        "a region that joins a busy group fails a transaction or misses a table, or the last group stays multi-master",
        join,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "command_dormant_subscriber",
        "a subscriber of a dormant group gets no tables, or a further database is not plain",
        subscriber,
    )
    .full_only(),
];

const STATE: &str = "SELECT ha.cluster_state()";
const TRIGGERS: &str = "SELECT count(*) FROM pg_trigger WHERE tgname LIKE 'ha_remember%'";
const ITEMS: &str =
    "CREATE TABLE items (id serial PRIMARY KEY); INSERT INTO items SELECT FROM generate_series(1, 3)";
const IDS: &str = "SELECT string_agg(id::text, ' ' ORDER BY id) FROM items";

fn expect(user: &Operator<'_>, dsn: &str, query: &str, wanted: &str) -> Result<()> {
    let found = user.sql(dsn, query)?;
    ensure_rows!(found == wanted, "{query} gave {found:?}, not {wanted:?}");
    Ok(())
}

fn join(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    let (owner, admin) = (application(&user, "n1")?, user.superuser("n1", "shop")?);
    user.sql(&owner, ITEMS)?;
    expect(&user, &owner, IDS, "1 2 3")?;
    Load::create_tables(&user, "shop")?;
    user.sql(
        &admin,
        "SET ha.replicate_ddl = off; CREATE TABLE private AS SELECT 1 AS secret",
    )?;
    ddl_blocks_as_on_a_plain_server(&user, &owner)?;
    a_dry_run_lists_and_refuses(&user, &owner)?;
    expect(&user, &admin, &format!("{STATE}, ({TRIGGERS})"), "dormant|0")?;

    let load = Load::start(&user, "shop", &[("n1", "prepared")])?;
    load.await_progress("n1")?;
    let late = "BEGIN; CREATE TABLE late (id serial PRIMARY KEY); INSERT INTO late DEFAULT VALUES;";
    let mut migration = Background::session(&user, &owner, late)?;
    let mut writer = Background::session(&user, &owner, "BEGIN; INSERT INTO items DEFAULT VALUES;")?;
    let mut joining = Background(
        user.setup("join", "m1", Some("n1"))?
            .stderr(Stdio::null())
            .stdout(Stdio::null())
            .spawn()?,
    );
    // The join waits for each of the two, and the application does not.
    let other = user.superuser("m1", "shop")?;
    for (session, reason) in [
        (&mut writer, "uses relation \"public.items\""),
        (&mut migration, "has run DDL"),
    ] {
        wait::until(&format!("the join says: {reason}"), TIMEOUT, || {
            let error = user.sql(&other, "SELECT last_error FROM ha.status_join")?;
            Ok(Probe::when(error.contains(reason), error))
        })?;
        user.sql(
            &owner,
            "SET LOCAL lock_timeout = '1s'; INSERT INTO items DEFAULT VALUES",
        )?;
        load.await_progress("n1")?;
        session.send("COMMIT;")?;
        ensure!(session.succeeds()?);
    }
    ensure!(joining.succeeds()?, "the join failed");
    user.sql(
        &application(&user, "m1")?,
        "INSERT INTO late DEFAULT VALUES; INSERT INTO items DEFAULT VALUES",
    )?;
    user.wait_for_value(
        &admin,
        "SELECT (SELECT count(*) FROM late), count(*) FROM items",
        "2|7",
    )?;
    expect(&user, &other, "SELECT count(*) FROM private", "0")?;
    let copied = user.sql(&admin, "SELECT max(id) FROM pgbench_history")?;
    let copied = format!("SELECT count(*) FROM pgbench_history WHERE id <= {copied}");
    let caught_up = || {
        Ok(Probe::when(
            user.sql(&other, &copied)? == user.sql(&admin, &copied)?,
            "rows differ",
        ))
    };
    wait::until("the new region has the history", TIMEOUT, caught_up)?;

    let dissolve = "SELECT ha.cluster_dissolve()";
    let psql = ["-XqAtw", "-d", &admin, "-c", dissolve];
    refused(user.program("psql").args(psql), 1, "while it has other groups")?;
    let parted = user.run("n1", &["part", "--group", "m1", "--yes"])?;
    ensure!(parted.contains(dissolve), "{parted}");
    user.sql(&admin, dissolve)?;
    load.await_progress("n1")?;
    load.finish("n1")?;
    expect(&user, &admin, &format!("{STATE}, ({TRIGGERS})"), "dormant|0")?;
    let gap = "WITH new AS (INSERT INTO items SELECT FROM generate_series(1, 2) RETURNING id) SELECT max(id) - min(id) FROM new";
    expect(&user, &owner, gap, "1")?;
    user.wait_for("n1", &["doctor"], "checks passed")
}

fn ddl_blocks_as_on_a_plain_server(user: &Operator<'_>, owner: &str) -> Result<()> {
    let impatient =
        |statement: &str| user.sql(owner, &format!("SET LOCAL lock_timeout = '10s'; {statement}"));
    let mut open = Background::session(
        user,
        owner,
        "BEGIN; CREATE TABLE first (); LOCK items IN ROW EXCLUSIVE MODE;",
    )?;
    impatient("CREATE TABLE second ()")?;
    // The build waits for the open transaction. A writer passes it.
    let mut build = Background::session(user, owner, "")?;
    build.send("CREATE UNIQUE INDEX CONCURRENTLY ON items (id);")?;
    let waits = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE 'CREATE UNIQUE%' AND wait_event_type = 'Lock'";
    user.wait_for_value(owner, waits, "1")?;
    impatient("DELETE FROM items WHERE id = 0")?;
    open.send("ROLLBACK;")?;
    ensure!(open.succeeds()? && build.succeeds()?);
    Ok(())
}

fn a_dry_run_lists_and_refuses(user: &Operator<'_>, owner: &str) -> Result<()> {
    let dry_run = || {
        user.setup("join", "m1", Some("n1")).map(|mut command| {
            command.arg("--dry-run");
            command
        })
    };
    user.sql(
        owner,
        "CREATE TABLE crowded (id smallserial); SELECT setval('crowded_id_seq', 30000)",
    )?;
    refused(
        &mut dry_run()?,
        1,
        "ALTER TABLE public.crowded ALTER COLUMN id TYPE bigint",
    )?;
    user.sql(owner, "DROP TABLE crowded; CREATE UNLOGGED TABLE cache ()")?;
    let plan = trimmed_output(&mut dry_run()?)?;
    for words in [
        "public.items_id_seq (134217727 values left",
        "makes them logged: public.cache",
        "created empty: public.private",
    ] {
        ensure!(plan.contains(words), "{plan}");
    }
    Ok(())
}

fn subscriber(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &[])?;
    trimmed_output(user.setup("init", "s2", None)?.args(["--dbname", "shop"]))?;
    user.run("n1", &["database", "add", "wiki"])?;
    let (provider, wiki) = (user.superuser("n1", "shop")?, user.superuser("n1", "wiki")?);
    for dsn in [&provider, &wiki] {
        user.sql(dsn, ITEMS)?;
        expect(&user, dsn, IDS, "1 2 3")?;
    }
    // Another cluster has another authority.
    let password = user.sql(&provider, super::link_password::LINK_PASSWORD)?;
    let masked = "SELECT quote_literal(replace(dsn, 'verify-full', 'require')) FROM ha.node_catalog";
    let link = user.sql(&provider, masked)?.replace("********", &password);
    let subscriber = user.superuser("s2", "shop")?;
    user.sql(
        &subscriber,
        "SET ha.replicate_ddl = off; CREATE TABLE items (id int PRIMARY KEY)",
    )?;
    user.sql(
        &subscriber,
        &format!("SELECT ha.sub_create('from_n1', {link}, synchronize_data => true)"),
    )?;
    user.sql(
        &provider,
        "DELETE FROM items WHERE id = 2; INSERT INTO items DEFAULT VALUES",
    )?;
    user.wait_for_value(&subscriber, IDS, "1 3 33")?;
    for (dsn, state) in [(&provider, "awake"), (&subscriber, "awake"), (&wiki, "dormant")] {
        expect(&user, dsn, STATE, state)?;
    }
    Ok(())
}
