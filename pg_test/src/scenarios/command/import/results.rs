//! Failure story: all rows arrive, and the application gets other results than on the source.

use anyhow::Result;

use super::super::operator::Operator;
use super::servers::{SHOP, Servers, expect};
use crate::runner::scenario::Stage;

/// The import's role is no superuser.
pub(super) const SOURCE: &str = "CREATE ROLE admin LOGIN REPLICATION PASSWORD 'a long secret';
    CREATE ROLE shop LOGIN PASSWORD 'tea' ROLE admin;
    CREATE DATABASE shop OWNER shop;
    \\connect shop
    SET ROLE shop;
    CREATE TABLE orders (id serial PRIMARY KEY);";

pub(super) fn settings(stage: &Stage) -> Result<()> {
    const RESULTS: &str = "SELECT '2026-03-01 23:30+00'::timestamptz, '1 day 1 hour'::interval, 0.1::float8 * 3, \
        'a'::bytea, to_tsvector('Katzen'), NULL::int = NULL, tenant(), current_schemas(false), 'abcd' % 'abce', \
        current_setting('transaction_isolation'), current_setting('lock_timeout'), (TABLE first_day)";
    let user = Operator::new(stage)?;
    let servers = Servers::start(stage, &user, false)?;
    servers.load("postgres", SOURCE)?;
    servers.load(
        "shop",
        "SET app.tenant = ''; ALTER SYSTEM SET app.tenant = 'north'; SET ROLE shop; CREATE EXTENSION pg_trgm;
         CREATE SCHEMA \"Old\"; CREATE FUNCTION tenant() RETURNS text RETURN current_setting('app.tenant', true);
         ALTER DATABASE shop SET bytea_output = escape; ALTER ROLE shop SET IntervalStyle = iso_8601;
         RESET ROLE; SELECT show_limit(); ALTER SYSTEM SET pg_trgm.similarity_threshold = 0.9;
         ALTER ROLE ALL SET transform_null_equals = on; ALTER ROLE admin SET extra_float_digits = 2",
    )?;
    servers.restart_source(&[
        "timezone = 'Europe/Berlin'",
        "datestyle = 'SQL, DMY'",
        "intervalstyle = sql_standard",
        "extra_float_digits = 0",
        "default_text_search_config = 'pg_catalog.german'",
        "search_path = public, \"Old\"",
        "default_transaction_isolation = 'repeatable read'",
        "lock_timeout = '1min'",
    ])?;
    servers
        .in_shop("CREATE MATERIALIZED VIEW first_day AS SELECT '2026-03-01 23:30+00'::timestamptz::date")?;
    servers.init(&[])?;
    let wanted = servers.in_shop(RESULTS)?;

    expect(
        &mut servers.import(&[])?,
        false,
        &["hides the server's value", "extra_float_digits"],
    )?;
    servers.load("postgres", "ALTER ROLE admin RESET extra_float_digits")?;
    std::fs::write(user.home.join("passwords"), "shop:tea\n")?;
    let mut import = servers.import(&["--passwords", "passwords"])?;
    expect(
        import.env("PGTZ", "Asia/Tokyo"),
        true,
        &["TimeZone = Europe/Berlin"],
    )?;
    servers.finish()?;
    let found = user.sql(
        &format!("{} {SHOP} dbname=shop", user.dsn(servers.member)?),
        RESULTS,
    )?;
    ensure_rows!(found == wanted, "the application gets {found}, not {wanted}");
    Ok(())
}

pub(super) fn extension_rows(stage: &Stage) -> Result<()> {
    let projection = |srid: u32| {
        format!(
            "INSERT INTO spatial_ref_sys (srid, proj4text) VALUES ({srid}, '+proj=merc +lon_0=9 +ellps=WGS84 +units=m');
             INSERT INTO places VALUES ({srid}, ST_Point(9, 50, 4326)); INSERT INTO keyless VALUES ({srid});"
        )
    };
    let user = Operator::new(stage)?;
    let servers = Servers::start(stage, &user, false)?;
    servers.load("postgres", SOURCE)?;
    servers.load(
        "shop",
        &format!(
            "ALTER ROLE admin SUPERUSER; CREATE EXTENSION postgis;
             CREATE TABLE places (srid int PRIMARY KEY, at geometry CHECK (ST_IsValid(ST_Transform(at, srid))));
             CREATE INDEX ON places USING gist (ST_Transform(at, 990001));
             CREATE TABLE keyless (srid int CHECK (ST_IsValid(ST_Transform(ST_Point(9, 50, 4326), srid))));
             {}",
            projection(990_001)
        ),
    )?;
    servers.init(&[])?;
    let report = expect(&mut servers.import(&[])?, true, &["Tables copied"])?;
    servers.load("shop", &projection(990_002))?;
    expect(&mut servers.command(&[])?, true, &["Tables copied"])?;
    servers.load("shop", &projection(990_003))?;
    let schemas = servers.source_schemas(&["shop"])?;
    servers.finish()?;
    servers.ensure_imported(&schemas, &["shop"], &report)
}
