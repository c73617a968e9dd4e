//! Guards against a feature of PostgreSQL 19 that bypasses replication, DDL capture or the token of a strict table.

use anyhow::Result;

use super::support::{HOLDER, TROUBLE, app, expect, fails, groups, strict};
use crate::harness::cluster::Plan;
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::support::{disable, enable};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "postgres_19_statements",
        "a new statement, option or type is refused without cause, or leaves the groups different",
        statements,
    )
    .needs(&[Need::Postgres(19)]),
    Scenario::new(
        "postgres_19_repack",
        "REPACK loses the versions of rows, so that an earlier change wins",
        repack,
    )
    .needs(&[Need::Postgres(19)]),
    Scenario::new(
        "postgres_19_strict",
        "ON CONFLICT DO SELECT or the check of a foreign key locks a row of a strict table without its token",
        strict_tables,
    )
    .needs(&[Need::Postgres(19)]),
];

const SCHEMA: &str = "
    CREATE TABLE users (id int PRIMARY KEY, name text UNIQUE);
    CREATE TABLE posts (id int PRIMARY KEY, author int REFERENCES users);
    INSERT INTO users VALUES (1, 'first')";

const USERS: &str = "SELECT string_agg(id || ' ' || name, ', ' ORDER BY id) FROM users";

/// Statements for the first group, each with a query and its answer on both.
const STATEMENTS: [(&str, &str, &str); 12] = [
    (
        "INSERT INTO users VALUES (1, 'other'), (2, 'second') ON CONFLICT (id) DO SELECT FOR UPDATE RETURNING id",
        USERS,
        "1 first, 2 second",
    ),
    (
        "COPY posts FROM PROGRAM 'printf \"a\\nb\\n1,x\\n\"' (FORMAT csv, HEADER 2, ON_ERROR set_null)",
        "SELECT id, author FROM posts",
        "1 | NULL",
    ),
    (
        "CREATE TABLE typed (id oid8 PRIMARY KEY, one regdatabase, many regdatabase[]);
         INSERT INTO typed VALUES ('18446744073709551615', 'own', '{own}')",
        "SELECT id::text, one::text, many::text FROM typed",
        "18446744073709551615 | own | {own}",
    ),
    (
        "ALTER TABLE typed ADD here regdatabase DEFAULT current_database()::text::regdatabase",
        "SELECT here::text = current_database() FROM typed",
        "t",
    ),
    (
        "ALTER TABLE users ADD CONSTRAINT small CHECK (id < 100) NOT ENFORCED;
         ALTER TABLE users ALTER CONSTRAINT small ENFORCED",
        "SELECT conenforced, convalidated FROM pg_constraint WHERE conname = 'small'",
        "t | t",
    ),
    (
        "CREATE TABLE derived (id int PRIMARY KEY, twice int GENERATED ALWAYS AS (id) VIRTUAL CHECK (twice > 0));
         INSERT INTO derived VALUES (2); ALTER TABLE derived ALTER twice SET EXPRESSION AS (id * 2)",
        "SELECT twice FROM derived",
        "4",
    ),
    (
        "CREATE SCHEMA ahead CREATE TABLE child (id int PRIMARY KEY REFERENCES parent) CREATE TABLE parent (id int PRIMARY KEY);
         INSERT INTO ahead.parent VALUES (1); INSERT INTO ahead.child VALUES (1)",
        "SELECT id FROM ahead.child",
        "1",
    ),
    (
        "CREATE ROLE lender; CREATE ROLE reader; GRANT SELECT ON users TO lender WITH GRANT OPTION;
         GRANT SELECT ON users TO reader GRANTED BY lender",
        "SELECT grantor::regrole::text FROM pg_class, aclexplode(relacl) WHERE relname = 'users' AND grantee = 'reader'::regrole",
        "lender",
    ),
    (
        "CREATE VIEW previous AS SELECT lag(name) IGNORE NULLS OVER (ORDER BY id) FROM users",
        "SELECT max(lag) FROM previous",
        "first",
    ),
    (
        "ALTER TABLE users SET (autovacuum_parallel_workers = 2)",
        "SELECT reloptions::text FROM pg_class WHERE relname = 'users'",
        "{autovacuum_parallel_workers=2}",
    ),
    (
        "ALTER ROLE reader SET search_path = NULL",
        "SELECT rolconfig[1] FROM pg_roles WHERE rolname = 'reader'",
        "search_path=",
    ),
    // Its volatile default must be drawn once.
    (
        "ALTER TABLE derived ADD day date DEFAULT random('2000-01-01'::date, '2999-01-01')",
        "SELECT count(day) FROM derived",
        "1",
    ),
];

fn statements(stage: &Stage) -> Result<()> {
    let cluster = groups(stage, Plan::nodes(2), SCHEMA)?;
    let (first, second) = (cluster.node(1)?, cluster.node(2)?);
    // The database gets another OID in each group.
    first.on("postgres").exec("CREATE DATABASE own OID 90001")?;
    second.on("postgres").exec("CREATE DATABASE own OID 90002")?;
    for (statement, query, wanted) in STATEMENTS {
        first.exec(statement)?;
        cluster.sync_all()?;
        cluster.expect_all(query, wanted)?;
    }
    second.expect(
        "SELECT day::text FROM derived",
        &first.text("SELECT day::text FROM derived")?,
    )?;

    // The subscription is the second group's own, so only a trial there finds that the server cannot be dropped.
    first.exec(
        "CREATE EXTENSION postgres_fdw; CREATE SERVER source FOREIGN DATA WRAPPER postgres_fdw;
         CREATE USER MAPPING FOR PUBLIC SERVER source",
    )?;
    cluster.sync_all()?;
    second.exec("CREATE SUBSCRIPTION native SERVER source PUBLICATION p WITH (connect = false)")?;
    first.rejects("DROP SERVER source CASCADE", &["2BP01"], &[])?;

    let history = "SELECT count(*) FROM ha.ddl_history";
    let before = first.text(history)?;
    let mut session = first.session()?;
    session.exec("CHECKPOINT (MODE fast, FLUSH_UNLOGGED)")?;
    session.exec("CREATE PUBLICATION most FOR ALL TABLES EXCEPT (TABLE posts), ALL SEQUENCES")?;
    // WAIT fails if a hook has taken the transaction's snapshot.
    session.exec("BEGIN ISOLATION LEVEL REPEATABLE READ")?;
    expect(
        &mut session,
        "WAIT FOR LSN '0/1' WITH (MODE 'primary_flush')",
        "success",
    )?;
    session.exec("COMMIT")?;
    cluster.sync_all()?;
    first.expect(history, &before)?;
    second.expect("SELECT count(*) FROM pg_publication", "0")?;
    cluster.expect_all(TROUBLE, "0 | 0 | 0")
}

fn repack(stage: &Stage) -> Result<()> {
    let cluster = groups(stage, Plan::nodes(2), SCHEMA)?;
    let (first, second) = (cluster.node(1)?, cluster.node(2)?);
    first.exec("REPACK users USING INDEX users_name_key")?;
    cluster.sync_all()?;
    cluster.expect_all(
        "SELECT indexrelid::regclass::text FROM pg_index WHERE indisclustered",
        "users_name_key",
    )?;

    // The second group's later change arrives after the first has rewritten the row.
    disable(&cluster, second, first)?;
    first.exec("UPDATE users SET name = 'earlier'")?;
    cluster.sync(1, 2)?;
    second.exec("UPDATE users SET name = 'later'")?;
    for statement in [
        "REPACK users",
        "REPACK (ANALYZE, CONCURRENTLY off) users",
        "REPACK USING INDEX",
    ] {
        first.exec(statement)?;
    }
    first.rejects("REPACK (CONCURRENTLY) users", &["0A000"], &["commit timestamps"])?;
    first.rejects(
        "REPACK (CONCURRENTLY) ha.row_versions",
        &["0A000"],
        &["belongs to pg_ha"],
    )?;
    enable(second, first)?;
    cluster.sync_all()?;
    cluster.expect_all(USERS, "1 later")?;

    first.on("postgres").exec("CREATE DATABASE provider")?;
    let provider = first.on("provider");
    provider.exec(SCHEMA)?;
    provider.exec("REPACK (CONCURRENTLY) users")?;
    provider.exec("CREATE EXTENSION pg_ha")?;
    provider.exec("REPACK (CONCURRENTLY) users")?;
    provider.exec("SELECT ha.repset_add_table('default', 'users')")?;
    provider.rejects("REPACK (CONCURRENTLY) users", &["0A000"], &["replication set"])?;
    provider.expect(USERS, "1 first")
}

fn strict_tables(stage: &Stage) -> Result<()> {
    let cluster = strict(stage, Plan::nodes(2), SCHEMA)?;
    let nodes = [cluster.node(1)?, cluster.node(2)?];
    let mut sessions = [app(nodes[0])?, app(nodes[1])?];
    sessions[0].exec("INSERT INTO users VALUES (2, 'alice')")?;
    expect(
        &mut sessions[1],
        "INSERT INTO users VALUES (3, 'alice') ON CONFLICT (name) DO SELECT FOR UPDATE RETURNING id",
        "2",
    )?;
    nodes[1].expect(HOLDER, "n2")?;

    sessions[1].exec("SELECT ha.table_set_consistency('posts', 'eventual')")?;
    sessions[1].exec("DELETE FROM users WHERE id = 2")?;
    fails(&mut sessions[0], "INSERT INTO posts VALUES (1, 2)", "23503")?;
    nodes[0].expect(HOLDER, "n1")?;
    nodes[1].exec("COPY posts FROM PROGRAM 'echo 1,1' CSV")?;
    nodes[1].expect(HOLDER, "n2")?;
    fails(&mut sessions[0], "DELETE FROM users WHERE id = 1", "23503")?;
    cluster.sync_all()?;
    cluster.expect_all(TROUBLE, "0 | 0 | 0")
}
