//! Failure story: a second fault occurs while a member is rewound or re-cloned. That member does not vote, so the group
//! has no primary until its copy is complete; or the copy hangs for ever, and nothing says so.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use testkit::group::Member;

use super::incomplete_rewind::stopped_while_it_copies;
use super::interrupted::diverge;
use crate::faults::fault_run::FaultRun;
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::process;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_rebuild_stalled",
        "pg_rewind or pg_basebackup stands still for ever, or the doctor does not say so",
        stalled,
    )
    .full_only(),
    Scenario::new(
        "group_rebuild_wal_needed",
        "the primary hangs while commits may be only on a member that has begun a reinit, and the group \
         has no primary, or the reinit never happens",
        wal_needed,
    )
    .full_only(),
    Scenario::new(
        "group_rebuild_hung_primary",
        "the primary hangs during a reinit; the base backup waits for ever, and the group has no primary",
        hung_primary,
    )
    .full_only(),
    Scenario::new(
        "group_rebuild_second_crash",
        "the new primary crashes during the old one's rewind, and the group has no primary until a whole \
         re-clone has ended",
        second_crash,
    )
    .full_only(),
    Scenario::new(
        "group_rebuild_not_streaming",
        "before its rewind, a former primary counts as a sound standby, and routers read its lost commits",
        not_streaming,
    )
    .full_only(),
];

/// The time within which the group must have a primary again, and a stalled program must be ended.
const LIMIT: Duration = Duration::from_secs(20);
const PLAN: &str = "SELECT state FROM ha.status_restart";

fn hung_primary(stage: &Stage) -> Result<()> {
    let run = FaultRun::start(stage, group::plan(3))?;
    let (one, two, three) = (run.cluster.node(1)?, run.cluster.node(2)?, run.cluster.node(3)?);
    one.exec(
        "CREATE TABLE much (filler text); ALTER TABLE much ALTER filler SET STORAGE PLAIN;
         INSERT INTO much SELECT repeat('x', 7000) FROM generate_series(1, 10000)",
    )?;
    let (damaged, log) = (damage(three)?, three.log_position());
    one.exec("SELECT ha.reinit('n3')")?;
    let copying = stopped_while_it_clones(three)?;
    // The source reports its progress once a second, between the data.
    wait::pause(Duration::from_secs(1));
    wait::until("ha.status shows the bytes that n3 has copied", LIMIT, || {
        let seen = two.text(
            "SELECT concat_ws(' ', state, bytes_done < bytes_total, progress) FROM ha.status WHERE node_name = 'n3'",
        )?;
        let is_shown = seen.starts_with("cloning t copying from \"n1\", ");
        if !is_shown {
            process::signal(copying, Signal::SIGCONT);
            wait::pause(Duration::from_millis(2));
            process::signal(copying, Signal::SIGSTOP);
            wait::pause(Duration::from_millis(300));
        }
        Ok(Probe::when(is_shown, seen))
    })?;
    // The sync set has changed, so a failover does not need n3's WAL.
    two.eventually(
        "SELECT eligible FROM ha.explain_failover() WHERE node_name = 'n2'",
        "t",
    )?;
    run.writer.take_longest_gap();
    one.freeze()?;
    process::signal(copying, Signal::SIGCONT);
    await_primary(&run, two)?;
    two.eventually(PLAN, "done")?;
    ensure!(damaged.exists(), "the damaged data was kept");
    let said = three.log_since(log)?;
    ensure!(
        said.contains("rejoining from the new primary \"n2\"") && !said.contains("could not start"),
        "the copy did not move on to n2:\n{said}"
    );
    one.thaw()?;
    run.wait_complete()?;
    run.end()
}

fn wal_needed(stage: &Stage) -> Result<()> {
    let run = FaultRun::start(stage, group::plan(3))?;
    let (one, two, three) = (run.cluster.node(1)?, run.cluster.node(2)?, run.cluster.node(3)?);
    let (damaged, log) = (damage(three)?, three.log_position());
    one.exec("SELECT ha.reinit('n3')")?;
    // n3 leaves the sync set only after it has stopped.
    wait::until_fast("n3 is about to stop", LIMIT, || {
        let is_planned = three.directory.join("data.ha/rejoin").exists();
        Ok(Probe::when(is_planned, three.log_tail(1)))
    })?;
    run.writer.take_longest_gap();
    one.freeze()?;
    await_primary(&run, two)?;
    ensure!(
        three.log_since(log)?.contains("group has no primary"),
        "the failover did not need n3's old data"
    );
    one.thaw()?;
    two.eventually(PLAN, "done")?;
    ensure!(
        damaged.exists(),
        "the reinit is done, but the damaged data was kept"
    );
    run.wait_complete()?;
    run.end()
}

fn second_crash(stage: &Stage) -> Result<()> {
    let run = FaultRun::start(stage, group::plan(3))?;
    let first = run.primary()?;
    // The last member with data has to commit alone.
    first.exec("SELECT ha.config_set('sync_strict', 'off')")?;
    diverge(first)?;
    let second = group::other_primary(&run.cluster, first)?;
    let third = *run
        .others(first)
        .iter()
        .find(|node| node.number != second.number)
        .context("no third member")?;
    let rewinding = stopped_while_it_copies(&run, first)?;
    third.eventually("SELECT state FROM ha.status WHERE node_name = 'n1'", "rewinding")?;
    run.writer.take_longest_gap();
    second.kill_server()?;
    process::signal(rewinding, Signal::SIGCONT);
    // From here on n1 cannot finish, so the votes and the lease are those of a member that is being rebuilt.
    let cloning = stopped_while_it_clones(first)?;
    await_primary(&run, third)?;
    run.writes_for(Duration::from_secs(3))?;
    third.expect("SELECT state FROM ha.status WHERE node_name = 'n1'", "cloning")?;
    process::signal(cloning, Signal::SIGCONT);
    first.wait_accepting()?;
    second.start()?;
    run.wait_complete()?;
    run.check_history(third, 3)?;
    run.end()
}

/// Its walreceiver fetches the last segment of its own timeline again. The fuller that is, the longer it streams.
fn not_streaming(stage: &Stage) -> Result<()> {
    let run = FaultRun::start(stage, group::plan(3))?;
    let fill_and_diverge = |old: &Node| {
        old.exec("SELECT pg_switch_wal()")?;
        old.exec("SELECT pg_logical_emit_message(true, 'filler', repeat('x', 14000000))")?;
        diverge(old)
    };
    for _ in 0..3 {
        run.takeover("a crash with unreplicated WAL", fill_and_diverge, |old| {
            let primary = run.primary()?;
            let row = format!("FROM ha.status WHERE node_name = '{}'", old.name);
            primary.eventually(&format!("SELECT state {row}"), "unreachable")?;
            let current = primary.text("SELECT timeline FROM ha.status WHERE is_local")?;
            old.launch()?;
            let seen = wait::until_fast("it streams", TIMEOUT, || {
                let seen = primary.text(&format!("SELECT concat_ws(' ', state, timeline) {row}"))?;
                Ok(if seen.starts_with("streaming") {
                    Probe::Ready(seen)
                } else {
                    Probe::NotYet(seen)
                })
            })?;
            ensure!(
                seen == format!("streaming {current}"),
                "on timeline {current} it is {seen}"
            );
            old.wait_accepting()
        })?;
    }
    run.end()
}

fn stalled(stage: &Stage) -> Result<()> {
    let run = FaultRun::start(stage, group::plan(3))?;
    run.takeover("a crash with unreplicated WAL", diverge, |old| {
        let primary = run.primary()?;
        let rewinding = stopped_while_it_copies(&run, old)?;
        expect_named(primary, "rewinding", "pg_rewind")?;
        let cloning = stopped_while_it_clones(old)?;
        ensure!(!process::is_alive(rewinding), "pg_rewind still runs");
        let mut processes = process::children(cloning);
        processes.push(cloning);
        expect_named(primary, "cloning", "pg_basebackup")?;
        wait::until("pg_basebackup and its WAL receiver are ended", LIMIT, || {
            let left = processes.iter().filter(|pid| process::is_alive(**pid)).count();
            Ok(Probe::when(left == 0, format!("{left} are left")))
        })?;
        old.wait_accepting()
    })?;
    run.end()
}

/// Waits until the doctor says that n1's copy stands still because `program` is suspended.
fn expect_named(primary: &Node, state: &str, program: &str) -> Result<()> {
    let finding = format!(
        "SELECT count(*) FROM ha.doctor() WHERE NOT ok AND check_name = 'member \"n1\"'
            AND found LIKE '{state}: copying from %; no progress for % s: {program} is suspended%'"
    );
    primary.eventually(&finding, "1")
}

/// Waits until this member is the primary, and the client commits again.
fn await_primary(run: &FaultRun<'_>, node: &Node) -> Result<()> {
    wait::until(&format!("{} is the primary", node.name), LIMIT, || {
        Ok(Probe::when(
            node.accepts_writes(&run.cluster.database)?,
            node.log_tail(3),
        ))
    })?;
    run.writer.wait_for_more(50)?;
    run.outage("a second fault during a rebuild")
}

/// Removes a file that only a new base backup brings back, and returns its path.
fn damage(node: &Node) -> Result<PathBuf> {
    let file = node
        .data()
        .join(node.text("SELECT pg_relation_filepath('pg_largeobject')")?);
    fs::remove_file(&file)?;
    Ok(file)
}

/// Stops this server's pg_basebackup after it has begun to copy tables.
fn stopped_while_it_clones(node: &Node) -> Result<u32> {
    let postmaster = node.pid()?;
    wait::until_fast(&format!("{} is being re-cloned", node.name), LIMIT, || {
        let copying = process::child_titled(postmaster, "pg_basebackup");
        Ok(
            match copying.filter(|_| node.data().join("pg_ha_clone/base").exists()) {
                Some(copying) => {
                    process::signal(copying, Signal::SIGSTOP);
                    Probe::Ready(copying)
                }
                None => Probe::NotYet(node.log_tail(1)),
            },
        )
    })
}
