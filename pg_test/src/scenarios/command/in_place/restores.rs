//! Restores after an upgrade in place, from the location that the owner knows.

use std::process::Command;

use anyhow::Result;
use testkit::command::trimmed_output;

use super::super::operator::{Operator, refused};
use super::surroundings::lone_group;
use crate::runner::scenario::Stage;

fn restore(user: &Operator<'_>, name: &str, options: &[&str]) -> Result<Command> {
    let mut command = user.program("pg_ha");
    command.args(["restore", "-D", name, "--from", "backups", "--port"]);
    command.arg(user.port(name)?.to_string()).args(options);
    Ok(command)
}

fn expect_orders(user: &Operator<'_>, name: &str, options: &[&str], wanted: &str) -> Result<()> {
    trimmed_output(&mut restore(user, name, options)?)?;
    let dsn = format!(
        "host={} port={} dbname=shop",
        user.home.display(),
        user.port(name)?
    );
    let found = user.sql(&dsn, "SELECT string_agg(item, ' ' ORDER BY item) FROM orders")?;
    ensure_rows!(
        found == wanted,
        "the restore with {options:?} has {found}, not {wanted}"
    );
    trimmed_output(user.program("pg_ha").args(["stop", "-D", name])).map(drop)
}

/// Adds an order, and returns a time after it that the archive reaches.
fn order(user: &Operator<'_>, item: &str) -> Result<String> {
    let dsn = user.superuser("n1", "shop")?;
    user.wait_for_value(&dsn, "SHOW transaction_read_only", "off")?;
    user.sql(&dsn, &format!("INSERT INTO orders VALUES ('{item}')"))?;
    let time = user.sql(&dsn, "SELECT now()")?;
    user.sql(&dsn, "SELECT pg_current_xact_id()")?;
    let last = user.sql(&dsn, "SELECT pg_walfile_name(pg_switch_wal() - 1)")?;
    let is_archived = format!("SELECT archived_through >= '{last}' FROM ha.status_archive");
    user.wait_for_value(&dsn, &is_archived, "t").map(|()| time)
}

pub(super) fn run(stage: &Stage, driver: &str) -> Result<()> {
    let user = Operator::new(stage)?;
    let upgrade = lone_group(stage, &user, &["-c", "archive_mode=on"])?;
    let location = user.home.join("backups");
    stage.install.private_directory(&location)?;
    let dsn = user.superuser("n1", "shop")?;
    user.sql(&dsn, "CREATE TABLE orders (item text)")?;
    let place = format!("'{driver}', '{}'", location.display());
    user.sql(
        &dsn,
        &format!("SELECT ha.backup_configure({place}, NULL, verify_schedule => NULL)"),
    )?;
    user.run("n1", &["backup"])?;
    let before = order(&user, "a")?;
    trimmed_output(&mut upgrade("n1", &[]))?;
    user.run("n1", &["backup"])?;
    let between = order(&user, "b")?;
    expect_orders(&user, "r1", &[], "a b")?;
    expect_orders(&user, "r2", &["--target-time", &before], "a")?;
    expect_orders(&user, "r3", &["--this-location-only"], "a")?;

    trimmed_output(&mut upgrade("n1", &["--back"]))?;
    order(&user, "c")?;
    expect_orders(&user, "r4", &[], "a c")?;
    expect_orders(&user, "r5", &["--target-time", &between], "a b")?;

    // Nothing leads from the old location to this one.
    let elsewhere = user.home.join("elsewhere").display().to_string();
    trimmed_output(&mut upgrade("n1", &["--backup-to", &elsewhere]))?;
    refused(&mut restore(&user, "r6", &[])?, 1, "ends at an upgrade").map(drop)
}
