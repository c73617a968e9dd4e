//! Guards against a cut link that stops the groups which are still connected, that the status hides, or that lasts after the
//! network is back; and against a busy group that is taken for a silent one.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use testkit::process;

use super::support::{CURRENT, Pending, app, expect, fails, strict, strict_with_standbys, synchronous};
use crate::faults::Direction;
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "silence_cut_links",
        "a connected majority cannot take advisory locks or run DDL, or a cut subscription shows replicating",
        cut_links,
    )
    .needs(&[Need::Root])
    .full_only(),
    Scenario::new(
        "silence_cut_holder",
        "a holder that is cut off keeps its advisory lock for long, or shares it with the next",
        cut_holder,
    )
    .needs(&[Need::Root])
    .full_only(),
    Scenario::new(
        "silence_heals",
        "streams, writes or leases return late after a cut has healed",
        heals,
    )
    .needs(&[Need::Root])
    .full_only(),
    Scenario::new(
        "silence_with_standbys",
        "each member of a group that is cut off adds to the time of an advisory lock, or of the recovery",
        with_standbys,
    )
    .needs(&[Need::Root])
    .weight(2)
    .full_only(),
    Scenario::new(
        "silence_busy_group",
        "an advisory lock skips a group whose stream is only held up",
        busy_group,
    )
    .full_only(),
    Scenario::new(
        "silence_parted_group",
        "a waiter for an advisory lock waits for a group that was parted",
        parted_group,
    )
    .full_only(),
];

/// What the guides promise, and what a loaded machine may add.
const LOCK_TIME: Duration = Duration::from_secs(5);
const RELEASE_TIME: Duration = Duration::from_secs(6);
const RECOVERY_TIME: Duration = Duration::from_secs(3);
/// DDL waits out the read lease of a group that it cannot reach.
const LEASE_TIME: Duration = Duration::from_millis(2100);
const SLACK: Duration = Duration::from_secs(2);

const EVENTUAL_TABLE: &str = "CREATE TABLE done (id int PRIMARY KEY, filler text); SELECT ha.table_set_consistency('done', 'eventual')";
const NOT_REPLICATING: &str = "SELECT count(*) FROM ha.status_subscriptions WHERE status <> 'replicating'";

fn require_within(stage: &Stage, what: &str, since: Instant, promised: Duration) -> Result<()> {
    let taken = since.elapsed();
    stage.measured(format!("{what}: {} ms", taken.as_millis()));
    ensure!(
        taken <= promised + SLACK,
        "{what}: {taken:?}, and not {promised:?}"
    );
    Ok(())
}

fn status_query(from: &Node, to: &Node, columns: &str) -> String {
    let name = Cluster::subscription_name(from, to);
    format!("SELECT {columns} FROM ha.status_subscriptions WHERE subscription_name = '{name}'")
}

/// Directions in which packets are lost. Either one ends the connections between its two nodes.
const CUTS: [&[(usize, usize)]; 4] = [
    &[(1, 3), (3, 1), (2, 3), (3, 2)],
    &[(1, 2)],
    &[(1, 2), (3, 1)],
    &[(1, 2), (2, 3), (3, 1)],
];

fn cut_links(stage: &Stage) -> Result<()> {
    // The DDL of a group without a lease is to reach the others' locks.
    let plan = Plan::nodes(3).in_namespaces().with("ha.stale_reads", "allow");
    let cluster = synchronous(stage, plan, "")?;
    for (round, cuts) in CUTS.into_iter().enumerate() {
        let lock = |key: usize| format!("SELECT pg_try_advisory_xact_lock({round}, {key})");
        let lost_by = |node: &Node| -> Vec<&Node> {
            let is_cut = |other: &&Node| {
                cuts.contains(&(node.number, other.number)) || cuts.contains(&(other.number, node.number))
            };
            cluster.nodes.iter().filter(is_cut).collect()
        };
        // One session of each node has connections to the others already.
        let mut sessions = Vec::new();
        for node in &cluster.nodes {
            let mut connected = app(node)?;
            expect(&mut connected, &lock(0), "t")?;
            sessions.extend([(node, connected), (node, app(node)?)]);
        }
        for (from, to) in cuts {
            cluster.network()?.cut(*from, *to, Direction::OneWay)?;
        }
        let cut_at = Instant::now();
        let sessions = sessions.into_iter().filter(|(node, _)| lost_by(node).len() < 2);
        let takers: Vec<Pending> = sessions
            .enumerate()
            .map(|(key, (_, session))| Pending::start(session, &lock(key + 1)))
            .collect();
        takers
            .into_iter()
            .try_for_each(|taker| taker.expect("t").map(drop))?;
        for node in &cluster.nodes {
            let lost = lost_by(node);
            node.eventually(NOT_REPLICATING, &lost.len().to_string())?;
            for other in lost {
                let columns = format!(
                    "status, last_error LIKE '%Nothing has arrived%\"{}\"%'",
                    other.name
                );
                node.eventually(&status_query(other, node, &columns), "down | t")?;
            }
        }
        require_within(
            stage,
            &format!("locks and status after {cuts:?}"),
            cut_at,
            LOCK_TIME,
        )?;

        let ddl = format!("CREATE TYPE after_cut_{round} AS ENUM ()");
        for node in cluster.nodes.iter().filter(|node| lost_by(node).len() == 2) {
            let links: Vec<String> = lost_by(node)
                .iter()
                .map(|other| {
                    format!(
                        "Group \"{}\" has received nothing from group \"{}\"",
                        node.name, other.name
                    )
                })
                .collect();
            let words: Vec<&str> = links
                .iter()
                .map(String::as_str)
                .chain(["majority", "network"])
                .collect();
            node.rejects(
                &format!("SET LOCAL ha.token_timeout = '300ms'; {}", lock(0)),
                &["55P03"],
                &words,
            )?;
            let started = Instant::now();
            node.rejects(&ddl, &["55P03"], &words[..3])?;
            require_within(stage, "DDL refused", started, LOCK_TIME)?;
        }
        if let Some(node) = cluster.nodes.iter().find(|node| lost_by(node).len() == 1) {
            let started = Instant::now();
            node.exec(&ddl)?;
            require_within(stage, "DDL done", started, LEASE_TIME)?;
            // The group at the other end of the cut lacks that statement, and must wait for it.
            if let [other] = lost_by(node)[..]
                && lost_by(other).len() == 1
            {
                let late = "SET LOCAL ha.ddl_lock_timeout = '500ms'; CREATE TYPE late AS ENUM ()";
                let link = format!("received nothing from group \"{}\"", node.name);
                other.rejects(late, &["55P03"], &[&link, "network"])?;
            }
        }
        cluster.network()?.heal()?;
        cluster.wait_replicating()?;
        cluster.sync_all()?;
    }
    Ok(())
}

fn cut_holder(stage: &Stage) -> Result<()> {
    let cluster = strict(stage, Plan::nodes(3).in_namespaces(), "")?;
    let (one, three) = (cluster.node(1)?, cluster.node(3)?);
    let mut holder = app(three)?;
    holder.exec("SELECT pg_advisory_lock(1)")?;
    let waiter = Pending::start(app(one)?, "SELECT FROM pg_advisory_lock(1)");
    // With its part on n1, it outlasts the time in which a lost part is given up.
    cluster.network()?.cut(2, 3, Direction::OneWay)?;
    cluster
        .node(2)?
        .eventually("SELECT count(*) FROM pg_locks WHERE locktype = 'advisory'", "0")?;
    holder.exec("SELECT")?;
    ensure_rows!(!waiter.has_ended(), "the waiter has failed, or has the lock too");

    cluster.network()?.cut(3, 1, Direction::OneWay)?;
    let cut_at = Instant::now();
    let _next = waiter.expect("")?;
    ensure_rows!(holder.exec("SELECT").is_err(), "two sessions have the lock");
    require_within(stage, "next holder", cut_at, RELEASE_TIME)
}

fn heals(stage: &Stage) -> Result<()> {
    let schema = "CREATE TABLE counter (id int PRIMARY KEY, n int); INSERT INTO counter VALUES (1, 0)";
    let cluster = synchronous(stage, Plan::nodes(3).in_namespaces(), schema)?;
    let (one, three) = (cluster.node(1)?, cluster.node(3)?);
    let set = |name: &str, value: &str| {
        cluster.everywhere(&format!("ALTER SYSTEM SET {name} = '{value}'"))?;
        cluster.everywhere("SELECT pg_reload_conf()")
    };
    set("ha.retry_min", "500ms")?;
    set("ha.retry_max", "30s")?;
    let mut count = 0;
    let mut write = |node: &Node| {
        count += 1;
        node.expect("UPDATE counter SET n = n + 1 RETURNING n", &count.to_string())
    };
    // First the streams outlast the cut. Then the receivers give up, while their walsenders keep the slots.
    for (receiver_timeout, seconds) in [("60s", 17), ("5s", 9)] {
        set("wal_receiver_timeout", receiver_timeout)?;
        write(one)?;
        cluster.network()?.isolate(3)?;
        let cut_at = Instant::now();
        write(one)?;
        wait::let_run(Duration::from_secs(seconds).saturating_sub(cut_at.elapsed()))?;
        three.expect(CURRENT, "f")?;
        cluster.network()?.heal()?;
        let healed_at = Instant::now();
        let within = |what: &str| {
            require_within(
                stage,
                &format!("{what} after a cut of {seconds} s"),
                healed_at,
                RECOVERY_TIME,
            )
        };
        cluster.on_all(|node| node.eventually(NOT_REPLICATING, "0"))?;
        within("streams")?;
        write(three)?;
        within("writes")?;
        cluster.on_all(|node| node.eventually(CURRENT, "t"))?;
        within("leases")?;
    }
    Ok(())
}

fn with_standbys(stage: &Stage) -> Result<()> {
    let (cluster, _) = strict_with_standbys(stage, Plan::in_namespaces, "")?;
    let (network, two) = (cluster.network()?, cluster.node(2)?);
    let primaries = [cluster.node(1)?, two, cluster.node(3)?];
    let lock = |node: &Node| format!("SELECT pg_try_advisory_xact_lock({})", node.number);
    let heal = |what: &str| {
        network.heal()?;
        let healed_at = Instant::now();
        primaries
            .iter()
            .try_for_each(|node| node.eventually(NOT_REPLICATING, "0"))?;
        require_within(stage, what, healed_at, RECOVERY_TIME)
    };
    for member in [1, 4, 5] {
        network.cut(member, 2, Direction::BothWays)?;
        network.cut(member, 3, Direction::BothWays)?;
    }
    let cut_at = Instant::now();
    two.expect(&lock(two), "t")?;
    require_within(stage, "lock without a group of three", cut_at, LOCK_TIME)?;
    wait::let_run(Duration::from_secs(9))?;
    heal("streams of a group of three")?;

    // The connections that n2 opens still work, so each group has a majority.
    network.block_port(2, two.port)?;
    let cut_at = Instant::now();
    primaries
        .iter()
        .try_for_each(|node| node.expect(&lock(node), "t"))?;
    require_within(stage, "locks beside a blocked port", cut_at, LOCK_TIME)?;
    two.expect(NOT_REPLICATING, "0")?;
    heal("streams from a blocked port")
}

fn busy_group(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(3).with("ha.receiver_queue_size", "64kB");
    let cluster = strict(stage, plan, EVENTUAL_TABLE)?;
    let (two, three) = (cluster.node(2)?, cluster.node(3)?);
    let status = status_query(three, two, "status");
    let hold_and_write = |first: usize| {
        let mut holder = app(three)?;
        holder.exec("SELECT pg_advisory_lock(1)")?;
        holder.exec(&format!(
            "INSERT INTO done SELECT {first} + g, repeat('x', 1000) FROM generate_series(1, 1000) g"
        ))?;
        holder.exec("SELECT pg_advisory_unlock(1)")
    };
    let stays_waited_for = |wanted: &str| {
        two.eventually(&status, wanted)?;
        wait::holds(
            "the group is not silent",
            LOCK_TIME + Duration::from_secs(1),
            || two.expect(&status, wanted),
        )?;
        let impatient = "SET LOCAL ha.token_timeout = '300ms'; SELECT pg_advisory_xact_lock(1)";
        let error = fails(&mut app(two)?, impatient, "55P03")?.full_text();
        ensure!(error.contains("changes of group \"n3\""), "the error is: {error}");
        Ok(())
    };
    let lock_and_count = "SELECT pg_advisory_xact_lock(1); SELECT count(*) FROM done";

    // The applier waits for a row, and the queue fills.
    let mut blocker = app(two)?;
    blocker.exec("BEGIN; INSERT INTO done VALUES (1)")?;
    hold_and_write(0)?;
    stays_waited_for("replicating")?;
    blocker.exec("ROLLBACK")?;
    expect(&mut app(two)?, lock_and_count, "1000")?;

    let name = Cluster::subscription_name(three, two);
    let walsender = three.number(&format!(
        "SELECT pid FROM pg_stat_replication WHERE application_name = '{name}'"
    ))?;
    process::freeze_tree(walsender.try_into()?);
    let outcome = hold_and_write(1000).and_then(|()| stays_waited_for("waiting"));
    process::thaw_tree(walsender.try_into()?);
    outcome?;
    expect(&mut app(two)?, lock_and_count, "2000")?;
    two.eventually(&status, "replicating")
}

fn parted_group(stage: &Stage) -> Result<()> {
    let cluster = strict(stage, Plan::nodes(4), "")?;
    let (two, three) = (cluster.node(2)?, cluster.node(3)?);
    // The waiter has not asked the last group yet, and is in the queue of the first.
    for parted in ["n4", "n1"] {
        let mut holder = app(three)?;
        holder.exec("SELECT pg_advisory_lock(1)")?;
        let waiter = Pending::start(app(two)?, "SELECT FROM pg_advisory_xact_lock(1)");
        let queued = "SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND NOT granted";
        cluster.node(1)?.eventually(queued, "1")?;
        three.exec(&format!("SELECT ha.node_part('{parted}')"))?;
        ensure_rows!(!waiter.has_ended(), "the waiter has failed, or has the lock too");
        holder.exec("SELECT pg_advisory_unlock(1)")?;
        wait::until("the waiter has the lock", TIMEOUT, || {
            Ok(Probe::when(waiter.has_ended(), "it waits"))
        })?;
        waiter.expect("")?;
    }
    Ok(())
}
