//! Failure story: an operator restores an old disk snapshot, requests a smart shutdown, renames the database, or starts
//! a clone of a machine; and rows are lost, or the group accepts no writes.

use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::group;
use crate::harness::install;
use crate::harness::node::{Node, Stop};
use crate::harness::process;
use crate::harness::sql;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_snapshot_put_back",
        "a member's disk is put back as it was yesterday, and it goes on with a history of its own, or \
         never follows again",
        snapshot,
    )
    .full_only(),
    Scenario::new(
        "group_disk_put_back",
        "the whole disk of a primary is put back as it was yesterday, with all that it knew, and it \
         goes on without the rows of today",
        whole_disk,
    )
    .full_only(),
    Scenario::new(
        "group_cloned_machine",
        "a member's machine is cloned with all that is on it, and two servers vote, or stream, as one \
         member",
        clone,
    ),
    Scenario::new(
        "group_smart_stop",
        "a server that is asked to stop when all sessions have ended waits for those of the other \
         members for ever",
        smart_stop,
    )
    .full_only(),
    Scenario::new(
        "group_stop_before_restart",
        "a server that is being stopped starts again, because pg_ha wanted a restart meanwhile",
        stop_before_restart,
    )
    .full_only(),
];

fn snapshot(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let one = cluster.node(1)?;
    // Its files are consistent while it is stopped. Another member is primary meanwhile.
    one.stop(Stop::Fast)?;
    let (data, old) = (one.data(), one.directory.join("yesterday"));
    install::run(Command::new("cp").arg("-a").arg(&data).arg(&old))?;
    one.start()?;
    group::wait_complete(&cluster)?;
    let primary = group::primary(&cluster)?;
    if primary.number != one.number {
        group::switch_over(primary, one)?;
    }
    wait::until("n1 accepts writes", TIMEOUT, || {
        one.exec("INSERT INTO acknowledged VALUES (-1) ON CONFLICT DO NOTHING")
            .map(Probe::Ready)
    })?;
    group::wait_complete(&cluster)?;
    one.stop(Stop::Fast)?;
    install::run(Command::new("rm").arg("-r").arg(&data))?;
    install::run(Command::new("mv").arg(&old).arg(&data))?;
    one.start()?;
    group::wait_complete(&cluster)?;
    group::primary(&cluster)?.exec("INSERT INTO acknowledged VALUES (-2)")?;
    recovered_to_a_point(&cluster, one)?;
    for node in &cluster.nodes {
        wait::until(&format!("{} has all rows", node.name), TIMEOUT, || {
            let rows = sql::show(&node.rows("SELECT id FROM acknowledged ORDER BY id")?);
            Ok(Probe::when(rows == "-2\n-1", rows))
        })?;
    }
    Ok(())
}

/// The records of the member are as old as its data, so that it takes itself for the primary that it was. Only its standby
/// knows better.
fn whole_disk(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(2))?;
    let one = cluster.node(1)?;
    let (data, state) = (one.data(), one.directory.join("data.ha"));
    let (old_data, old_state) = (
        one.directory.join("yesterday"),
        one.directory.join("yesterday.ha"),
    );
    let copy = |from: &Path, to: &Path| install::run(Command::new("cp").arg("-a").arg(from).arg(to));
    // The others are to take no notice of the time that a copy takes.
    one.exec("SELECT ha.config_set('lease_duration', '6s')")?;
    group::wait_complete(&cluster)?;
    // Nothing moves meanwhile, as in a snapshot of a disk.
    one.freeze()?;
    let copied = copy(&data, &old_data).and_then(|_| copy(&state, &old_state));
    one.thaw()?;
    copied?;
    wait::until("n1 accepts writes", TIMEOUT, || {
        one.exec("INSERT INTO acknowledged VALUES (-1) ON CONFLICT DO NOTHING")
            .map(Probe::Ready)
    })?;
    // Put the new writes into other WAL segments.
    one.exec("SELECT pg_switch_wal()")?;
    one.exec("INSERT INTO acknowledged VALUES (-2) ON CONFLICT DO NOTHING")?;
    one.kill_server()?;
    // As if the group had decided nothing since: else it notices by its own records that this member has lost some. The
    // freeze alone may have cost it an election.
    copy(&state.join("consensus"), &old_state.join("consensus"))?;
    for (now, old) in [(&data, &old_data), (&state, &old_state)] {
        std::fs::remove_dir_all(now)?;
        std::fs::rename(old, now)?;
    }
    let position = one.log_position();
    one.start()?;
    group::other_primary(&cluster, one)?;
    group::wait_complete(&cluster)?;
    let logged = one.log_since(position)?;
    ensure!(
        logged.contains("this primary has stale data"),
        "the log of n1 does not say what was found: {logged}"
    );
    for node in &cluster.nodes {
        wait::until(&format!("{} has all rows", node.name), TIMEOUT, || {
            let rows = sql::show(&node.rows("SELECT id FROM acknowledged ORDER BY id")?);
            Ok(Probe::when(rows == "-2\n-1", rows))
        })?;
    }
    Ok(())
}

/// Point-in-time recovery of a member asks for other data than its group has, so the operator must state the intent.
fn recovered_to_a_point(cluster: &Cluster, node: &Node) -> Result<()> {
    node.stop(Stop::Fast)?;
    std::fs::remove_file(node.data().join("standby.signal"))?;
    node.write_file("recovery.signal", "")?;
    node.configure(&[("recovery_target", "immediate")])?;
    let position = node.log_position();
    node.launch()?;
    wait::until("the recovery is refused", TIMEOUT, || {
        Ok(Probe::when(node.exit_status()?.is_some(), "the server runs"))
    })?;
    let logged = node.log_since(position)?;
    for words in [
        "cannot perform point-in-time recovery on a member of a group",
        "recovery_target is set",
        "remove the state directory",
    ] {
        ensure!(logged.contains(words), "the log does not say {words:?}: {logged}");
    }
    node.configure(&[("recovery_target", "")])?;
    node.start()?;
    group::wait_complete(cluster)?;
    ensure!(
        !node.data().join("recovery.signal").exists(),
        "recovery.signal is still there, so that the next start would be another recovery"
    );
    Ok(())
}

fn clone(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let two = cluster.node(2)?;
    let machine = stage.cluster(Plan::nodes(1).node(1, |spec| spec.later = true))?;
    let clone = machine.node(1)?;
    two.stop(Stop::Fast)?;
    std::fs::remove_dir_all(clone.data())?;
    for directory in ["data", "data.ha"] {
        let from = two.directory.join(directory);
        install::run(Command::new("cp").arg("-a").arg(from).arg(&clone.directory))?;
    }
    two.start()?;
    group::wait_complete(&cluster)?;

    let primary = group::primary(&cluster)?;
    let position = primary.log_position();
    clone.configure(&[("ha.node_name", two.name.as_str())])?;
    clone.start()?;
    wait::until("the group reports the clone", TIMEOUT, || {
        let logged = primary.log_since(position)?;
        let reported = logged.contains(&format!("two servers claim to be member \"{}\"", two.name));
        Ok(Probe::when(reported, "the log of the primary says nothing of it"))
    })?;
    clone.stop(Stop::Fast)?;
    group::wait_complete(&cluster)?;

    // Its administrator gives it a name of its own, and leaves the rest.
    let position = clone.log_position();
    clone.configure(&[("ha.node_name", "other")])?;
    clone.start()?;
    wait::until("the clone has left the stream", TIMEOUT, || {
        let from = clone.on("postgres").text("SHOW primary_conninfo")?;
        Ok(Probe::when(from.is_empty(), from))
    })?;
    let logged = clone.log_since(position)?;
    ensure!(
        logged.contains("if this server is a copy of that member, remove the state directory"),
        "the log of the clone gives no advice: {logged}"
    );
    group::wait_complete(&cluster)
}

/// With `postgres --single`, while all members are stopped: only the server itself could reject it.
fn repaired_alone(cluster: &Cluster) -> Result<()> {
    let database = cluster.database.as_str();
    let primary = group::primary(cluster)?;
    for node in cluster.nodes.iter().filter(|node| node.number != primary.number) {
        node.stop(Stop::Fast)?;
    }
    primary.stop(Stop::Fast)?;
    let mut alone = primary
        .install
        .command("postgres", None)
        .args(["--single", "-D"])
        .arg(primary.install.inside(&primary.data()))
        .arg(database)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()?;
    if let Some(mut input) = alone.stdin.take() {
        input.write_all(b"CREATE TABLE repaired (id int)\n")?;
    }
    let ended = wait::until("the repair has ended", TIMEOUT, || {
        Ok(match alone.try_wait()? {
            Some(status) => Probe::Ready(status),
            None => Probe::NotYet("it runs".to_owned()),
        })
    });
    if ended.is_err() {
        alone.kill()?;
    }
    let status = ended?;
    ensure!(status.success(), "the repair ended with {status}");
    cluster.on_all(Node::start)?;
    group::wait_complete(cluster)?;
    for node in &cluster.nodes {
        wait::until(&format!("{} has what was repaired", node.name), TIMEOUT, || {
            let found = node.value("SELECT to_regclass('repaired')::text")?;
            Ok(Probe::when(found.is_some(), "it has not"))
        })?;
    }
    Ok(())
}

fn stop_before_restart(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let one = cluster.node(1)?;
    // A smart shutdown waits for this session.
    let mut session = one.session()?;
    process::signal(one.pid()?, Signal::SIGTERM);
    wait::until("n1 refuses new sessions", wait::TIMEOUT, || {
        Ok(Probe::when(one.session().is_err(), "it accepts them"))
    })?;
    // The shutdown may cut the answer off.
    let _ = session.exec("SELECT ha.switchover('n2')");
    wait::until("n1 has stopped", wait::TIMEOUT, || {
        Ok(Probe::when(
            one.exit_status()?.is_some(),
            "its postmaster still runs",
        ))
    })?;
    group::other_primary(&cluster, one)?;
    one.start()?;
    group::wait_complete(&cluster)
}

fn smart_stop(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let one = cluster.node(1)?;
    let rename = format!("ALTER DATABASE {} RENAME TO other", cluster.database);
    let refused = one
        .on("postgres")
        .exec(&rename)
        .err()
        .map(|error| format!("{error:#}"));
    ensure!(
        refused
            .as_ref()
            .is_some_and(|why| why.contains("other members of its group")),
        "the database that the members connect to was renamed: {refused:?}"
    );
    process::signal(one.pid()?, Signal::SIGTERM);
    wait::until("n1 has stopped", Duration::from_secs(20), || {
        Ok(Probe::when(
            one.exit_status()?.is_some(),
            "its postmaster still runs",
        ))
    })?;
    group::other_primary(&cluster, one)?;
    one.start()?;
    group::wait_complete(&cluster)?;
    repaired_alone(&cluster)
}
