//! Failure story: a subscriber's confirmed position does not match its data. WAL is retained needlessly until the disk
//! is full; a subscriber that was restored to an older state continues after a gap; or a commit that was acknowledged
//! as replicated is missing after a crash.

use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::compare;
use crate::harness::node::{Node, Stop};
use crate::harness::sql::{self, literal};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::support::{
    add_everywhere, counter, disable, enable, slot_name, wait_no_lag, worker_lines,
};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "slots_idle",
        "a provider that writes nothing for its subscribers keeps all its WAL for them",
        idle,
    )
    .full_only(),
    Scenario::new(
        "slots_restored",
        "a subscriber restored to an older state goes on as if nothing were missing",
        restored,
    )
    .full_only(),
    Scenario::new(
        "slots_origin_dropped",
        "a subscription's replication origin is dropped, and it continues from the progress of the next \
         origin with that id",
        origin_dropped,
    ),
    Scenario::new(
        "slots_retained",
        "the slot of a dead subscriber fills the provider's disk, or is ended without a word",
        retained,
    )
    .full_only(),
    Scenario::new(
        "slots_synchronous",
        "a commit is acknowledged as replicated and is lost with the subscriber, or waits for a clock",
        synchronous,
    )
    .full_only(),
];

const TABLE: &str = "CREATE TABLE t (id int PRIMARY KEY, v text); CREATE TABLE elsewhere (v text)";

/// n2 subscribes to n1.
fn prepare(stage: &Stage, plan: Plan) -> Result<Arc<Cluster>> {
    let cluster = stage.mesh(plan, TABLE)?;
    add_everywhere(&cluster, "default", &["t"])?;
    cluster.node(1)?.exec("INSERT INTO t VALUES (1, 'before')")?;
    cluster.sync_all()?;
    Ok(cluster)
}

fn position(node: &Node, slot: &str, column: &str) -> Result<String> {
    node.text(&format!(
        "SELECT {column} FROM ha.status_slots WHERE slot_name = {}",
        literal(slot)
    ))
}

/// Writes WAL that no subscriber wants.
fn write_elsewhere(node: &Node) -> Result<()> {
    node.exec("INSERT INTO elsewhere SELECT repeat('x', 1000) FROM generate_series(1, 3000)")
}

/// The slot has been confirmed up to where the WAL ends now, and keeps none from before it.
fn slot_moves(node: &Node, slot: &str) -> Result<()> {
    let target = node.text("SELECT pg_current_wal_insert_lsn()")?;
    let moved = format!(
        "SELECT coalesce(restart_lsn >= '{target}' AND confirmed_flush_lsn >= '{target}', false),
                restart_lsn, confirmed_flush_lsn
           FROM pg_replication_slots WHERE slot_name = {}",
        literal(slot)
    );
    wait::until(
        &format!("slot {slot} lets go of the WAL before {target}"),
        TIMEOUT,
        || {
            // A restart point for decoding is recorded at checkpoints, and takes effect with the next confirmation.
            node.exec("CHECKPOINT")?;
            write_elsewhere(node)?;
            let rows = node.rows(&moved)?;
            Ok(Probe::when(sql::show(&rows).starts_with("t "), sql::show(&rows)))
        },
    )
}

fn idle(stage: &Stage) -> Result<()> {
    // Its visit would not be idle.
    let cluster = prepare(stage, Plan::nodes(2).with("autovacuum", "off"))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let name = Cluster::subscription_name(one, two);
    let slot = slot_name(two, &name)?;
    slot_moves(one, &slot)?;
    // Writes in other databases are no different.
    one.on("postgres").exec("CREATE TABLE far (v text)")?;
    one.on("postgres")
        .exec("INSERT INTO far SELECT repeat('x', 1000) FROM generate_series(1, 3000)")?;
    slot_moves(one, &slot)?;

    // Waiting for all subscribers must not depend on further WAL.
    let waiting = "SELECT ha.wait_slot_confirm_lsn(NULL, NULL, '30 s')";
    for _ in 0..3 {
        one.exec("INSERT INTO elsewhere VALUES ('a little')")?;
        let started = Instant::now();
        ensure!(
            one.text(waiting)? == "t",
            "an idle subscriber does not confirm within 30 s"
        );
        ensure!(
            started.elapsed() < Duration::from_secs(5),
            "an idle subscriber confirmed after {:?} only",
            started.elapsed()
        );
    }
    // Nor in a transaction that has written something.
    let mut session = one.session()?;
    session.exec("BEGIN; INSERT INTO elsewhere VALUES ('a little')")?;
    let started = Instant::now();
    ensure!(
        session.text(waiting)? == "t" && started.elapsed() < Duration::from_secs(5),
        "an idle subscriber confirmed after {:?} only to who had written something",
        started.elapsed()
    );
    session.exec("COMMIT")?;

    // A position confirmed while idle survives a crash: nothing is missing, and no gap is reported.
    for round in 0..3 {
        write_elsewhere(one)?;
        ensure!(one.text(waiting)? == "t");
        two.kill_server()?;
        one.exec(&format!(
            "INSERT INTO t VALUES ({}, 'while it is down')",
            100 + round
        ))?;
        two.start()?;
        cluster.wait_replicating()?;
    }
    cluster.sync_all()?;
    compare::identical(&cluster, &["t"])?;
    wait_no_lag(&cluster)?;

    // Two idle nodes do not keep each other busy: each sends its watermark every five seconds and records the other's.
    // That is about 500 bytes.
    let end = "SELECT pg_current_wal_insert_lsn() - '0/0'::pg_lsn";
    let quiet = |node: &Node| -> Result<i64> { node.number(end) };
    ensure!(one.text(waiting)? == "t");
    ensure!(two.text(waiting)? == "t");
    let seconds: i64 = if stage.long { 120 } else { 12 };
    let measure = || -> Result<i64> {
        let before = (quiet(one)?, quiet(two)?);
        wait::let_run(Duration::from_secs(seconds.unsigned_abs()))?;
        Ok((quiet(one)? - before.0).max(quiet(two)? - before.1))
    };
    let (limit, mut grown) = (2560 + 128 * seconds, measure()?);
    // The first change of a page after the restart's checkpoint logs the whole page; with checksums, so does a hint bit.
    for _ in 0..3 {
        if grown >= limit {
            grown = measure()?;
        }
    }
    ensure!(grown < limit, "an idle node wrote {grown} bytes of WAL");

    // A fast shutdown of the provider waits for its subscribers to confirm, and they do.
    let started = Instant::now();
    one.stop(Stop::Fast)?;
    ensure!(
        started.elapsed() < Duration::from_secs(15),
        "the provider took {:?} to stop",
        started.elapsed()
    );
    one.start()?;
    cluster.wait_replicating()
}

pub(crate) fn copy_tree(from: &std::path::Path, to: &std::path::Path) -> Result<()> {
    let status = Command::new("cp").arg("-a").arg(from).arg(to).status()?;
    ensure!(status.success(), "copying {} to {}", from.display(), to.display());
    Ok(())
}

fn restored(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(2))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let name = Cluster::subscription_name(one, two);
    let slot = slot_name(two, &name)?;
    // A state that is put back before anything was confirmed since is no older state.
    let saved = two.directory.join("saved");
    two.stop(Stop::Fast)?;
    copy_tree(&two.data(), &saved)?;
    std::fs::remove_dir_all(two.data())?;
    copy_tree(&saved, &two.data())?;
    two.start()?;
    cluster.wait_replicating()?;

    one.exec("INSERT INTO t VALUES (2, 'lost here')")?;
    cluster.sync(1, 2)?;
    ensure!(one.text("SELECT ha.wait_slot_confirm_lsn(timeout => '30 s')")? == "t");
    two.stop(Stop::Fast)?;
    std::fs::remove_dir_all(two.data())?;
    copy_tree(&saved, &two.data())?;
    let since = two.log_position();
    two.start()?;
    cluster.wait_failed(two, &name, &["gap in the stream", &slot, "ha.sub_resync_table"])?;
    one.exec("INSERT INTO t VALUES (3, 'after the gap')")?;
    wait::holds(
        "nothing is applied behind the gap, and the log stays quiet",
        Duration::from_secs(4),
        || {
            let ids = two.rows("SELECT id FROM t ORDER BY id")?;
            ensure!(sql::show(&ids) == "1", "t holds {}", sql::show(&ids));
            let lines = worker_lines(two, since)?;
            ensure!(lines.len() <= 8, "it logs too much:\n{}", lines.join("\n"));
            Ok(())
        },
    )?;
    recover_from_gap(&cluster)
}

fn origin_dropped(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(2))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    one.exec("SELECT ha.wait_slot_confirm_lsn(timeout => '30 s')")?;
    disable(&cluster, one, two)?;
    one.exec("INSERT INTO t VALUES (2, 'meanwhile'), (3, 'meanwhile')")?;
    let beyond = one.text("SELECT pg_current_wal_flush_lsn()")?;
    wait::until("the applier has let go of its origin", TIMEOUT, || {
        Ok(match two.exec("SELECT pg_replication_origin_drop('pg_ha_1')") {
            Ok(()) => Probe::Ready(()),
            Err(error) => Probe::NotYet(format!("{error:#}")),
        })
    })?;
    two.exec("SELECT pg_replication_origin_create('other')")?;
    two.exec(&format!(
        "SELECT pg_replication_origin_advance('other', '{beyond}')"
    ))?;
    let since = two.log_position();
    enable(one, two)?;
    let name = Cluster::subscription_name(one, two);
    cluster.wait_failed(two, &name, &["gap in the stream"])?;
    let log = two.log_since(since)?;
    ensure!(log.contains("was dropped"), "the log does not say why:\n{log}");
    recover_from_gap(&cluster)
}

/// Follows the advice in the error about a gap. n2 lacks rows 2 and 3.
fn recover_from_gap(cluster: &Cluster) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let name = Cluster::subscription_name(one, two);
    two.exec(&format!("SELECT ha.sub_drop({})", literal(&name)))?;
    cluster.subscribe(1, 2)?;
    cluster.wait_status(two, &name, "replicating")?;
    two.exec(&format!("SELECT ha.sub_resync_table({}, 't')", literal(&name)))?;
    ensure!(
        two.text(&format!(
            "SELECT ha.sub_wait_for_sync({}, '60 s')",
            literal(&name)
        ))? == "t"
    );
    one.exec("INSERT INTO t VALUES (4, 'as ever')")?;
    cluster.sync(1, 2)?;
    let ids = two.rows("SELECT id FROM t ORDER BY id")?;
    ensure!(
        sql::show(&ids) == "1\n2\n3\n4",
        "after recovery t holds {}",
        sql::show(&ids)
    );
    Ok(())
}

fn retained(stage: &Stage) -> Result<()> {
    let cluster = prepare(stage, Plan::nodes(2))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let name = Cluster::subscription_name(one, two);
    let slot = slot_name(two, &name)?;
    let column = |column: &str| position(one, &slot, column);
    one.exec(
        "SELECT pg_create_physical_replication_slot('others', true);
         SELECT pg_create_logical_replication_slot('others_logical', 'test_decoding')",
    )?;
    disable(&cluster, one, two)?;
    ensure!(
        column("subscriber")? == "n2",
        "subscriber: {}",
        column("subscriber")?
    );
    for _ in 0..4 {
        write_elsewhere(one)?;
    }
    ensure!(
        column("retained_bytes")?.parse::<u64>()? > 8 << 20,
        "retained_bytes: {}",
        column("retained_bytes")?
    );
    // Without a limit it may.
    wait::holds("the slot is kept without a limit", Duration::from_secs(3), || {
        let status = column("wal_status")?;
        ensure!(status == "reserved" || status == "extended", "{status}");
        Ok(())
    })?;
    let since = one.log_position();
    one.configure(&[("ha.max_slot_retained", "8MB")])?;
    one.on("postgres").exec("SELECT pg_reload_conf()")?;
    wait::until("the slot is ended", TIMEOUT, || {
        let status = column("wal_status")?;
        Ok(Probe::when(status == "lost", status))
    })?;
    let left =
        one.rows("SELECT slot_name FROM pg_replication_slots WHERE wal_status <> 'lost' ORDER BY 1")?;
    let left = sql::show(&left);
    ensure!(
        left.contains("others\n") && left.contains("others_logical"),
        "slots of others are none of its business; left: {left}"
    );
    let event = "SELECT message, details ->> 'slot' FROM ha.events WHERE kind = 'slot_ended'";
    wait::until("ha.events reports it", TIMEOUT, || {
        let event = one.rows(event)?;
        Ok(Probe::when(
            event.len() == 1 && sql::show(&event).contains(&slot),
            sql::show(&event),
        ))
    })?;
    let log = one.log_since(since)?;
    let warnings: Vec<&str> = log.lines().filter(|line| line.contains("WARNING:")).collect();
    ensure!(
        warnings.len() == 1 && warnings[0].contains(&slot) && warnings[0].contains("bytes"),
        "the log should report it once, with numbers:\n{}",
        warnings.join("\n")
    );
    one.exec("CHECKPOINT")?;

    one.exec("INSERT INTO t VALUES (2, 'never sent')")?;
    enable(one, two)?;
    cluster.wait_failed(
        two,
        &name,
        &[
            slot.as_str(),
            "ha.max_slot_retained",
            "ha.sub_create",
            "ha.sub_resync_table",
        ],
    )?;
    // It stays so over restarts of both.
    one.restart()?;
    two.restart()?;
    cluster.wait_status(two, &name, "failed")?;
    two.exec(&format!("SELECT ha.sub_drop({})", literal(&name)))?;
    cluster.subscribe(1, 2)?;
    cluster.wait_replicating()?;
    two.exec(&format!("SELECT ha.sub_resync_table({}, 't')", literal(&name)))?;
    ensure!(
        two.text(&format!(
            "SELECT ha.sub_wait_for_sync({}, '60 s')",
            literal(&name)
        ))? == "t"
    );
    cluster.sync_all()?;
    compare::identical(&cluster, &["t"])?;

    // A reader that is alive, but stuck, is ended just so.
    let mut holder = two.session()?;
    holder.exec("BEGIN; LOCK TABLE t IN ACCESS EXCLUSIVE MODE")?;
    one.exec("INSERT INTO t VALUES (5, 'stuck')")?;
    wait::until("the stuck slot is ended", TIMEOUT, || {
        write_elsewhere(one)?;
        let status = column("wal_status")?;
        Ok(Probe::when(status == "lost", status))
    })?;
    holder.exec("COMMIT")?;
    cluster.wait_status(two, &name, "failed")
}

const NAMES: &str = "synchronous_standby_names";

fn set(node: &Node, name: &str, value: &str) -> Result<()> {
    node.configure(&[(name, value)])?;
    node.on("postgres").exec("SELECT pg_reload_conf()")
}

/// How long commits take, in milliseconds, the median of some.
fn latency(node: &Node, table: &str, level: &str) -> Result<f64> {
    let mut session = node.session()?;
    session.exec(&format!("SET synchronous_commit = {level}"))?;
    let mut times = Vec::new();
    for _ in 0..31 {
        let started = Instant::now();
        session.exec(&format!(
            "INSERT INTO {table} SELECT coalesce(max(id), 0) + 1, 'sync' FROM {table}"
        ))?;
        times.push(started.elapsed().as_secs_f64() * 1000.0);
    }
    times.sort_by(f64::total_cmp);
    Ok(times[15])
}

/// Compares the latency of commits with that under a native subscription.
fn no_worse_than_native(cluster: &Cluster) -> Result<()> {
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let ours = "sub_n2_n1";
    let mut measured = Vec::new();
    for level in ["remote_write", "on", "remote_apply"] {
        measured.push((level, latency(one, "t", level)?));
    }
    one.exec("CREATE TABLE native (id int PRIMARY KEY, v text); CREATE PUBLICATION p FOR TABLE native")?;
    two.exec("CREATE TABLE native (id int PRIMARY KEY, v text)")?;
    two.exec(&format!(
        "CREATE SUBSCRIPTION native CONNECTION {} PUBLICATION p",
        literal(&one.dsn())
    ))?;
    set(one, NAMES, "native")?;
    is_synchronous(one, "native")?;
    for (level, ours) in measured {
        let native = latency(one, "native", level)?;
        ensure!(
            ours < native * 2.0 + 20.0,
            "synchronous_commit = {level}: {ours:.1} ms, native logical replication takes {native:.1} ms"
        );
    }
    set(one, NAMES, ours)?;
    is_synchronous(one, ours)?;
    two.exec("DROP SUBSCRIPTION native")
}

fn is_synchronous(node: &Node, name: &str) -> Result<()> {
    wait::until(&format!("{name} is synchronous"), TIMEOUT, || {
        let rows = node.rows("SELECT application_name, sync_state FROM pg_stat_replication ORDER BY 1")?;
        let seen = sql::show(&rows);
        Ok(Probe::when(seen.contains(&format!("{name} | sync")), seen))
    })
}

fn synchronous(stage: &Stage) -> Result<()> {
    // The other direction loses its provider again and again, too.
    let cluster = prepare(stage, Plan::nodes(2).with("ha.retry_max", "1s"))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let name = Cluster::subscription_name(one, two);
    set(one, NAMES, &format!("\"{name}\""))?;
    is_synchronous(one, &name)?;
    // Allow for the latency of a disk that is busy with other work.
    let limit = 100.0 + 4.0 * latency(one, "t", "local")?;
    for level in ["remote_write", "on", "remote_apply"] {
        let before = one.number("SELECT count(*) FROM t")?;
        let median = latency(one, "t", level)?;
        ensure!(
            median < limit,
            "a commit with synchronous_commit = {level} takes {median:.1} ms: it waits for a clock"
        );
        if level == "remote_apply" {
            // Acknowledged commits are visible there at once.
            let count = two.number("SELECT count(*) FROM t")? - before;
            ensure_rows!(count == 31, "{count} of 31 rows are visible");
        }
    }
    if stage.long {
        no_worse_than_native(&cluster)?;
    }
    // Commits of which nothing is sent wait no longer.
    let started = Instant::now();
    let mut session = one.session()?;
    for _ in 0..20 {
        session.exec("INSERT INTO elsewhere VALUES ('unpublished')")?;
    }
    ensure!(
        started.elapsed() < Duration::from_secs(15),
        "20 commits of which nothing is sent took {:?}",
        started.elapsed()
    );

    // Acknowledged is durable: a power cut at any moment loses nothing that was acknowledged.
    let rounds = if stage.long { 10 } else { 3 };
    let mut next = 10_000_i64;
    for _ in 0..rounds {
        let acknowledged = std::thread::scope(|scope| -> Result<i64> {
            let from = next;
            let writer = scope.spawn(move || -> Result<i64> {
                let mut session = one.session()?;
                let mut id = from;
                while session
                    .exec(&format!("INSERT INTO t VALUES ({id}, 'acknowledged')"))
                    .is_ok()
                {
                    id += 1;
                }
                Ok(id)
            });
            wait::let_run(Duration::from_millis(fastrand::u64(200..900)))?;
            two.kill_server()?;
            // Its last commit is never acknowledged; cancelling it would be taken for an acknowledgement.
            wait::until("the writer has ended", TIMEOUT, || {
                one.on("postgres").exec(
                    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE wait_event = 'SyncRep'",
                )?;
                Ok(Probe::when(writer.is_finished(), "it waits"))
            })?;
            match writer.join() {
                Ok(outcome) => outcome,
                Err(_) => bail!("the writer panicked"),
            }
        })?;
        ensure!(acknowledged > next, "nothing was written before the kill");
        // Alone, without help from the provider.
        one.freeze()?;
        two.start()?;
        let count = two.number(&format!(
            "SELECT count(*) FROM t WHERE id >= {next} AND id < {acknowledged}"
        ));
        one.thaw()?;
        let count = count.context("looking at the rows after the crash")?;
        ensure_rows!(
            count == acknowledged - next,
            "of {} acknowledged rows {count} survived the crash of the subscriber",
            acknowledged - next
        );
        next = acknowledged + 10;
        cluster.wait_replicating()?;
    }

    // Without the subscriber commits wait, and they go on with it.
    two.stop(Stop::Fast)?;
    std::thread::scope(|scope| -> Result<()> {
        let writer = scope.spawn(|| one.exec("INSERT INTO t VALUES (9000, 'waits')"));
        let held = wait::holds(
            "the commit waits for the subscriber",
            Duration::from_secs(2),
            || {
                ensure!(!writer.is_finished(), "it returned");
                Ok(())
            },
        );
        two.start()?;
        held?;
        match writer.join() {
            Ok(outcome) => outcome,
            Err(_) => bail!("the writer panicked"),
        }
    })?;
    let there = two.number("SELECT count(*) FROM t WHERE id = 9000")?;
    ensure_rows!(there == 1, "the commit returned before its row was there");
    set(one, NAMES, "")?;
    cluster.sync_all()?;
    compare::identical(&cluster, &["t"])?;
    ensure!(
        counter(&cluster, two, &name, "conflicts")? == 0,
        "there were conflicts"
    );
    Ok(())
}
