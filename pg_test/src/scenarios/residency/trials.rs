//! Failure story: while a group checks its private rows for another's DDL, replication stands still, or the check errs.

use std::time::Duration;

use anyhow::{Result, anyhow, ensure};

use super::support::{as_owner, finish, refuses, run, two_regions};
use crate::harness::cluster::Cluster;
use crate::harness::{sql, wait};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "residency_slow_checks",
        "a slow check of private rows holds up the origin's stream",
        slow_checks,
    )
    .full_only(),
    Scenario::new(
        "residency_rewritten_parent",
        "a rewrite of a shared table fails on the foreign keys of private rows",
        rewritten_parent,
    )
    .full_only(),
];

/// `slow()` waits while the local table `gate` has a row, and `asked` counts its calls. Both exist in each group.
const SCHEMA: &str = "CREATE SCHEMA own; SELECT ha.schema_set_residency('own', 'local');
    CREATE TABLE own.gate (); CREATE SEQUENCE own.asked;
    CREATE FUNCTION wait_at_gate() RETURNS bool LANGUAGE plpgsql AS $$ BEGIN
        PERFORM nextval('own.asked');
        WHILE EXISTS (TABLE own.gate) LOOP PERFORM pg_sleep(0.02); END LOOP;
        RETURN true;
    END $$;
    CREATE FUNCTION slow(int) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN public.wait_at_gate(); END';
    CREATE TABLE plain (id serial PRIMARY KEY); CREATE TABLE emptied (id int); INSERT INTO plain DEFAULT VALUES;
    CREATE DOMAIN amount AS int; CREATE TABLE own.notes (id int, n amount, email text);
    CREATE MATERIALIZED VIEW own.report AS SELECT slow(id) FROM own.notes;
    CREATE TABLE keys (id int PRIMARY KEY); INSERT INTO keys VALUES (1); CREATE TABLE own.marks AS SELECT mark()";

const WAITING: &str = "SELECT backend_type FROM pg_stat_activity WHERE wait_event = 'PgSleep'";
const TRIAL: &str = "pg_ha DDL trial";
const JOB: &str = "pg_ha DDL job";

/// Fails unless n1's changes reach n2.
fn stream_flows(cluster: &Cluster) -> Result<()> {
    cluster
        .node(1)?
        .exec("INSERT INTO plain DEFAULT VALUES; TRUNCATE emptied")?;
    cluster.sync(1, 2)
}

/// Runs a statement on n1, and `meanwhile` while n2 checks it.
fn while_checked(cluster: &Cluster, sql: &str, meanwhile: impl FnOnce() -> Result<()>) -> Result<Result<()>> {
    let (mut session, us) = (cluster.node(1)?.session()?, cluster.node(2)?);
    us.exec("INSERT INTO own.gate DEFAULT VALUES")?;
    let sql = as_owner(sql);
    let statement = std::thread::spawn(move || session.exec(&sql));
    us.eventually(WAITING, TRIAL)?;
    meanwhile()?;
    us.exec("DELETE FROM own.gate")?;
    statement
        .join()
        .map_err(|_| anyhow!("the statement's thread panicked"))
}

fn slow_checks(stage: &Stage) -> Result<()> {
    let cluster = two_regions(stage, 2, SCHEMA)?;
    let (eu, us) = (cluster.node(1)?, cluster.node(2)?);
    run(&cluster, 2, "INSERT INTO own.notes VALUES (1, 1, mark())")?;
    run(
        &cluster,
        1,
        "ALTER TABLE own.notes ADD CONSTRAINT later CHECK (slow(id)) NOT VALID",
    )?;
    // Only the trial calls the function. The replay trusts it.
    for sql in [
        "ALTER TABLE own.notes VALIDATE CONSTRAINT later",
        "ALTER TABLE own.notes ADD CHECK (slow(-id)), ALTER id SET NOT NULL, ADD FOREIGN KEY (id) REFERENCES keys",
        "ALTER DOMAIN amount ADD CHECK (slow(VALUE))",
    ] {
        let mut calls = 0;
        while_checked(&cluster, sql, || {
            stream_flows(&cluster)?;
            if sql.contains("VALIDATE") {
                // As on one server, it blocks no writer.
                us.exec("DELETE FROM own.notes WHERE id = 0")?;
            }
            us.eventually(WAITING, TRIAL)?;
            calls = us.number("SELECT last_value FROM own.asked")?;
            Ok(())
        })??;
        cluster.sync_all()?;
        us.expect("SELECT last_value FROM own.asked", &calls.to_string())?;
    }
    cluster.expect_all(
        "SELECT count(*), bool_and(convalidated) FROM pg_constraint \
          WHERE contype IN ('c', 'f') AND (conrelid = 'own.notes'::regclass OR contypid = 'amount'::regtype)",
        "4 | t",
    )?;
    us.expect(
        "SELECT attname FROM pg_attribute WHERE attrelid = 'own.notes'::regclass AND attnum > 0 AND attnotnull",
        "id",
    )?;
    // The trial is in the applier's lock group, and so cannot lead one of parallel workers.
    run(
        &cluster,
        1,
        "CREATE FUNCTION is_serial() RETURNS bool LANGUAGE plpgsql SET max_parallel_workers_per_gather = 2
            SET parallel_setup_cost = 0 SET parallel_tuple_cost = 0 SET min_parallel_table_scan_size = 0
            AS $$ DECLARE plan text; BEGIN EXECUTE 'EXPLAIN TABLE public.keys' INTO plan; RETURN plan !~ 'Gather'; END $$;
         ALTER TABLE own.notes ADD CONSTRAINT serial CHECK (is_serial()); ALTER TABLE own.notes DROP CONSTRAINT serial",
    )?;
    eu.expect("SELECT is_serial()", "f")?;

    interruptions(&cluster)?;

    // What each group must compute is left to a job.
    while_checked(
        &cluster,
        "CREATE INDEX slow_index ON own.notes (slow(id))",
        || {
            stream_flows(&cluster)?;
            wait::let_run(Duration::from_secs(1))
        },
    )??;
    cluster.sync_all()?;
    us.eventually(
        "SELECT indisvalid FROM pg_index WHERE indexrelid = 'own.slow_index'::regclass",
        "t",
    )?;
    us.expect(
        "SELECT entry::jsonb #> '{action,run,is_job}' FROM ha.ddl_log ORDER BY ddl_id DESC LIMIT 1",
        "true",
    )?;
    us.exec("INSERT INTO own.gate DEFAULT VALUES")?;
    eu.exec(&as_owner(
        "REFRESH MATERIALIZED VIEW own.report; CREATE MATERIALIZED VIEW own.second AS TABLE own.report",
    ))?;
    stream_flows(&cluster)?;
    us.eventually(WAITING, JOB)?;
    us.expect(
        "SELECT relation, action FROM ha.ddl_jobs",
        "own.report | refresh\nown.second | refresh",
    )?;
    us.exec("DELETE FROM own.gate")?;
    us.eventually("TABLE ha.ddl_jobs", "(no rows)")?;
    us.expect("TABLE own.second", "t")?;
    finish(&cluster)
}

/// A check ends with its statement, and a statement with its check.
fn interruptions(cluster: &Cluster) -> Result<()> {
    const CHECK: &str = "ALTER TABLE own.notes ADD CONSTRAINT third CHECK (slow(id + 1))";
    let (eu, us) = (cluster.node(1)?, cluster.node(2)?);
    us.exec("INSERT INTO own.gate DEFAULT VALUES")?;
    let mut session = eu.session()?;
    session.exec("SET statement_timeout = '2s'")?;
    let timeout = session.exec(CHECK).err();
    let code = timeout.as_ref().and_then(sql::server_error);
    ensure!(
        code.is_some_and(|error| error.full_text().contains("statement timeout")),
        "{timeout:?}"
    );
    us.eventually(
        &format!("SELECT FROM pg_stat_activity WHERE backend_type = '{TRIAL}'"),
        "(no rows)",
    )?;
    us.exec("DELETE FROM own.gate")?;

    let terminate = format!(
        "SELECT pg_terminate_backend(pid, 9000) FROM pg_stat_activity WHERE backend_type = '{TRIAL}'"
    );
    let lost = while_checked(cluster, CHECK, || us.exec(&terminate))?.err();
    ensure!(format!("{lost:?}").contains("was interrupted"), "{lost:?}");

    // This TRUNCATE cannot be applied as a delete, so the check starts again.
    while_checked(cluster, CHECK, || {
        eu.exec("TRUNCATE emptied RESTART IDENTITY")?;
        cluster.sync(1, 2)?;
        us.eventually(WAITING, TRIAL)
    })??;
    cluster.sync_all()
}

fn rewritten_parent(stage: &Stage) -> Result<()> {
    const ROWS: &str = "INSERT INTO notes VALUES (1, mark()); INSERT INTO parted VALUES (2, mark()); INSERT INTO visits VALUES (1, 0)";
    let schema = "CREATE TABLE accounts (id int PRIMARY KEY); INSERT INTO accounts VALUES (1), (2);
        CREATE TABLE orders (account int REFERENCES accounts); INSERT INTO orders VALUES (1);
        CREATE TABLE notes (account int REFERENCES accounts ON DELETE CASCADE, email text);
        CREATE TABLE parted (account int REFERENCES accounts, email text) PARTITION BY LIST (account);
        CREATE TABLE parted_all PARTITION OF parted DEFAULT;
        CREATE TABLE visits (account int REFERENCES accounts, kind int);
        SELECT ha.table_set_residency('notes', 'local'), ha.table_set_residency('parted', 'local'),
               ha.table_set_residency('visits', 'shared', 'kind > 0');
        INSERT INTO visits VALUES (1, 1)";
    let cluster = two_regions(stage, 2, &format!("{schema}; {ROWS}"))?;
    let (eu, us) = (cluster.node(1)?, cluster.node(2)?);
    run(&cluster, 2, ROWS)?;
    run(
        &cluster,
        1,
        "ALTER TABLE accounts ALTER id TYPE bigint, ADD token uuid DEFAULT gen_random_uuid()",
    )?;
    run(
        &cluster,
        2,
        "ALTER TABLE accounts ADD n serial UNIQUE, ADD r float8 NOT NULL DEFAULT random(), ALTER id TYPE int",
    )?;
    let accounts = "SELECT string_agg(a::text, ' ' ORDER BY id) FROM accounts a";
    us.expect(accounts, &eu.text(accounts)?)?;
    cluster.expect_all(
        "SELECT (SELECT count(token) FROM accounts), (SELECT count(*) FROM orders), (SELECT count(*) FROM visits), \
                notes.email = mark(), parted.email = mark() FROM notes, parted",
        "2 | 1 | 2 | t | t",
    )?;
    // A true violation in the other group is still found.
    run(&cluster, 1, "DELETE FROM parted")?;
    refuses(
        eu,
        "ALTER TABLE accounts ALTER id TYPE bigint USING id * id, ADD other uuid DEFAULT gen_random_uuid()",
        "23503",
        "in group \"n2\"",
    )?;
    finish(&cluster)
}
