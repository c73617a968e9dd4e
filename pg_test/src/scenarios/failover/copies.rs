//! Failure story: a copy of a member takes the group's settings along. It confirms commits in the member's name, which
//! are lost at the next failover, or it cannot commit or recover as a server of its own.

use std::fs;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;

use super::edited_settings::{WaitingCommit, long_lease, wal_receiver};
use crate::harness::cluster::{Cluster, Plan};
use crate::harness::node::{Node, Stop};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, install, process};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_dropped_primary",
        "a primary is lost and removed, hears of that in its crash recovery, and then takes writes as a server of \
         its own",
        dropped_primary,
    ),
    Scenario::new(
        "group_reporting_copy",
        "a base backup of a standby confirms commits in that standby's name, and a failover loses them",
        reporting_copy,
    ).full_only(),
    Scenario::new(
        "group_foreign_standby",
        "a server that has a member's name and slot confirms commits, or keeps the member from streaming",
        foreign_standby,
    ).full_only(),
    Scenario::new(
        "group_backup_on_its_own",
        "a backup of a primary, or a dropped member, hangs at its first commit or ignores its restore_command",
        on_its_own,
    ).full_only(),
    Scenario::new(
        "group_legacy_auto_conf",
        "what 0.1.0 wrote into postgresql.auto.conf still acts in members and in their copies",
        legacy_auto_conf,
    ).full_only(),
];

const AUTO_CONF: &str = "postgresql.auto.conf";
/// An administrator's lines in that file, in LATIN1.
const OWN_LINES: &[u8] = b"work_mem = '5MB'\nshop.city = 'K\xf6ln'\n";
const ROWS: &str = "SELECT count(*) FROM acknowledged";

/// A server outside the group, without `ha.node_name`, that is not started yet.
fn spare(stage: &Stage) -> Result<Arc<Cluster>> {
    stage.cluster(Plan::nodes(1).node(1, |spec| spec.later = true))
}

/// The `postgresql.auto.conf` that 0.1.0 would have written for this standby.
fn legacy_standby_file(primary: &Node, standby: &Node) -> Result<String> {
    let name = primary.text(&format!(
        "SELECT application_name FROM pg_stat_replication WHERE application_name LIKE 'pg\\_ha\\_{}\\_%'",
        standby.number
    ))?;
    Ok(format!(
        "primary_conninfo = '{} application_name={name}'\nprimary_slot_name = 'ha_standby_{}'\n",
        primary.dsn(),
        standby.number
    ))
}

fn reporting_copy(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    let machine = spare(stage)?;
    let copy = machine.node(1)?;
    copy.copy_from(two)?;

    // The copy has inherited a state directory that is given by its path.
    copy.configure(&[(
        "ha.state_directory",
        two.install
            .inside(&two.directory)
            .join("data.ha")
            .display()
            .to_string(),
    )])?;
    let refused = copy
        .start()
        .err()
        .context("the copy runs on n2's state directory")?;
    ensure!(
        format!("{refused:#}").contains("is in use by another server"),
        "the copy failed otherwise: {refused:#}"
    );
    copy.configure(&[("ha.state_directory", "")])?;

    two.stop(Stop::Fast)?;
    copy.start()?;
    two.start()?;
    group::wait_complete(&cluster)?;
    copy.eventually("SHOW primary_conninfo", "")?;
    let stalled = wal_receiver(three)?;
    process::signal(stalled, Signal::SIGSTOP);
    for id in 1..=30 {
        one.exec(&format!("INSERT INTO acknowledged VALUES ({id})"))?;
    }
    one.kill_server()?;
    // The WAL in its socket buffer is lost with it.
    three.kill_server()?;
    three.start()?;
    let next = group::other_primary(&cluster, one)?;
    let rows = next.number(ROWS)?;
    ensure_rows!(rows == 30, "{} has {rows} of 30 acknowledged rows", next.name);
    Ok(())
}

fn foreign_standby(stage: &Stage) -> Result<()> {
    let plan = group::plan(3).with("max_prepared_transactions", "2");
    let cluster = group::start(stage, plan)?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    long_lease(one)?;
    one.exec("SELECT ha.config_set('sync_count', '2'), ha.config_set('sync_strict', 'on')")?;
    let strict = "SELECT current_setting('synchronous_standby_names') LIKE 'ANY 2 %'";
    one.eventually(strict, "t")?;
    let machine = spare(stage)?;
    let copy = machine.node(1)?;
    let legacy = legacy_standby_file(one, two)?;

    // While n2 is down, the copy streams with its name and slot, and PostgreSQL's own wait is satisfied.
    let impersonate = |statement: &'static str| -> Result<()> {
        copy.start()?;
        let streaming =
            "SELECT count(*) FROM pg_stat_replication WHERE state = 'streaming' AND sync_state = 'quorum'";
        one.eventually(streaming, "2")?;
        let commit = WaitingCommit::start(one, statement)?;
        commit.keeps_waiting()?;
        two.start()?;
        commit.finish()?;
        copy.stop(Stop::Immediate)
    };

    // A copy from the time of 0.1.0, without pg_ha.
    copy.copy_from(two)?;
    copy.configure(&[
        ("shared_preload_libraries", ""),
        ("max_prepared_transactions", "2"),
    ])?;
    copy.write_file(AUTO_CONF, &legacy)?;
    two.stop(Stop::Fast)?;
    impersonate("INSERT INTO acknowledged VALUES (1)")?;
    let events = "SELECT count(*) FROM ha.events WHERE kind = 'foreign_standby'";
    one.eventually(events, "1")?;

    // A clone of the whole machine, with the state directory.
    two.stop(Stop::Fast)?;
    fs::remove_dir_all(copy.data())?;
    for directory in ["data", "data.ha"] {
        let from = two.directory.join(directory);
        install::run(Command::new("cp").arg("-a").arg(from).arg(&copy.directory))?;
    }
    copy.configure(&[("shared_preload_libraries", "pg_ha"), ("ha.node_name", "n2")])?;
    impersonate("BEGIN; INSERT INTO acknowledged VALUES (2); PREPARE TRANSACTION 'two'")?;
    one.exec("COMMIT PREPARED 'two'")?;
    two.eventually(ROWS, "2")
}

fn on_its_own(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    group::switch_over(one, two)?;
    group::other_primary(&cluster, one)?;
    group::wait_complete(&cluster)?;
    let machine = spare(stage)?;
    let copy = machine.node(1)?;

    copy.copy_from(two)?;
    copy.start()?;
    copy.exec("INSERT INTO acknowledged VALUES (1)")?;
    copy.stop(Stop::Immediate)?;

    copy.copy_from(two)?;
    recovers(copy)?;

    drop_member(two, three)?;
    let ours = "SELECT count(*) FROM pg_settings WHERE source = 'override'
                   AND name IN ('primary_conninfo', 'primary_slot_name', 'restore_command', 'synchronous_standby_names')";
    three.eventually(ours, "0")?;
    three.exec("SELECT pg_promote()")?;
    three.exec("INSERT INTO acknowledged VALUES (1)")?;

    // The last member has its administrator's settings again.
    drop_member(two, one)?;
    two.eventually(ours, "0")?;
    two.exec("INSERT INTO acknowledged VALUES (1)")
}

fn dropped_primary(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3).with("max_wal_size", "1GB"))?;
    let old = cluster.node(1)?;
    // Its replay lasts long enough to be stopped.
    old.exec("CREATE TABLE filler AS SELECT generate_series(1, 1000000) id")?;
    old.kill_server()?;
    drop_member(group::other_primary(&cluster, old)?, old)?;

    let position = old.log_position();
    let wait_logged = |words: &str| {
        wait::until(&format!("n1 logs {words:?}"), TIMEOUT, || {
            Ok(Probe::when(
                old.log_since(position)?.contains(words),
                old.log_tail(1),
            ))
        })
    };
    old.launch()?;
    let startup = wait::until_fast("n1 recovers", TIMEOUT, || {
        let found = process::child_titled(old.pid()?, "postgres: startup");
        Ok(found.map_or_else(|| Probe::NotYet(old.log_tail(1)), Probe::Ready))
    })?;
    process::signal(startup, Signal::SIGSTOP);
    wait_logged("the group has dropped this member")?;
    process::signal(startup, Signal::SIGCONT);

    wait_logged("was dropped from the group")?;
    old.wait_accepting()?;
    old.expect("SELECT pg_is_in_recovery()", "t")
}

pub(super) fn drop_member(primary: &Node, member: &Node) -> Result<()> {
    primary.exec(&format!(
        "SELECT ha.node_set('{}', 'nosync', 'on', force => true)",
        member.name
    ))?;
    wait::until(&format!("{} is dropped", member.name), TIMEOUT, || {
        let dropping = format!("SELECT ha.node_drop('{}')", member.name);
        primary.exec(&dropping).map(Probe::Ready)
    })
}

/// Starts a base backup with archive recovery, as a server of its own, and commits there.
fn recovers(copy: &Node) -> Result<()> {
    copy.configure(&[("restore_command", "false")])?;
    copy.write_file("recovery.signal", "")?;
    copy.start()?;
    copy.eventually("SELECT pg_is_in_recovery()", "f")?;
    copy.exec("INSERT INTO acknowledged VALUES (-1)")?;
    copy.stop(Stop::Immediate)
}

fn legacy_auto_conf(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(2))?;
    let (one, two) = (cluster.node(1)?, cluster.node(2)?);
    let standby_file = legacy_standby_file(one, two)?;
    let primary_file = format!(
        "primary_conninfo = ''\nrestore_command = ''\nsynchronous_standby_names = '{}'\n",
        one.text("SHOW synchronous_standby_names")?
    );
    let machine = spare(stage)?;
    let copy = machine.node(1)?;

    copy.copy_from(one)?;
    copy.write_file(AUTO_CONF, &primary_file)?;
    recovers(copy)?;

    // A copy of a standby goes on streaming, under no member's name.
    copy.copy_from(two)?;
    copy.write_file(AUTO_CONF, &standby_file)?;
    copy.start()?;
    let anonymous = "SELECT count(*) FROM pg_stat_replication WHERE application_name = 'walreceiver'";
    one.eventually(anonymous, "1")?;
    copy.stop(Stop::Immediate)?;

    for (node, file) in [(two, standby_file), (one, primary_file)] {
        node.stop(Stop::Fast)?;
        fs::remove_file(node.directory.join("data.ha/settings"))?;
        fs::write(node.data().join(AUTO_CONF), [OWN_LINES, file.as_bytes()].concat())?;
        node.start()?;
        group::wait_complete(&cluster)?;
        let left = fs::read(node.data().join(AUTO_CONF))?;
        let fence = b"wal_consistency_checking = 'pg_ha_is_missing_from_shared_preload_libraries'\n";
        ensure!(
            left == [OWN_LINES, fence].concat(),
            "{} has {}",
            node.name,
            left.escape_ascii()
        );
    }
    wait::until("the group commits", TIMEOUT, || {
        let primary = group::primary(&cluster)?;
        primary.exec("INSERT INTO acknowledged VALUES (1) ON CONFLICT DO NOTHING")?;
        Ok(Probe::Ready(()))
    })?;
    two.eventually(ROWS, "1")
}
