//! Guards against a wait for a token that never ends, or that stalls the holder's own group.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;

use anyhow::{Result, anyhow, ensure};

use super::support::{Pending, TROUBLE, WAITING, app, fails, strict};
use crate::harness::cluster::Plan;
use crate::harness::node::Node;
use crate::harness::sql::{self, Session};
use crate::harness::{compare, http};
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "strict_deadlocks",
        "a deadlock across groups is not ended",
        deadlocks,
    )
    .full_only(),
    Scenario::new(
        "strict_open_transaction",
        "one open transaction stalls its own group, or others without a reason",
        open_transaction,
    )
    .full_only(),
    Scenario::new(
        "strict_ended_waits",
        "a session waits for a write set that is gone, or for a long delay between reconnections",
        ended_waits,
    )
    .full_only(),
    Scenario::new(
        "strict_migrations",
        "migrations fail or lose writes while two groups write strict tables",
        migrations,
    )
    .weight(2)
    .full_only(),
];

const SCHEMA: &str = "CREATE TABLE a (id int PRIMARY KEY, n int); CREATE TABLE b (LIKE a INCLUDING ALL);
                      CREATE TABLE c (LIKE a INCLUDING ALL); CREATE TABLE loose (LIKE a INCLUDING ALL);
                      INSERT INTO a SELECT g, 0 FROM generate_series(1, 8) g; INSERT INTO b TABLE a; INSERT INTO loose TABLE a;
                      SELECT ha.table_set_consistency('loose', 'eventual')";

fn begin(node: &Node, statement: &str) -> Result<Session> {
    let mut session = app(node)?;
    session.exec(&format!("BEGIN; {statement}"))?;
    Ok(session)
}

/// Exactly one of them fails with 40P01, well before `ha.token_timeout` would give 55P03.
fn one_gives_way(waits: [(Session, &str); 2]) -> Result<()> {
    let pending = waits.map(|(session, statement)| Pending::start(session, &format!("{statement}; COMMIT")));
    let mut outcomes = Vec::new();
    for statement in pending {
        outcomes.push(statement.finish()?.1);
    }
    outcomes.sort();
    ensure!(
        outcomes == ["(no rows)", "40P01"],
        "the two transactions ended with {outcomes:?}"
    );
    Ok(())
}

fn deadlocks(stage: &Stage) -> Result<()> {
    let cluster = strict(stage, Plan::nodes(2), SCHEMA)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("SELECT ha.table_set_consistency('b', 'strict', 'other')")?;
    cluster.sync_all()?;
    let (a, b) = (
        "UPDATE a SET n = n + 1 WHERE id = 1",
        "UPDATE b SET n = n + 1 WHERE id = 1",
    );
    one_gives_way([(begin(one, a)?, b), (begin(two, b)?, a)])?;

    // The token is in the stream, behind a change that waits for the requester's row.
    let mut blocker = begin(two, "UPDATE loose SET n = 1")?;
    one.exec(&format!("{a}; UPDATE loose SET n = 2"))?;
    fails(&mut blocker, a, "40P01")?;

    // The holder's writer waits for the freeze of a migration, which then needs the token.
    let writer = begin(one, a)?;
    let migration = begin(two, "ALTER TABLE c ADD CHECK (n > 0)")?;
    one_gives_way([
        (writer, "INSERT INTO c VALUES (1, 1)"),
        (migration, "UPDATE a SET n = 0"),
    ])?;

    // A writer has locked its table and waits for the token, which a migration of that table holds.
    let migration = begin(one, a)?;
    let writer = Pending::start(app(two)?, "INSERT INTO c VALUES (2, 2)");
    two.eventually(WAITING, "1")?;
    let migration = Pending::start(migration, "ALTER TABLE c RENAME n TO m; COMMIT");
    writer.expect("40P01")?;
    migration.expect("(no rows)")?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["a", "b", "c", "loose"])
}

fn open_transaction(stage: &Stage) -> Result<()> {
    let cluster = strict(stage, Plan::nodes(2).with("ha.http", "on"), SCHEMA)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let mut open = begin(one, "UPDATE a SET n = 1 WHERE id = 1")?;
    let waiter = Pending::start(
        app(two)?,
        "SET ha.token_timeout = 0; UPDATE a SET n = n + 1 WHERE id = 1 RETURNING n",
    );
    let status = "SELECT holder, waiting, blocked_by FROM ha.status_write_sets";
    let process = open.text("SELECT pg_backend_pid()")?;
    one.eventually(status, &format!("n1 | 0 | the transaction of process {process}"))?;
    two.expect(status, "n1 | 1 | group \"n1\"")?;
    two.eventually(
        "SELECT wait_event_type FROM pg_stat_activity WHERE query LIKE 'SET ha.token%'",
        "Extension",
    )?;
    http::wait_for(two, "/metrics", |page| {
        page.body
            .contains("pg_ha_write_set_waiting{scope=\"n2\",name=\"n2\",write_set=\"default\"} 1")
    })?;
    http::wait_for(one, "/ui", |page| {
        page.body
            .contains(&format!("the transaction of process {process}"))
    })?;

    // An application may use a second connection within the first one's transaction.
    one.exec("SET LOCAL lock_timeout = '5s'; UPDATE a SET n = 1 WHERE id = 2")?;
    two.exec("SELECT FROM a; UPDATE loose SET n = 1")?;
    for limit in ["ha.token_timeout", "lock_timeout"] {
        two.rejects(
            &format!("SET LOCAL {limit} = '300ms'; DELETE FROM a"),
            &["55P03"],
            &["default", "group \"n1\""],
        )?;
    }
    fails(
        &mut app(two)?,
        "SET statement_timeout = '200ms'; DELETE FROM a",
        "57014",
    )?;
    two.expect(WAITING, "1")?;
    open.exec("COMMIT")?;
    waiter.expect("2")?;
    two.expect(status, "n2 | 0 | NULL")?;

    two.exec(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE backend_type = 'pg_ha token worker'",
    )?;
    one.expect(
        "SET LOCAL ha.token_timeout = 0; UPDATE a SET n = n + 1 WHERE id = 1 RETURNING n",
        "3",
    )
}

fn migrations(stage: &Stage) -> Result<()> {
    let cluster = strict(stage, Plan::nodes(2), SCHEMA)?;
    let is_over = AtomicBool::new(false);
    let write = |id: usize| -> Result<(usize, usize)> {
        let (mut session, mut done, mut deadlocks) = (app(cluster.node(1 + id % 2)?)?, 0, 0);
        while !is_over.load(Relaxed) {
            match session.exec(&format!(
                "UPDATE a SET n = n + 1 WHERE id = {id}; UPDATE b SET n = n + 1 WHERE id = {id}"
            )) {
                Ok(()) => done += 1,
                Err(error) if sql::server_error(&error).is_some_and(|error| error.sqlstate == "40P01") => {
                    deadlocks += 1
                }
                Err(error) => return Err(error),
            }
        }
        Ok((done, deadlocks))
    };
    let migrate = |number: usize| {
        let table = ["a", "b"][number / 2 % 2];
        app(cluster.node(1 + number % 2)?)?.exec(&format!(
            "ALTER TABLE {table} ADD CHECK (n >= -{number}); INSERT INTO c VALUES ({number})"
        ))
    };
    let (mut done, mut deadlocks) = (0, 0);
    thread::scope(|scope| {
        let writers: Vec<_> = (1..=4).map(|id| scope.spawn(move || write(id))).collect();
        let migrated = (0..stage.repetitions(4, 40)).try_for_each(migrate);
        is_over.store(true, Relaxed);
        for writer in writers {
            let counts = writer.join().map_err(|_| anyhow!("a writer panicked"))??;
            (done, deadlocks) = (done + counts.0, deadlocks + counts.1);
        }
        migrated
    })?;
    stage.measured(format!("{done} transactions, {deadlocks} ended by 40P01"));
    cluster.sync_all()?;
    cluster.expect_all(
        "SELECT (SELECT sum(n) FROM a), sum(n) FROM b",
        &format!("{done} | {done}"),
    )?;
    cluster.expect_all(TROUBLE, "0 | 0 | 0")
}

fn ended_waits(stage: &Stage) -> Result<()> {
    let cluster = strict(stage, Plan::nodes(2), SCHEMA)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("SELECT ha.table_set_consistency('a', 'strict', 'own')")?;
    cluster.sync_all()?;
    let holder = begin(one, "SELECT FROM a WHERE id = 1 FOR UPDATE")?;
    let waiter = Pending::start(app(two)?, "SELECT n FROM a WHERE id = 2 FOR UPDATE");
    two.eventually(WAITING, "1")?;
    one.exec("SELECT ha.table_set_consistency('a', 'strict')")?;
    waiter.expect("0")?;
    drop(holder);

    for setting in ["ha.retry_min", "ha.retry_max"] {
        two.exec(&format!("ALTER SYSTEM SET {setting} = '1h'"))?;
    }
    two.restart()?;
    one.exec("UPDATE a SET n = 1")?;
    one.restart()?;
    two.exec("SET ha.token_timeout = '1min'; UPDATE a SET n = n + 1")?;
    two.expect("SELECT DISTINCT n FROM a", "2")
}
