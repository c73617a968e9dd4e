//! Failure story: an upgrade treats two major versions as equal. The join fails hours after step 1 has passed, a
//! constraint stops holding, a correct schema counts as different, or DDL stops the stream that is the way back.

use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};
use testkit::command::trimmed_output;

use super::super::load::Background;
use super::super::operator::{Operator, refused};
use super::super::setup::{application, init};
use super::{await_objection, await_ready, objections, psql, superuser};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;
use crate::scenarios::command::operator::BARE_JOIN;

const FUNCTIONS: &str = "
    CREATE FUNCTION inner_f(n int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT n + 1';
    CREATE FUNCTION outer_f(n int) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT inner_f(n)';
    CREATE FUNCTION outer_p(n int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN inner_f(n); END';
    CREATE TABLE numbers (n int PRIMARY KEY); INSERT INTO numbers VALUES (1);
    CREATE MATERIALIZED VIEW totals AS SELECT outer_f(n) FROM numbers;
    CREATE STATISTICS of_p ON (outer_p(n)) FROM numbers";
const SET_PATHS: &str =
    "ALTER FUNCTION outer_f SET search_path = public; ALTER FUNCTION outer_p SET search_path = public";
/// A superuser's view that works on both versions, although pg_ha would run its function without the schema `public`.
const HARMLESS: &str = "
    CREATE FUNCTION counted() RETURNS bigint LANGUAGE plpgsql AS 'BEGIN RETURN count(*) FROM numbers; END';
    CREATE VIEW how_many AS SELECT counted()";

/// A statement, what step 1 says of it, and its cure.
const OBSTACLES: &[(&str, &str, &str)] = &[
    (
        "ALTER SYSTEM SET vacuum_defer_cleanup_age = 0",
        "ALTER SYSTEM RESET vacuum_defer_cleanup_age",
        "ALTER SYSTEM RESET vacuum_defer_cleanup_age",
    ),
    (
        "ALTER ROLE shop SET force_parallel_mode = off",
        "RESET \"force_parallel_mode\"",
        "ALTER ROLE shop RESET ALL",
    ),
    (FUNCTIONS, "Materialized view public.totals fails", SET_PATHS),
    (
        "CREATE INDEX by_f ON numbers (outer_f(n))",
        "ALTER FUNCTION outer_f SET search_path",
        "",
    ),
    (
        "CREATE INDEX by_p ON numbers (outer_p(n)); ALTER TABLE numbers OWNER TO shop",
        "Index public.by_p fails",
        "",
    ),
    (
        "CREATE EXTENSION adminpack",
        "Install the extension",
        "DROP EXTENSION adminpack",
    ),
    (
        "CREATE TABLE child () INHERITS (numbers); ALTER TABLE child ALTER n DROP NOT NULL",
        "parent table: public.child.n",
        "ALTER TABLE child ALTER n SET NOT NULL",
    ),
    (
        "CREATE VIEW writer AS SELECT checkpoints_timed FROM pg_stat_bgwriter",
        "CREATE VIEW public.writer fails",
        "DROP VIEW writer",
    ),
    (
        "CREATE FUNCTION timed() RETURNS bigint LANGUAGE sql AS 'SELECT checkpoints_timed FROM pg_stat_bgwriter'",
        "lacks: column pg_stat_bgwriter.checkpoints_timed",
        "DROP FUNCTION timed",
    ),
    (
        "CREATE VIEW locale AS SELECT current_setting('lc_collate')",
        "View public.locale fails",
        "DROP VIEW locale",
    ),
    (
        "CREATE FUNCTION who() RETURNS int LANGUAGE sql AS 'SELECT system_user FROM (SELECT 1) q (system_user)'",
        "public.who() uses the name system_user",
        "DROP FUNCTION who",
    ),
    (
        "CREATE TABLE base (a int); CREATE TABLE derived (g int GENERATED ALWAYS AS (a) STORED) INHERITS (base);
         ALTER TABLE base ADD b int",
        "refused for public.derived",
        "ALTER TABLE derived DROP g",
    ),
    (
        "CREATE SCHEMA closed CREATE TABLE t (id serial); ALTER TABLE closed.t OWNER TO shop; REVOKE ALL ON closed.t FROM shop",
        "GRANT SELECT ON closed.t TO shop; GRANT USAGE ON SCHEMA closed TO shop",
        "GRANT SELECT ON closed.t TO shop; GRANT USAGE ON SCHEMA closed TO shop",
    ),
    (
        "CREATE TRIGGER twice BEFORE UPDATE ON base FOR EACH ROW EXECUTE FUNCTION suppress_redundant_updates_trigger();
         ALTER TABLE base ENABLE ALWAYS TRIGGER twice",
        "refused for trigger twice on public.base",
        "DROP TRIGGER twice ON base",
    ),
    (
        "CREATE EXTENSION earthdistance CASCADE; CREATE INDEX near ON base USING gist (ll_to_earth(a, b));
         INSERT INTO base VALUES (1, 2)",
        "copy of table public.base fails",
        "DROP INDEX near",
    ),
    (
        "CREATE FUNCTION uuidv7() RETURNS int RETURN 7",
        "with the names of: public.uuidv7()",
        "",
    ),
    // A join finds the superuser's function, and a later REINDEX does not. This is last, since its schema gets new objects.
    (
        "CREATE SCHEMA AUTHORIZATION CURRENT_USER; CREATE FUNCTION own_inner(int) RETURNS int IMMUTABLE RETURN $1;
         CREATE FUNCTION own_outer(int) RETURNS int IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN own_inner($1); END';
         CREATE TABLE own (k int PRIMARY KEY); INSERT INTO own VALUES (1); CREATE INDEX by_own ON own (own_outer(k))",
        ".by_own fails",
        "DROP TABLE own",
    ),
];

pub(super) fn rehearsal(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let [old, new] = user.bindirs()?;
    init(&user, &["--bindir", &old])?;
    let (dsn, scratch) = (superuser(&user, "n1")?, user.home.join("t"));
    stage.install.private_directory(&scratch)?;
    for (statement, ..) in OBSTACLES {
        user.sql(&dsn, statement)?;
    }
    user.sql(&dsn, HARMLESS)?;
    ensure!(objections(&user, &["upgrade"])?.contains("Nothing was tried"));
    let step = ["upgrade", "--bindir", &new];
    let report = objections(&user, &step)?;
    for (_, wanted, cure) in OBSTACLES {
        ensure!(report.contains(wanted), "{wanted:?} is not in: {report}");
        user.sql(&dsn, cure)?;
    }
    ensure!(user.run("n1", &step)?.contains("has passed"));

    // The scratch server has rows of the database, and must not outlive the command.
    let command = Background(
        user.on("n1", &step)?
            .env("TMPDIR", &scratch)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?,
    );
    let directory = || {
        fs::read_dir(&scratch)
            .ok()?
            .next()?
            .ok()
            .map(|entry| entry.path())
    };
    wait::until("the scratch server runs", TIMEOUT, || {
        Ok(Probe::when(
            directory().is_some_and(|path| path.join("data.log").exists()),
            "it does not",
        ))
    })?;
    drop(command);
    wait::until("the scratch server is gone", TIMEOUT, || {
        Ok(Probe::when(directory().is_none(), "it is not"))
    })
}

const SCHEMA: &str = "
    CREATE TABLE audit (id int PRIMARY KEY, system_user text CHECK (system_user <> 'root'), json json,
                        kind varchar CHECK (kind IN ('a', 'b')), CHECK (id BETWEEN 0 AND 99 AND kind <> 'c'));
    INSERT INTO audit VALUES (1, 'ann', '{}'), (2, 'hidden', NULL);
    ALTER TABLE audit ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
    CREATE POLICY shown ON audit USING (system_user <> 'hidden');
    CREATE TABLE json (system_user int PRIMARY KEY); INSERT INTO json VALUES (1);
    CREATE UNLOGGED TABLE cache AS SELECT 1 AS json;
    CREATE MATERIALIZED VIEW json_table AS SELECT system_user FROM json;
    CREATE TABLE events (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY) PARTITION BY RANGE (id);
    CREATE TABLE events_all PARTITION OF events DEFAULT;
    CREATE UNLOGGED TABLE parts (n int PRIMARY KEY) PARTITION BY LIST (n);
    CREATE SEQUENCE ring MAXVALUE 10 START 8 CYCLE; SELECT nextval('ring');
    CREATE TYPE mood AS ENUM ('sad', 'ok'); CREATE TABLE moods (m mood)";

/// Each client connects before the move, and prints what it gets afterwards.
const CLIENTS: &str = r#"
import enum, sys, psycopg
from psycopg.types.enum import EnumInfo, register_enum
Mood = enum.Enum("Mood", "sad ok")
def connect(info=None):
    c = psycopg.connect(sys.argv[1], autocommit=True, prepare_threshold=0)
    if info:
        register_enum(info(c), c, Mood)
    return c
fetch = lambda c: EnumInfo.fetch(c, "mood")
def run(c, value):
    try:
        return c.execute("INSERT INTO moods VALUES (%s) RETURNING m", [value]).fetchone()[0]
    except psycopg.Error as error:
        return error.sqlstate
writer, reader, plain = connect(fetch), connect(fetch), connect()
borrower = connect(lambda _: fetch(reader))
borrower.execute("SELECT 1")
psycopg.types.TypeInfo.fetch(plain, "uuid")
print(run(writer, Mood.ok), run(plain, "ok"), flush=True)
sys.stdin.read()
print(run(writer, Mood.ok), run(reader, "ok"), run(borrower, Mood.ok), run(plain, "ok"), run(connect(fetch), Mood.ok))
"#;

fn expect(user: &Operator<'_>, dsn: &str, query: &str, wanted: &str) -> Result<()> {
    let found = user.sql(dsn, query)?;
    ensure_rows!(found == wanted, "{query} gives {found}, not {wanted}");
    Ok(())
}

pub(super) fn meaning(stage: &Stage) -> Result<()> {
    let user = Operator::new(stage)?;
    let [old_programs, new_programs] = user.bindirs()?;
    init(
        &user,
        &[
            "--bindir",
            &old_programs,
            "-c",
            "shared_preload_libraries=pg_stat_statements",
        ],
    )?;
    let (old, new, routed) = (
        superuser(&user, "n1")?,
        superuser(&user, "m1")?,
        application(&user, "n1")?,
    );
    let rejects =
        |dsn: &str, statement: &str, error: &str| refused(&mut psql(&user, dsn, statement), 1, error);
    user.sql(&routed, &format!("{SCHEMA}; {FUNCTIONS}"))?;
    user.sql(
        &old,
        "CREATE EXTENSION citext; CREATE EXTENSION pg_stat_statements;
         CREATE VIEW slow AS SELECT blk_read_time FROM pg_stat_statements;
         CREATE ROLE manager CREATEROLE; CREATE ROLE clerk IN ROLE pg_monitor; SELECT ha.parameter_set('work_mem', '5MB')",
    )?;
    trimmed_output(
        user.setup(BARE_JOIN, "m1", Some("n1"))?
            .args(["--bindir", &new_programs]),
    )?;
    expect(
        &user,
        &new,
        "SELECT name, value FROM ha.parameters",
        "work_mem|5MB",
    )?;

    // DDL from the older version.
    user.sql(&routed, "CREATE TABLE later (System_User text PRIMARY KEY); ALTER TABLE later ADD CHECK (system_user <> 'root')")?;
    user.sql(&routed, "CREATE INDEX CONCURRENTLY ON later (lower(system_user))")?;
    rejects(
        &routed,
        "CREATE FUNCTION who() RETURNS text LANGUAGE sql AS 'SELECT system_user FROM later'",
        "keyword",
    )?;
    let password = "SET ROLE manager; ALTER ROLE clerk PASSWORD 'another'";
    rejects(&old, password, "in group \"m1\"")?;
    expect(
        &user,
        &routed,
        "SELECT array_agg(nextval('ring')) FROM generate_series(1, 4)",
        "{9,10,1,2}",
    )?;

    put_right(&user)?;
    user.sql(&old, password)?;

    let output = user.home.join("clients.out");
    // Debian's psycopg does not report the SQLSTATE with which a connection has ended.
    let mut python = Command::new(testkit::application::procrastinate(&user.home)?);
    python.env("PGPASSFILE", user.home.join(".pgpass"));
    python
        .args(["-c", CLIENTS, &routed])
        .stdin(Stdio::piped())
        .stdout(fs::File::create(&output)?);
    let mut clients = Background(python.spawn()?);
    wait::until("the clients have connected", TIMEOUT, || {
        Ok(Probe::when(fs::metadata(&output)?.len() > 0, "no output"))
    })?;
    user.run("n1", &["upgrade", "--yes"])?;
    ensure!(clients.succeeds()?);
    let seen = fs::read_to_string(&output)?;
    ensure!(seen == "Mood.ok ok\n57P01 57P01 57P01 ok Mood.ok\n", "{seen}");

    rejects(
        &routed,
        "INSERT INTO audit VALUES (3, 'root')",
        "check constraint",
    )?;
    rejects(&routed, "INSERT INTO later VALUES ('root')", "check constraint")?;
    let all = "SELECT (SELECT count(*) FROM audit), (TABLE totals), (TABLE json_table), (TABLE cache), nextval('ring')";
    expect(&user, &routed, all, "1|2|1|1|3")?;

    // DDL from the newer version.
    for statement in [
        "ALTER EXTENSION citext UPDATE",
        "ALTER TABLE later ADD CHECK (system_user <> 'ann')",
        "ALTER TABLE later SET (autovacuum_vacuum_max_threshold = 1)",
        "ALTER TABLE later ADD span interval DEFAULT 'infinity'",
        "CREATE INDEX CONCURRENTLY ON numbers (to_bin(n))",
        "CREATE UNIQUE INDEX CONCURRENTLY ON numbers (to_oct(n))",
        "SET ROLE manager; SET createrole_self_grant = 'set'; CREATE ROLE own",
        "GRANT MAINTAIN ON later TO clerk",
    ] {
        rejects(&new, statement, "group \"n1\"")?;
    }
    user.sql(&new, "SET ROLE manager; CREATE ROLE temp")?;
    user.sql(
        &new,
        "SET ROLE manager; ALTER ROLE temp LOGIN; GRANT temp TO clerk, manager",
    )?;
    user.sql(&routed, "SELECT setval('ring', 2, false)")?;
    user.run("n1", &["upgrade", "--back", "--yes"])?;
    expect(&user, &routed, all, "1|2|1|1|2")
}

/// Each of these stops the move under the name of its check, until it is cured.
fn put_right(user: &Operator<'_>) -> Result<()> {
    let (old, new) = (superuser(user, "n1")?, superuser(user, "m1")?);
    let policy =
        |name| format!("SET ha.replicate_ddl = off; ALTER POLICY shown ON audit USING ({name} <> 'hidden')");
    user.sql(&new, &policy("system_user"))?;
    user.sql(&old, "ALTER SYSTEM SET statement_timeout = '1h'")?;
    user.sql(
        &old,
        "SELECT ha.parameter_set('work_mem', '6MB'); ALTER ROLE clerk NOINHERIT",
    )?;
    await_objection(
        user,
        &["upgrade", "--yes"],
        "--force=schema,join,settings,privileges.",
    )?;
    let report = objections(user, &["upgrade", "--yes", "--force=join,settings"])?;
    for wanted in [
        "differs: policy shown on public.audit is defined as",
        "as keywords: column public.audit.system_user",
        "could not analyze public.numbers",
        "statement_timeout is '1h'",
        "clerk has the privileges of pg_monitor only in group \"m1\"",
        "--force=schema,privileges.",
    ] {
        ensure!(report.contains(wanted), "{wanted:?} is not in: {report}");
    }
    for start in ["SELECT ha.parameter_set", "SET ha.replicate_ddl"] {
        for cure in report.lines().filter_map(|line| line.get(line.find(start)?..)) {
            user.sql(&new, cure)?;
        }
    }
    user.sql(&new, &policy("\"system_user\""))?;
    user.sql(&old, SET_PATHS)?;
    user.sql(&new, "ALTER ROLE clerk INHERIT")?;
    user.wait_for_value(&new, "ANALYZE numbers; SELECT 1", "1")?;
    await_ready(user, "n1", &[])
}
