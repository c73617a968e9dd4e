//! Guards against DDL that reaches other nodes twice, out of order, with another meaning, or not at all.

use anyhow::{Result, ensure};

use super::support::{all_equal, run, three};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::sql::{self, literal};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "ddl_statements",
        "DDL of some kind leaves the nodes with different schemas or rows",
        statements,
    ),
    Scenario::new(
        "ddl_modes",
        "the schema mode changes although the nodes are not ready for it",
        modes,
    )
    .full_only(),
];

fn statements(stage: &Stage) -> Result<()> {
    let cluster = three(stage, Plan::nodes(3), "SELECT")?;
    let mut session = cluster.node(1)?.session()?;
    for paragraph in include_str!("statements.sql").split("\n\n") {
        session.exec(paragraph)?;
    }
    // The invalid index that this leaves exists on one node only.
    let failed = session.exec("CREATE INDEX CONCURRENTLY ON zeros ((1 / v))");
    ensure!(failed.is_err(), "the index was built");
    session.exec("CREATE INDEX CONCURRENTLY ON zeros ((v + 1))")?;
    session.exec("COMMENT ON INDEX zeros_expr_idx IS 'invalid'; DROP INDEX zeros_expr_idx")?;
    let failed = session.exec("CREATE UNIQUE INDEX CONCURRENTLY left_over ON zeros ((1 / v))");
    ensure!(failed.is_err(), "the index was built");
    for rebuild in ["REINDEX TABLE zeros", "ALTER TABLE zeros ALTER v TYPE bigint"] {
        let error = session
            .exec(rebuild)
            .err()
            .and_then(|error| sql::server_error(&error));
        ensure!(
            error.is_some_and(|it| it.sqlstate == "22012"),
            "{rebuild} does not fail as on one server"
        );
    }
    session.exec("DROP INDEX left_over")?;
    let failed = session.exec("CREATE INDEX CONCURRENTLY again ON zeros ((1 / v))");
    ensure!(failed.is_err(), "the index was built");
    run(&cluster, 2, "CREATE INDEX again ON zeros (v)")?;
    refusals(&cluster)?;
    string_constants(&cluster)?;
    all_equal(&cluster)?;
    let verifier = "SELECT rolpassword FROM pg_authid WHERE rolname = 'app'";
    let expected = cluster.node(1)?.text(verifier)?;
    cluster.on_all(|node| {
        node.expect( verifier, &expected)?;
        let facts = "SELECT (SELECT count(*) FROM a), (SELECT count(*) FROM drawn), (SELECT count(*) FROM app.own_ids),
                            (SELECT hits FROM counters), (SELECT column_name FROM ha.column_merge_rules),
                            (SELECT count(*) FROM ha.ddl_log WHERE entry ~ 'hunter2|SCRAM'),
                            (SELECT count(*) FROM ha.tables WHERE NOT replicated)";
        node.expect( facts, "2 | 50 | 2 | 1 | hits | 0 | 1")?;
        for file in std::fs::read_dir(node.data().join("pg_wal"))?.flatten() {
            let wal = std::fs::read(file.path()).unwrap_or_default();
            ensure!(!String::from_utf8_lossy(&wal).contains("hunter2"), "the password is in the WAL");
        }
        Ok(())
    })?;
    failed_replay(&cluster)?;
    all_equal(&cluster)
}

fn refusals(cluster: &Cluster) -> Result<()> {
    let cases = [
        ("EXPLAIN ANALYZE CREATE TABLE explained AS SELECT 1", "EXPLAIN"),
        (
            "PREPARE p AS SELECT 1 INTO explained; EXPLAIN ANALYZE EXECUTE p",
            "EXPLAIN",
        ),
        ("ALTER ROLE app SET work_mem FROM CURRENT", "work_mem"),
        ("ALTER FUNCTION hit SET work_mem FROM CURRENT", "work_mem"),
        (
            "CREATE FUNCTION one() RETURNS int SET work_mem FROM CURRENT RETURN 1",
            "work_mem",
        ),
        ("CREATE TEMP TABLE t (); DROP TABLE t, b", "temporary"),
        ("CREATE TEMP TABLE t (); CREATE TABLE u (LIKE t)", "temporary"),
        ("ALTER TABLE a ADD hit int DEFAULT hit()", "counters"),
        ("CREATE MATERIALIZED VIEW hits AS SELECT hit()", "counters"),
        (
            "CREATE FUNCTION pg_temp.one() RETURNS int RETURN 1; CREATE TABLE u (id int DEFAULT pg_temp.one())",
            "temporary",
        ),
        ("CREATE TABLE prepared (); PREPARE TRANSACTION 'p'", "COMMIT"),
    ];
    for (statement, word) in cases {
        cluster.node(1)?.rejects(statement, &["0A000"], &[word])?;
    }
    // A statement that the role may not run freezes nothing.
    let mut session = cluster.node(1)?.session()?;
    session.exec("SET ROLE app; BEGIN; CREATE TABLE unprivileged (); SAVEPOINT s")?;
    for statement in [
        "ALTER TYPE mood RENAME TO taken",
        "DROP TABLE a",
        "CREATE TABLE r (id int REFERENCES a)",
    ] {
        ensure!(session.exec(statement).is_err(), "{statement} succeeded");
        session.exec("ROLLBACK TO s")?;
    }
    let locks =
        "SELECT count(*) FROM pg_locks WHERE classid = 'pg_extension'::regclass AND objsubid = 4 AND granted";
    cluster.node(2)?.eventually(locks, "0")?;
    session.exec("ROLLBACK")
}

/// Other nodes read a statement as its origin has, and store no setting that its role may not make there.
fn string_constants(cluster: &Cluster) -> Result<()> {
    const OFF: &str = "SET standard_conforming_strings = off";
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec(r"SET ROLE app; CREATE FUNCTION app.tuned() RETURNS text RETURN 'a\b'; CREATE MATERIALIZED VIEW slashed AS SELECT 'a\b'; RESET ROLE")?;
    // With the new value, the first constant ends later, and the second one becomes a clause.
    let smuggled = r"ALTER FUNCTION app.tuned() SET application_name = 'a\' SET search_path = ' SET log_statement = none --'";
    let mut changed = vec![r"SET backslash_quote = off; COMMENT ON TABLE a IS E'it\'s'".to_owned()];
    if one.install.major < 19 {
        changed.extend(
            [
                smuggled,
                r"CREATE MATERIALIZED VIEW misread AS SELECT 'a\b'",
                "COMMENT ON FUNCTION app.tuned() IS U&'a'",
                r"DO $$ BEGIN FOR i IN 1..2 LOOP COMMENT ON FUNCTION app.tuned() IS 'a\b'; SET standard_conforming_strings = on; END LOOP; END $$",
            ]
            .map(|statement| format!("SET ROLE app; {OFF}; {statement}")),
        );
        // A change in a query of its own is sent. The bound is sent as the server writes it.
        let mut session = one.session()?;
        session.exec(OFF)?;
        session.exec(
            r"COMMENT ON FUNCTION app.tuned() IS 'a\\b\'c'; CREATE TABLE paths (p text PRIMARY KEY) PARTITION BY LIST (p);
              CREATE TABLE paths_1 PARTITION OF paths FOR VALUES IN (current_user || '\\b')",
        )?;
        two.eventually("SELECT obj_description(to_regproc('app.tuned'))", r"a\b'c")?;
    }
    for statement in changed {
        one.rejects(&statement, &["0A000"], &["parsed under other settings"])?;
    }

    // An origin of an earlier release sends such a clause. Here a privilege on one node stands in for that.
    let privilege = |verb: &str| run(cluster, 1, &format!("SET ha.replicate_ddl = off; {verb}"));
    privilege("GRANT SET ON PARAMETER log_statement TO app")?;
    run(
        cluster,
        1,
        "SET ROLE app; ALTER FUNCTION app.tuned() SET log_statement = none SET work_mem = '5MB'; ALTER ROLE app SET log_statement = none",
    )?;
    let stored =
        "SELECT proconfig, (SELECT count(*) FROM pg_db_role_setting WHERE setconfig::text ~ 'log_statement'),
                         (SELECT count(*) FROM ha.events WHERE details ->> 'setting' = 'log_statement')
                    FROM pg_proc WHERE proname = 'tuned'";
    two.eventually(stored, "{work_mem=5MB} | 0 | 2")?;
    privilege(
        "ALTER FUNCTION app.tuned() RESET log_statement; ALTER ROLE app RESET log_statement; REVOKE SET ON PARAMETER log_statement FROM app",
    )?;
    // With the privilege on all nodes, the setting is stored on all.
    run(
        cluster,
        1,
        "GRANT SET ON PARAMETER log_statement TO app; SET ROLE app; ALTER FUNCTION app.tuned() SET log_statement = none",
    )?;
    two.eventually(stored, "{work_mem=5MB,log_statement=none} | 0 | 2")?;
    all_equal(cluster)?;
    run(
        cluster,
        1,
        "DROP TABLE IF EXISTS paths; DROP MATERIALIZED VIEW app.slashed; REVOKE SET ON PARAMETER log_statement FROM app",
    )
}

/// A statement that fails on a node stops its stream until it is repaired or skipped. A role gains no rights.
fn failed_replay(cluster: &Cluster) -> Result<()> {
    let second = cluster.node(2)?;
    let stopped = |words: &str| {
        let query = format!("SELECT count(*) FROM ha.status_subscriptions WHERE last_error LIKE '%{words}%'");
        second.eventually(&query, "1")
    };
    // After the origin has compared the roles.
    let mut session = cluster.node(1)?.session()?;
    session
        .exec("SET ha.try_ddl = off; SET ROLE app; BEGIN; CREATE TABLE later (id int PRIMARY KEY); INSERT INTO later VALUES (1)")?;
    run(cluster, 2, "SET ha.replicate_ddl = off; ALTER ROLE app SUPERUSER")?;
    session.exec("COMMIT")?;
    stopped("is a superuser here")?;
    run(
        cluster,
        2,
        "SET ha.replicate_ddl = off; ALTER ROLE app NOSUPERUSER; CREATE VIEW twice AS SELECT 1",
    )?;
    run(cluster, 1, "SET ha.try_ddl = off; CREATE VIEW twice AS SELECT 1")?;
    stopped("could not apply CREATE VIEW")?;
    let skip =
        "SELECT substring(last_error FROM 'SELECT ha.sub_skip_lsn[^)]*[)]') FROM ha.status_subscriptions
                 WHERE last_error IS NOT NULL";
    second.exec(&second.text(skip)?)?;
    second.eventually(
        "SELECT command_tag FROM ha.ddl_history WHERE state = 'skipped'",
        "CREATE VIEW",
    )?;
    run(cluster, 2, "DROP VIEW twice")
}

fn modes(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cluster.create_database()?;
    cluster.everywhere("CREATE EXTENSION pg_ha")?;
    cluster.on_all(|node| cluster.create_node(node))?;
    cluster.subscribe(2, 1)?;
    let switch = |words: &[&str]| {
        one.rejects("SELECT ha.set_schema_mode('automatic')", &["55000"], words)
            .map(drop)
    };
    switch(&["subscriptions"])?;
    cluster.subscribe(1, 2)?;
    one.exec("CREATE TABLE stays (id int PRIMARY KEY)")?;
    switch(&["stays"])?;
    let command = "CREATE TABLE stays (id int PRIMARY KEY); CREATE TABLE sent (id serial PRIMARY KEY)";
    one.exec(&format!(
        "DROP TABLE stays; SELECT ha.replicate_ddl({})",
        literal(command)
    ))?;
    one.exec("SELECT ha.replicate_ddl('COMMENT ON TABLE sent IS NULL', '{}')")?;
    cluster.sync_all()?;
    two.expect(
        "SELECT string_agg(state, ' ') FROM ha.ddl_history",
        "applied applied skipped",
    )?;
    two.exec("SELECT ha.set_schema_mode('automatic')")?;
    one.exec("ALTER TABLE sent ADD v int")?;
    cluster.sync_all()?;
    cluster.everywhere("INSERT INTO sent (v) VALUES (1)")?;
    all_equal(&cluster)?;
    two.expect("SELECT count(*) FROM sent", "2")?;
    one.exec("SELECT ha.set_schema_mode('manual')")?;
    cluster.everywhere("ALTER TABLE sent ADD w int")?;
    all_equal(&cluster)
}
