//! Failure story: the store of the WAL archive freezes, so every command of the administrator hangs. PostgreSQL waits for
//! them, and the group has no primary until the store returns.

use std::fs;
use std::sync::Arc;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;

use super::edited_settings::wal_receiver;
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::{Node, Stop};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, process};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_frozen_store",
        "hanging archive and recovery commands hold up a failover, a rejoin or a switchover",
        changes_of_primary,
    )
    .full_only(),
    Scenario::new(
        "group_frozen_store_catching_up",
        "a standby that needs the archive does not use it, or hangs in it during a failover",
        catching_up,
    )
    .full_only(),
];

/// The servers work in their data directories.
const ARCHIVE: &str = "../../archive";
const HOLD: &str = "while test -e ../frozen; do sleep 0.1; done";

fn start(stage: &Stage, plan: Plan) -> Result<Arc<Cluster>> {
    let archive = format!("{HOLD}; cp %p {ARCHIVE}/%f.$$ && mv {ARCHIVE}/%f.$$ {ARCHIVE}/%f");
    let plan = plan
        .with("archive_mode", "on")
        .with("archive_command", &archive)
        .with("restore_command", &format!("{HOLD}; cp {ARCHIVE}/%f %p"))
        .with("archive_cleanup_command", HOLD)
        .with("recovery_end_command", &format!("{HOLD}; touch ../promoted"))
        // An immediate shutdown must not be what ends the wait.
        .with("ha.stop_timeout", "0");
    let cluster = group::start(stage, plan)?;
    let one = cluster.node(1)?;
    one.install.private_directory(&one.data().join(ARCHIVE))?;
    Ok(cluster)
}

fn freeze(node: &Node) -> Result<()> {
    Ok(fs::write(node.directory.join("frozen"), "")?)
}

fn thaw(node: &Node) -> Result<()> {
    Ok(fs::remove_file(node.directory.join("frozen"))?)
}

fn wait_event(node: &Node, event: &str) -> Result<()> {
    node.eventually(
        &format!("SELECT count(*) FROM pg_stat_activity WHERE wait_event = '{event}'"),
        "1",
    )
}

fn changes_of_primary(stage: &Stage) -> Result<()> {
    let cluster = start(stage, group::plan(3))?;
    let one = cluster.node(1)?;
    cluster.nodes.iter().try_for_each(freeze)?;
    one.exec("CHECKPOINT")?;
    one.exec("INSERT INTO acknowledged VALUES (1)")?;
    for standby in cluster.nodes.iter().skip(1) {
        standby.eventually("SELECT count(*) FROM acknowledged", "1")?;
        // The restartpoint runs the cleanup.
        let timed_out = standby.session()?.exec("SET statement_timeout = 500; CHECKPOINT");
        ensure!(timed_out.is_err(), "the cleanup does not hang");
        wait_event(standby, "ArchiveCleanupCommand")?;
    }

    one.kill_server()?;
    let new = group::other_primary(&cluster, one)?;
    new.exec("INSERT INTO acknowledged VALUES (2)")?;
    one.launch()?;
    group::wait_complete(&cluster)?;

    wait_event(new, "ArchiveCommand")?;
    group::switch_over(new, one)?;
    group::other_primary(&cluster, new)?.expect("SELECT count(*) FROM acknowledged", "2")?;
    group::wait_complete(&cluster)?;

    cluster.nodes.iter().try_for_each(thaw)?;
    wait::until("recovery_end_command has run", TIMEOUT, || {
        Ok(Probe::when(one.directory.join("promoted").exists(), "it has not"))
    })
}

fn catching_up(stage: &Stage) -> Result<()> {
    let cluster = start(stage, group::plan(3).with("max_slot_wal_keep_size", "32MB"))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    three.stop(Stop::Fast)?;
    let needed = one.text("SELECT pg_walfile_name(pg_current_wal_lsn())")?;
    let mut rows = 0;
    wait::until("the others have removed the WAL that n3 needs", TIMEOUT, || {
        rows += 1;
        one.exec(&format!("INSERT INTO acknowledged VALUES ({rows})"))?;
        one.exec("SELECT pg_switch_wal()")?;
        one.exec("CHECKPOINT")?;
        two.exec("CHECKPOINT")?;
        let kept = format!("SELECT count(*) FROM pg_ls_waldir() WHERE name = '{needed}'");
        Ok(Probe::when(
            one.number(&kept)? + two.number(&kept)? == 0,
            "it is there",
        ))
    })?;
    freeze(three)?;
    let position = three.log_position();
    three.start()?;
    wait_event(three, "RestoreCommand")?;

    // n2 cannot detach meanwhile, so the failover is still under way when n3 gives the command up.
    let receiver = wal_receiver(two)?;
    process::signal(receiver, Signal::SIGSTOP);
    one.kill_server()?;
    three.eventually(
        "SELECT count(*) > 0 FROM ha.events WHERE kind = 'restore_command_hangs'",
        "t",
    )?;
    process::signal(receiver, Signal::SIGCONT);
    // Its commits need n3, and so the archive.
    two.eventually("SELECT pg_is_in_recovery()", "f")?;
    thaw(three)?;
    group::other_primary(&cluster, one)?;
    three.eventually("SELECT count(*) FROM acknowledged", &rows.to_string())?;
    let log = three.log_since(position)?;
    ensure!(
        log.contains(&format!("restored log file \"{needed}\"")) && !log.contains("restarting to rejoin"),
        "n3 did not catch up from the archive:\n{log}"
    );
    // Not before: n1 archives the end of its timeline, and a standby that replays that has to be rewound.
    one.launch()?;
    group::wait_complete(&cluster)
}
