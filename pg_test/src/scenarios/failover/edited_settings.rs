//! Failure story: an operator, a tool or a command line changes a setting that the group relies on. Commits are then
//! acknowledged without a standby, or no failover happens, and nothing warns of it.

use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use nix::sys::signal::Signal;

use crate::harness::node::{Node, Stop};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, process};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_alter_system",
        "after ALTER SYSTEM and a reload, commits are acknowledged that no standby has, or standbys stop streaming",
        alter_system,
    ).full_only(),
    Scenario::new(
        "group_start_without_library",
        "a former primary whose configuration has lost pg_ha starts, and commits beside its successor",
        without_library,
    ),
    Scenario::new(
        "group_command_line",
        "with restore_command or another of the group's settings on the command line, no failover ever happens",
        command_line,
    ).full_only(),
    Scenario::new(
        "group_settings_doctor",
        "a setting that breaks failover, or the next restart, is no finding of ha.doctor()",
        doctor,
    ).full_only(),
];

/// A statement that has committed locally and is not acknowledged.
pub(super) struct WaitingCommit(JoinHandle<Result<()>>);

impl WaitingCommit {
    /// Runs the statement in a session of its own, until it waits for standbys.
    pub(super) fn start(primary: &Node, statement: &'static str) -> Result<Self> {
        let mut session = primary.session()?;
        let pid = session.number("SELECT pg_backend_pid()")?;
        let running = thread::spawn(move || session.exec(statement));
        let event = format!("SELECT coalesce(wait_event, '') FROM pg_stat_activity WHERE pid = {pid}");
        wait::until("the commit waits for a standby", TIMEOUT, || {
            let event = primary.text(&event)?;
            Ok(Probe::when(event == "SyncRep" || running.is_finished(), event))
        })?;
        Ok(Self(running))
    }

    pub(super) fn keeps_waiting(&self) -> Result<()> {
        wait::holds("the commit is not acknowledged", Duration::from_secs(1), || {
            ensure!(!self.0.is_finished(), "the session got an answer");
            Ok(())
        })
    }

    pub(super) fn finish(self) -> Result<()> {
        self.0.join().map_err(|_| anyhow!("the session panicked"))?
    }
}

/// Lengthens the lease, so that a loaded machine does not close the fence while a commit waits.
pub(super) fn long_lease(primary: &Node) -> Result<()> {
    primary.exec("SELECT ha.config_set('lease_duration', '20s')")
}

pub(super) fn wal_receiver(node: &Node) -> Result<u32> {
    process::child_titled(node.pid()?, "walreceiver")
        .with_context(|| format!("{} has no walreceiver", node.name))
}

/// Runs `ALTER SYSTEM` with each of the clauses, and waits until the reload has happened.
fn alter(node: &Node, clauses: &[&str]) -> Result<()> {
    let before = node.on("postgres").text("SELECT pg_conf_load_time()")?;
    for clause in clauses {
        node.on("postgres").exec(&format!("ALTER SYSTEM {clause}"))?;
    }
    node.on("postgres").exec("SELECT pg_reload_conf()")?;
    let reloaded = format!("SELECT pg_conf_load_time() > '{before}'");
    node.on("postgres").eventually(&reloaded, "t")
}

fn alter_system(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let (one, two, three) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    long_lease(one)?;
    let receivers = [wal_receiver(two)?, wal_receiver(three)?];
    alter(two, &["RESET ALL"])?;
    alter(
        three,
        &["SET primary_conninfo = ''", "SET primary_slot_name = 'other'"],
    )?;

    for pid in receivers {
        process::signal(pid, Signal::SIGSTOP);
    }
    let earlier = WaitingCommit::start(one, "INSERT INTO acknowledged VALUES (1)")?;
    alter(one, &["RESET ALL"])?;
    earlier.keeps_waiting()?;
    alter(
        one,
        &[
            "SET synchronous_standby_names = ''",
            "SET synchronous_commit = off",
        ],
    )?;
    let later = WaitingCommit::start(one, "INSERT INTO acknowledged VALUES (2)")?;
    later.keeps_waiting()?;
    earlier.keeps_waiting()?;
    for pid in receivers {
        process::signal(pid, Signal::SIGCONT);
    }
    earlier.finish()?;
    later.finish()?;
    ensure!(
        receivers == [wal_receiver(two)?, wal_receiver(three)?],
        "ALTER SYSTEM has interrupted a stream"
    );

    // Parallel workers copy the overridden settings from their leader.
    one.exec(
        "SET parallel_setup_cost = 0; SET parallel_tuple_cost = 0; SET min_parallel_table_scan_size = 0;
         SET parallel_leader_participation = off; SELECT count(*) FROM acknowledged",
    )?;
    one.exec("SELECT ha.config_set('lease_duration', '2s')")?;
    one.kill_server()?;
    let next = group::other_primary(&cluster, one)?;
    next.exec("INSERT INTO acknowledged VALUES (3)")?;
    for node in [two, three] {
        node.eventually("SELECT count(*) FROM acknowledged", "3")?;
    }
    Ok(())
}

fn command_line(stage: &Stage) -> Result<()> {
    const START: &str = "exec \"$@\" -c restore_command=false -c primary_conninfo= -c primary_slot_name= \
                         -c synchronous_standby_names= -c synchronous_commit=off -c recovery_target_timeline=current";
    let launch = |node: &Node| {
        node.launch_under(&["sh", "-c", START, "sh"])?;
        node.wait_accepting()
    };
    let cluster = group::bootstrap(stage, group::plan(3))?;
    let database = cluster.database.as_str();
    let one = cluster.node(1)?;
    one.stop(Stop::Fast)?;
    launch(one)?;
    for node in cluster.nodes.iter().skip(1) {
        group::register(one, node, database)?;
        node.copy_from(one)?;
        launch(node)?;
    }
    group::wait_complete(&cluster)?;
    one.exec("INSERT INTO acknowledged VALUES (1)")?;
    one.kill_server()?;
    let next = group::other_primary(&cluster, one)?;
    next.exec("INSERT INTO acknowledged VALUES (2)")?;
    launch(one)?;
    group::wait_complete(&cluster)?;
    for node in &cluster.nodes {
        node.eventually("SELECT count(*) FROM acknowledged", "2")?;
    }
    one.eventually("SHOW restore_command", "")?;
    next.eventually("SHOW restore_command", "false")
}

fn doctor(stage: &Stage) -> Result<()> {
    const FINDINGS: &str = "SELECT coalesce(string_agg(check_name, ', '), '') FROM ha.doctor()
                             WHERE NOT ok AND check_name NOT LIKE 'member %'";
    let cluster = group::start(stage, group::plan(2))?;
    let one = cluster.node(1)?;
    one.eventually(FINDINGS, "")?;
    for (clause, finding) in [
        ("SET recovery_min_apply_delay = '1h'", "recovery_min_apply_delay"),
        (
            "SET wal_receiver_status_interval = 0",
            "wal_receiver_status_interval",
        ),
        (
            "SET synchronous_standby_names = 'mine'",
            "synchronous_standby_names",
        ),
        ("SET ha.node_name = 'other'", "configuration at the next start"),
    ] {
        alter(one, &["RESET ALL", clause])?;
        one.eventually(FINDINGS, finding)?;
    }
    alter(one, &["RESET ALL"])?;
    one.write_file(
        "postgresql.auto.conf",
        "shared_preload_libraries = 'auto_explain'\n",
    )?;
    one.eventually(FINDINGS, "configuration at the next start")?;
    for broken in ["work_mme = '4MB'\n", "work_mem = '4MB\n"] {
        one.write_file("postgresql.auto.conf", broken)?;
        one.eventually(FINDINGS, "configuration files")?;
    }
    one.write_file("postgresql.auto.conf", "")?;
    one.eventually(FINDINGS, "")
}

fn without_library(stage: &Stage) -> Result<()> {
    const FENCES: &str =
        "SELECT count(*) FROM pg_file_settings WHERE setting ~ 'pg_ha_is_missing' AND error IS NULL";
    const WITHOUT: &[(&str, &str)] = &[("shared_preload_libraries", "pg_stat_statements")];
    let cluster = group::start(stage, group::plan(3))?;
    let one = cluster.node(1)?;
    cluster.on_all(|node| node.eventually(FENCES, "1"))?;
    one.exec("ALTER SYSTEM RESET ALL")?;
    one.eventually(FENCES, "1")?;

    one.configure(WITHOUT)?;
    one.kill_server()?;
    let new = group::other_primary(&cluster, one)?;
    ensure_rows!(one.start().is_err(), "the former primary runs without pg_ha");
    let log = one.log_tail(5);
    ensure!(
        log.contains("pg_ha_is_missing_from_shared_preload_libraries"),
        "its log does not name the cause"
    );
    one.configure(&[("shared_preload_libraries", "pg_ha")])?;
    one.start()?;
    group::wait_complete(&cluster)?;

    // The last member of a group is a plain server again.
    for node in cluster.nodes.iter().filter(|node| node.number != new.number) {
        super::copies::drop_member(new, node)?;
    }
    new.eventually(FENCES, "0")?;
    new.configure(WITHOUT)?;
    new.restart()?;
    new.on("postgres").exec("CREATE TABLE plain ()")
}
