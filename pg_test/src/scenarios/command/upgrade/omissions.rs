//! What `pg_upgrade` would carry over, and a join does not.

use anyhow::Result;
use testkit::command::trimmed_output;

use super::super::operator::{Operator, refused};
use super::super::setup::init;
use super::{await_objection, await_ready, superuser};
use crate::runner::scenario::Stage;

const CHECK: &[&str] = &["upgrade", "--to", "m1", "--dry-run", "--no-compare"];

/// The statement that the check has advised, which begins with these words.
fn follow_advice(user: &Operator<'_>, start: &str) -> Result<String> {
    let report = super::objections(user, CHECK)?;
    let statement = report.lines().find_map(|line| line.get(line.find(start)?..));
    let statement = statement
        .unwrap_or(&report)
        .replace("NEW_LOCATION", &user.home.join("new").to_string_lossy());
    user.sql(&superuser(user, "m1")?, &statement)
}

pub(super) fn scenario(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    init(&user, &["--backup-to", "old"])?;
    let old = superuser(&user, "n1")?;
    let new = superuser(&user, "m1")?;
    user.sql(
        &old,
        "SELECT ha.backup_configure(driver, location, schedule, '30 days') FROM ha.status_archive",
    )?;
    user.sql(&old, "SELECT ha.config_set('sync_policy', 'async')")?;
    user.sql(&old, "CREATE UNLOGGED TABLE cache (id int)")?;
    trimmed_output(
        user.setup("join", "m1", Some("n1"))?
            .args(["-c", "archive_mode=on"]),
    )?;

    await_objection(&user, CHECK, "[backups] Group \"m1\" has no backups")?;
    stage.install.private_directory(&user.home.join("new"))?;
    follow_advice(&user, "SELECT ha.backup_configure")?;
    await_objection(&user, CHECK, "sync_policy is 'async'")?;
    follow_advice(&user, "SELECT ha.config_set")?;
    await_ready(&user, "n1", &[])?;

    let local = "SET ha.replicate_ddl = off;";
    let in_postgres = |name| user.superuser(name, "postgres");
    for (place, addition, objection, cure_at, cure) in [
        (
            &new,
            "SELECT ha.backup_configure(retention => '1 day')",
            "a shorter retention",
            &new,
            "SELECT ha.backup_configure(retention => '30 days')",
        ),
        (
            &old,
            "INSERT INTO cache VALUES (1)",
            "public.cache",
            &new,
            "INSERT INTO cache VALUES (1)",
        ),
        (
            &old,
            &format!("{local} CREATE PUBLICATION feed"),
            "publication feed",
            &new,
            &format!("{local} CREATE PUBLICATION feed"),
        ),
        (
            &old,
            "CREATE DATABASE reports",
            "old group: reports",
            &old,
            "DROP DATABASE reports",
        ),
        (
            &in_postgres("n1")?,
            "CREATE TABLE notes ()",
            "table public.notes",
            &in_postgres("m1")?,
            "CREATE TABLE notes ()",
        ),
    ] {
        if addition.starts_with("CREATE DATABASE") {
            user.sql(&format!("{place} options=-cha.replicate_ddl=off"), addition)?;
        } else {
            user.sql(place, addition)?;
        }
        await_objection(&user, CHECK, objection)?;
        user.sql(cure_at, cure)?;
    }
    await_ready(&user, "n1", &[])?;
    old_location(&user)
}

/// After the move, the old group's location lacks every new commit, also once it has a later backup.
fn old_location(user: &Operator<'_>) -> Result<()> {
    let port = user.port("restored")?.to_string();
    let restore = || {
        let mut command = user.program("pg_ha");
        command.args(["restore", "-D", "restored", "--port", &port, "--from", "old"]);
        command
    };
    user.run("n1", &["upgrade", "--to", "m1", "--yes"])?;
    user.run("n1", &["backup"])?;
    refused(&mut restore(), 1, "ends at an upgrade")?;
    user.run("n1", &["upgrade", "--back", "--yes"])?;
    user.run("n1", &["backup"])?;
    trimmed_output(&mut restore())?;
    trimmed_output(user.program("pg_ha").args(["stop", "-D", "restored"])).map(drop)
}
