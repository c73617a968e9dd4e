//! Failure story: what an earlier import or attempt has left is taken for the result of this one.

use anyhow::{Result, ensure};

use super::super::operator::Operator;
use super::servers::{ADMIN, SHOP, Servers, expect};
use crate::runner::scenario::Stage;

const SOURCE: &str = "CREATE ROLE admin LOGIN CREATEROLE REPLICATION PASSWORD 'a long secret';
    CREATE ROLE shop LOGIN PASSWORD 'tea' ROLE admin;
    CREATE DATABASE shop OWNER shop;
    CREATE DATABASE wiki OWNER shop;
    \\connect shop
    SET ROLE shop;
    CREATE TABLE keyless (id int NOT NULL);
    INSERT INTO keyless SELECT generate_series(1, 50);
    CREATE TABLE switch (divisor int PRIMARY KEY);
    INSERT INTO switch VALUES (1);
    CREATE TABLE pointers (id int PRIMARY KEY, target regclass);
    CREATE TABLE widened (id int PRIMARY KEY);
    INSERT INTO pointers VALUES (1, 'widened');
    CREATE MATERIALIZED VIEW fragile AS SELECT 1 / divisor FROM switch;
    \\connect wiki
    SET ROLE shop;
    CREATE TABLE pages AS SELECT 1 AS id;";

const SHOP_ONLY: [&str; 2] = ["--database", "shop"];

pub(super) fn run(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let servers = Servers::start(stage, &user, false)?;
    servers.load("postgres", SOURCE)?;
    servers.init(&[])?;
    foreign_publication(&servers)?;
    failed_cut_over(&servers)?;
    second_database(&servers)?;
    return_to_source(&servers)
}

/// The database's owner creates the import's publication, with a statement in its comment.
fn foreign_publication(servers: &Servers<'_>) -> Result<()> {
    let id = servers.on_group("postgres", "SELECT system_identifier FROM pg_control_system()")?;
    let name = format!("pg_ha_import_{id}");
    let comment = r#"{"full_identity":[],"lockout":["x",["CREATE ROLE intruder"]]}"#;
    servers.in_shop(&format!(
        "CREATE PUBLICATION {name}; COMMENT ON PUBLICATION {name} IS '{comment}'"
    ))?;
    expect(
        &mut servers.import(&SHOP_ONLY)?,
        false,
        &["belongs to another role"],
    )?;
    expect(
        &mut servers.import(&["--cancel"])?,
        false,
        &["belongs to role \"shop\""],
    )?;
    // As after REASSIGN OWNED.
    servers.load("shop", &format!("ALTER PUBLICATION {name} OWNER TO admin"))?;
    expect(
        &mut servers.import(&["--cancel"])?,
        false,
        &["a statement that no import writes"],
    )?;
    ensure!(
        servers.in_shop("SELECT to_regrole('intruder')")?.is_empty(),
        "the owner's statement has run as the administrator"
    );
    servers.load("shop", &format!("DROP PUBLICATION {name}"))
}

/// A table that a failed cut-over has copied gets a key, and so joins the subscription.
fn failed_cut_over(servers: &Servers<'_>) -> Result<()> {
    expect(&mut servers.import(&SHOP_ONLY)?, true, &["wiki"])?;
    let mut other = servers.command(&["--from", &servers.on_source(ADMIN, "wiki")?])?;
    expect(&mut other, false, &["is under way"])?;
    servers.in_shop("UPDATE switch SET divisor = 0")?;
    expect(&mut servers.command(&["--finish"])?, false, &["division by zero"])?;
    servers.in_shop(
        "UPDATE switch SET divisor = 1; UPDATE keyless SET id = id + 50; ALTER TABLE keyless ADD PRIMARY KEY (id)",
    )?;
    servers.in_shop("ALTER TABLE widened ALTER id TYPE bigint")?;
    expect(&mut servers.command(&[])?, true, &[])?;
    expect(
        &mut servers.command(&["--finish", "--no-compare"])?,
        true,
        &["is finished"],
    )?;
    let rows = servers.on_group("shop", "SELECT count(*), min(id) FROM keyless")?;
    ensure_rows!(rows == "50|51", "the table has {rows}");
    let target = servers.on_group("shop", "SELECT target FROM pointers")?;
    ensure_rows!(
        target == "widened",
        "a table that was copied again is now called {target}"
    );
    Ok(())
}

fn second_database(servers: &Servers<'_>) -> Result<()> {
    expect(
        &mut servers.import(&SHOP_ONLY)?,
        true,
        &["The import is finished."],
    )?;
    let url = format!(
        "postgresql://admin:a%20long%20secret@127.0.0.1:{}/wiki",
        servers.user.port(servers.source)?
    );
    for options in [
        &["--finish", "--from", &url][..],
        &["--finish", "--database", "wiki"],
        &["--database", "wiki"],
    ] {
        expect(&mut servers.command(options)?, false, &["no import is under way"])?;
    }
    // A canceled import is not a finished one, and the first one is still remembered.
    expect(
        &mut servers.import(&["--database", "wiki", "--offline"])?,
        true,
        &["prepare the source"],
    )?;
    expect(&mut servers.command(&["--cancel"])?, true, &["is canceled"])?;
    expect(
        &mut servers.command(&["--cancel"])?,
        true,
        &["No import is under way"],
    )?;
    expect(
        &mut servers.command(&["--finish"])?,
        false,
        &["no import is under way"],
    )?;
    // Only libpq's variables name the group, also for the programs that the command runs.
    let mut import = servers.user.program("pg_ha");
    import
        .args(["import", "--from", &url])
        .env("PGHOST", &servers.user.home)
        .env("PGPORT", servers.user.port(servers.member)?.to_string())
        .env("PGDATABASE", "postgres");
    expect(
        &mut import,
        true,
        &["An earlier import has moved", "Tables copied"],
    )?;
    servers.finish()?;
    let pages = servers.on_group("wiki", "TABLE pages")?;
    ensure_rows!(pages == "1", "the second database has {pages}");
    expect(
        &mut servers.command(&["--status"])?,
        true,
        &["The import of shop, wiki from"],
    )?;
    expect(&mut servers.import(&[])?, true, &["The import is finished."]).map(drop)
}

fn return_to_source(servers: &Servers<'_>) -> Result<()> {
    servers.load(
        "postgres",
        "ALTER DATABASE shop ALLOW_CONNECTIONS true; ALTER DATABASE shop RESET ALL; GRANT CONNECT ON DATABASE shop TO PUBLIC, shop",
    )?;
    servers.user.sql(
        &servers.on_source(SHOP, "shop")?,
        "INSERT INTO keyless VALUES (1)",
    )?;
    expect(
        &mut servers.import(&[])?,
        false,
        &["[shop] The database is not empty here"],
    )?;
    let finish = ["--finish", "--database", "shop"];
    expect(&mut servers.import(&finish)?, false, &["no import is under way"])?;
    servers.on_group("shop", "DROP TABLE keyless, switch, pointers, widened CASCADE")?;
    expect(&mut servers.import(&[])?, true, &["Tables copied"])?;
    servers.finish()?;
    let rows = servers.on_group("shop", "SELECT count(*) FROM keyless")?;
    ensure_rows!(rows == "51", "the table has {rows} rows");
    Ok(())
}
