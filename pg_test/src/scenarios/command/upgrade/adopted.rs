//! Failure story: a server with a history passes step 1, and then fails the join, needs `--force` without a reason, or
//! stores values in other columns.

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::super::load::Background;
use super::super::operator::{Operator, refused};
use super::psql;
use crate::runner::scenario::Stage;
use crate::scenarios::command::operator::BARE_JOIN;

const SCHEMA: &str = r#"
    DROP SCHEMA public; CREATE SCHEMA public AUTHORIZATION shop; CREATE ROLE reader ROLE shop;
    CREATE PROCEDURE as_shop() LANGUAGE sql SET session_authorization = shop AS 'SELECT 1';
    SET ROLE shop;
    CREATE FUNCTION as_reader() RETURNS text LANGUAGE sql SET role reader AS 'SELECT current_user::text';
    CREATE FUNCTION bytes() RETURNS bytea LANGUAGE sql AS 'SELECT NULL::bytea';
    CREATE TYPE color AS ENUM ('red'); CREATE CAST (color AS json) WITH INOUT;
    CREATE FUNCTION same(json, json) RETURNS bool BEGIN ATOMIC SELECT $1::text = $2::text; END;
    CREATE OPERATOR = (LEFTARG = json, RIGHTARG = json, FUNCTION = same);
    CREATE TABLE parent (a text NOT NULL CHECK (a <> '')); ALTER TABLE parent ALTER a SET STORAGE EXTERNAL;
    CREATE TABLE "Child" (system_user varchar(9) COLLATE "C" PRIMARY KEY) INHERITS (parent);
    CREATE TABLE grandchild () INHERITS ("Child");
    ALTER TABLE parent ADD c text, ADD d color DEFAULT 'red';
    CREATE UNLOGGED TABLE attached (d color, j json[], c text, a text NOT NULL CONSTRAINT parent_a_check CHECK (a <> ''));
    ALTER TABLE attached ALTER a SET STORAGE EXTERNAL, INHERIT parent"#;

const COLUMNS: &str = "SELECT relname, attname, attislocal, attinhcount, attnotnull, attstorage, atthasdef
      FROM pg_attribute JOIN pg_class c ON c.oid = attrelid
     WHERE relnamespace = 'public'::regnamespace AND relkind = 'r' AND attnum > 0 AND NOT attisdropped ORDER BY 1, attnum";

pub(super) fn scenario(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let [old_programs, new_programs] = user.bindirs()?;
    let admin = |name| user.superuser(name, "shop").map(|dsn| dsn + " user=admin");
    let (old, new) = (admin("n1")?, admin("m1")?);
    let set_up = |verb, name, options: &[&str]| {
        trimmed_output(user.setup(verb, name, None)?.env("PGUSER", "admin").args(options))
    };
    let run = |dsn: &str, words: &[&str]| trimmed_output(user.program("pg_ha").args(words).args(["-d", dsn]));
    trimmed_output(
        user.program(&format!("{old_programs}/initdb"))
            .args(["-N", "-EUTF8", "-Uadmin", "n1"]),
    )?;
    set_up("init", "n1", &["--dbname", "shop", "--bindir", &old_programs])?;
    user.sql(&old, SCHEMA)?;
    user.sql(&format!("{old} dbname=postgres"), "CREATE TABLE notes ()")?;
    let report = run(&old, &["upgrade", "--bindir", &new_programs])?;
    ensure!(
        report.contains("in database postgres\n") && !report.contains("template1"),
        "{report}"
    );

    set_up(BARE_JOIN, "m1", &["--from", &old, "--bindir", &new_programs])?;
    let (before, after) = (user.sql(&old, COLUMNS)?, user.sql(&new, COLUMNS)?);
    ensure_rows!(before == after, "the columns were\n{before}\nand are\n{after}");

    let writer = Background::session(&user, &old, "BEGIN; INSERT INTO parent VALUES ('open');")?;
    let locks = "FROM pg_locks WHERE relation = 'parent'::regclass AND mode = 'RowExclusiveLock'";
    user.wait_for_value(&old, &format!("SELECT count(*) {locks}"), "1")?;
    let process = user.sql(&old, &format!("SELECT 'process ' || pid {locks}"))?;
    refused(
        &mut psql(&user, &old, "SELECT ha.move_clients('m1', '100 ms')"),
        1,
        &process,
    )?;
    drop(writer);

    user.sql(&format!("{new} dbname=postgres"), "CREATE TABLE notes ()")?;
    run(&old, &["upgrade", "--yes"])?;
    user.sql(&new, "SET ROLE shop; CREATE VIEW children AS TABLE \"Child\"; INSERT INTO \"Child\" VALUES ('a', 'b', as_reader())")?;
    user.wait_for_value(
        &old,
        "SELECT a, system_user, c, d FROM children",
        "a|b|reader|red",
    )?;
    let report = run(&old, &["upgrade", "--back", "--yes"])?;
    ensure!(!report.contains("function bytea"), "{report}");

    set_up("standby", "n2", &["--from", &old, "--bindir", &old_programs])?;
    let serializable = format!(
        "{} options=-cdefault_transaction_isolation=serializable",
        admin("n2")?
    );
    ensure!(run(&serializable, &["status"])?.contains("Connected to n2"));
    Ok(())
}
