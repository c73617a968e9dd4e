//! Failure story: the primary dies, freezes or is partitioned under load. Acknowledged rows are lost, two nodes
//! acknowledge at once, no failover happens, or the old primary needs manual repair to rejoin.

use std::cell::RefCell;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use nix::sys::signal::Signal;

use crate::faults::Direction;
use crate::faults::fault_run::FaultRun;
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::process;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_failover_processes",
        "processes of the primary are killed or stopped, and acknowledged rows are lost, no failover \
         happens, or the old primary continues when it wakes up",
        processes,
    ),
    Scenario::new(
        "group_failover_once",
        "the primary is killed once, and acknowledged rows are lost or it does not rejoin; short enough for \
         an emulator",
        once,
    )
    .full_only(),
    Scenario::new(
        "group_failover_network",
        "the primary is cut off from its standbys but not from its clients, and goes on acknowledging \
         for itself",
        network,
    )
    .needs(&[Need::Root]),
    Scenario::new(
        "group_failover_async",
        "under async a primary that was frozen acknowledges what the next one does not have, or more is \
         lost than the setting allows",
        asynchronous,
    )
    .full_only(),
    Scenario::new(
        "group_failover_async_cut",
        "under async a primary that is cut off from the other members keeps serving the clients that \
         reach it, alongside the new primary",
        cut_off,
    )
    .needs(&[Need::Root])
    .full_only(),
];

fn processes(stage: &Stage) -> Result<()> {
    for _ in 0..stage.repetitions(1, 20) {
        let fault_run = FaultRun::start(stage, group::plan(3))?;
        fault_run.takeover("kill -9 of everything", Node::kill_server, Node::start)?;
        fault_run.takeover(
            "a freeze while standbys are read from",
            |old| freeze_under_readers(&fault_run, old),
            Node::thaw,
        )?;
        fault_run.takeover("kill -9 of the postmaster", kill_postmaster, start_again)?;
        fault_run.takeover("a freeze", Node::freeze, |old| {
            if stage.long {
                wait::let_run(LONG_FREEZE)?;
            }
            old.thaw()
        })?;
        fault_run.takeover(
            "a freeze of the controller",
            |old| signal_controller(old, Signal::SIGSTOP),
            |old| signal_controller(old, Signal::SIGCONT),
        )?;
        fault_run.end()?;
    }
    Ok(())
}

fn once(stage: &Stage) -> Result<()> {
    let fault_run = FaultRun::start(stage, group::plan(3))?;
    fault_run.takeover("kill -9 of everything", Node::kill_server, Node::start)?;
    fault_run.end()
}

/// After another has taken over.
const LONG_FREEZE: Duration = Duration::from_secs(10);

/// The postmaster alone: its children notice, or not.
fn kill_postmaster(node: &Node) -> Result<()> {
    process::signal(node.pid()?, Signal::SIGKILL);
    wait::until(&format!("{}'s postmaster is gone", node.name), TIMEOUT, || {
        Ok(Probe::when(node.exit_status()?.is_some(), "it runs"))
    })
}

/// Shared memory is free only once the last child of a killed postmaster has ended.
fn start_again(node: &Node) -> Result<()> {
    wait::until(&format!("{} starts again", node.name), TIMEOUT, || {
        node.start().map(Probe::Ready)
    })
}

/// Queries on the standbys keep them from replaying what the primary did last, and would for half a minute.
fn freeze_under_readers(fault_run: &FaultRun<'_>, old: &Node) -> Result<()> {
    let readers = fault_run.block_replay_with_readers(old)?;
    old.freeze()?;
    let new = group::other_primary(&fault_run.cluster, old)?;
    // Else what it acknowledges is on it alone.
    let waited_for = "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'";
    wait::until(
        "commits wait for the other standby",
        Duration::from_secs(15),
        || Ok(Probe::when(new.number(waited_for)? == 1, "they do not")),
    )?;
    for (node, mut reader) in readers {
        ensure!(
            reader.exec("SELECT 1").is_err(),
            "the query on n{node} did not block replay"
        );
    }
    new.exec("SELECT count(*) FROM held")
}

fn signal_controller(node: &Node, signal: Signal) -> Result<()> {
    let controller = process::child_titled(node.pid()?, "pg_ha controller")
        .ok_or_else(|| anyhow!("{} has no controller", node.name))?;
    process::signal(controller, signal);
    Ok(())
}

/// The harness, and so the client, reaches every member by its socket whatever the network does.
fn network(stage: &Stage) -> Result<()> {
    for _ in 0..stage.repetitions(1, 20) {
        let fault_run = FaultRun::start(stage, group::plan(3).in_namespaces())?;
        let network = fault_run.cluster.network()?;
        let towards = |from: &Node, to: &Node| network.cut(from.number, to.number, Direction::OneWay);
        let heal = |_: &Node| network.heal();
        fault_run.expect_no_failover("a cut between the primary and one standby", |primary| {
            let standby = fault_run.others(primary)[0];
            network.cut(primary.number, standby.number, Direction::BothWays)?;
            fault_run.writes_for(LONGER_THAN_A_LEASE)?;
            network.heal()
        })?;
        fault_run.takeover("a partition", |old| network.isolate(old.number), heal)?;
        fault_run.takeover(
            "a cut from the primary to the others",
            |old| {
                fault_run
                    .others(old)
                    .into_iter()
                    .try_for_each(|other| towards(old, other))
            },
            heal,
        )?;
        fault_run.takeover(
            "a cut from the others to the primary",
            |old| {
                fault_run
                    .others(old)
                    .into_iter()
                    .try_for_each(|other| towards(other, old))
            },
            heal,
        )?;
        fault_run.end()?;
    }
    Ok(())
}

/// With the default of `lease_duration`.
pub(crate) const LONGER_THAN_A_LEASE: Duration = Duration::from_secs(4);

/// The WAL that may be lost under `async`: the default of `maximum_lag_on_failover`.
const MAXIMUM_LAG: i64 = 1 << 20;

/// An asynchronous primary acknowledges commits only within its lease, even if it wakes up in the middle of a commit.
fn asynchronous(stage: &Stage) -> Result<()> {
    for _ in 0..stage.repetitions(1, 20) {
        let fault_run = FaultRun::start(stage, group::plan(3))?;
        fault_run.set_async_policy()?;
        let frozen = RefCell::new(None);
        fault_run.takeover(
            "a freeze under async",
            |old| {
                frozen.replace(Some(freeze_in_commit(old)?));
                Ok(())
            },
            |old| {
                old.thaw()?;
                let commit = frozen.take().ok_or_else(|| anyhow!("there was no commit"))?;
                let answer = commit.join().map_err(|_| anyhow!("the session panicked"))?;
                ensure_rows!(
                    answer.is_err(),
                    "{} woke up after its lease and acknowledged a commit",
                    old.name
                );
                Ok(())
            },
        )?;
        fault_run.takeover("kill -9 under async", Node::kill_server, Node::start)?;
        fault_run.end_allowing_loss(MAXIMUM_LAG)?;
    }
    Ok(())
}

/// Only the lease stops an asynchronous primary. Its own client can reach it all the time.
fn cut_off(stage: &Stage) -> Result<()> {
    for _ in 0..stage.repetitions(1, 20) {
        let fault_run = FaultRun::start(stage, group::plan(3).in_namespaces())?;
        let network = fault_run.cluster.network()?;
        fault_run.set_async_policy()?;
        fault_run.takeover(
            "a partition under async",
            |old| network.isolate(old.number),
            |_| network.heal(),
        )?;
        fault_run.end_allowing_loss(MAXIMUM_LAG)?;
    }
    Ok(())
}

/// Freezes a primary during a commit, between the fence check before the commit record and the one before the reply.
/// The client's result is available later.
fn freeze_in_commit(primary: &Node) -> Result<JoinHandle<Result<()>>> {
    let mut watching = primary.session()?;
    let begun =
        "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'frozen' AND backend_xid IS NOT NULL";
    for id in 1..=20 {
        let mut session = primary.session()?;
        // So long does it sleep there.
        session
            .exec("SET application_name = 'frozen'; SET commit_siblings = 0; SET commit_delay = 100000")?;
        let backend = u32::try_from(session.number("SELECT pg_backend_pid()")?)?;
        let insert = format!("INSERT INTO acknowledged VALUES (-{id})");
        let commit = thread::spawn(move || session.exec(&insert));
        wait::until_fast("a commit is in progress or finished", TIMEOUT, || {
            let in_progress = watching.number(begun)? == 1;
            Ok(Probe::when(in_progress || commit.is_finished(), "neither"))
        })?;
        // First: to find all the others may take longer than it sleeps.
        process::signal(backend, Signal::SIGSTOP);
        primary.freeze()?;
        // Not by the client: it may not have read yet what was answered in time.
        if process::title(backend).contains("INSERT") {
            return Ok(commit);
        }
        primary.thaw()?;
        commit.join().map_err(|_| anyhow!("the session panicked"))??;
    }
    bail!("20 commits were through before the freeze")
}
