//! Failure story: a role's name stays in a job, a function or a row, and means this group's superuser here.

use anyhow::{Result, ensure};

use super::super::operator::Operator;
use super::servers::{ADMIN, Servers, expect, follow};
use crate::runner::scenario::Stage;

const SOURCE: &str = "CREATE ROLE postgres LOGIN; CREATE ROLE shop LOGIN IN ROLE postgres;
    CREATE ROLE admin LOGIN REPLICATION BYPASSRLS PASSWORD 'a long secret' IN ROLE postgres, shop;
    CREATE DATABASE shop OWNER shop;
    \\connect shop
    CREATE EXTENSION pg_cron; CREATE EXTENSION postgres_fdw;
    GRANT USAGE ON SCHEMA cron TO PUBLIC; GRANT ALL ON ALL TABLES IN SCHEMA cron TO admin;
    GRANT SELECT ON ALL SEQUENCES IN SCHEMA cron TO admin; GRANT USAGE ON FOREIGN DATA WRAPPER postgres_fdw TO shop;
    SET ROLE postgres;
    SELECT cron.schedule('nightly', '0 3 1 1 *', 'SELECT');
    SET ROLE shop;
    SELECT cron.schedule('weekly', '0 3 1 1 *', 'SELECT');
    CREATE TABLE orders (id int PRIMARY KEY, note text DEFAULT 'on postgres 15'); INSERT INTO orders VALUES (1, 'postgres');
    CREATE FUNCTION who() RETURNS name LANGUAGE sql SET role = postgres AS 'SELECT current_user'";

/// What has the old name, how the report calls it, and the statement that removes it.
const TEXTS: [[&str; 3]; 12] = [
    [
        "CREATE POLICY others ON orders USING (current_user <> 'postgres')",
        "policy others on table public.orders",
        "DROP POLICY others ON orders",
    ],
    [
        "CREATE VIEW own AS SELECT WHERE current_user = ANY ('{shop,postgres}')",
        "view public.own",
        "DROP VIEW own",
    ],
    [
        "CREATE FUNCTION become() RETURNS void LANGUAGE plpgsql AS 'BEGIN SET ROLE postgres; END'",
        "function public.become()",
        "DROP FUNCTION become",
    ],
    [
        "CREATE FUNCTION give() RETURNS void LANGUAGE plpgsql AS 'BEGIN GRANT ALL ON orders TO shop, postgres; END'",
        "function public.give()",
        "DROP FUNCTION give",
    ],
    [
        "ALTER TABLE orders ADD CONSTRAINT staff CHECK (pg_has_role('postgres', 'MEMBER') OR id > 0)",
        "constraint staff",
        "ALTER TABLE orders DROP CONSTRAINT staff",
    ],
    [
        "CREATE DOMAIN actor AS regrole; CREATE TABLE actors AS SELECT ARRAY['postgres'::actor] AS who",
        "rows of \"public\".\"actors\", in column \"who\"",
        "DELETE FROM actors",
    ],
    [
        "CREATE TABLE grants AS SELECT 'shop=r/postgres'::aclitem AS item",
        "rows of \"public\".\"grants\"",
        "DELETE FROM grants",
    ],
    [
        "CREATE TABLE notes AS SELECT text 'postgres' AS author; CREATE POLICY mine ON notes USING (author = current_user)",
        "rows of \"public\".\"notes\"",
        "UPDATE notes SET author = 'shop'",
    ],
    ["CREATE SCHEMA postgres", "schema postgres", "DROP SCHEMA postgres"],
    [
        "RESET ROLE; ALTER DATABASE shop SET pgrst.db_anon_role = postgres; SET ROLE shop",
        "setting pgrst.db_anon_role",
        "RESET ROLE; ALTER DATABASE shop RESET ALL; SET ROLE shop",
    ],
    [
        "CREATE SERVER loop FOREIGN DATA WRAPPER postgres_fdw; CREATE USER MAPPING FOR PUBLIC SERVER loop OPTIONS (user 'postgres')",
        "user mapping for public on server loop",
        "DROP SERVER loop CASCADE",
    ],
    [
        "RESET ROLE; CREATE TABLE tasks AS SELECT text 'postgres' AS run_as; GRANT SELECT ON tasks TO admin;
         UPDATE pg_extension SET extconfig = ARRAY['tasks'::regclass], extcondition = '{\"\"}' WHERE extname = 'postgres_fdw'",
        "rows of \"public\".\"tasks\"",
        "RESET ROLE; UPDATE pg_extension SET extconfig = NULL, extcondition = NULL WHERE extname = 'postgres_fdw'; DROP TABLE tasks",
    ],
];

const JOBS: &str = "rows of \"cron\".\"job\", in column \"username\"";

pub(super) fn run(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let servers = Servers::start(stage, &user, false)?;
    servers.restart_source(&["shared_preload_libraries = pg_cron"])?;
    servers.restart_source(&["cron.database_name = shop"])?;
    servers.load("postgres", SOURCE)?;
    servers.init(&[
        "-c",
        "shared_preload_libraries=pg_cron",
        "-c",
        "cron.database_name=shop",
    ])?;
    let from = [
        "--trust-role",
        "shop",
        "--from",
        &servers.on_source(ADMIN, "shop")?,
    ];
    let import = |options: &[&str]| servers.command(&[&from, options].concat());
    let as_shop = |column: usize| {
        let statements = TEXTS.map(|text| text[column]).join(";\n");
        servers.load("shop", &format!("SET ROLE shop; {statements}"))
    };

    let unrenamed = [&*format!("postgres: {JOBS}"), "postgres: function public.who()"];
    expect(&mut import(&["--dry-run"])?, false, &unrenamed)?;

    as_shop(0)?;
    let rename = ["--rename-role", "postgres=owner"];
    let named = TEXTS.map(|text| text[1]);
    let report = expect(import(&rename)?.arg("--dry-run"), false, &named)?;
    let is_obstacle = report.contains("!! [shop] These have the name of a role");
    let is_precise = !report.contains(JOBS) && report.matches("     postgres: ").count() == TEXTS.len();
    ensure!(is_obstacle && is_precise, "{report}");
    let trusting = ["--dry-run", "--trust-role", "postgres"];
    let report = follow(import(&rename)?.args(trusting), |_| Ok(false))?.text;
    let is_note = report.contains("These keep the name") && !report.contains("These have the name");
    ensure!(is_note, "{report}");
    as_shop(2)?;
    expect(&mut import(&rename)?, true, &[])?;

    // A job for one of this group's own roles appears after the check.
    let late = "SET default_transaction_read_only = off; UPDATE cron.job SET username = ";
    let ending = follow(&mut servers.command(&["--finish"])?, |step| {
        if step == "- catch up" {
            servers.load("shop", &format!("{late}'ha_link' WHERE jobname = 'weekly'"))?;
        }
        Ok(false)
    })?;
    let is_refused = !ending.has_succeeded && ending.text.contains(&format!("ha_link: {JOBS}"));
    ensure!(is_refused, "{}", ending.text);
    servers.load("shop", &format!("{late}'shop' WHERE jobname = 'weekly'"))?;

    servers.finish()?;
    let jobs = servers.on_group("shop", "SELECT username FROM cron.job ORDER BY jobname")?;
    ensure_rows!(jobs == "owner\nshop", "the jobs run as {jobs}");
    let found = servers.on_group(
        "shop",
        "SET SESSION AUTHORIZATION shop; SELECT who(), note FROM orders",
    )?;
    ensure_rows!(
        found == "owner|postgres",
        "the function's role and the row are {found}"
    );
    Ok(())
}
