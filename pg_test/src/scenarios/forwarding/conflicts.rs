//! Failure story: a node forwards a change's local effect instead of the original change: a counter arrives without its
//! delta, and a delete that found no row is not forwarded.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;

use super::basic::{read, scenario, subscribe, sync_along};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::process;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};
use crate::scenarios::conflict::merge_rules::expect;
use crate::scenarios::quarantine::paths::{sync_both_paths, two_paths};
use crate::scenarios::support::{add_everywhere, disable, enable, wait_converged};

pub(crate) const SCENARIOS: &[Scenario] = &[
    scenario(
        "forwarding_conflicts",
        "counts, deletes of missing rows, rows that wait and a TRUNCATE that spares some do not get \
         past the node in the middle",
        conflicts,
    )
    .full_only(),
    scenario(
        "forwarding_copied_counters",
        "what a copy holds of a counter is forwarded afterwards, and counts again",
        copied,
    )
    .full_only(),
    scenario(
        "forwarding_turn_comes_late",
        "one of two paths gets its turn just as it stops waiting for it and keeps it for ever, and the \
         other path stalls",
        late_delivery,
    )
    .full_only(),
    scenario(
        "forwarding_set_aside",
        "changes after a row that the forwarder quarantines are not forwarded, or an increment that it \
         retries is added twice",
        quarantined,
    )
    .full_only(),
    scenario(
        "forwarding_whole_rows",
        "a forwarder deletes another old row than the writer did, and that takes away the next row with \
         its key",
        whole_rows,
    )
    .full_only(),
];

const TABLES: [&str; 3] = ["plain", "counters", "emptied"];

fn start(stage: &Stage) -> Result<Arc<Cluster>> {
    let cluster = stage.cluster(Plan::nodes(3).with("logical_decoding_work_mem", "64kB"))?;
    cluster.create_nodes()?;
    cluster.everywhere(
        "CREATE TABLE plain (id int PRIMARY KEY, code int UNIQUE, big text);
         ALTER TABLE plain ALTER big SET STORAGE EXTERNAL;
         CREATE TABLE counters (id int PRIMARY KEY, n numeric);
         ALTER TABLE counters REPLICA IDENTITY FULL;
         CREATE TABLE emptied (id int PRIMARY KEY) PARTITION BY RANGE (id);
         CREATE TABLE emptied_all PARTITION OF emptied DEFAULT;
         SELECT ha.column_set_merge('counters', 'n', 'delta')",
    )?;
    add_everywhere(&cluster, "default", &TABLES)?;
    Ok(cluster)
}

fn conflicts(stage: &Stage) -> Result<()> {
    const LINKS: [(usize, usize); 4] = [(1, 2), (2, 3), (3, 2), (2, 1)];
    let cluster = start(stage)?;
    for (from, to) in LINKS {
        subscribe(&cluster, from, to, "{all}")?;
    }
    cluster
        .node(1)?
        .exec("INSERT INTO plain VALUES (1); INSERT INTO counters SELECT generate_series(1, 1000), 5")?;
    sync_along(&cluster, &[1, 2, 3])?;
    for (from, to) in LINKS {
        disable(&cluster, cluster.node(from)?, cluster.node(to)?)?;
    }
    for (node, statement) in [
        // The last one finds no row on n2, and beats the update.
        (2, "DELETE FROM plain"),
        (3, "UPDATE plain SET code = 1"),
        (1, "DELETE FROM plain"),
        // The first one has to wait on n2.
        (1, "INSERT INTO plain VALUES (2, 7, repeat('x', 9000))"),
        (2, "INSERT INTO plain VALUES (3, 7)"),
        // It spares n2's row, and does not find n3's there.
        (3, "INSERT INTO emptied VALUES (3)"),
        (1, "TRUNCATE emptied"),
        (2, "INSERT INTO emptied VALUES (2)"),
        // Large enough to be sent in progress. Row 1 adds up to 0, which its newest version shows as NULL.
        (3, "UPDATE counters SET n = n - 3"),
        (2, "UPDATE counters SET n = n + 3"),
        (1, "UPDATE counters SET n = CASE WHEN id > 1 THEN n + 10 END"),
    ] {
        cluster.node(node)?.exec(statement)?;
    }
    for (from, to) in LINKS {
        enable(cluster.node(from)?, cluster.node(to)?)?;
        cluster.sync(from, to)?;
    }
    expect(&cluster, "SELECT id FROM plain", "3")?;
    expect(&cluster, "SELECT id FROM emptied", "2")?;
    expect(
        &cluster,
        "SELECT count(n), min(n), max(n) FROM counters",
        "999|15|15",
    )?;
    cluster.node(3)?.exec("DELETE FROM plain")?;
    sync_along(&cluster, &[3, 2, 1])?;
    wait_converged(&cluster, &TABLES)
}

fn copied(stage: &Stage) -> Result<()> {
    let cluster = start(stage)?;
    cluster.subscribe(1, 2)?;
    // The row's second generation, with which n3 is loaded.
    for statement in [
        "INSERT INTO counters VALUES (1, 1)",
        "DELETE FROM counters",
        "INSERT INTO counters VALUES (1, 5)",
    ] {
        cluster.node(1)?.exec(statement)?;
    }
    cluster.sync(1, 2)?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let direct = cluster.subscribe(1, 3)?;
    subscribe(&cluster, 2, 3, "{n1}")?;
    cluster.node(3)?.exec("INSERT INTO counters VALUES (1, 5)")?;
    disable(&cluster, one, three)?;
    cluster.node(1)?.exec("UPDATE counters SET n = n + 1")?;
    sync_along(&cluster, &[1, 2, 3])?;
    expect(&cluster, "SELECT n FROM counters", "6")?;
    // Its third one comes with a copy.
    disable(&cluster, two, three)?;
    cluster
        .node(1)?
        .exec("DELETE FROM counters; INSERT INTO counters VALUES (1, 5)")?;
    cluster.node(1)?.exec("UPDATE counters SET n = n + 10")?;
    cluster
        .node(3)?
        .exec(&format!("SELECT ha.sub_resync_table('{direct}', 'counters')"))?;
    enable(one, three)?;
    cluster
        .node(3)?
        .exec(&format!("SELECT ha.sub_wait_for_sync('{direct}')"))?;
    disable(&cluster, one, three)?;
    cluster.node(1)?.exec("UPDATE counters SET n = n + 100")?;
    enable(two, three)?;
    sync_along(&cluster, &[1, 2, 3])?;
    expect(&cluster, "SELECT n FROM counters", "115")?;
    enable(one, three)?;
    cluster.sync(1, 3)?;
    expect(&cluster, "SELECT n FROM counters", "115")
}

fn late_delivery(stage: &Stage) -> Result<()> {
    /// Longer than an applier waits for its turn at a time.
    const TOO_LONG: Duration = Duration::from_millis(500);
    let cluster = start(stage)?;
    cluster.subscribe(1, 2)?;
    cluster.subscribe(1, 3)?;
    subscribe(&cluster, 2, 3, "{n1}")?;
    let three = cluster.node(3)?;
    let mut session = three.session()?;
    session.exec("BEGIN; LOCK plain")?;
    cluster.node(1)?.exec("INSERT INTO plain VALUES (1)")?;
    let waiting = "SELECT coalesce(max(pid), 0) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted";
    let second = wait::until("one applier waits for the other", TIMEOUT, || {
        Ok(match three.number(waiting)? {
            0 => Probe::NotYet("none does".to_owned()),
            pid => Probe::Ready(u32::try_from(pid)?),
        })
    })?;
    process::signal(second, Signal::SIGSTOP);
    // It may have been stopped with a lock that the commit needs.
    std::thread::scope(|scope| {
        scope.spawn(|| {
            wait::pause(TOO_LONG);
            process::signal(second, Signal::SIGCONT);
        });
        session.exec("COMMIT")
    })?;
    cluster.node(1)?.exec("INSERT INTO plain VALUES (2)")?;
    sync_along(&cluster, &[1, 2, 3])?;
    cluster.sync(1, 3)?;
    expect(&cluster, "SELECT count(*) FROM plain", "2")
}

fn quarantined(stage: &Stage) -> Result<()> {
    let cluster = start(stage)?;
    for setting in [
        "exception_behaviour = quarantine_row",
        "exception_auto_retry = off",
    ] {
        cluster.node(2)?.exec(&format!("ALTER SYSTEM SET ha.{setting}"))?;
    }
    cluster.node(2)?.exec("SELECT pg_reload_conf()")?;
    cluster.subscribe(1, 2)?;
    cluster.subscribe(1, 3)?;
    subscribe(&cluster, 2, 3, "{n1}")?;
    let (one, three) = (cluster.node(1)?, cluster.node(3)?);
    disable(&cluster, one, three)?;
    cluster
        .node(1)?
        .exec("INSERT INTO counters VALUES (1, 5), (2, 5)")?;
    cluster.sync(1, 2)?;
    cluster
        .node(2)?
        .exec("UPDATE counters SET n = n + 1; ALTER TABLE counters ADD CONSTRAINT large CHECK (n > 4)")?;
    cluster
        .node(1)?
        .exec("UPDATE counters SET n = NULL WHERE id = 1; INSERT INTO plain VALUES (1)")?;
    cluster
        .node(1)?
        .exec("UPDATE counters SET n = n - 5 WHERE id = 2")?;
    sync_along(&cluster, &[1, 2, 3])?;
    expect(&cluster, "SELECT id FROM plain", "1")?;
    enable(one, three)?;
    cluster.sync(1, 3)?;
    cluster
        .node(2)?
        .exec("ALTER TABLE counters DROP CONSTRAINT large")?;
    // The later one first.
    let last = read(&cluster, 2, "SELECT max(exception_id) FROM ha.exceptions")?;
    cluster
        .node(2)?
        .exec(&format!("SELECT ha.exception_retry({last})"))?;
    cluster.node(2)?.exec("SELECT ha.exception_retry()")?;
    cluster.sync(2, 3)?;
    for node in [2, 3] {
        let counts = read(&cluster, node, "SELECT DISTINCT n FROM counters")?;
        ensure!(counts == "1", "n{node} has counted {counts:?}");
    }
    let messages = || read(&cluster, 3, "SELECT message FROM ha.exceptions");
    ensure!(
        !messages()?.contains("twice"),
        "n3 does not recognise what it has had"
    );

    // If the other path is behind, the node cannot decide.
    disable(&cluster, one, three)?;
    cluster
        .node(2)?
        .exec("ALTER TABLE counters ADD CONSTRAINT small CHECK (n < 5)")?;
    cluster
        .node(1)?
        .exec("UPDATE counters SET n = n + 10 WHERE id = 2")?;
    cluster.sync(1, 2)?;
    cluster
        .node(2)?
        .exec("ALTER TABLE counters DROP CONSTRAINT small")?;
    cluster.node(2)?.exec("SELECT ha.exception_retry()")?;
    cluster.sync(2, 3)?;
    ensure!(
        messages()?.contains("might count twice"),
        "n3 reports {:?}",
        messages()?
    );
    cluster
        .node(3)?
        .exec("SELECT ha.exception_discard(exception_id) FROM ha.exceptions")?;
    enable(one, three)?;
    cluster.sync(1, 3)?;
    let counted = read(&cluster, 3, "SELECT n FROM counters WHERE id = 2")?;
    ensure!(counted == "11", "n3 has counted {counted}");
    Ok(())
}

fn whole_rows(stage: &Stage) -> Result<()> {
    let cluster = two_paths(stage, Plan::nodes(3))?;
    cluster.everywhere("ALTER TABLE t REPLICA IDENTITY FULL")?;
    cluster.node(1)?.exec("INSERT INTO t VALUES (1, 1)")?;
    sync_both_paths(&cluster)?;
    cluster.node(2)?.exec("UPDATE t SET v = 2")?;
    cluster
        .node(1)?
        .exec("DELETE FROM t; INSERT INTO t VALUES (1, 3)")?;
    sync_both_paths(&cluster)?;
    expect(&cluster, "SELECT v FROM t", "3")
}
