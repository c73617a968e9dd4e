//! Pairs of minor releases. Recent ones stamp each composite value with a version that the catalog must keep.

use std::path::Path;

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::super::operator::{Operator, refused};
use crate::runner::scenario::Stage;

const TABLES: &str = "
    CREATE TYPE address AS (street text, number int);
    CREATE TABLE people (id int PRIMARY KEY, home address, former address[]);
    INSERT INTO people VALUES (1, ('High Street', 7), ARRAY[('Low Road', 2)::address]);
    CREATE TABLE history AS SELECT people AS person FROM people";
const VALUES: &str = "SELECT (home).number, former[1].street, ((person).home).street FROM people, history";
const VERSIONS: &str = "SELECT string_agg(attoptions::text, '' ORDER BY attrelid, attnum) FROM pg_attribute";

/// The command either upgrades and goes back, or refuses what `pg_upgrade` could not do. The values stay readable.
pub(super) fn run(stage: &Stage, new: &Path) -> Result<()> {
    let user = Operator::new(stage)?;
    trimmed_output(user.setup("init", "n1", None)?.args(["--dbname", "shop"]))?;
    let dsn = user.superuser("n1", "shop")?;
    user.sql(&dsn, TABLES)?;
    let versions = user.sql(&dsn, VERSIONS)?;
    let upgrade = |options: &[&str]| {
        let mut command = user.program("pg_ha");
        command.args(["upgrade", "--in-place", "-D", "n1", "--yes", "--bindir"]);
        command.arg(new).args(options);
        command
    };
    let ensure_readable = |when: &str| {
        let found = user
            .sql(&dsn, VALUES)
            .unwrap_or_else(|error| format!("{error:#}"));
        ensure_rows!(
            found == "7|Low Road|High Street",
            "{when}, the values are {found}"
        );
        Ok(())
    };

    let mut dump = user.program(&new.join("pg_dump").to_string_lossy());
    let dump = trimmed_output(dump.args(["--schema-only", "--binary-upgrade", &dsn]))?;
    if dump.contains(" SET (pg_attver=") {
        stage.measured("the releases do not match".to_owned());
        for options in [&["--dry-run"][..], &[], &["--force"]] {
            let message = refused(&mut upgrade(options), 1, "at least as recent")?;
            ensure!(!message.contains("writes stop"), "it refuses late: {message}");
        }
    } else {
        trimmed_output(&mut upgrade(&[]))?;
        ensure!(user.sql(&dsn, "SHOW server_version_num")?.parse::<u32>()? / 10_000 > stage.install.major);
        ensure_readable("after the upgrade")?;
        trimmed_output(&mut upgrade(&["--back"]))?;
    }
    ensure_readable("on the old version")?;
    ensure!(
        user.sql(&dsn, VERSIONS)? == versions,
        "the old server's catalog has changed"
    );
    Ok(())
}
