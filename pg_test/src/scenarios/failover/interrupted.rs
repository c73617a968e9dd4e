//! Failure story: a member dies during a change of primary (during promotion, before confirmation, during a rewind or
//! re-clone, during a switchover). Two timelines then have the same number, a half-copied server cannot start, or the
//! group has no primary.
//!
//! Each scenario polls for the moment, and verifies that it hit it from what the server had done when it was killed.

use std::thread;

use anyhow::{Context, Result, anyhow, ensure};
use nix::sys::signal::Signal;

use crate::faults::fault_run::FaultRun;
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::process;
use crate::harness::sql::literal;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_interrupted_promotion",
        "the next primary dies as it takes over, and the one after it begins a history with the same \
         number, or none does",
        promotion,
    )
    .full_only(),
    Scenario::new(
        "group_interrupted_rejoin",
        "a deposed primary is killed during a rewind or re-clone, and cannot start any more",
        rejoin,
    )
    .full_only(),
    Scenario::new(
        "group_switchover",
        "a switchover loses rows, takes long or leaves the old primary in need of repair; or one of the \
         two members dies during it, and the group has no primary",
        switchover,
    )
    .smoke(),
];

/// The maximum number of attempts to hit the moment.
const TRIES: usize = 10;

fn promotion(stage: &Stage) -> Result<()> {
    for _ in 0..stage.repetitions(1, 20) {
        // In memory it is confirmed almost at once.
        let fault_run = FaultRun::start(stage, group::plan(3).on_disk())?;
        for strike in [during_promotion, before_confirmation] {
            let mut tries = 0;
            while !strike(&fault_run)? {
                tries += 1;
                ensure!(tries < TRIES, "{TRIES} times the moment was over too soon");
            }
        }
        fault_run.end()?;
    }
    Ok(())
}

/// The chosen member is asked to promote itself, and has not: the server removes the file before it leaves recovery.
fn is_promoting(node: &Node) -> bool {
    node.data().join("promote").exists()
}

/// Readers on the standbys hold up what is replayed, and so the promotion, for as long as it takes to see and to kill
/// the one that was chosen. False: it was through before that.
fn during_promotion(fault_run: &FaultRun<'_>) -> Result<bool> {
    let first = fault_run.primary()?;
    let readers = fault_run.block_replay_with_readers(first)?;
    let second = wait_for_successor(fault_run, first, is_promoting)?;
    let in_time = is_promoting(second);
    if in_time {
        second.kill_server()?;
    }
    drop(readers);
    expect_recovery(fault_run, first, second)?;
    Ok(in_time)
}

/// Stops the third member while the second is promoted, so that the promotion cannot be confirmed, and kills the
/// second. Returns false if it was confirmed earlier.
fn before_confirmation(fault_run: &FaultRun<'_>) -> Result<bool> {
    fault_run.writer.wait_for_more(50)?;
    let first = fault_run.primary()?;
    let epochs = fault_run.epoch_count(first)?;
    let others = fault_run.others(first);
    // Found beforehand: that takes longer than a promotion may.
    let controllers = others
        .iter()
        .map(|node| Ok(process::child_titled(node.pid()?, "pg_ha controller")))
        .collect::<Result<Vec<_>>>()?;
    let second = wait_for_successor(fault_run, first, |_| false)?;
    let Some((third, Some(controller))) = others
        .iter()
        .zip(controllers)
        .find(|(node, _)| node.number != second.number)
    else {
        anyhow::bail!("the group has no third member");
    };
    process::signal(controller, Signal::SIGSTOP);
    third.freeze()?;
    wait::until(&format!("{} has left recovery", second.name), TIMEOUT, || {
        let answer = second.on("postgres").text("SELECT pg_is_in_recovery()")?;
        Ok(Probe::when(answer == "f", "it is in recovery"))
    })?;
    let unconfirmed = fault_run.epoch_count(second)? == epochs;
    // A confirmed primary may have commits that no other member has, and then must not be replaced.
    if unconfirmed {
        second.kill_server()?;
    }
    third.thaw()?;
    expect_recovery(fault_run, first, second)?;
    Ok(unconfirmed)
}

/// Kills the primary, and waits for a member that `shows` identifies as the successor, or that knows of its promotion.
fn wait_for_successor<'a>(
    fault_run: &'a FaultRun<'_>,
    first: &Node,
    shows: fn(&Node) -> bool,
) -> Result<&'a Node> {
    let others = fault_run.others(first);
    let positions: Vec<u64> = others.iter().map(|node| node.log_position()).collect();
    first.kill_server()?;
    wait::until_fast("a standby is promoted", 2 * TIMEOUT, || {
        // The file that asks for it may be gone before it is seen; the line in the log stays.
        for (node, position) in others.iter().zip(&positions) {
            if shows(node) || node.log_since(*position)?.contains("received promote request") {
                return Ok(Probe::Ready(*node));
            }
        }
        Ok(Probe::NotYet("nobody".to_owned()))
    })
}

/// Restarts the first member, which forms a majority with the third if the second is down too. No two epochs may share
/// a timeline.
fn expect_recovery(fault_run: &FaultRun<'_>, first: &Node, second: &Node) -> Result<()> {
    first.start()?;
    if !second.is_running() {
        group::other_primary(&fault_run.cluster, second)?;
        fault_run.writer.wait_for_more(50)?;
        second.start()?;
    }
    fault_run.wait_complete()?;
    let primary = fault_run.primary()?;
    fault_run.check_history(primary, fault_run.epoch_count(primary)?)
}

fn rejoin(stage: &Stage) -> Result<()> {
    for _ in 0..stage.repetitions(1, 20) {
        // A server that cannot be rewound is re-cloned.
        let plan = group::plan(3).node(1, |spec| {
            spec.settings.push(("wal_log_hints".to_owned(), "off".to_owned()));
        });
        let fault_run = FaultRun::start(stage, plan)?;
        let clones = |title: &str| title.contains("pg_basebackup");
        fault_run.takeover("a crash with unreplicated WAL", diverge, |old| {
            killed_at(old, "pg_basebackup", clones, "Planned")?;
            // From the next time on it can be rewound.
            old.configure(&[("wal_log_hints", "on")])?;
            old.restart()
        })?;
        let rewinds = |title: &str| title.contains("pg_rewind") && !title.contains("--dry-run");
        fault_run.takeover("a second such crash", diverge, |old| {
            killed_at(old, "pg_rewind", rewinds, "Rewinding")
        })?;
        source_dies(&fault_run)?;
        fault_run.end()?;
    }
    Ok(())
}

/// The source dies just before a deposed primary is rewound. The deposed primary and the third member are a majority,
/// which must not wait for the dead source. Writes resume only after the rewind from the third member.
fn source_dies(fault_run: &FaultRun<'_>) -> Result<()> {
    fault_run.writer.wait_for_more(50)?;
    let first = fault_run.primary()?;
    let copies = "SELECT count(*) FROM ha.events WHERE message LIKE 're-creating this server%'";
    let before = first.number(copies)?;
    diverge(first)?;
    let second = group::other_primary(&fault_run.cluster, first)?;
    fault_run.outage("a third such crash")?;
    first.launch()?;
    wait::until_fast(&format!("{} is about to be rewound", first.name), TIMEOUT, || {
        Ok(Probe::when(journal(first).is_ok(), first.log_tail(1)))
    })?;
    second.kill_server()?;
    fault_run.writer.take_longest_gap();
    first.wait_accepting()?;
    let third = group::other_primary(&fault_run.cluster, second)?;
    fault_run.writer.wait_for_more(50)?;
    fault_run.outage("a crash of the rewind's source")?;
    ensure!(
        third.number != first.number,
        "{} is primary with WAL that was given up",
        first.name
    );
    second.start()?;
    fault_run.wait_complete()?;
    fault_run.check_history(third, fault_run.epoch_count(third)?)?;
    ensure!(
        first.number(copies)? == before,
        "{} was re-cloned, though it could be rewound",
        first.name
    );
    Ok(())
}

/// The contents of a server's rejoin journal.
fn journal(node: &Node) -> Result<String> {
    let bytes = std::fs::read(node.directory.join("data.ha/rejoin"))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// The primary writes what it cannot send any more, and dies.
pub(crate) fn diverge(node: &Node) -> Result<()> {
    let postmaster = node.pid()?;
    for sender in process::children(postmaster) {
        if process::title(sender).contains("walsender") {
            process::signal(sender, Signal::SIGSTOP);
        }
    }
    let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    wait::until("a commit waits for standbys", TIMEOUT, || {
        let count = node.on("postgres").number(waiting)?;
        Ok(Probe::when(count > 0, "none does"))
    })?;
    node.kill_server()
}

/// Starts the server, kills it with everything below it while this program works on its data, and starts it again.
fn killed_at(node: &Node, program: &str, is_it: impl Fn(&str) -> bool, step: &str) -> Result<()> {
    node.launch()?;
    let postmaster = node.pid()?;
    wait::until_fast(&format!("{program} works on {}", node.name), TIMEOUT, || {
        let found = process::children(postmaster)
            .into_iter()
            .find(|pid| is_it(&process::title(*pid)));
        if let Some(found) = found {
            // It might be through before everything is killed.
            process::signal(found, Signal::SIGSTOP);
        }
        Ok(Probe::when(found.is_some(), node.log_tail(1)))
    })?;
    node.kill_server()?;
    let journal = journal(node).with_context(|| format!("{} was killed too late", node.name))?;
    ensure!(journal.contains(step), "{} was killed at {journal}", node.name);
    node.start()
}

fn switchover(stage: &Stage) -> Result<()> {
    for _ in 0..stage.repetitions(1, 20) {
        let fault_run = FaultRun::start(stage, group::plan(3))?;
        // Asked for on a standby and on the old primary.
        planned(&fault_run, false)?;
        planned(&fault_run, true)?;
        for target_dies in [true, false] {
            let mut tries = 0;
            while !during_switchover(&fault_run, target_dies)? {
                tries += 1;
                ensure!(tries < TRIES, "{TRIES} times the old primary was too quick");
            }
        }
        fault_run.end()?;
    }
    Ok(())
}

/// One of the two dies while the old primary ends. False: it had become a standby already.
fn during_switchover(fault_run: &FaultRun<'_>, target_dies: bool) -> Result<bool> {
    fault_run.writer.wait_for_more(50)?;
    let old = fault_run.primary()?;
    let target = fault_run.others(old)[0];
    let position = old.log_position();
    let mut session = old.session()?;
    let asking = format!("SELECT ha.switchover({})", literal(&target.name));
    let asked = thread::spawn(move || session.exec(&asking));
    wait::until_fast("the old primary ends", TIMEOUT, || {
        let log = old.log_since(position)?;
        Ok(Probe::when(
            log.contains("received fast shutdown request"),
            old.log_tail(1),
        ))
    })?;
    let dies = if target_dies { target } else { old };
    let interrupted_in_time = !old.log_since(position)?.contains("starting PostgreSQL");
    dies.kill_server()?;
    // The result does not matter, as long as the call returned.
    let _answer = asked.join().map_err(|_| anyhow!("the session panicked"))?;
    group::other_primary(&fault_run.cluster, dies)?;
    fault_run.writer.wait_for_more(50)?;
    dies.start()?;
    fault_run.wait_complete()?;
    let primary = fault_run.primary()?;
    fault_run.check_history(primary, fault_run.epoch_count(primary)?)?;
    Ok(interrupted_in_time)
}

/// A switchover without a crash, requested on the target or on the old primary.
fn planned(fault_run: &FaultRun<'_>, on_the_old: bool) -> Result<()> {
    let old = fault_run.primary()?;
    let target = fault_run.others(old)[0];
    let position = old.log_position();
    let asking = format!("SELECT ha.switchover({})", literal(&target.name));
    fault_run.takeover(
        "a planned change",
        |_| {
            if on_the_old {
                group::switch_over(old, target)
            } else {
                target.exec(&asking)
            }
        },
        |_| Ok(()),
    )?;
    let new = fault_run.primary()?;
    ensure!(
        new.number == target.number,
        "{} is primary, not {}",
        new.name,
        target.name
    );
    let log = old.log_since(position)?;
    ensure!(!log.contains("pg_rewind"), "{} had to be rewound", old.name);
    Ok(())
}
