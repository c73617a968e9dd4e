//! Failure story: the source of a rewind, or the deposed primary itself, fails during the rewind. The data directory is
//! neither old nor new, pg_rewind cannot be repeated on it, and the member never starts again.

use std::fs;
use std::io::Write;
use std::net::TcpStream;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use super::interrupted::diverge;
use crate::faults::Ballast;
use crate::faults::fault_run::FaultRun;
use crate::harness::group;
use crate::harness::node::{Node, Stop};
use crate::harness::process;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_half_rewound",
        "a rewind ends after it has begun to replace files, and the member never starts again",
        half_rewound,
    )
    .full_only(),
    Scenario::new(
        "group_half_rewound_full",
        "the disk of a half-rewound server has no space for a second copy of the data, and the server \
         never starts again",
        without_space,
    )
    .needs(&[Need::Root])
    .full_only(),
    Scenario::new(
        "group_copy_stopped",
        "a server cannot be stopped during a re-clone, which takes hours",
        copy_stopped,
    )
    .full_only(),
    Scenario::new(
        "group_old_timeline",
        "a member that streams the end of an earlier timeline, and will be rewound, is taken for one \
         that commits can wait for",
        old_timeline,
    )
    .full_only(),
];

fn old_timeline(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let old = cluster.node(1)?;
    old.kill_server()?;
    let new = group::other_primary(&cluster, old)?;
    let from = new.text("SELECT max(start_lsn) - 8 FROM ha.history")?;
    let log = new.log_position();
    // Send the request that n1 would send, and never acknowledge the end of the stream.
    let mut stream = TcpStream::connect(("127.0.0.1", new.port))?;
    let start = format!("START_REPLICATION SLOT ha_standby_1 {from} TIMELINE 1\0");
    for (tag, body) in [
        ("", "\0\x03\0\0user\0postgres\0replication\0true\0\0"),
        ("Q", &start),
    ] {
        let length = u32::try_from(body.len() + 4)?.to_be_bytes();
        stream.write_all(&[tag.as_bytes(), &length, body.as_bytes()].concat())?;
    }
    wait::until("the server says that it streams", TIMEOUT, || {
        let count = new.number("SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming'")?;
        Ok(Probe::when(count == 2, format!("{count} do")))
    })?;
    wait::holds("commits do not wait for n1", Duration::from_secs(2), || {
        ensure!(!new.log_since(log)?.contains("(pg_ha_1_"), "they did");
        Ok(())
    })
}

fn half_rewound(stage: &Stage) -> Result<()> {
    for _ in 0..stage.repetitions(1, 10) {
        let fault_run = FaultRun::start(stage, group::plan(3))?;
        fault_run.takeover("a crash with unreplicated WAL", diverge, |old| {
            let own = configuration(old)?;
            let copying = stopped_while_it_copies(&fault_run, old)?;
            ensure!(
                configuration(old)? == own,
                "pg_rewind has replaced the configuration"
            );
            ensure!(process::is_alive(copying), "pg_rewind was not stopped");
            old.kill_server()?;
            old.start()
        })?;
        let copied = "SELECT count(*) FROM ha.events WHERE message LIKE 're-creating this server%'";
        let first = fault_run.cluster.node(1)?;
        ensure!(first.number(copied)? == 1, "n1 was not re-cloned");
        kept_wal_is_readable(first)?;
        source_dies(&fault_run)?;
        fault_run.end()?;
    }
    Ok(())
}

fn without_space(stage: &Stage) -> Result<()> {
    let plan = group::plan(3)
        .with("max_wal_size", "64MB")
        .with("min_wal_size", "32MB")
        .node(1, |spec| spec.disk_megabytes = Some(340));
    let fault_run = FaultRun::start(stage, plan)?;
    // Data that only the old primary has: a new copy fits on the disk only after they are removed.
    fault_run.primary()?.exec(
        "CREATE TABLE gone (filler text); ALTER TABLE gone ALTER filler SET STORAGE PLAIN;
         INSERT INTO gone SELECT repeat('x', 7000) FROM generate_series(1, 10000)",
    )?;
    fault_run.takeover("a crash with unreplicated WAL", diverge, |old| {
        fault_run.primary()?.exec("DROP TABLE gone; CHECKPOINT")?;
        let (log, own) = (old.log_position(), configuration(old)?);
        stopped_while_it_copies(&fault_run, old)?;
        ensure!(
            configuration(old)? == own,
            "pg_rewind has replaced the configuration"
        );
        old.kill_server()?;
        // However much WAL there is. It goes with the old data.
        let _ballast = Ballast::leave(&old.data().join("base"), 30)?;
        old.start()?;
        let said = old.log_since(log)?;
        ensure!(
            said.contains("not enough space for a new base backup"),
            "there was enough space:\n{said}"
        );
        Ok(())
    })?;
    fault_run.end()
}

/// The source dies during the rewind. The old primary must rejoin from the third member, and only then do the two have
/// a majority.
fn source_dies(fault_run: &FaultRun<'_>) -> Result<()> {
    fault_run.writer.wait_for_more(50)?;
    let first = fault_run.primary()?;
    diverge(first)?;
    let second = group::other_primary(&fault_run.cluster, first)?;
    let copying = stopped_while_it_copies(fault_run, first)?;
    second.kill_server()?;
    process::signal(copying, Signal::SIGCONT);
    first.wait_accepting()?;
    group::other_primary(&fault_run.cluster, second)?;
    fault_run.writer.wait_for_more(50)?;
    second.start()?;
    fault_run.wait_complete()
}

fn copy_stopped(stage: &Stage) -> Result<()> {
    // A server that cannot be rewound is re-cloned.
    let plan = group::plan(3).node(1, |spec| {
        spec.settings.push(("wal_log_hints".to_owned(), "off".to_owned()));
    });
    let fault_run = FaultRun::start(stage, plan)?;
    fault_run.takeover("a crash with unreplicated WAL", diverge, |old| {
        old.launch()?;
        let postmaster = old.pid()?;
        let copying = wait::until_fast(&format!("{} is being re-cloned", old.name), TIMEOUT, || {
            Ok(match process::child_titled(postmaster, "pg_basebackup") {
                Some(copying) => Probe::Ready(copying),
                None => Probe::NotYet(old.log_tail(1)),
            })
        })?;
        // So it takes for ever.
        process::signal(copying, Signal::SIGSTOP);
        old.stop(Stop::Fast)?;
        old.start()
    })?;
    fault_run.end()
}

/// Starts a deposed primary, and stops its pg_rewind after that has truncated WAL files which a second run would need.
pub(super) fn stopped_while_it_copies(fault_run: &FaultRun<'_>, old: &Node) -> Result<u32> {
    // Much to copy, so that it takes a while.
    let new = fault_run.primary()?;
    let name = format!("much_{}", new.number);
    new.exec(&format!(
        "CREATE TABLE {name} (filler text); ALTER TABLE {name} ALTER filler SET STORAGE PLAIN;
             INSERT INTO {name} SELECT repeat('x', 7000) FROM generate_series(1, 20000)"
    ))?;
    old.launch()?;
    let postmaster = old.pid()?;
    wait::until_fast(&format!("{} is being rewound", old.name), TIMEOUT, || {
        let Some(copying) = process::child_titled(postmaster, "pg_rewind")
            .filter(|pid| !process::title(*pid).contains("--dry-run"))
        else {
            return Ok(Probe::NotYet(old.log_tail(1)));
        };
        if !has_empty_wal(old)? {
            return Ok(Probe::NotYet("it has not begun to copy".to_owned()));
        }
        process::signal(copying, Signal::SIGSTOP);
        Ok(Probe::Ready(copying))
    })
}

/// The files that a start needs.
fn configuration(node: &Node) -> Result<Vec<String>> {
    [
        "postgresql.conf",
        "pg_ha_test.conf",
        "pg_hba.conf",
        "pg_ident.conf",
    ]
    .into_iter()
    .map(|name| Ok(fs::read_to_string(node.data().join(name))?))
    .collect()
}

fn has_empty_wal(node: &Node) -> Result<bool> {
    for entry in fs::read_dir(node.data().join("pg_ha_rewind/pg_wal"))? {
        let entry = entry?;
        let is_segment = entry.file_name().len() == 24;
        if is_segment && entry.metadata().context("it was removed")?.len() == 0 {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The WAL that only this member had is saved in its state directory.
pub(crate) fn kept_wal_is_readable(node: &Node) -> Result<()> {
    let detail = |name: &str| {
        node.text(&format!(
            "SELECT details->>'{name}' FROM ha.events WHERE message LIKE 'saved diverged WAL%' \
                 ORDER BY at DESC LIMIT 1"
        ))
    };
    let (directory, position, timeline) = (detail("directory")?, detail("position")?, detail("timeline")?);
    // It ends with an error where the WAL does.
    let output = node
        .install
        .command("pg_waldump", None)
        .args(["-p", &directory, "-s", &position, "-t", &timeline])
        .output()?;
    let records = String::from_utf8_lossy(&output.stdout);
    ensure!(
        records.contains("desc: "),
        "no record after {position} in {directory}: {records}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(())
}
