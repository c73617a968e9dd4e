//! Failure story: a change cannot be applied, or not yet: a constraint, a missing table, a lock, a deadlock with a
//! local user. It is skipped, the subscriber's log fills up, other sessions are blocked, or apply does not resume once
//! the cause is gone.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::sql;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{add_everywhere, counter, local_users_are_fine, wait_no_lag, worker_lines};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "apply_stops_constraint",
        "a change that violates a local constraint is skipped, or fills the log",
        constraint,
    )
    .full_only(),
    Scenario::new(
        "apply_stops_missing_table",
        "changes of a table that the subscriber lacks are thrown away",
        missing_table,
    )
    .full_only(),
    Scenario::new(
        "apply_stops_lock",
        "an applier that waits for a lock is taken for a dead subscriber",
        lock,
    )
    .full_only(),
    Scenario::new(
        "apply_stops_deadlock",
        "an applier that loses a deadlock against a local user drops its transaction",
        deadlock,
    )
    .full_only(),
];

const TABLE: &str = "CREATE TABLE t (id int PRIMARY KEY, v int); CREATE TABLE other (id int PRIMARY KEY)";

fn prepare(stage: &Stage, plan: Plan) -> Result<Arc<Cluster>> {
    let cluster = stage.mesh(plan, TABLE)?;
    add_everywhere(&cluster, "default", &["t", "other"])?;
    Ok(cluster)
}

/// The subscription n2 <- n1 says that it has failed and why; the log says so once; the other direction and local
/// users go on; nothing after the failed transaction is applied.
fn stopped(cluster: &Cluster, since: u64, words: &[&str]) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    cluster.wait_status(two, "sub_n2_n1", "failed")?;
    one.exec("INSERT INTO other VALUES (1)")?;
    let mut local = 1000;
    wait::holds(
        "the failed change waits and the log stays quiet",
        Duration::from_secs(6),
        || {
            local += 1;
            local_users_are_fine(two, &format!("INSERT INTO other VALUES ({local})"))?;
            let count = two.number("SELECT count(*) FROM other WHERE id = 1")?;
            ensure!(count == 0, "a later transaction overtook the one that failed");
            let lines = worker_lines(two, since)?;
            ensure!(
                lines.len() <= 3,
                "{} log lines about one failure:\n{}",
                lines.len(),
                lines.join("\n")
            );
            Ok(())
        },
    )?;
    let error = cluster
        .status_of(two, "sub_n2_n1", "last_error")?
        .unwrap_or_default();
    for word in words {
        ensure!(
            error.contains(word),
            "last_error does not mention {word:?}: {error}"
        );
    }
    cluster.sync(2, 1)
}

/// Once the cause is gone, all changes arrive without intervention.
fn expect_resumes(cluster: &Cluster) -> Result<()> {
    cluster.sync_all()?;
    compare::identical(cluster, &["t", "other"])?;
    wait_no_lag(cluster)
}

fn constraint(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(2).with("ha.exception_behaviour", "stop"))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    two.exec("ALTER TABLE t ADD CONSTRAINT small CHECK (v < 100)")?;
    let since = two.log_position();
    one.exec("BEGIN; INSERT INTO t VALUES (1, 1); INSERT INTO t VALUES (2, 200); COMMIT")?;
    stopped(&cluster, since, &["small", "23514"])?;
    let count = two.number("SELECT count(*) FROM t")?;
    ensure_rows!(
        count == 0,
        "half of the failed transaction is there: {count} rows"
    );
    two.exec("ALTER TABLE t DROP CONSTRAINT small")?;
    expect_resumes(&cluster)
}

fn missing_table(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(2).with("ha.exception_behaviour", "stop"))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let since = two.log_position();
    one.exec(
        "CREATE TABLE late (id int PRIMARY KEY, v int); SELECT ha.repset_add_table('default', 'late');
         INSERT INTO late VALUES (1, 1)",
    )?;
    stopped(&cluster, since, &["late"])?;
    // A table that lacks a column is no better.
    two.exec("CREATE TABLE late (id int PRIMARY KEY)")?;
    let what = "last_error names the missing column";
    wait::until(what, TIMEOUT, || {
        let error = cluster
            .status_of(two, "sub_n2_n1", "last_error")?
            .unwrap_or_default();
        Ok(Probe::when(error.contains("\"v\""), error))
    })?;
    two.exec("ALTER TABLE late ADD COLUMN v int")?;
    expect_resumes(&cluster)?;
    compare::identical(&cluster, &["late"])
}

fn lock(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2)
        .with("wal_sender_timeout", "5s")
        .with("wal_receiver_timeout", "5s")
        .with("wal_receiver_status_interval", "1s");
    let cluster = prepare(stage, plan)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let senders = "SELECT active_pid FROM pg_replication_slots WHERE active";
    let before = one.text(senders)?;
    let mut holder = two.session()?;
    holder.exec("BEGIN; LOCK TABLE t IN ACCESS EXCLUSIVE MODE")?;
    // Far more than the buffers hold, so that the stream itself stalls.
    for part in 0..20 {
        let insert =
            format!("INSERT INTO t SELECT {part} * 10000 + g, g FROM generate_series(1, 10000) AS g");
        one.exec(&insert)?;
    }
    wait::holds(
        "the stream survives while the applier waits for a lock",
        Duration::from_secs(8),
        || {
            let now = sql::show(&one.rows(senders)?);
            ensure!(now == before, "the walsender was {before} and is {now}");
            Ok(())
        },
    )?;
    holder.exec("COMMIT")?;
    expect_resumes(&cluster)
}

fn deadlock(stage: &Stage) -> Result<()> {
    let cluster = prepare(
        stage,
        Plan::nodes(2)
            .with("deadlock_timeout", "2s")
            .with("log_lock_waits", "off"),
    )?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("INSERT INTO t SELECT g, 0 FROM generate_series(1, 2) AS g")?;
    cluster.sync(1, 2)?;
    let since = two.log_position();
    for round in 1..=3 {
        let mut local = two.session()?;
        // Either of the two may be chosen as the victim; a large deadlock_timeout leaves it to the applier.
        local.exec("SET deadlock_timeout = '60s'; BEGIN; SELECT * FROM t WHERE id = 2 FOR UPDATE")?;
        one.exec(&format!(
            "BEGIN; UPDATE t SET v = {round} WHERE id = 1; UPDATE t SET v = {round} WHERE id = 2; COMMIT"
        ))?;
        wait::until("the applier waits for the local user's row", TIMEOUT, || {
            let waiting = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'pg_ha applier' AND wait_event_type = 'Lock'";
            let count = sql::show(&two.rows(waiting)?);
            Ok(Probe::when(
                count == "1",
                format!("{count} appliers wait for a lock"),
            ))
        })?;
        // Completes the deadlock. The applier aborts and retries.
        if let Err(error) = local.exec("SELECT * FROM t WHERE id = 1 FOR UPDATE; COMMIT") {
            bail!("round {round}: the local user lost: {error:#}");
        }
        cluster.sync(1, 2)?;
        compare::identical(&cluster, &["t"])?;
    }
    expect_resumes(&cluster)?;
    let retries = counter(&cluster, two, "sub_n2_n1", "retries")?;
    ensure!(
        retries >= 3,
        "the applier lost 3 deadlocks, and counts {retries} retries"
    );
    // A retry is enough: no failure, no reconnection, no log message.
    let lines = worker_lines(two, since)?;
    ensure!(
        lines.is_empty(),
        "a deadlock is no failure, yet the log says:\n{}",
        lines.join("\n")
    );
    Ok(())
}
