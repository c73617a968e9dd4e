//! Failure story: the comparison before the pause misses a row that differs, or takes a running application's rows for one.

use std::process::Stdio;

use anyhow::{Result, ensure};

use super::super::load::Background;
use super::super::operator::Operator;
use super::servers::{SHOP, Servers, expect, follow};
use crate::runner::scenario::Stage;

const SOURCE: &str = "CREATE ROLE admin LOGIN CREATEROLE REPLICATION PASSWORD 'a long secret';
    CREATE ROLE shop LOGIN PASSWORD 'tea' ROLE admin;
    CREATE DATABASE shop OWNER shop;
    \\connect shop
    SET ROLE shop;
    CREATE TABLE large (id int PRIMARY KEY, n int, v text);
    INSERT INTO large SELECT id, 0, md5(id::text) FROM generate_series(1, 100000) id;
    CREATE TABLE small (id int PRIMARY KEY, n int);
    INSERT INTO small VALUES (1, 0);";

const DIFFER: &str = "the contents differ";
const PAUSE: &str = "keep the writers out";

pub(super) fn run(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let servers = Servers::start(stage, &user, false)?;
    servers.load("postgres", SOURCE)?;
    servers.init(&[])?;
    expect(&mut servers.import(&[])?, true, &[])?;
    let spoil = |table: &str| servers.on_group("shop", &format!("UPDATE {table} SET n = -1 WHERE id = 1"));

    for (table, has_pause) in [("large", false), ("small", true)] {
        spoil(table)?;
        let said = expect(&mut servers.command(&["--finish"])?, false, &[DIFFER, table])?;
        ensure!(said.contains(PAUSE) == has_pause, "{said}");
        expect(&mut servers.command(&[])?, true, &[])?;
    }

    // While the large table is compared, and perhaps behind its snapshot.
    let ending = follow(&mut servers.command(&["--finish"])?, |line| {
        if line.contains("compare the large tables") {
            spoil("large")?;
        }
        Ok(false)
    })?;
    ensure_rows!(
        !ending.has_succeeded && ending.text.contains(DIFFER),
        "{}",
        ending.text
    );
    expect(&mut servers.command(&[])?, true, &[])?;

    let updates = "DO $$ BEGIN LOOP UPDATE large SET n = n + 1 WHERE id = 7; COMMIT; PERFORM pg_sleep(0.005); END LOOP; END $$";
    let mut application = stage.install.command("psql", None);
    application
        .args([&servers.on_source(SHOP, "shop")?, "-c", updates])
        .stderr(Stdio::null());
    let _until_the_pause = Background(application.spawn()?);
    let said = expect(
        &mut servers.command(&["--finish"])?,
        true,
        &["compare the large tables"],
    )?;
    ensure!(!said.contains("compare all tables again"), "{said}");
    let rows = "SELECT max(n) > 0, md5(string_agg(large::text, ',' ORDER BY id)) FROM large";
    let wanted = servers.with_seal_lifted(|| user.sql(&servers.provider("shop")?, rows))?;
    ensure_rows!(
        wanted.starts_with('t') && servers.on_group("shop", rows)? == wanted,
        "the rows differ"
    );
    stage.measured(
        said.lines()
            .filter(|line| line.contains("a pause of") || line.contains("could not hold"))
            .collect(),
    );
    Ok(())
}
