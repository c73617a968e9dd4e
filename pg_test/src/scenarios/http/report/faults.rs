//! The table of faults. Each list leaves a change of primary to its end.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use anyhow::{Context, Result};
use nix::sys::signal::Signal;

use crate::harness::cluster::Cluster;
use crate::harness::group;
use crate::harness::node::{Node, Stop};

type Action = fn(&Cluster) -> Result<()>;

pub(super) struct Fault {
    pub(super) name: &'static str,
    pub(super) cause_it: Action,
    /// The kind and the words of the first group's verdict, and of the next after each advice was followed.
    pub(super) verdicts: &'static [(&'static str, &'static str)],
    /// The words of the other group's first verdict.
    pub(super) other_group: Option<&'static str>,
    /// If the advice points to a cause: the words by which the place that it names shows that, and its removal.
    pub(super) cause: &'static str,
    pub(super) remove_cause: Action,
}

const fn fault(
    name: &'static str,
    cause_it: Action,
    verdicts: &'static [(&'static str, &'static str)],
) -> Fault {
    Fault {
        name,
        cause_it,
        verdicts,
        other_group: None,
        cause: "",
        remove_cause: |_| Ok(()),
    }
}

impl Fault {
    const fn other_group_says(self, words: &'static str) -> Fault {
        Fault {
            other_group: Some(words),
            ..self
        }
    }

    const fn caused_by(self, cause: &'static str, remove_cause: Action) -> Fault {
        Fault {
            cause,
            remove_cause,
            ..self
        }
    }
}

const QUARANTINE_THERE: &str = "the subscription of n4 from n1 has changes in quarantine";
const QUARANTINE_HERE: &str = "the subscription of n1 from n4 has changes in quarantine";
const DISABLED_THERE: &str = "the subscription of n4 from n1 is disabled";
const DISABLED_HERE: &str = "the subscription of n1 from n4 is disabled";
const FAILED_THERE: &str = "the subscription of n4 from n1 has failed";
const FAILED_HERE: &str = "the subscription of n1 from n4 has failed";
const DOWN_HERE: &str = "the subscription of n1 from n4 is down";

#[rustfmt::skip]
pub(super) const STREAMS: &[Fault] = &[
    fault("a quarantine in the other group", |all| break_rule(all, 1, 4), &[("quarantine", QUARANTINE_THERE)])
        .other_group_says(QUARANTINE_THERE)
        .caused_by("positive", |all| drop_rule(all, 4)),
    fault("a quarantine in this group", |all| break_rule(all, 4, 1), &[("quarantine", QUARANTINE_HERE)])
        .other_group_says(QUARANTINE_HERE)
        .caused_by("positive", |all| drop_rule(all, 1)),
    fault("the other group's subscription is disabled", |all| disable(all, 1, 4), &[("subscription_disabled", DISABLED_THERE)])
        .other_group_says(DISABLED_THERE),
    fault("this group's subscription is disabled", |all| disable(all, 4, 1), &[("subscription_disabled", DISABLED_HERE)])
        .other_group_says(DISABLED_HERE),
    fault(
        "both subscriptions are disabled",
        |all| disable(all, 4, 1).and_then(|()| disable(all, 1, 4)),
        &[("subscription_disabled", DISABLED_HERE), ("subscription_disabled", DISABLED_THERE)],
    )
    .other_group_says(DISABLED_THERE),
    fault("the other group's subscription stops on an error", |all| stop_on_error(all, 1, 4), &[("subscription_failed", FAILED_THERE)])
        .other_group_says(FAILED_THERE)
        .caused_by("positive", |all| drop_rule(all, 4)),
    fault("this group's subscription stops on an error", |all| stop_on_error(all, 4, 1), &[("subscription_failed", FAILED_HERE)])
        .other_group_says(FAILED_HERE)
        .caused_by("positive", |all| drop_rule(all, 1)),
    fault("the other group has crashed", |all| all.node(4)?.kill_server(), &[("subscription_down", DOWN_HERE)]),
    fault("the primary has crashed", crash_primary, &[("member_down", "accepted, but n1 is unreachable")]),
];

#[rustfmt::skip]
pub(super) const MEMBERS: &[Fault] = &[
    fault("the standby has crashed", |all| all.node(2)?.kill_server(), &[("member_down", "accepted, but n2 is unreachable")])
        .other_group_says("Writes are accepted."),
    fault("the witness has crashed", |all| all.node(3)?.kill_server(), &[("member_down", "accepted, but n3 is unreachable")]),
    fault("the witness is frozen", |all| all.node(3)?.freeze(), &[("member_down", "accepted, but n3 is unreachable")]),
    fault("failover is paused", |all| all.node(1)?.exec("SELECT ha.pause()"), &[("paused", "failover is paused")]),
    fault("the standby's WAL receiver hangs", hang_receiver, &[("member_faulty", "accepted, but n2 is stalled")])
        .caused_by("stalled", |all| signal_receiver(all.node(2)?, Signal::SIGCONT)),
    fault(
        "the standby and the witness have crashed",
        |all| all.node(2)?.kill_server().and_then(|()| all.node(3)?.kill_server()),
        &[("no_majority", "n1 reaches no majority")],
    ),
    fault(
        "the primary has crashed during a pause",
        |all| all.node(1)?.exec("SELECT ha.pause()").and_then(|()| all.node(1)?.kill_server()),
        &[("no_primary", "REFUSED: the primary n1 is unreachable"), ("member_down", "accepted, but n1 is unreachable")],
    )
    .other_group_says("the subscription of n4 from n1 is down"),
];

#[rustfmt::skip]
pub(super) const BACKUPS: &[Fault] = &[
    fault("the archive cannot be written", close_archive, &[("archive_failing", "n1 cannot archive its WAL")])
        .other_group_says("Writes are accepted.")
        .caused_by("denied", open_archive),
    fault("a backup has failed", fail_backup, &[("backup_overdue", "the last backup has failed")]),
    fault("the backups' files are gone", |all| move_backups(all, "base", "away"), &[("repository", "the repository of the backups")])
        .caused_by("backup: repository", |all| move_backups(all, "away", "base")),
    fault(
        "the only standby of a strict group is stopped",
        |all| all.node(1)?.exec("SELECT ha.config_set('sync_strict', 'on')").and_then(|()| all.node(2)?.stop(Stop::Fast)),
        &[("too_few_standbys", "Writes WAIT")],
    ),
    fault(
        "the primary has crashed, and its standby may not take over",
        |all| all.node(1)?.exec("SELECT ha.node_set('n2', 'priority', '0', force => true)").and_then(|()| all.node(1)?.kill_server()),
        &[("no_primary", "REFUSED: the primary n1 is unreachable")],
    ),
];

/// The primary of the first group.
pub(super) fn first_primary(cluster: &Cluster) -> Result<&Node> {
    let name = cluster
        .node(1)?
        .text("SELECT node_name FROM ha.status WHERE role = 'primary' AND group_name = 'n1'")?;
    super::member(cluster, &name).context("the group has no primary")
}

/// One node writes a row that a constraint of the other refuses.
fn break_rule(cluster: &Cluster, from: usize, to: usize) -> Result<()> {
    let rule = "ALTER TABLE t ADD CONSTRAINT positive CHECK (n > 0) NOT VALID";
    cluster.node(to)?.exec(rule)?;
    cluster.node(from)?.exec("INSERT INTO t (n) VALUES (-1)")
}

fn drop_rule(cluster: &Cluster, on: usize) -> Result<()> {
    let node = if on == 1 {
        first_primary(cluster)?
    } else {
        cluster.node(on)?
    };
    node.exec("ALTER TABLE t DROP CONSTRAINT IF EXISTS positive")
}

fn stop_on_error(cluster: &Cluster, from: usize, to: usize) -> Result<()> {
    // A standby may become the subscriber.
    for number in if to == 1 { vec![1, 2] } else { vec![to] } {
        let subscriber = cluster.node(number)?;
        subscriber.configure(&[("ha.exception_behaviour", "stop")])?;
        subscriber.exec("SELECT pg_reload_conf()")?;
        subscriber.eventually("SHOW ha.exception_behaviour", "stop")?;
    }
    break_rule(cluster, from, to)
}

fn disable(cluster: &Cluster, from: usize, to: usize) -> Result<()> {
    let name = Cluster::subscription_between(from, to);
    cluster
        .node(to)?
        .exec(&format!("SELECT ha.sub_disable('{name}')"))
}

fn crash_primary(cluster: &Cluster) -> Result<()> {
    let primary = cluster.node(1)?;
    primary.kill_server()?;
    group::other_primary(cluster, primary).map(drop)
}

fn signal_receiver(standby: &Node, signal: Signal) -> Result<()> {
    let receiver = standby.number("SELECT pid FROM pg_stat_wal_receiver")?;
    testkit::process::signal(receiver.try_into()?, signal);
    Ok(())
}

fn hang_receiver(cluster: &Cluster) -> Result<()> {
    signal_receiver(cluster.node(2)?, Signal::SIGSTOP)?;
    let write = "SELECT pg_logical_emit_message(false, 'test', repeat('x', 100000)); CHECKPOINT";
    cluster.node(1)?.exec(write)
}

pub(super) fn repository(cluster: &Cluster) -> Result<PathBuf> {
    Ok(cluster.node(1)?.directory.join("backups"))
}

fn set_mode(cluster: &Cluster, directory: &str, mode: u32) -> Result<()> {
    let path = repository(cluster)?.join(directory);
    fs::set_permissions(&path, fs::Permissions::from_mode(mode))?;
    // Segments are in a directory for each 4 GB.
    for entry in fs::read_dir(path)?.filter(|_| directory == "wal") {
        fs::set_permissions(entry?.path(), fs::Permissions::from_mode(mode))?;
    }
    Ok(())
}

fn switch_wal(cluster: &Cluster) -> Result<()> {
    let switch = "SELECT pg_logical_emit_message(false, 'test', ''), pg_switch_wal()";
    first_primary(cluster)?.exec(switch)
}

fn close_archive(cluster: &Cluster) -> Result<()> {
    set_mode(cluster, "wal", 0o500)?;
    switch_wal(cluster)
}

/// The archiver would try again by itself within a minute.
fn open_archive(cluster: &Cluster) -> Result<()> {
    set_mode(cluster, "wal", 0o700)?;
    switch_wal(cluster)
}

fn fail_backup(cluster: &Cluster) -> Result<()> {
    let primary = cluster.node(1)?;
    set_mode(cluster, "base", 0o500)?;
    primary.exec("SELECT ha.backup_start()")?;
    primary.eventually("SELECT count(*) > 0 FROM ha.backups WHERE state = 'failed'", "t")?;
    set_mode(cluster, "base", 0o700)
}

fn move_backups(cluster: &Cluster, from: &str, to: &str) -> Result<()> {
    let repository = repository(cluster)?;
    Ok(fs::rename(repository.join(from), repository.join(to))?)
}
