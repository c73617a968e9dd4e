//! The roles whose code `pg_upgrade` may run as the superuser.

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::super::operator::Operator;
use crate::runner::scenario::Stage;

const FUNCTION: &str = "CREATE FUNCTION f() RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN 1; END'";

/// Each role has its own schema and [`FUNCTION`]. The dry run must name those that begin with `in_`.
#[rustfmt::skip]
const ROLES: [(&str, &str); 9] = [
    ("in_check", "CREATE TABLE t (n int CHECK (n > f()))"),
    ("in_domain", "CREATE DOMAIN d AS text CHECK (query_to_xml(VALUE, true, true, '') IS NOT NULL)"),
    ("in_generated", "CREATE TABLE t (n int GENERATED ALWAYS AS (f()) STORED)"),
    ("in_index", "CREATE TABLE t (n int); CREATE INDEX ON t (n) WHERE n > f()"),
    ("in_key", "CREATE TABLE t (n int) PARTITION BY RANGE ((n + f()))"),
    ("in_statistics", "CREATE TABLE t (q text); CREATE STATISTICS s ON (query_to_xml(q, true, true, '')::text) FROM t"),
    ("safe_default", "CREATE TABLE t (n int DEFAULT f() CHECK (n > 0), m int GENERATED ALWAYS AS (n + 1) STORED)"),
    ("safe_trigger", "CREATE TABLE t (n int); CREATE FUNCTION g() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END';
                      CREATE TRIGGER g BEFORE INSERT ON t FOR EACH ROW EXECUTE FUNCTION g()"),
    ("safe_view", "CREATE VIEW v AS SELECT f()"),
];

pub(super) fn run(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    trimmed_output(user.setup("init", "n1", None)?.args(["--dbname", "shop"]))?;
    // The second database is not replicated.
    for ((role, objects), database) in ROLES.iter().zip(["shop", "postgres"].iter().cycle()) {
        let script = format!(
            "CREATE ROLE {role}; CREATE SCHEMA AUTHORIZATION {role}; SET ROLE {role}; {FUNCTION}; {objects}"
        );
        user.sql(&user.superuser("n1", database)?, &script)?;
    }
    let new = stage.install.scratch_copy(stage.name)?;
    let mut command = user.program("pg_ha");
    command.args(["upgrade", "--in-place", "-D", "n1", "--dry-run", "--bindir"]);
    let report = trimmed_output(command.arg(&new.bin))?;
    for (role, _) in ROLES {
        let is_named = report.contains(&format!("code of role \"{role}\" as the superuser"));
        ensure!(
            is_named == role.starts_with("in_"),
            "the report is wrong about {role}:\n{report}"
        );
    }
    Ok(())
}
