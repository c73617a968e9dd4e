//! Failure story: a restore or a verification fills a serving member's disk, or the search for room removes WAL that is needed.

use std::fs::{self, File};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use nix::sys::statvfs::statvfs;

use super::fixture::{Backed, DIRECTORY, plan};
use crate::harness::cleanup::{self, Resource};
use crate::harness::node::{Node, free_port};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{process, sql};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "backup_room_replay",
        "the WAL that a restore or a verification replays fills the disk of the serving primary",
        replay,
    )
    .needs(&[Need::Root])
    .full_only(),
    Scenario::new(
        "backup_room_spare_segments",
        "a primary that is short of room removes a spare segment which it has begun to write meanwhile",
        spare_segments,
    )
    .needs(&[Need::Root, Need::Strace])
    .full_only(),
    Scenario::new(
        "backup_room_keep_size",
        "a standby that is short of room removes the WAL that wal_keep_size keeps",
        keep_size,
    )
    .needs(&[Need::Root])
    .full_only(),
];

fn free_megabytes(path: &Path) -> Result<u64> {
    let disk = statvfs(path)?;
    Ok((disk.blocks_available() * disk.fragment_size()) >> 20)
}

/// Fills a member's disk up to so many megabytes.
fn leave_free(node: &Node, megabytes: u64) -> Result<()> {
    let bytes = (free_megabytes(&node.directory)? - megabytes) << 20;
    let filler = File::create(node.directory.join("filler"))?;
    Ok(nix::fcntl::posix_fallocate(filler, 0, bytes.cast_signed())?)
}

/// Runs `work`, which returns what has ended it. That must be a lack of room, while the disk still has some.
fn gives_up_in_time(node: &Node, work: impl FnOnce() -> Result<String>) -> Result<()> {
    let (is_done, disk) = (AtomicBool::new(false), &node.directory);
    let (said, least) = std::thread::scope(|scope| {
        let watcher = scope.spawn(|| {
            let mut least = u64::MAX;
            while !is_done.load(Relaxed) {
                least = least.min(free_megabytes(disk).unwrap_or(0));
                wait::pause(Duration::from_millis(2));
            }
            least
        });
        let said = work();
        is_done.store(true, Relaxed);
        (said, watcher.join().unwrap_or(0))
    });
    let said = said?;
    ensure!(
        least >= 64 && said.contains("but a restore needs more"),
        "{least} MB were left: {said}"
    );
    ensure!(free_megabytes(disk)? > 200, "files are left");
    node.exec("INSERT INTO t DEFAULT VALUES")
}

fn replay(stage: &Stage) -> Result<()> {
    let plan = plan(1)
        .with("wal_keep_size", "0")
        .database("demo")
        .with("ha.database", "demo")
        .with("wal_recycle", "off")
        .with("max_wal_size", "4GB")
        .node(1, |spec| spec.whole_disk_megabytes = Some(900));
    let test = Backed::with_backup(stage, DIRECTORY, plan)?;
    let one = test.cluster.node(1)?;
    one.exec(
        "CREATE TABLE big WITH (fillfactor = 10) AS SELECT repeat('x', 700) FROM generate_series(1, 40000)",
    )?;
    one.exec("DROP TABLE big")?;
    let time = one.text("SELECT clock_timestamp()")?;
    test.write(1)?;
    test.wait_archived()?;
    one.exec("CHECKPOINT")?;
    leave_free(one, 230)?;

    let said = |command: &mut Command| Ok(String::from_utf8(command.output()?.stderr)?);
    gives_up_in_time(one, || {
        let mut command = one.install.command("pg_ha", None);
        command.args(["restore", "--group", "--yes", "--target-time", &time, "-D"]);
        said(command.arg(one.install.inside(&one.data())))
    })?;
    let copy = one.directory.join("copy");
    let _server = cleanup::guard(Resource::Server(copy.clone()));
    gives_up_in_time(one, || said(&mut test.restore_command(&copy, free_port()?, &[])))?;
    gives_up_in_time(one, || {
        let error = test.verify("NULL").err().context("the verification has passed")?;
        let said = sql::server_error(&error)
            .context("the server has not answered")?
            .full_text();
        ensure!(
            said.contains("run ha.backup_verify() again"),
            "the backup counts as bad: {said}"
        );
        Ok(said)
    })
}

fn has_segment(node: &Node, name: &str) -> bool {
    node.data().join("pg_wal").join(name).exists()
}

fn spare_segments(stage: &Stage) -> Result<()> {
    let plan = plan(1)
        .with("wal_keep_size", "0")
        .with("min_wal_size", "16MB")
        .node(1, |spec| spec.whole_disk_megabytes = Some(300));
    let test = Backed::with_backup(stage, DIRECTORY, plan)?;
    let one = test.cluster.node(1)?;
    test.write(14)?;
    test.wait_archived()?;
    one.exec("CHECKPOINT")?;
    test.set_available(false)?;
    test.write(3)?;
    let last = one.text("SELECT max(name) FROM pg_ls_waldir() WHERE length(name) = 24")?;

    // The controller is slow to remove the last spare segment.
    let controller = one.text("SELECT pid FROM pg_stat_activity WHERE backend_type = 'pg_ha controller'")?;
    let trace = test.work.join("trace");
    let mut strace = Command::new("strace");
    strace.args(["-p", &controller, "-e", "inject=/^unlink:delay_enter=4s", "-P"]);
    strace.arg(one.install.inside(&one.data()).join("pg_wal").join(&last));
    let mut strace = strace
        .stdout(Stdio::null())
        .stderr(File::create(&trace)?)
        .spawn()?;
    let await_trace = |words: &str| {
        wait::until(&format!("strace shows {words:?}"), TIMEOUT, || {
            let text = fs::read_to_string(&trace)?;
            Ok(Probe::when(text.contains(words), text))
        })
    };
    let raced = await_trace("attached").and_then(|()| {
        leave_free(one, 40)?;
        await_trace("unlink")?;
        one.exec("SELECT pg_create_restore_point(''), pg_switch_wal() FROM generate_series(1, 18)")?;
        await_trace("DELAYED")
    });
    process::signal(strace.id(), Signal::SIGINT);
    strace.wait()?;
    raced?;
    one.expect(
        &format!("SELECT pg_walfile_name(pg_current_wal_lsn()) > '{last}'"),
        "t",
    )?;
    ensure_rows!(
        has_segment(one, &last),
        "segment {last} is lost before it was archived"
    );
    Ok(())
}

fn keep_size(stage: &Stage) -> Result<()> {
    let plan = plan(2)
        .with("wal_keep_size", "32MB")
        .node(2, |spec| spec.whole_disk_megabytes = Some(300));
    let test = Backed::with_backup(stage, DIRECTORY, plan)?;
    let (one, two) = (test.cluster.node(1)?, test.cluster.node(2)?);
    let segments = test.write(12)?;
    test.wait_archived()?;
    one.exec("CHECKPOINT")?;
    let (old, kept) = (&segments[0], &segments[9]);
    let is_released = format!(
        "SELECT bool_and(restart_lsn >= '{}'::pg_lsn - 1048576) FROM pg_replication_slots",
        one.text("SELECT redo_lsn FROM pg_control_checkpoint()")?
    );
    wait::until("only wal_keep_size keeps the segments", TIMEOUT, || {
        two.exec("CHECKPOINT")?;
        two.expect(&is_released, "t").map(Probe::Ready)
    })?;
    two.configure(&[("wal_keep_size", "6MB")])?;
    two.exec("SELECT pg_reload_conf()")?;
    leave_free(two, 40)?;
    wait::until("the standby has made room", TIMEOUT, || {
        Ok(Probe::when(!has_segment(two, old), "it has the oldest segment"))
    })?;
    wait::holds("wal_keep_size counts", Duration::from_secs(3), || {
        ensure!(has_segment(two, kept), "segment {kept} is removed");
        Ok(())
    })
}
