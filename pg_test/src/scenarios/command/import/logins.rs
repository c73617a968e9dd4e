//! Failure story: the login to the source is shown in an error, stays in the group, or is missing when it is needed.

use anyhow::{Result, ensure};

use super::super::operator::Operator;
use super::servers::{SHOP, Servers, expect, follow};
use crate::harness::sql::literal;
use crate::runner::scenario::Stage;

const SOURCE: &str =
    "CREATE ROLE admin LOGIN SUPERUSER PASSWORD 'a long secret'; CREATE DATABASE shop OWNER admin;
    \\connect shop
    CREATE TABLE orders (id serial PRIMARY KEY)";

/// Wrong forms of a login to port `§`, and what the message must say. Only the password has `Zq`.
const MISTAKES: [[&str; 2]; 7] = [
    ["postgresql://admin:Zq@Zq@127.0.0.1:§/shop", "%40"],
    ["postgresql+psycopg2://admin:Zq/Zq@127.0.0.1:§/shop", "%2F"],
    ["\"postgresql://admin:Zq@127.0.0.1:§/shop", "quotation mark"],
    ["mysql://admin:Zq@127.0.0.1:§/shop", "must begin with"],
    ["admin:Zq@127.0.0.1:§/shop", "before them"],
    ["host=127.0.0.1 port=§ user= password=Zq", "within another value"],
    ["host=127.0.0.1 port=§ password=Zq Zq=Zq", "follows the password"],
];

pub(super) fn pasted(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let servers = Servers::start(stage, &user, false)?;
    servers.load("postgres", SOURCE)?;
    servers.init(&["-c", "log_statement=all"])?;
    let port = user.port(servers.source)?.to_string();
    let rest = format!("admin:a%20long%20secret@127.0.0.1:{port}/shop");
    for from in [
        format!("postgresql+psycopg2://{rest}"),
        format!(" DATABASE_URL=\"postgres://{rest}\"\n"),
    ] {
        expect(&mut servers.command(&["--dry-run", "--from", &from])?, true, &[])?;
    }

    let ensure_names = |text: &str, cause: &str| {
        ensure!(
            text.contains(cause) && !text.contains("Zq"),
            "instead of {cause:?}: {text}"
        );
        Ok(())
    };
    let member = user.dsn(servers.member)?;
    for [form, cause] in MISTAKES {
        let text = form.replace('§', &port);
        for (words, cause) in [
            (&["import", "-d", &member, "--from"][..], cause),
            (&["standby", "-D", "n2", "--name", "n2", "--from"], cause),
            (&["router", "--from"], cause),
            (&["status", "-d"], cause),
            (&["status", "-h"], "invalid host"),
            (&["import"], "unexpected argument"),
        ] {
            let ending = follow(user.program("pg_ha").args(words).arg(&text), |_| Ok(false))?;
            ensure_names(&ending.text, cause)?;
        }
        let script = format!("SELECT ha.node_set('n1', 'dsn', {})", literal(&text));
        let output = user
            .program("psql")
            .args(["-X", "-d", &member, "-c", &script])
            .env("PGDATABASE", "postgres")
            .output()?;
        ensure_names(&String::from_utf8_lossy(&output.stderr), cause)?;
    }
    ensure_names(&std::fs::read_to_string(user.home.join("n1.log"))?, "node_set")
}

/// What 0.7.0 has stored: the password in the record and in the subscription.
fn store_as_0_7(servers: &Servers<'_>) -> Result<()> {
    let whole = |column| format!("{column} = replace({column}, '********', '''a long secret''')");
    let statements = format!(
        "UPDATE ha.import_state SET {}; UPDATE pg_subscription SET {}; SELECT ha.import_login_set(NULL, false)",
        whole("source_dsn"),
        whole("subconninfo")
    );
    servers.on_group("postgres", &statements).map(drop)
}

pub(super) fn stored(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let servers = Servers::start(stage, &user, false)?;
    servers.load("postgres", SOURCE)?;
    servers.init(&[])?;
    let is_kept = || servers.on_group("postgres", "SELECT ha.import_login() IS NOT NULL");
    let begin = || {
        expect(
            &mut servers.import(&["--database", "shop"])?,
            true,
            &["Tables copied"],
        )
    };
    expect(&mut servers.import(&["--dry-run"])?, true, &[])?;
    ensure!(is_kept()? == "f", "a dry run has stored the password");

    // As in a group that is restored from a backup.
    begin()?;
    servers.on_group("postgres", "SELECT ha.import_login_set(NULL, false)")?;
    expect(&mut servers.command(&[])?, false, &["Pass --from again"])?;
    begin()?;
    let retained = "SELECT retained_bytes IS NOT NULL FROM ha.import_subscriptions()";
    ensure!(
        servers.on_group("postgres", retained)? == "t",
        "the doctor cannot log in"
    );
    let said = expect(&mut servers.command(&["--cancel"])?, true, &[])?;
    ensure!(
        is_kept()? == "f" && !said.contains("Change the password"),
        "{said}"
    );

    for ending in ["--cancel", "--finish"] {
        begin()?;
        store_as_0_7(&servers)?;
        servers.load("shop", "INSERT INTO orders DEFAULT VALUES")?;
        expect(&mut servers.command(&[ending])?, true, &["Change the password"])?;
        servers.ensure_no_slots()?;
    }
    let orders = servers.on_group("shop", "SELECT count(*) FROM orders")?;
    ensure_rows!(orders == "2", "{orders} of 2 orders have arrived");
    Ok(())
}

pub(super) fn passwords(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let servers = Servers::start(stage, &user, false)?;
    servers.load("postgres", super::results::SOURCE)?;
    servers.init(&[])?;
    let import = |file: &str| {
        std::fs::write(user.home.join("passwords"), file)?;
        servers.import(&["--passwords", "passwords"])
    };
    let hash = servers.in_shop("SELECT 'md5' || md5('teashop')")?;
    expect(
        &mut import(&format!("shop:{hash}\n"))?,
        false,
        &["is an MD5 hash"],
    )?;
    expect(
        &mut import("shop:SCRAM-SHA-256$4096:c2FsdA==$cut\n")?,
        false,
        &["no whole SCRAM verifier"],
    )?;
    expect(&mut import("\u{feff}shop:tea\r\n")?, true, &[])?;
    servers.finish()?;
    let login = format!("{} {SHOP} dbname=shop", user.dsn(servers.member)?);
    user.sql(&login, "TABLE orders").map(drop)
}
