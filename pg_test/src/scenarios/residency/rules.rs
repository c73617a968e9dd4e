//! Failure story: despite a residency rule, private rows leave their group, are destroyed, or stop a stream.

use std::sync::Arc;

use anyhow::{Result, ensure};

use super::support::{as_owner, finish, refuses, resync, run, two_regions, warns};
use crate::harness::cluster::Cluster;
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "residency_derived",
        "what DDL makes from a private table is sent",
        derived,
    )
    .full_only(),
    Scenario::new(
        "residency_copies",
        "a copy, a repair or a TRUNCATE destroys private rows or values",
        copies,
    )
    .full_only(),
    Scenario::new(
        "residency_checks",
        "DDL commits although the private rows of another group do not fit it",
        checks,
    )
    .full_only(),
    Scenario::new(
        "residency_drops",
        "a migration drops a column whose values only another group has",
        drops,
    )
    .full_only(),
    Scenario::new(
        "residency_foreign_keys",
        "the private rows of an erased account stay, without a word",
        foreign_keys,
    )
    .full_only(),
];

const SCHEMA: &str = "CREATE TABLE people (region text, id int, email text, age int, PRIMARY KEY (region, id));
    CREATE TABLE parted (LIKE people INCLUDING ALL) PARTITION BY LIST (region);
    CREATE TABLE parted_own PARTITION OF parted FOR VALUES IN ('own');
    CREATE TABLE parted_shared PARTITION OF parted FOR VALUES IN ('shared');
    CREATE TABLE accounts (id int PRIMARY KEY, name text UNIQUE, email text);
    CREATE TABLE log (region text, email text); CREATE TABLE plain (id int PRIMARY KEY, n int);
    CREATE SCHEMA own; SELECT ha.schema_set_residency('own', 'local');
    CREATE TABLE own.notes (id int PRIMARY KEY, email text); CREATE UNLOGGED TABLE own.cache (email text);
    CREATE MATERIALIZED VIEW early AS TABLE people;
    SELECT ha.table_set_residency(t, 'shared', $$region = 'shared'$$) FROM unnest('{people,log}'::regclass[]) t;
    SELECT ha.table_set_residency('parted', 'local'), ha.table_set_residency('parted_shared', 'shared'),
           ha.table_set_residency('accounts', 'shared', columns => '{id,name}');
    INSERT INTO people VALUES ('shared', 1, '1'); INSERT INTO parted TABLE people; INSERT INTO log VALUES ('shared');
    INSERT INTO accounts VALUES (1, 'a'), (2, 'b'); INSERT INTO plain VALUES (1)";

const PRIVATE_ROWS: &str =
    "INSERT INTO people VALUES ('own', 2, mark(), 2); INSERT INTO parted VALUES ('own', 2, mark(), 2);
    INSERT INTO log VALUES ('own', mark()); UPDATE accounts SET email = mark() WHERE id = 1;
    INSERT INTO own.notes VALUES (1, mark()); INSERT INTO own.cache VALUES (mark())";

fn start(stage: &Stage) -> Result<Arc<Cluster>> {
    let cluster = two_regions(stage, 2, &format!("{SCHEMA}; {PRIVATE_ROWS}"))?;
    run(&cluster, 2, PRIVATE_ROWS)?;
    Ok(cluster)
}

/// The number of a table's rows, and of those with this node's mark.
fn counts(table: &str) -> String {
    format!("SELECT count(*), count(*) FILTER (WHERE email = mark()) FROM {table}")
}

fn derived(stage: &Stage) -> Result<()> {
    let cluster = start(stage)?;
    let (eu, us) = (cluster.node(1)?, cluster.node(2)?);
    for sql in [
        "CREATE MATERIALIZED VIEW m AS TABLE people; CREATE UNIQUE INDEX ON m (id)",
        "REFRESH MATERIALIZED VIEW CONCURRENTLY m; REFRESH MATERIALIZED VIEW early",
        "CREATE FUNCTION peek() RETURNS text STABLE LANGUAGE plpgsql AS 'BEGIN RETURN (SELECT max(email) FROM public.people); END';
         CREATE VIEW v AS SELECT peek() AS email; CREATE MATERIALIZED VIEW hidden AS TABLE v; CREATE TABLE t1 AS TABLE hidden",
        "CREATE TEMP TABLE t ON COMMIT DROP AS TABLE accounts; SELECT * INTO t2 FROM t",
        "CREATE TABLE t3 AS TABLE people WITH NO DATA; CREATE TABLE t4 (LIKE accounts); CREATE TABLE t5 () INHERITS (log);
         INSERT INTO t3 TABLE people; INSERT INTO t4 TABLE accounts; INSERT INTO t5 TABLE log",
        "CREATE TABLE names AS SELECT name FROM accounts",
        "ALTER TABLE parted DETACH PARTITION parted_own; UPDATE parted_own SET age = 3",
        "ALTER TABLE parted_own SET UNLOGGED; ALTER TABLE people SET UNLOGGED",
        "ALTER TABLE parted_own SET LOGGED; ALTER TABLE own.cache SET LOGGED",
        "ALTER TABLE parted_own ADD n serial UNIQUE; ALTER TABLE people ADD r float8 DEFAULT random()",
        "ALTER SCHEMA own RENAME TO mine; ALTER TABLE mine.notes SET SCHEMA public",
        "ALTER TABLE accounts RENAME name TO title; ALTER TABLE accounts RENAME email TO name; UPDATE accounts SET title = id",
        "CREATE TABLE t6 (email text); SELECT ha.table_set_residency('t6', 'local'); INSERT INTO t6 VALUES (mark())",
        "CREATE MATERIALIZED VIEW total AS SELECT count(*) FROM t6; SELECT ha.table_set_residency('total', 'shared');
         REFRESH MATERIALIZED VIEW total",
    ] {
        run(&cluster, 1, sql)?;
    }
    for table in ["parted_own", "notes", "mine.cache"] {
        cluster.everywhere(&format!("UPDATE {table} SET email = mark()"))?;
        cluster.expect_all(&counts(table), "1 | 1")?;
    }
    cluster.expect_all(&counts("m"), "2 | 1")?;
    cluster.expect_all(&counts("hidden"), "1 | 1")?;
    us.expect(
        "SELECT (TABLE total), (SELECT count(*) FROM names), (SELECT max(title) FROM accounts)",
        "1 | 2 | 2",
    )?;
    let residencies = "SELECT string_agg(residency, ' ' ORDER BY relation::text) FROM ha.tables WHERE relation::text ~ '^t[0-9]'";
    cluster.expect_all(residencies, "local local local local partial local")?;
    for (sql, sqlstate, words) in [
        (
            "ALTER TABLE plain ADD c text DEFAULT peek()",
            "0A000",
            "computed from private",
        ),
        (
            "ALTER TABLE accounts ALTER title TYPE text USING name",
            "0A000",
            "private one",
        ),
        (
            "ALTER TABLE people ALTER region TYPE text USING 'shared'",
            "0A000",
            "row filter",
        ),
        (
            "ALTER TABLE accounts REPLICA IDENTITY FULL",
            "42P10",
            "column list",
        ),
        (
            "CREATE TABLE late AS SELECT mark(); SELECT ha.table_set_residency('late', 'local')",
            "55000",
            "before you fill",
        ),
    ] {
        refuses(eu, sql, sqlstate, words)?;
    }
    // As a dump restores rules: before the keys exist.
    eu.exec(
        "CREATE SCHEMA back; CREATE TABLE back.one (id int, email text); CREATE TABLE two (LIKE back.one)",
    )?;
    eu.exec(
        "SET LOCAL check_function_bodies = off; INSERT INTO ha.local_schemas VALUES ('back');
         INSERT INTO ha.residency_rules VALUES ('two', false, NULL, '{id}')",
    )?;
    cluster.sync_all()?;
    cluster.everywhere("INSERT INTO back.one VALUES (1, mark()); INSERT INTO two TABLE back.one")?;

    let call = as_owner("SELECT ha.table_set_residency('plain', 'local')");
    let said = String::from_utf8(
        eu.client("psql")
            .args(["-X", "-c", &call, &cluster.database])
            .output()?
            .stderr,
    )?;
    ensure!(
        said.contains("still hold 1 row of \"public.plain\"") && said.contains("\"n2\""),
        "{said}"
    );
    finish(&cluster)
}

fn copies(stage: &Stage) -> Result<()> {
    const TABLES: [&str; 4] = ["people", "parted", "log", "accounts"];
    let cluster = start(stage)?;
    let (eu, us) = (cluster.node(1)?, cluster.node(2)?);
    eu.exec("SELECT pg_replication_origin_create('other')")?;
    eu.session()?.exec(
        "SELECT pg_replication_origin_session_setup('other'); UPDATE people SET age = 9;
         INSERT INTO parted VALUES ('shared', 9); INSERT INTO log VALUES ('shared');
         DELETE FROM accounts WHERE id = 2; UPDATE accounts SET name = 'b'",
    )?;
    us.expect(
        "SELECT relation::text, count(*) FROM ha.table_diff() GROUP BY 1 ORDER BY 1",
        "accounts | 2\nlog | 1\nparted | 1\npeople | 1",
    )?;
    us.expect(
        "SELECT key ->> 'region', action FROM ha.table_repair('people', 'n2', false)",
        "shared | update",
    )?;
    resync(eu, 2, "SELECT relation FROM ha.replication_set_tables")?;
    for table in TABLES {
        cluster.expect_all(&counts(table), "2 | 1")?;
    }
    cluster.expect_all(&counts("own.notes"), "1 | 1")?;
    us.expect("SELECT * FROM ha.table_diff()", "(no rows)")?;

    run(
        &cluster,
        1,
        "TRUNCATE parted_own; TRUNCATE people, parted, log, own.notes, plain RESTART IDENTITY",
    )?;
    for table in ["people", "parted", "log", "own.notes"] {
        us.expect(&counts(table), "1 | 1")?;
    }
    finish(&cluster)
}

fn checks(stage: &Stage) -> Result<()> {
    let cluster = start(stage)?;
    let eu = cluster.node(1)?;
    run(&cluster, 1, "DROP MATERIALIZED VIEW early; CREATE DOMAIN small AS int; ALTER TABLE own.notes ADD size small; DELETE FROM people WHERE region = 'own';
        CREATE FUNCTION vet(text) RETURNS bool IMMUTABLE LANGUAGE plpgsql
            AS $$ BEGIN IF length($1) > 1 THEN RAISE check_violation USING MESSAGE = $1; END IF; RETURN true; END $$")?;
    run(
        &cluster,
        2,
        "INSERT INTO people VALUES ('own', 3, mark()); INSERT INTO own.notes VALUES (7, NULL, 7)",
    )?;
    let backfill = "UPDATE plain SET n = 1; ALTER TABLE plain ALTER n SET NOT NULL;
                    UPDATE people SET age = 0 WHERE age IS NULL; ALTER TABLE people ALTER age SET NOT NULL";
    for (sql, sqlstate) in [
        (backfill, "23502"),
        (
            "SET LOCAL check_function_bodies = off; ALTER TABLE own.notes ALTER email SET NOT NULL",
            "23502",
        ),
        ("ALTER TABLE people ADD UNIQUE (email)", "23505"),
        (
            "ALTER TABLE people ALTER email TYPE int USING email::int",
            "22P02",
        ),
        ("CREATE INDEX ON people ((email::int))", "22P02"),
        ("ALTER TABLE people ADD CHECK (vet(email))", "23514"),
        (
            "ALTER TABLE people ADD CONSTRAINT c CHECK (id < 3) NOT VALID; ALTER TABLE people VALIDATE CONSTRAINT c",
            "23514",
        ),
        (
            "ALTER TABLE own.notes ADD FOREIGN KEY (id) REFERENCES plain",
            "23503",
        ),
        ("ALTER DOMAIN small ADD CHECK (VALUE < 5)", "23514"),
        (
            "SELECT ha.table_set_residency('plain', 'local'); UPDATE plain SET n = 1; ALTER TABLE plain ALTER n SET NOT NULL",
            "23502",
        ),
    ] {
        refuses(eu, sql, sqlstate, "in group \"n2\"")?;
    }
    eu.rejects(
        "CREATE UNIQUE INDEX CONCURRENTLY ON people (email)",
        &["23505"],
        &["in group \"n2\""],
    )?;
    refuses(
        eu,
        "UPDATE people SET age = 2; ALTER TABLE people ADD UNIQUE (age)",
        "0A000",
        "Commit the change first",
    )?;
    run(&cluster, 2, "UPDATE people SET age = 3 WHERE region = 'own'")?;
    run(&cluster, 1, backfill)?;
    cluster.node(2)?.expect(&counts("people"), "3 | 2")?;
    finish(&cluster)
}

fn foreign_keys(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE accounts (id int PRIMARY KEY, code varchar(9) UNIQUE);
        CREATE TABLE teams (id int PRIMARY KEY) PARTITION BY RANGE (id);
        CREATE TABLE teams_low PARTITION OF teams FOR VALUES FROM (0) TO (10); CREATE TABLE teams_rest PARTITION OF teams DEFAULT;
        CREATE TABLE visits (region text, account int REFERENCES accounts ON DELETE CASCADE);
        SELECT ha.table_set_residency('visits', 'shared', $$region = 'shared'$$);
        CREATE SCHEMA own; SELECT ha.schema_set_residency('own', 'local');
        CREATE TABLE own.details (id int PRIMARY KEY REFERENCES accounts ON DELETE CASCADE ON UPDATE CASCADE, email text DEFAULT mark());
        CREATE TABLE own.phones (id int REFERENCES own.details ON DELETE CASCADE ON UPDATE CASCADE);
        CREATE TABLE own.tags (code varchar(9) REFERENCES accounts (code) ON DELETE SET NULL ON UPDATE CASCADE);
        CREATE TABLE own.bills (id int REFERENCES accounts ON DELETE RESTRICT);
        CREATE TABLE own.stuck (id int NOT NULL REFERENCES accounts ON DELETE SET NULL);
        CREATE TABLE own.members (id int REFERENCES teams ON DELETE CASCADE ON UPDATE CASCADE);
        INSERT INTO accounts VALUES (1, 'it''s'), (2, 'b'), (3, 'c'), (4, 'd'); INSERT INTO teams VALUES (1), (2), (3);
        INSERT INTO own.details VALUES (1), (2); INSERT INTO own.phones VALUES (1), (2); INSERT INTO own.tags VALUES ('it''s'), ('d');
        INSERT INTO visits VALUES ('shared', 1), ('own', 1), ('own', 4);
        INSERT INTO own.bills VALUES (3); INSERT INTO own.stuck VALUES (3); INSERT INTO own.members TABLE teams;
        ALTER TABLE own.phones ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY";
    let cluster = two_regions(stage, 2, schema)?;
    let eu = cluster.node(1)?;
    run(&cluster, 2, "INSERT INTO own.details VALUES (4); DELETE FROM accounts WHERE id = 1; UPDATE accounts SET id = 5 WHERE id = 2;
        UPDATE accounts SET code = 'e' WHERE id = 4; DELETE FROM teams WHERE id < 3")?;
    eu.expect(
        "SELECT d.id, p.id, account, m.id FROM own.details d, own.phones p, visits, own.members m",
        "5 | 5 | 4 | 3",
    )?;
    eu.expect("SELECT count(*), max(code) FROM own.tags", "2 | e")?;
    eu.expect(
        "SELECT (SELECT count(*) FROM ha.check_foreign_keys()), count(*) FROM ha.conflicts",
        "0 | 0",
    )?;

    run(
        &cluster,
        1,
        "CREATE TABLE users (id int PRIMARY KEY); CREATE TABLE audit (id int REFERENCES users)",
    )?;
    warns(
        eu,
        "SELECT ha.table_set_residency('users', 'local')",
        "\"public.audit\" refers to local table",
    )?;

    // A row that moves to another partition is not erased.
    run(
        &cluster,
        2,
        "DELETE FROM accounts WHERE id = 3; UPDATE teams SET id = 30",
    )?;
    let orphans = "own.bills\nown.members\nown.stuck";
    eu.expect("SELECT relation FROM ha.check_foreign_keys()", orphans)?;
    eu.eventually(
        "SELECT details ->> 'table' FROM ha.events WHERE kind = 'orphans' ORDER BY 1",
        orphans,
    )?;
    eu.expect(
        "SELECT count(*) FROM ha.doctor() WHERE NOT ok AND found ~ 'orphans violate bills'",
        "1",
    )?;
    finish(&cluster)
}

fn drops(stage: &Stage) -> Result<()> {
    let cluster = start(stage)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    run(
        &cluster,
        1,
        "DROP MATERIALIZED VIEW early; CREATE DOMAIN phone AS text; ALTER TABLE accounts ADD phone phone;
         CREATE TABLE by_set (id int PRIMARY KEY, email text); CREATE TABLE in_no_set (id int PRIMARY KEY, email text)",
    )?;
    cluster.everywhere(
        "SELECT ha.repset_remove_table('default', t) FROM unnest('{by_set,in_no_set}'::regclass[]) t;
         SELECT ha.repset_add_table('default', 'by_set', columns => '{id}')",
    )?;
    let migration = |table| {
        format!(
            "ALTER TABLE {table} ADD mail text; UPDATE {table} SET mail = email; ALTER TABLE {table} DROP email"
        )
    };
    let tables = ["accounts", "people", "parted", "own.notes", "by_set", "in_no_set"];
    let others = [
        "DROP TABLE people CASCADE",
        "DROP TABLE parted_own",
        "DROP TABLE by_set",
        "DROP SCHEMA own CASCADE",
        "DROP DOMAIN phone CASCADE",
        "DROP OWNED BY owner CASCADE",
        "DO $$ BEGIN ALTER TABLE accounts DROP email; END $$",
    ];
    for statement in tables.map(migration).iter().map(String::as_str).chain(others) {
        refuses(one, statement, "55000", "ha.drop_private_data")?;
    }
    let replicated = "SELECT ha.replicate_ddl('ALTER TABLE accounts DROP email')";
    one.rejects(replicated, &["55000"], &["ha.drop_private_data"])?;
    run(
        &cluster,
        1,
        "CREATE TABLE moving (id int PRIMARY KEY, email text) PARTITION BY RANGE (id);
         CREATE TABLE low PARTITION OF moving FOR VALUES FROM (0) TO (10); CREATE TABLE high PARTITION OF moving DEFAULT;
         SELECT ha.table_set_residency('moving', 'shared', columns => '{id}')",
    )?;
    run(&cluster, 2, "INSERT INTO moving VALUES (1, mark())")?;
    refuses(one, "UPDATE moving SET id = 20", "55000", "ha.drop_private_data")?;
    let merge = |id| {
        format!(
            "MERGE INTO moving USING (VALUES (1), (30)) s (n) ON id = n WHEN MATCHED THEN UPDATE SET id = {id}
              WHEN NOT MATCHED THEN INSERT VALUES (n)"
        )
    };
    refuses(one, &merge(20), "55000", "ha.drop_private_data")?;
    run(&cluster, 1, &merge(3))?;
    run(
        &cluster,
        1,
        "DELETE FROM moving WHERE id = 30; UPDATE moving SET id = 2",
    )?;
    two.expect("SELECT id, email = mark() FROM moving", "2 | t")?;
    // No other group has anything of these alone.
    for statement in [
        "ALTER TABLE plain DROP n",
        "ALTER TABLE own.notes ALTER id TYPE bigint",
        "DROP TABLE parted_shared",
        "CREATE TABLE own.brief (a int, b int); ALTER TABLE own.brief DROP b; DROP TABLE own.brief",
        "ALTER TABLE own.notes ADD size int GENERATED ALWAYS AS (length(email)) STORED",
        "ALTER TABLE own.notes DROP size",
    ] {
        run(&cluster, 1, statement)?;
    }
    for table in &tables[..4] {
        two.expect(&format!("SELECT count(*) FROM {table} WHERE email = mark()"), "1")?;
    }
    run(
        &cluster,
        1,
        "SET LOCAL ha.drop_private_data = on; ALTER TABLE accounts DROP email; DROP TABLE parted_own",
    )?;
    two.expect(
        "SELECT *, to_regclass('parted_own') FROM accounts WHERE id = 1",
        "1 | a | NULL | NULL",
    )?;
    finish(&cluster)
}
