//! Failure story: a healthy primary (it is busy, a standby is gone, a clock was set) is deposed, or clients cannot
//! write; or a rolling restart breaks the group.

use std::cell::RefCell;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};

use super::primary_loss::LONGER_THAN_A_LEASE;
use crate::faults::fault_run::FaultRun;
use crate::faults::{Ballast, Clock, Hang};
use crate::harness::group;
use crate::harness::install::run;
use crate::harness::node::{Node, Stop};
use crate::harness::sql::literal;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_calm_standbys",
        "standbys are lost, damaged or restarted, and clients of the primary notice, or it is replaced",
        standbys,
    )
    .full_only(),
    Scenario::new(
        "group_calm_clock",
        "setting the clock of a member affects leases or timeouts, or causes a failover",
        clock,
    )
    .needs(&[Need::Compiler])
    .full_only(),
    Scenario::new(
        "group_calm_idle_clock",
        "the clock of an idle primary steps backwards, its WAL writer waits for the old time, and the \
         group takes the disk for dead",
        idle_clock,
    )
    .needs(&[Need::Compiler])
    .full_only(),
    Scenario::new(
        "group_calm_load",
        "the primary's machine is fully loaded, and the group takes the primary for dead",
        load,
    )
    .weight(2)
    .full_only(),
    Scenario::new(
        "group_calm_firewall",
        "the members' probes exceed a firewall's limit on new connections, and the group fails over",
        firewall,
    )
    .needs(&[Need::Root])
    .full_only(),
    Scenario::new(
        "group_disk_full",
        "the primary's disk is full: no failover happens, or it does not rejoin when space is freed",
        disk_full,
    )
    .needs(&[Need::Root])
    .full_only(),
    Scenario::new(
        "group_disk_hangs",
        "the primary's disk hangs, or all of its processes but the controller, which keeps renewing the \
         lease: writes block, and no failover happens",
        disk_hangs,
    )
    .needs(&[Need::LoopDevice])
    .full_only(),
    Scenario::new(
        "group_isolated",
        "an isolated standby reports that it is streaming",
        isolated,
    )
    .needs(&[Need::Root])
    .full_only(),
];

fn standbys(stage: &Stage) -> Result<()> {
    for _ in 0..stage.repetitions(1, 20) {
        let fault_run = FaultRun::start(stage, group::plan(3))?;
        fault_run.expect_no_failover("the loss of a standby", |primary| {
            let lost = fault_run.others(primary)[0];
            lost.kill_server()?;
            fault_run.writes_for(LONGER_THAN_A_LEASE)?;
            lost.start()
        })?;
        fault_run.expect_no_failover("damage to the WAL of a standby", |primary| {
            damage(&fault_run, fault_run.others(primary)[1])
        })?;
        fault_run.expect_no_failover("the loss of both standbys", |primary| {
            let lost = fault_run.others(primary);
            lost.iter().try_for_each(|node| node.kill_server())?;
            wait_state(primary, "fenced")?;
            lost.iter().try_for_each(|node| node.start())
        })?;
        both_suspended(&fault_run)?;
        rolling_restart(&fault_run)?;
        fault_run.end()?;
    }
    Ok(())
}

/// As if their machines were suspended. On waking they wait for the primary's heartbeat, but on a slow machine it may
/// arrive too late.
fn both_suspended(fault_run: &FaultRun<'_>) -> Result<()> {
    let primary = fault_run.primary()?;
    let frozen = fault_run.others(primary);
    frozen.iter().try_for_each(|node| node.freeze())?;
    wait_state(primary, "fenced")?;
    frozen.iter().try_for_each(|node| node.thaw())?;
    fault_run.writer.wait_for_more(50)?;
    fault_run.wait_complete()?;
    let now = fault_run.primary()?;
    fault_run.check_history(now, fault_run.epoch_count(now)?)
}

fn isolated(stage: &Stage) -> Result<()> {
    let fault_run = FaultRun::start(stage, group::plan(3).in_namespaces())?;
    let network = fault_run.cluster.network()?;
    fault_run.expect_no_failover("a standby that is cut off", |primary| {
        let standby = fault_run.others(primary)[0];
        network.isolate(standby.number)?;
        wait_state(standby, "isolated")?;
        for node in [primary, standby] {
            let question = "SELECT count(*) FROM pg_stat_activity WHERE backend_type = 'pg_ha controller'";
            let shown = node.number(question)?;
            ensure!(
                shown == 1,
                "pg_stat_activity of {} shows {shown} controllers",
                node.name
            );
        }
        network.heal()?;
        wait_state(standby, "streaming")
    })?;
    fault_run.end()
}

fn firewall(stage: &Stage) -> Result<()> {
    let fault_run = FaultRun::start(stage, group::plan(3).in_namespaces())?;
    let network = fault_run.cluster.network()?;
    fault_run.expect_no_failover("a limit on new connections", |primary| {
        network.limit_connections(primary.number, primary.port)?;
        let failing = "SELECT count(*) FROM ha.status WHERE state = 'failing'";
        wait::holds("no port counts as blocked", Duration::from_secs(35), || {
            primary.expect(failing, "0")
        })?;
        // The probes have left room for a stream and a router.
        for standby in fault_run.others(primary).repeat(2) {
            let mut client = standby
                .install
                .command("pg_isready", standby.namespace.as_deref());
            run(client.args(["-t", "1", "-d", &primary.dsn()]))?;
        }
        network.heal()
    })?;
    fault_run.end()
}

fn wait_state(node: &Node, wanted: &str) -> Result<()> {
    let question = "SELECT state FROM ha.status WHERE is_local";
    wait::until(&format!("{} is {wanted}", node.name), TIMEOUT, || {
        let state = node.text(question)?;
        Ok(Probe::when(state == wanted, state))
    })
}

/// Overwrites a part of what a standby has received and would read again after a crash.
fn damage(fault_run: &FaultRun<'_>, standby: &Node) -> Result<()> {
    use std::os::unix::fs::FileExt;
    const SEGMENT: u64 = 16 << 20;
    // From here on it would recover.
    standby.exec("CHECKPOINT")?;
    fault_run.writer.wait_for_more(200)?;
    let received = standby.number("SELECT (pg_last_wal_receive_lsn() - '0/0')::bigint")?;
    let timeline = standby.number("SELECT received_tli FROM pg_stat_wal_receiver")?;
    standby.kill_server()?;
    let at = u64::try_from(received)? - 8192;
    let name = format!(
        "{timeline:08X}{:08X}{:08X}",
        at >> 32,
        (at & 0xFFFF_FFFF) / SEGMENT
    );
    let path = standby.data().join("pg_wal").join(name);
    let file = std::fs::OpenOptions::new()
        .write(true)
        .open(&path)
        .with_context(|| format!("opening {}", path.display()))?;
    file.write_all_at(&[0xA5; 512], at % SEGMENT)?;
    standby.start()
}

/// A rolling restart, as after an update: one member at a time, the primary last.
fn rolling_restart(fault_run: &FaultRun<'_>) -> Result<()> {
    let primary = fault_run.primary()?;
    let before = fault_run.epoch_count(primary)?;
    for standby in fault_run.others(primary) {
        fault_run.expect_no_failover("the restart of a standby", |_| standby.restart())?;
    }
    let target = fault_run.others(primary)[0];
    group::switch_over(primary, target)?;
    group::other_primary(&fault_run.cluster, primary)?;
    fault_run.wait_complete()?;
    fault_run.expect_no_failover("the restart of the last", |_| primary.restart())?;
    // Restart the primary without a switchover.
    fault_run.check_history(target, before + 1)?;
    fault_run.takeover(
        "a restart of the primary",
        |old| old.stop(Stop::Fast),
        Node::start,
    )
}

fn clock(stage: &Stage) -> Result<()> {
    for _ in 0..stage.repetitions(1, 20) {
        let clock = Clock::new(&stage.install)?;
        let environment = clock.environment();
        let plan = group::plan(3).node(1, |spec| spec.environment = environment);
        let fault_run = FaultRun::start(stage, plan)?;
        let number = fault_run.primary()?.number;
        ensure!(number == 1, "n{number} is primary, and n1 has the clock");
        for (what, offset) in [
            ("a clock that jumps an hour ahead", 3600.0),
            ("a clock that jumps two hours back", -3600.0),
        ] {
            fault_run.expect_no_failover(what, |primary| {
                clock.set(offset)?;
                fault_run.writes_for(LONGER_THAN_A_LEASE)?;
                primary.expect(
                    "SELECT ok FROM ha.doctor() WHERE check_name = 'local node: clock'",
                    "t",
                )?;
                // A clock is reported as ahead for a minute after it steps backwards.
                fault_run
                    .others(primary)
                    .into_iter()
                    .try_for_each(|other| is_ahead(other, primary))
            })?;
        }
        fault_run.end()?;
    }
    Ok(())
}

fn idle_clock(stage: &Stage) -> Result<()> {
    let clock = Clock::new(&stage.install)?;
    let environment = clock.environment();
    let cluster = group::start(
        stage,
        group::plan(3).node(1, |spec| spec.environment = environment),
    )?;
    let primary = cluster.node(1)?;
    let epoch_row = || primary.text("SELECT (role, state, epoch)::text FROM ha.status WHERE is_local");
    let before = epoch_row()?;
    // Several times: a commit of a worker may take one along.
    for offset in [[0.0; 8], [-3600.0; 8]].concat() {
        clock.set(offset)?;
        let end = primary.text("SELECT pg_logical_emit_message(false, 'nobody', 'waits for it')")?;
        wait::until("the WAL is on disk", TIMEOUT, || {
            let now = epoch_row()?;
            ensure!(now == before, "the primary was {before}, and is {now}");
            let left = primary.number(&format!("SELECT '{end}' - pg_current_wal_flush_lsn()"))?;
            Ok(Probe::when(left <= 0, format!("{left} bytes are not")))
        })?;
    }
    Ok(())
}

/// Checks that `ha.status` on another member shows whose clock is ahead.
fn is_ahead(other: &Node, primary: &Node) -> Result<()> {
    let question = format!(
        "SELECT clock_skew FROM ha.status WHERE node_name = {} AND clock_skew > '3500 s'",
        literal(&primary.name)
    );
    wait::until(
        &format!("{} sees the clock of {}", other.name, primary.name),
        TIMEOUT,
        || {
            let rows = other.rows(&question)?;
            Ok(Probe::when(!rows.is_empty(), "it is not ahead"))
        },
    )
}

/// How long each load lasts; with `--long` the first one lasts for minutes.
const BUSY: Duration = Duration::from_secs(15);
const BUSY_FOR_LONG: Duration = Duration::from_secs(180);

/// More busy threads than there are processors, and sessions that write as much as the disk takes.
fn load(stage: &Stage) -> Result<()> {
    let fault_run = FaultRun::start(stage, group::plan(3).on_disk())?;
    fault_run
        .primary()?
        .exec("CREATE TABLE filled (part int, v text); ALTER TABLE filled SET (autovacuum_enabled = off)")?;
    for round in 0..stage.repetitions(1, 20) {
        let time = if stage.long && round == 0 {
            BUSY_FOR_LONG
        } else {
            BUSY
        };
        fault_run.expect_no_failover("load", |primary| busy(&fault_run, primary, time))?;
    }
    fault_run.end()
}

fn busy(fault_run: &FaultRun<'_>, primary: &Node, time: Duration) -> Result<()> {
    let over = AtomicBool::new(false);
    let processors = thread::available_parallelism()?.get();
    let fill = |part: usize| -> Result<()> {
        let mut session = primary.session()?;
        while !over.load(Ordering::Relaxed) {
            let filled = session
                .exec(&format!(
                    "INSERT INTO filled SELECT {part}, repeat('x', 1000) FROM generate_series(1, 2000);
                     DELETE FROM filled WHERE part = {part}"
                ))
                .and_then(|()| match part {
                    0 => session
                        .exec("VACUUM filled")
                        .and_then(|()| session.exec("CHECKPOINT")),
                    _ => Ok(()),
                });
            if filled.is_err() {
                // Its lease may lapse for a moment, which is no outage yet.
                session = primary.session()?;
            }
        }
        Ok(())
    };
    thread::scope(|scope| {
        for _ in 0..2 * processors {
            scope.spawn(|| {
                while !over.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
        }
        let fill = &fill;
        let writers: Vec<_> = (0..4).map(|part| scope.spawn(move || fill(part))).collect();
        let written = fault_run.writes_for(time);
        over.store(true, Ordering::Relaxed);
        for writer in writers {
            writer.join().map_err(|_| anyhow!("a writer panicked"))??;
        }
        written
    })
}

/// Everything of the primary is on a disk of its own: its data, and what the group agreed on.
fn disk_full(stage: &Stage) -> Result<()> {
    for _ in 0..stage.repetitions(1, 20) {
        let plan = group::plan(3)
            .with("min_wal_size", "32MB")
            .with("max_wal_size", "64MB")
            .node(1, |spec| spec.whole_disk_megabytes = Some(400));
        let fault_run = FaultRun::start(stage, plan)?;
        let ballast = RefCell::new(None);
        fault_run.takeover(
            "a full disk",
            |old| {
                ballast.replace(Some(Ballast::fill(&old.directory)?));
                // Until there is no space for WAL either.
                wait::until("the server notices", TIMEOUT, || {
                    let switched = old.on("postgres").exec("SELECT pg_switch_wal(), txid_current()");
                    Ok(Probe::when(switched.is_err(), "it does not"))
                })
            },
            |old| {
                drop(ballast.take());
                // PostgreSQL may have exited while it had no space to recover. Restarting it is the job of an outside
                // supervisor.
                wait::until("it works again now that it has space", TIMEOUT, || {
                    if old.exit_status()?.is_some() {
                        old.launch()?;
                    }
                    old.on("postgres").value("SELECT 1")?;
                    Ok(Probe::Ready(()))
                })
            },
        )?;
        fault_run.end()?;
    }
    Ok(())
}

fn disk_hangs(stage: &Stage) -> Result<()> {
    for _ in 0..stage.repetitions(1, 20) {
        let plan = group::plan(3).node(1, |spec| spec.can_hang = true);
        let fault_run = FaultRun::start(stage, plan)?;
        let hang = RefCell::new(None);
        fault_run.takeover(
            "a disk that hangs",
            |old| {
                hang.replace(Some(Hang::begin(&old.data())?));
                Ok(())
            },
            |_| {
                drop(hang.take());
                Ok(())
            },
        )?;
        fault_run.takeover(
            "a freeze of all but the controller",
            |old| old.freeze_all_but("pg_ha controller"),
            Node::thaw,
        )?;
        fault_run.end()?;
    }
    Ok(())
}
