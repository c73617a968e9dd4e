//! Failure story: every step of a move succeeds, and yet rows, partitions or privileges are missing afterwards.

use std::fs;

use anyhow::{Result, ensure};

use super::super::load::Background;
use super::super::operator::Operator;
use super::servers::{ADMIN, DATABASES, SHOP, Servers, await_writes, expect};
use crate::runner::scenario::Stage;

const HIDDEN: &str = "CREATE TABLE tenants AS SELECT generate_series(1, 500) AS id; ALTER TABLE tenants ADD PRIMARY KEY (id), \
                      ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY";

const WRITES: &str = "UPDATE totals SET orders = orders + 1; UPDATE documents SET body = '[]'; INSERT INTO sessions VALUES (2); \
                      INSERT INTO probed VALUES (2); INSERT INTO states VALUES (2, 'new'); DELETE FROM orders WHERE id = 500; \
                      INSERT INTO orders (item) VALUES ('tea')";

const NIGHTLY_JOB: &str = "CREATE TABLE later_events PARTITION OF events FOR VALUES FROM (900) TO (2000); \
                           INSERT INTO events VALUES (901)";

const PLAIN: &str = "CREATE ROLE admin LOGIN SUPERUSER PASSWORD 'a long secret';
    CREATE ROLE shop LOGIN PASSWORD 'tea';
    CREATE DATABASE shop OWNER shop;
    \\connect shop
    SET ROLE shop;
    CREATE TABLE orders (id serial PRIMARY KEY, item text);
    INSERT INTO orders (item) SELECT 'coffee' FROM generate_series(1, 1000)";

pub(super) fn plain(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let servers = Servers::start(stage, &user, false)?;
    servers.load("postgres", PLAIN)?;
    servers.init(&[])?;
    let writer = servers.start_writer(SHOP, "shop")?;
    let report = expect(&mut servers.import(&[])?, true, &["Tables copied"])?;
    await_writes(&writer)?;
    let schemas = servers.source_schemas(&["shop"])?;
    servers.finish()?;
    servers.ensure_imported(&schemas, &["shop"], &report)?;
    servers.ensure_written("shop", writer)?;
    let login = format!("{} {SHOP} dbname=shop", user.dsn(servers.member)?);
    let id = user.sql(&login, "INSERT INTO orders DEFAULT VALUES RETURNING id")?;
    ensure_rows!(id == "1001", "the next order has the id {id}");
    Ok(())
}

/// The source changes in every way while it is imported.
pub(super) fn changes(stage: &Stage, is_old: bool) -> Result<()> {
    let user = Operator::new(stage)?;
    let servers = Servers::with_shop(stage, &user, is_old)?;
    let finish = || servers.command(&["--finish", "--no-compare"]);
    let shop = servers.start_writer(SHOP, "shop")?;
    // This application uses the import's own role, and asks for a writable session.
    let wiki = servers.start_writer(
        &format!("{ADMIN} options=-cdefault_transaction_read_only=off"),
        "wiki",
    )?;

    servers.in_shop(HIDDEN)?;
    expect(
        &mut servers.import(&[])?,
        false,
        &["Row security hides rows", "\"tenants\""],
    )?;
    servers.load("postgres", "ALTER ROLE admin BYPASSRLS")?;
    fs::write(user.home.join("passwords"), "shop:tea\nreport:news\n")?;
    let options = ["--replica-identity-full", "--passwords", "passwords"];
    let announced = [
        "providers_own",
        "REPLICA IDENTITY FULL",
        "unlogged)",
        "without equality)",
        "get no password",
    ];
    let report = expect(servers.import(&options)?.arg("--dry-run"), true, &announced)?;
    expect(&mut servers.import(&options)?, true, &["Tables copied"])?;
    let refusal = user.sql(
        &format!("{} user=shop dbname=shop", user.dsn(servers.member)?),
        "SELECT",
    );
    ensure!(
        refusal.is_err_and(|error| error.to_string().contains("CONNECT")),
        "the copy is open before the cut-over"
    );
    servers.in_shop(WRITES)?;

    for (change, refusal, cure) in [
        (
            "ALTER TABLE audit ALTER state TYPE int USING state + 10",
            "rewritten",
            "carry the source's changes over",
        ),
        (
            &format!("DROP TABLE tenants; {HIDDEN}"),
            "replaced",
            "carry the source's changes over",
        ),
        (
            "ALTER TABLE orders ADD note text; UPDATE orders SET note = 'late' WHERE id = 1",
            "TABLE public.orders",
            "carry the source's changes over",
        ),
        (NIGHTLY_JOB, "later_events", "add the source's new objects"),
    ] {
        servers.in_shop(change)?;
        expect(&mut finish()?, false, &[refusal])?;
        let steps = expect(&mut servers.command(&[])?, true, &[cure])?;
        ensure!(
            !steps.contains("discard") && !steps.contains("- wiki: "),
            "it has done too much: {steps}"
        );
    }
    servers.in_shop("INSERT INTO events VALUES (902); UPDATE totals SET orders = 7")?;
    servers.load("postgres", "REVOKE readers FROM report; GRANT CONNECT ON DATABASE shop TO report; CREATE ROLE editor IN ROLE wiki")?;
    for writer in [&shop, &wiki] {
        await_writes(writer)?;
        ensure!(
            writer.take_errors() == 0,
            "the application has got an error before the cut-over"
        );
    }

    // The group must not get the import's own change.
    servers.in_shop("ALTER TABLE totals REPLICA IDENTITY DEFAULT")?;
    let schemas = servers.source_schemas(&DATABASES)?;
    servers.in_shop("ALTER TABLE totals REPLICA IDENTITY FULL")?;
    expect(
        &mut finish()?,
        true,
        &[
            "Open to clients",
            "ALTER DATABASE \"wiki\" ALLOW_CONNECTIONS true",
        ],
    )?;
    servers.ensure_imported(&schemas, &DATABASES, &report)?;
    servers.ensure_written("shop", shop)?;
    servers.ensure_written("wiki", wiki)?;
    ensure!(
        servers.in_shop("SELECT").is_err(),
        "the source admits the application"
    );

    let client = |login: &str, query: &str| {
        user.sql(
            &format!(
                "host=127.0.0.1 port={} dbname=shop {login}",
                user.port(servers.member)? + 1000
            ),
            query,
        )
    };
    let views = "SELECT count = (SELECT count(*) FROM orders) AND first LIKE '%+09' FROM digest";
    ensure_rows!(client(SHOP, views)? == "t", "a materialized view has old rows");
    ensure!(client("user=report password=news", "SHOW transaction_read_only")? == "on");
    expect(
        &mut servers.command(&["--cancel"])?,
        false,
        &["the cut-over is decided"],
    )?;
    expect(&mut finish()?, true, &["is finished"])?;
    expect(
        &mut user.on(servers.member, &["database", "list"])?,
        true,
        &["wiki"],
    )
    .map(drop)
}

/// Each refusal names its cause, and leaves the source to its clients.
pub(super) fn obstacles(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let servers = Servers::with_shop(stage, &user, false)?;
    let writer = servers.start_writer(SHOP, "shop")?;
    let superuser = servers.on_group("shop", "SELECT current_user")?;
    expect(
        &mut servers.command(&["--finish"])?,
        false,
        &["no import is under way"],
    )?;
    expect(
        &mut servers.import(&["--database", "nowhere"])?,
        false,
        &["does not exist on the source"],
    )?;

    servers.on_group("shop", "CREATE TABLE earlier ()")?;
    servers.load(
        "shop",
        &format!(
            "ALTER ROLE admin NOREPLICATION; CREATE SCHEMA monitoring; CREATE TABLE monitoring.samples (); \
             CREATE ROLE {superuser} ROLE admin; ALTER FUNCTION audit OWNER TO {superuser};
             \\connect wiki
             CREATE FUNCTION of_provider() RETURNS int LANGUAGE c AS 'plpgsql', 'plpgsql_validator';
             UPDATE pg_proc SET probin = 'providers_library' WHERE proname = 'of_provider';"
        ),
    )?;
    let (source, group) = (
        servers.source_schemas(&DATABASES)?,
        servers.group_schemas(&["shop"])?,
    );
    let found = [
        "may not replicate",
        "TABLE public.earlier",
        "\"samples\"",
        "names of privileged roles",
        "providers_library",
    ];
    expect(&mut servers.import(&["--dry-run"])?, false, &found)?;
    expect(&mut servers.import(&[])?, false, &["cannot import"])?;
    source.ensure_same(&servers.source_schemas(&DATABASES)?)?;
    group.ensure_same(&servers.group_schemas(&["shop"])?)?;

    servers.on_group("shop", "DROP TABLE earlier")?;
    servers.load(
        "shop",
        "ALTER ROLE admin REPLICATION; GRANT INSERT ON probed TO report",
    )?;
    let source = servers.source_schemas(&DATABASES)?;
    let options = [
        "--exclude-schema",
        "monitoring",
        "--skip-failed",
        "--trust-role",
        &superuser,
    ];
    let named = [
        "FUNCTION public.of_provider() is missing",
        &format!("GRANT {superuser} TO admin is left out"),
    ];
    expect(&mut servers.import(&options)?, true, &named)?;
    expect(
        &mut servers.import(&["--skip-failed"])?,
        false,
        &["other options"],
    )?;

    let finish = |wanted: &[&str]| {
        expect(&mut servers.command(&["--finish"])?, false, wanted)?;
        await_writes(&writer)
    };
    let session = Background::session(
        &user,
        &servers.on_source("user=report password=news", "shop")?,
        "SELECT;",
    )?;
    finish(&["sessions that the import cannot end", "report"])?;
    ensure!(
        writer.take_errors() == 0,
        "a refusal has disturbed the application"
    );
    drop(session);
    servers.in_shop("BEGIN; INSERT INTO probed VALUES (9); PREPARE TRANSACTION 'undecided'")?;
    finish(&["are prepared", "undecided"])?;
    servers.in_shop("COMMIT PREPARED 'undecided'")?;

    // The second database fails, after the first has passed.
    servers.on_group("wiki", "UPDATE pages SET author = 'other' WHERE id = 1")?;
    finish(&[
        "\"pages\" has other values in its 2 rows",
        "the source is open to its clients again",
    ])?;
    servers.on_group("wiki", "INSERT INTO pages VALUES (3)")?;
    user.sql(&servers.provider("wiki")?, "INSERT INTO pages VALUES (3)")?;
    finish(&["does not advance", "duplicate key"])?;

    expect(&mut servers.command(&["--cancel"])?, true, &["canceled"])?;
    source.ensure_same(&servers.source_schemas(&DATABASES)?)?;
    servers.ensure_no_slots()
}

/// What stays behind is named.
pub(super) fn left_behind(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let servers = Servers::with_shop(stage, &user, false)?;
    servers.restart_source(&[
        "shared_preload_libraries = pg_cron",
        "default_statistics_target = 77",
    ])?;
    servers.load(
        "postgres",
        "CREATE EXTENSION pg_cron; SELECT cron.schedule_in_database('nightly', '0 3 30 2 *', 'SELECT', 'shop', 'shop');
         ALTER DATABASE postgres OWNER TO admin;
         \\connect template1
         CREATE VIEW in_every_database AS SELECT;
         \\connect shop
         CREATE FUNCTION pg_catalog.shim() RETURNS int RETURN 1;",
    )?;
    ensure!(
        servers
            .in_shop("CREATE UNIQUE INDEX CONCURRENTLY broken ON orders (item)")
            .is_err()
    );
    let named = [
        "     postgres\n",
        "     template1\n",
        "postgres: extension pg_cron, in cron.job",
        "invalid index public.broken",
        "function shim(), which is in a system schema",
    ];
    expect(&mut servers.import(&["--dry-run"])?, true, &named)?;
    expect(
        &mut servers.import(&[])?,
        true,
        &["default_statistics_target = 77"],
    )?;
    expect(&mut servers.command(&["--finish"])?, true, &named).map(drop)
}
