//! Failure story: a change makes each commit write more WAL, costs the router one more system call for each query, or makes
//! an idle group poll. All other tests still pass.
//!
//! The counts do not depend on the machine's load. Raising a budget takes a commit that says why. Those for instructions need
//! a release build, and are in `crates/benchmarks/src/budgets.rs`.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use super::{connect, trio};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::process;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::wire::Wire;
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::scenarios::support::add_everywhere;

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "budgets",
        "a commit, a query or an idle group costs more than it did",
        within_budgets,
    )
    .needs(&[Need::Strace]),
    Scenario::new(
        "budgets_exceeded",
        "a budget does not notice a slowdown",
        exceeded,
    )
    .needs(&[Need::Strace])
    .full_only(),
];

/// What is counted, and how much of it pg_ha may add to a plain server's. That has no router, and runs no statement while
/// it is idle.
type Budget = (&'static str, i64);

const GROUP_WAL: Budget = ("WAL bytes of a group's insert", 0);
const ROUTED_WAL: Budget = ("WAL bytes of an insert through the router", 64);
const UPDATE_WAL: Budget = ("WAL bytes of an update with a peer", 0);
const DELETE_WAL: Budget = ("WAL bytes of a delete with a peer", 184);
const SYSTEM_CALLS: Budget = ("the router's system calls for a query", 6);
const ROUND_TRIPS: Budget = ("round trips from the router for BEGIN, a statement and COMMIT", 2);
const IDLE_MESSAGES: Budget = ("messages a second in an idle group of three", 35);
const IDLE_STATEMENTS: Budget = ("other statements a second in that group", 5);

const TABLE: &str = "CREATE TABLE t (id int PRIMARY KEY, v int)";
const INSERT: &str = "INSERT INTO t VALUES (:n, 0)";
const UPDATE: &str = "UPDATE t SET v = 1 WHERE id = :n";
const DELETE: &str = "DELETE FROM t WHERE id = :n";

const COMMITS: usize = 21;
const QUERIES: i64 = 500;
const TRANSACTIONS: i64 = 100;
const IDLE_TIME: Duration = Duration::from_secs(2);

type Counts = Vec<(Budget, i64)>;

fn is_within(((_, allowed), count): &(Budget, i64)) -> bool {
    count <= allowed
}

fn describe(counts: &Counts) -> String {
    let lines = counts
        .iter()
        .map(|((name, allowed), count)| format!("{name}: {count} of {allowed}"));
    lines.collect::<Vec<_>>().join("; ")
}

fn within_budgets(stage: &Stage) -> Result<()> {
    let (group, mut counts) = count_work(stage, "", "SELECT 1", "1s")?;
    // A loaded machine lets leases lapse, and the members then have more to say.
    counts.extend(wait::until(
        "an idle group keeps to its budgets",
        TIMEOUT,
        || {
            let idle = count_idle(&group)?;
            Ok(if idle.iter().all(is_within) {
                Probe::Ready(idle)
            } else {
                Probe::NotYet(describe(&idle))
            })
        },
    )?);
    stage.measured(describe(&counts));
    counts.retain(|count| !is_within(count));
    ensure!(counts.is_empty(), "budgets are exceeded: {}", describe(&counts));
    Ok(())
}

/// Each commit writes an empty message more, each answer comes in two parts, BEGIN is not deferred, the members talk twice as often, and a session
/// polls.
fn exceeded(stage: &Stage) -> Result<()> {
    let message = "CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql \
                     AS $$ BEGIN PERFORM pg_logical_emit_message(true, '', ''); RETURN NULL; END $$; \
                   CREATE TRIGGER note AFTER INSERT OR UPDATE OR DELETE ON t EXECUTE FUNCTION note()";
    let in_two_parts = "DO $$ BEGIN RAISE NOTICE ''; PERFORM pg_sleep(0.01); END $$";
    let (group, mut counts) = count_work(stage, message, in_two_parts, "0")?;
    let primary = group.node(1)?;
    primary.exec("SELECT ha.config_set('heartbeat_interval', '100ms')")?;
    let mut poller = Wire::connect(primary.port, "postgres", &group.database, &[])?;
    let polls = "DO $$ BEGIN LOOP PERFORM pg_sleep(0.1); END LOOP; END $$";
    poller.send(&[&crate::harness::wire::query(polls)])?;
    counts.extend(wait::until(
        "the idle group exceeds its budgets",
        TIMEOUT,
        || {
            let idle = count_idle(&group)?;
            Ok(if !idle.iter().any(is_within) {
                Probe::Ready(idle)
            } else {
                Probe::NotYet(describe(&idle))
            })
        },
    )?);
    stage.measured(describe(&counts));
    counts.retain(is_within);
    ensure!(
        counts.is_empty(),
        "a slowdown is not noticed: {}",
        describe(&counts)
    );
    Ok(())
}

/// Counts the WAL of commits, after `slowdown` has run on pg_ha's servers, the system calls of a query, and the round
/// trips of a transaction. Returns the group, which still runs.
fn count_work(
    stage: &Stage,
    slowdown: &str,
    query: &str,
    defer_begin: &str,
) -> Result<(Arc<Cluster>, Counts)> {
    let direct = |node: &Node| Wire::connect(node.port, "postgres", &node.database, &[]);
    let each_kind = |node: &Node| -> Result<Vec<i64>> {
        let mut client = direct(node)?;
        [INSERT, UPDATE, DELETE]
            .map(|statement| wal_bytes(node, &mut client, statement))
            .into_iter()
            .collect()
    };
    let schema = format!("{TABLE}; {slowdown}");

    let alone = stage.cluster(Plan::nodes(1).with("shared_preload_libraries", ""))?;
    alone.create_database()?;
    alone.everywhere(TABLE)?;
    let plain = each_kind(alone.node(1)?)?;
    stage.release(&alone);
    drop(alone);

    let peers = stage.mesh(Plan::nodes(2), &schema)?;
    add_everywhere(&peers, "default", &["t"])?;
    let with_peer = each_kind(peers.node(1)?)?;
    stage.release(&peers);
    drop(peers);

    let group = trio(stage, |plan| {
        plan.with("shared_preload_libraries", "pg_stat_statements, pg_ha")
            .with("pg_stat_statements.track", "all")
            .with("ha.router_defer_begin", defer_begin)
    })?;
    let primary = group.node(1)?;
    primary.exec(&format!("CREATE EXTENSION pg_stat_statements; {schema}"))?;
    let in_group = wal_bytes(primary, &mut direct(primary)?, INSERT)?;
    primary.exec("DELETE FROM t")?;
    let mut client = connect(&group, primary)?;
    let counts = vec![
        (GROUP_WAL, in_group - plain[0]),
        (ROUTED_WAL, wal_bytes(primary, &mut client, INSERT)? - plain[0]),
        (UPDATE_WAL, with_peer[1] - plain[1]),
        (DELETE_WAL, with_peer[2] - plain[2]),
        (SYSTEM_CALLS, system_calls(primary, &mut client, query)?),
        (ROUND_TRIPS, round_trips(primary, &mut client)?),
    ];
    Ok((group, counts))
}

/// The WAL of a statement's commit. Other processes and images of pages can only add to it, so the least counts.
fn wal_bytes(node: &Node, client: &mut Wire, statement: &str) -> Result<i64> {
    let end = || node.number("SELECT pg_current_wal_insert_lsn() - '0/0'::pg_lsn");
    let mut sizes = Vec::new();
    for number in 0..COMMITS {
        let before = end()?;
        client.run(&statement.replace(":n", &number.to_string()))?;
        sizes.push(end()? - before);
    }
    // A router's new backend tags no commit in its first request.
    sizes.into_iter().skip(1).min().context("no commit")
}

/// The system calls that the router makes for each query. Those that its timers cause are far fewer, and are rounded away.
fn system_calls(node: &Node, client: &mut Wire, query: &str) -> Result<i64> {
    client.run(query)?;
    let keepers = process::started_by_children(node.pid()?, "pg_ha_router");
    let router = keepers
        .into_iter()
        .flat_map(|(_, keeper)| process::children(keeper))
        .next();
    let router = router.context("no router runs")?;
    let calls = trace(node, router, || {
        (0..QUERIES).try_for_each(|_| client.run(query).map(drop))
    })?;
    let for_each_query: i64 = calls.values().map(|calls| (calls + QUERIES / 10) / QUERIES).sum();
    ensure!(for_each_query >= 4, "strace has missed the queries: {calls:?}");
    Ok(for_each_query)
}

/// The answers that a backend sends to the router for each transaction of three requests.
fn round_trips(node: &Node, client: &mut Wire) -> Result<i64> {
    let backend = client.run("SELECT pg_backend_pid()")?.parse()?;
    let requests = ["BEGIN", "SELECT 1", "COMMIT"].repeat(TRANSACTIONS as usize);
    let calls = trace(node, backend, || {
        requests
            .iter()
            .try_for_each(|request| client.run(request).map(drop))
    })?;
    let sends = calls.get("sendto").context("strace has missed the answers")?;
    Ok((sends + TRANSACTIONS / 2) / TRANSACTIONS)
}

/// How often a process makes each system call during `work`.
fn trace(node: &Node, pid: u32, work: impl FnOnce() -> Result<()>) -> Result<BTreeMap<String, i64>> {
    let summary = node.directory.join("strace.txt");
    let mut strace = Command::new("strace")
        .args(["-f", "-c", "-U", "calls,name", "-p", &pid.to_string(), "-o"])
        .arg(&summary)
        .stderr(Stdio::piped())
        .spawn()?;
    let mut messages = BufReader::new(strace.stderr.take().context("strace has no output")?);
    let mut first = String::new();
    messages.read_line(&mut first)?;
    let ran = work();
    process::signal(strace.id(), Signal::SIGINT);
    strace.wait()?;
    ran?;
    ensure!(first.contains("attached"), "{first}");
    let summary = std::fs::read_to_string(summary)?;
    let kinds = summary.lines().filter(|line| !line.ends_with("total"));
    let calls = kinds.filter_map(|line| {
        let (count, name) = line.trim().split_once(' ')?;
        Some((name.trim().to_owned(), count.parse().ok()?))
    });
    Ok(calls.collect())
}

/// What all members run in a second. A message between controllers is a call of `ha.control()`.
fn count_idle(group: &Cluster) -> Result<Counts> {
    let calls = |condition: &str| -> Result<i64> {
        let sum = format!(
            "SELECT coalesce(sum(calls), 0) FROM pg_stat_statements WHERE query !~ 'pg_stat_statements' AND query {condition}"
        );
        group.nodes.iter().map(|node| node.number(&sum)).sum()
    };
    let both = || Ok::<_, anyhow::Error>([calls(r"~ 'ha\.control\('")?, calls(r"!~ 'ha\.control\('")?]);
    // The time includes both looks, so a slow one cannot raise the rates.
    let (began, before) = (Instant::now(), both()?);
    wait::let_run(IDLE_TIME)?;
    let (after, seconds) = (both()?, began.elapsed().as_secs_f64());
    ensure!(after[0] > 0, "no message between the members is counted");
    let rate = |kind: usize| ((after[kind] - before[kind]) as f64 / seconds) as i64;
    Ok(vec![(IDLE_MESSAGES, rate(0)), (IDLE_STATEMENTS, rate(1))])
}
