//! Failure story: after the cut-over, a client still commits on the source.

use anyhow::{Result, ensure};

use super::super::load::Background;
use super::super::operator::Operator;
use super::results::SOURCE;
use super::servers::{ADMIN, Servers, expect};
use crate::runner::scenario::Stage;

const WRITE: &str = "BEGIN READ WRITE; INSERT INTO orders DEFAULT VALUES; COMMIT";

pub(super) fn run(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let servers = Servers::start(stage, &user, false)?;
    servers.load("postgres", SOURCE)?;
    servers.init(&[])?;
    let administrator = servers.on_source(ADMIN, "shop")?;
    let superuser = servers.provider("shop")?;
    let import = |options: &[&str]| servers.command(&[&["--from", &administrator], options].concat());
    expect(&mut import(&[])?, true, &[])?;

    let session = Background::session(&user, &superuser, "SELECT;")?;
    expect(
        &mut import(&["--finish"])?,
        false,
        &["superusers have sessions", "provider"],
    )?;
    drop(session);
    servers.load(
        "postgres",
        "REVOKE CONNECT ON DATABASE postgres, template1 FROM PUBLIC",
    )?;
    expect(
        &mut import(&["--finish"])?,
        false,
        &["cannot close", "--keep-source-open"],
    )?;
    servers.load("postgres", "GRANT CONNECT ON DATABASE template1 TO PUBLIC")?;
    servers.in_shop(WRITE)?;

    let said = expect(&mut import(&["--finish"])?, true, &["is finished"])?;
    for login in [&superuser, &administrator] {
        ensure_rows!(
            user.sql(login, WRITE).is_err(),
            "a client still commits on the source"
        );
    }
    // The login names a database that admits nobody.
    for options in [&[][..], &["--finish"]] {
        expect(&mut import(options)?, true, &["is finished"])?;
    }
    let statements = said.lines().filter(|line| line.contains("BEGIN READ WRITE"));
    for statement in statements {
        user.sql(&servers.on_source(ADMIN, "template1")?, statement)?;
    }
    let id = servers.in_shop("INSERT INTO orders DEFAULT VALUES RETURNING id")?;
    ensure!(id == "2", "the reopened source gives the id {id}");
    Ok(())
}
