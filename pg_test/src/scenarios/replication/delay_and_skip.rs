//! Failure story: delaying or skipping a transaction has the wrong effect: another transaction is skipped too, a crash
//! brings back a skipped one, or a delayed subscriber is taken for dead or cannot be stopped.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use testkit::process;

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::node::Node;
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{add_everywhere, change_options, disable, enable, wait_no_lag};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "apply_held_skip",
        "skipping a transaction leaves out another one too, or it comes back after a crash",
        skip,
    )
    .full_only(),
    Scenario::new(
        "apply_held_taken_back",
        "a transaction is skipped although the request was cancelled",
        taken_back,
    )
    .full_only(),
    Scenario::new(
        "apply_held_delay",
        "a delayed subscriber applies too early, times out, or cannot be stopped",
        delay,
    )
    .full_only(),
    Scenario::new(
        "apply_held_delay_altered",
        "a subscription that gets a delay within a transaction counts as failed until the delay is over",
        delay_altered,
    )
    .full_only(),
    Scenario::new(
        "apply_held_blocked",
        "a subscription stalls without showing the cause",
        blocked,
    )
    .full_only(),
    Scenario::new(
        "apply_held_large",
        "a large or a prepared transaction is applied although it was to be skipped, or before its time",
        large,
    )
    .full_only(),
];

const NAME: &str = "sub_n2_n1";
const TABLE: &str = "CREATE TABLE t (id int PRIMARY KEY, v int)";

fn prepare(stage: &Stage, plan: Plan) -> Result<Arc<Cluster>> {
    let cluster = stage.mesh(plan, TABLE)?;
    add_everywhere(&cluster, "default", &["t"])?;
    cluster.sync_all()?;
    Ok(cluster)
}

fn last_error(cluster: &Cluster, node: &Node, word: &str) -> Result<String> {
    wait::until(
        &format!("last_error of {NAME} mentions {word:?}"),
        TIMEOUT,
        || {
            let error = cluster.status_of(node, NAME, "last_error")?.unwrap_or_default();
            Ok(if error.contains(word) {
                Probe::Ready(error)
            } else {
                Probe::NotYet(error)
            })
        },
    )
}

/// The statement that the message offers.
fn offered(error: &str) -> Result<&str> {
    let start = error
        .find("SELECT ha.sub_skip_lsn")
        .context("no statement in the error")?;
    let length = error[start..]
        .find(" to skip the transaction")
        .context("no end of the statement")?;
    Ok(&error[start..start + length])
}

fn skip(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(2).with("ha.exception_behaviour", "stop"))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    two.exec("ALTER TABLE t ADD CONSTRAINT small CHECK (v < 100)")?;
    one.exec("INSERT INTO t VALUES (1, 1)")?;
    one.exec("BEGIN; INSERT INTO t VALUES (2, 2); INSERT INTO t VALUES (3, 300); COMMIT")?;
    one.exec("INSERT INTO t VALUES (4, 4)")?;
    let error = last_error(&cluster, two, "small")?;
    let statement = offered(&error)?;

    // An LSN that is already applied, and an invalid LSN, are rejected.
    let applied =
        two.text("SELECT applied_lsn FROM ha.status_subscriptions WHERE subscription_name = 'sub_n2_n1'")?;
    for wrong in [format!("'{applied}'"), "'0/0'".to_owned(), "'0/1'".to_owned()] {
        let call = format!("SELECT ha.sub_skip_lsn('{NAME}', {wrong})");
        two.rejects(&call, &["22023"], &["last_error"])?;
    }
    // A position at which nothing ends, beyond the failing transaction, does not help; it can be taken back.
    two.exec(&format!("SELECT ha.sub_skip_lsn('{NAME}', 'FFFF/0')"))?;
    last_error(&cluster, two, "small")?;
    two.exec(&format!("SELECT ha.sub_skip_lsn('{NAME}', NULL)"))?;

    two.exec(statement)?;
    cluster.sync(1, 2)?;
    let ids = two.rows("SELECT id FROM t ORDER BY id")?;
    ensure_rows!(
        sql::show(&ids) == "1\n4",
        "exactly the named transaction should be missing; there are: {}",
        sql::show(&ids)
    );
    let skip_requests = "SELECT count(*) FROM ha.subscriptions WHERE skip_lsn IS NOT NULL";
    ensure!(two.number(skip_requests)? == 0, "the skip request is still there");
    let events = two.rows("SELECT message FROM ha.events WHERE kind = 'transaction_skipped'")?;
    ensure!(
        events.len() == 1 && sql::show(&events).contains("2 changes"),
        "ha.events: {}",
        sql::show(&events)
    );
    cluster.wait_status(two, NAME, "replicating")?;
    // It does not come back, and the next one is not left out.
    two.kill_server()?;
    two.start()?;
    cluster.wait_replicating()?;
    one.exec("INSERT INTO t VALUES (5, 5)")?;
    cluster.sync(1, 2)?;
    let ids = two.rows("SELECT id FROM t ORDER BY id")?;
    ensure!(
        sql::show(&ids) == "1\n4\n5",
        "after a crash there are: {}",
        sql::show(&ids)
    );

    // The skip request is kept while the subscription is disabled, and survives a crash.
    one.exec("INSERT INTO t VALUES (6, 600)")?;
    let error = last_error(&cluster, two, "small")?;
    let statement = offered(&error)?.to_owned();
    disable(&cluster, one, two)?;
    two.exec(&statement)?;
    two.kill_server()?;
    two.start()?;
    ensure!(
        two.number(skip_requests)? == 1,
        "the skip request did not survive"
    );
    enable(one, two)?;
    cluster.sync(1, 2)?;
    ensure!(two.number("SELECT count(*) FROM t WHERE id = 6")? == 0);

    // A skip request that matches no transaction is cleared once the stream has passed it.
    let between = one.text("SELECT pg_current_wal_insert_lsn() + 8")?;
    two.exec(&format!(
        "SELECT ha.sub_skip_lsn('{NAME}', {})",
        literal(&between)
    ))?;
    one.exec("INSERT INTO t VALUES (7, 7)")?;
    cluster.sync(1, 2)?;
    ensure!(two.number("SELECT count(*) FROM t WHERE id = 7")? == 1);
    ensure!(
        two.number(skip_requests)? == 0,
        "the skip request that matches nothing is still there"
    );

    // A large transaction, which arrives in many chunks, is skipped entirely.
    one.exec(
        "INSERT INTO t SELECT g, CASE g WHEN 50000 THEN 999 ELSE 1 END FROM generate_series(1000, 60000) g",
    )?;
    let error = last_error(&cluster, two, "small")?;
    two.exec(offered(&error)?)?;
    one.exec("INSERT INTO t VALUES (8, 8)")?;
    cluster.sync(1, 2)?;
    let count = two.number("SELECT count(*) FROM t WHERE id >= 1000")?;
    ensure_rows!(count == 0, "{count} rows of the skipped transaction are there");
    one.exec("DELETE FROM t WHERE v >= 100 OR id >= 1000 OR id = 2")?;
    cluster.sync(1, 2)?;
    compare::identical(&cluster, &["t"])?;
    wait_no_lag(&cluster)
}

fn delay(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2)
        .with("wal_sender_timeout", "4s")
        .with("wal_receiver_timeout", "4s")
        .with("wal_receiver_status_interval", "1s");
    let cluster = prepare(stage, plan)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let there = |id: i32| -> Result<bool> {
        Ok(two.number(&format!("SELECT count(*) FROM t WHERE id = {id}"))? == 1)
    };
    two.rejects(
        &format!("SELECT ha.sub_alter_options('{NAME}', '{{\"apply_delay\": \"-1 s\"}}')"),
        &["22023"],
        &["apply_delay"],
    )?;

    change_options(&cluster, two, NAME, r#"{"apply_delay": "3 s"}"#)?;
    let started = Instant::now();
    one.exec("INSERT INTO t VALUES (1, 1)")?;
    wait::holds("it is not applied early", Duration::from_millis(2500), || {
        // Both servers run by one clock.
        let (seen, after) = (there(1)?, started.elapsed());
        ensure!(
            !seen || after >= Duration::from_millis(2900),
            "it was there after {after:?}"
        );
        Ok(())
    })?;
    wait::until("it is applied in the end", TIMEOUT, || {
        Ok(Probe::when(there(1)?, "not there"))
    })?;
    ensure!(
        started.elapsed() < Duration::from_secs(20),
        "a delay of 3 s took {:?}",
        started.elapsed()
    );

    // A long delay: the stream stays up, with more behind it than the queue holds.
    change_options(&cluster, two, NAME, r#"{"apply_delay": "1 hour"}"#)?;
    one.exec("INSERT INTO t VALUES (2, 2)")?;
    wait::until("current_action says what it waits for", TIMEOUT, || {
        let action = cluster
            .status_of(two, NAME, "current_action")?
            .unwrap_or_default();
        Ok(Probe::when(action.contains("apply_delay until 20"), action))
    })?;
    // The provider can be stopped although not everything is applied.
    let started = Instant::now();
    one.restart()?;
    ensure!(
        started.elapsed() < Duration::from_secs(20),
        "restarting the provider took {:?}",
        started.elapsed()
    );
    cluster.wait_replicating()?;
    ensure!(!there(2)?, "a restart of the provider ended the delay");
    for part in 1..=20 {
        one.exec(&format!(
            "INSERT INTO t SELECT {part} * 10000 + g, g FROM generate_series(1, 10000) g"
        ))?;
    }
    let sender = "SELECT active_pid FROM pg_replication_slots WHERE active";
    let before = one.text(sender)?;
    wait::holds("the stream survives the delay", Duration::from_secs(6), || {
        let now = sql::show(&one.rows(sender)?);
        ensure!(now == before, "the walsender was {before} and is {now}");
        ensure!(!there(2)?, "it was applied");
        let status = cluster.status_of(two, NAME, "status")?;
        ensure!(status.as_deref() == Some("replicating"), "status {status:?}");
        Ok(())
    })?;
    // The receiver holds no more than its queue.
    let receiver = two.text("SELECT pid FROM pg_stat_activity WHERE backend_type = 'pg_ha receiver'")?;
    let status = std::fs::read_to_string(format!("/proc/{receiver}/status"))?;
    let anonymous: u64 = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"))
        .and_then(|line| line.split_whitespace().next())
        .and_then(|number| number.parse().ok())
        .context("RssAnon of the receiver")?;
    ensure!(anonymous < 32 * 1024, "the receiver uses {anonymous} kB");

    // Stopping, crashing and dropping do not wait for the delay.
    let started = Instant::now();
    disable(&cluster, one, two)?;
    enable(one, two)?;
    cluster.wait_status(two, NAME, "replicating")?;
    two.kill_server()?;
    two.start()?;
    cluster.wait_replicating()?;
    ensure!(!there(2)?, "a restart ended the delay");
    two.restart()?;
    cluster.wait_replicating()?;
    ensure!(
        started.elapsed() < Duration::from_secs(30),
        "stopping and starting took {:?}",
        started.elapsed()
    );
    change_options(&cluster, two, NAME, r#"{"apply_delay": null}"#)?;
    cluster.sync(1, 2)?;
    compare::identical(&cluster, &["t"])?;
    wait_no_lag(&cluster)?;

    // From the start, and dropped in the middle of a wait.
    let drop = format!("SELECT ha.sub_drop('{NAME}')");
    two.exec(&drop)?;
    two.exec(&format!(
        "SELECT ha.sub_create('{NAME}', {}, apply_delay => '1 hour')",
        literal(&one.dsn())
    ))?;
    cluster.wait_replicating()?;
    one.exec("INSERT INTO t VALUES (3, 3)")?;
    wait::until("the new subscription waits, too", TIMEOUT, || {
        let action = cluster
            .status_of(two, NAME, "current_action")?
            .unwrap_or_default();
        Ok(Probe::when(action.contains("apply_delay"), action))
    })?;
    let started = Instant::now();
    two.exec(&drop)?;
    ensure!(
        started.elapsed() < Duration::from_secs(5),
        "ha.sub_drop took {:?}",
        started.elapsed()
    );
    let slots = one.number("SELECT count(*) FROM pg_replication_slots WHERE plugin = 'pg_ha'")?;
    ensure!(slots == 0, "{slots} slots are left");
    Ok(())
}

fn delay_altered(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(2))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let applier = "SELECT wait_event_type FROM pg_stat_activity WHERE backend_type = 'pg_ha applier'";
    let mut holder = two.session()?;
    holder.exec("BEGIN; LOCK TABLE t")?;
    one.exec("INSERT INTO t VALUES (1, 1)")?;
    two.eventually(applier, "Lock")?;

    // The applier ends before the receiver can.
    let receiver = u32::try_from(two.number("SELECT receiver_pid FROM ha.subscription_states()")?)?;
    process::signal(receiver, Signal::SIGSTOP);
    let ended = two
        .exec(&format!(
            r#"SELECT ha.sub_alter_options('{NAME}', '{{"apply_delay": "1 hour"}}')"#
        ))
        .and_then(|()| two.eventually(&format!("SELECT EXISTS ({applier})"), "f"));
    process::signal(receiver, Signal::SIGCONT);
    ended?;
    holder.exec("ROLLBACK")?;

    two.eventually(
        "SELECT status, current_action LIKE 'waiting for apply_delay%' FROM ha.status_subscriptions",
        "replicating | t",
    )?;
    two.expect("SELECT count(*) FROM ha.events WHERE severity = 'error'", "0")
}

fn blocked(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(2).with("ha.exception_behaviour", "stop"))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let shows = |what: &str, column: &str, word: &str| -> Result<()> {
        wait::until(&format!("{column} reports {what}"), TIMEOUT, || {
            let seen = cluster.status_of(two, NAME, column)?.unwrap_or_default();
            Ok(Probe::when(seen.contains(word), seen))
        })
    };
    // Locks: whose, and on what.
    one.exec("INSERT INTO t VALUES (1, 1)")?;
    cluster.sync(1, 2)?;
    for (statement, word) in [
        ("LOCK TABLE t IN ACCESS EXCLUSIVE MODE", "on t"),
        ("UPDATE t SET v = 5 WHERE id = 1", "transactionid"),
    ] {
        let mut holder = two.session()?;
        let pid = holder.text("SELECT pg_backend_pid()")?;
        holder.exec(&format!("BEGIN; {statement}"))?;
        one.exec("UPDATE t SET v = v + 1 WHERE id = 1")?;
        shows("a lock", "blocked_by", &pid)?;
        shows("a lock", "current_action", word)?;
        holder.exec("ROLLBACK")?;
        cluster.sync(1, 2)?;
        let left = cluster.status_of(two, NAME, "blocked_by")?;
        ensure!(left.is_none(), "blocked_by is still {left:?}");
    }
    // Values: which table, which column, which value.
    let cases = [
        (
            "ALTER TABLE t ALTER v SET NOT NULL",
            "ALTER TABLE t ALTER v DROP NOT NULL",
            "INSERT INTO t VALUES (10, NULL)",
            vec!["\"v\"", "\"t\"", "23502", "10"],
        ),
        (
            "ALTER TABLE t ADD CONSTRAINT few CHECK (v < 1000)",
            "ALTER TABLE t DROP CONSTRAINT few",
            "INSERT INTO t VALUES (11, 4711)",
            vec!["\"few\"", "\"t\"", "23514", "4711"],
        ),
        (
            "ALTER TABLE t RENAME v TO w",
            "ALTER TABLE t RENAME w TO v",
            "INSERT INTO t VALUES (12, 12)",
            vec!["\"v\"", "t"],
        ),
        (
            "ALTER TABLE t RENAME TO u",
            "ALTER TABLE u RENAME TO t",
            "INSERT INTO t VALUES (13, 13)",
            vec!["public.t", "does not exist"],
        ),
    ];
    for (break_it, fix_it, change, words) in cases {
        two.exec(break_it)?;
        one.exec(change)?;
        for word in words {
            shows(break_it, "last_error", word)?;
        }
        two.exec(fix_it)?;
        cluster.sync(1, 2)?;
    }
    compare::identical(&cluster, &["t"])?;

    // A value that the local type does not take.
    one.exec(
        "CREATE TABLE words (id int PRIMARY KEY, w text); SELECT ha.repset_add_table('default', 'words')",
    )?;
    two.exec("CREATE DOMAIN short AS text CHECK (length(value) < 5)")?;
    two.exec("CREATE TABLE words (id int PRIMARY KEY, w short)")?;
    one.exec("INSERT INTO words VALUES (1, 'much too long')")?;
    for word in ["words", "\"w\""] {
        shows("a value", "last_error", word)?;
    }
    two.exec("ALTER DOMAIN short DROP CONSTRAINT short_check")?;
    cluster.sync(1, 2)?;
    compare::identical(&cluster, &["words"])
}

fn taken_back(stage: &Stage) -> Result<()> {
    let cluster = stage.cluster(Plan::nodes(2))?;
    cluster.create_nodes()?;
    cluster.everywhere(TABLE)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("SELECT ha.repset_add_table('default', 't'); INSERT INTO t VALUES (1, 1)")?;
    two.exec("INSERT INTO t VALUES (1, 1)")?;
    cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    // The applier is blocked before the transaction to be skipped.
    let mut holder = two.session()?;
    holder.exec("BEGIN; SELECT FROM t WHERE id = 1 FOR UPDATE")?;
    let mut session = one.session()?;
    session.exec("DELETE FROM t WHERE id = 1")?;
    session.exec("INSERT INTO t VALUES (2, 2)")?;
    let end = one.text("SELECT pg_current_wal_insert_lsn()")?;
    session.exec("INSERT INTO t VALUES (3, 3)")?;
    let waiting =
        "SELECT pid FROM pg_stat_activity WHERE backend_type = 'pg_ha applier' AND wait_event_type = 'Lock'";
    let waits = |unlike: &str| {
        wait::until("the applier waits for the row", TIMEOUT, || {
            let pid = sql::show(&two.rows(waiting)?);
            Ok(if pid != "(no rows)" && pid != unlike {
                Probe::Ready(pid)
            } else {
                Probe::NotYet(pid)
            })
        })
    };
    let before = waits("")?;
    two.exec(&format!("SELECT ha.sub_skip_lsn('{NAME}', {})", literal(&end)))?;
    waits(&before)?;
    two.exec(&format!("SELECT ha.sub_skip_lsn('{NAME}', NULL)"))?;
    holder.exec("COMMIT")?;
    cluster.sync(1, 2)?;
    let ids = sql::show(&two.rows("SELECT id FROM t ORDER BY id")?);
    ensure!(ids == "2\n3", "n2 has {ids}");
    Ok(())
}

/// Transactions that come before their end: in progress, and when they are prepared.
fn large(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(2)
        .with("ha.exception_behaviour", "stop")
        .with("logical_decoding_work_mem", "64kB")
        .with("max_prepared_transactions", "10");
    let cluster = prepare(stage, plan)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    change_options(&cluster, two, NAME, r#"{"two_phase": true}"#)?;
    two.exec("ALTER TABLE t ADD CONSTRAINT small CHECK (v < 100)")?;
    let holds = |rows: i64| -> Result<()> {
        let found = two.number("SELECT count(*) FROM t")?;
        ensure_rows!(found == rows, "n2 has {found} rows, not {rows}");
        Ok(())
    };

    // In progress.
    one.exec(
        "INSERT INTO t SELECT g, CASE g WHEN 9000 THEN 999 ELSE 1 END FROM generate_series(1000, 10000) g",
    )?;
    two.exec(offered(&last_error(&cluster, two, "small")?)?)?;
    one.exec("INSERT INTO t VALUES (1, 1)")?;
    cluster.sync(1, 2)?;
    holds(1)?;
    let streamed = "SELECT coalesce(sum(stream_txns), 0) FROM pg_stat_replication_slots";
    wait::until("it was sent in progress", TIMEOUT, || {
        let count = one.number(streamed)?;
        Ok(Probe::when(count > 0, count.to_string()))
    })?;

    // Prepared, and named by where its PREPARE ends: nothing of it comes with its commit.
    let mut session = one.session()?;
    disable(&cluster, one, two)?;
    session.exec("BEGIN; INSERT INTO t VALUES (2, 2), (3, 3); PREPARE TRANSACTION 'a'")?;
    let end = one.text("SELECT pg_current_wal_insert_lsn()")?;
    two.exec(&format!("SELECT ha.sub_skip_lsn('{NAME}', {})", literal(&end)))?;
    enable(one, two)?;
    session.exec("COMMIT PREPARED 'a'")?;
    session.exec("INSERT INTO t VALUES (4, 4)")?;
    cluster.sync(1, 2)?;
    holds(2)?;

    // Deferred until it commits, since it conflicts with a row of n2. It is identified by the end LSN of its commit.
    disable(&cluster, two, one)?;
    two.exec("INSERT INTO t VALUES (5, 50)")?;
    session.exec("BEGIN; INSERT INTO t VALUES (5, 500), (6, 6); PREPARE TRANSACTION 'b'")?;
    let kept = "SELECT count(*) FROM ha.prepared_transactions WHERE gid = 'b' AND state = 'kept'";
    wait::until("the prepared transaction is kept", TIMEOUT, || {
        let count = two.number(kept)?;
        Ok(Probe::when(count == 1, count.to_string()))
    })?;
    session.exec("COMMIT PREPARED 'b'")?;
    two.exec(offered(&last_error(&cluster, two, "small")?)?)?;
    cluster.sync(1, 2)?;
    holds(3)?;
    ensure!(two.number(kept)? == 0, "what was skipped is still kept");
    enable(two, one)?;
    one.exec("DELETE FROM t")?;
    cluster.sync(1, 2)?;
    two.exec("DELETE FROM t")?;
    cluster.sync_all()?;

    // Delayed by when they commit.
    change_options(&cluster, two, NAME, r#"{"apply_delay": "2 s"}"#)?;
    session.exec("BEGIN; INSERT INTO t VALUES (1, 1); PREPARE TRANSACTION 'c'")?;
    let prepared = "SELECT count(*) FROM ha.prepared_transactions WHERE gid = 'c'";
    wait::until("what is only prepared does not wait", TIMEOUT, || {
        let count = two.number(prepared)?;
        Ok(Probe::when(count == 1, count.to_string()))
    })?;
    for (id, end) in [
        (1, "COMMIT PREPARED 'c'"),
        (
            1000,
            "INSERT INTO t SELECT g, 1 FROM generate_series(1000, 9000) g",
        ),
    ] {
        session.exec(end)?;
        // At the first sight of a row its commit is at least so long ago.
        let age = format!(
            "SELECT extract(epoch FROM clock_timestamp() - pg_xact_commit_timestamp(xmin)) >= 1.95 FROM t WHERE id = {id}"
        );
        let waited = wait::until("the delayed transaction is there", TIMEOUT, || {
            let seen = sql::show(&two.rows(&age)?);
            Ok(if seen == "(no rows)" {
                Probe::NotYet(seen)
            } else {
                Probe::Ready(seen)
            })
        })?;
        ensure!(waited == "t", "{end} was applied before its time");
    }
    change_options(&cluster, two, NAME, r#"{"apply_delay": null}"#)?;
    cluster.sync(1, 2)?;
    compare::identical(&cluster, &["t"])?;
    wait_no_lag(&cluster)
}
