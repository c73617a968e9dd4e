//! Failure story: the primary crashes in a bulk write, when its standbys have a record only up to the end of a segment.
//! The standby that follows the next primary waits for the next segment, skips the start of the new timeline, and ends
//! with a PANIC. Commits wait for it meanwhile.

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;

use crate::harness::cluster::Cluster;
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::{group, process};
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "group_torn_record",
    "the primary is lost within a record that continues in the next segment, and the next primary's standby ends \
     with a PANIC",
    torn_record,
)];

const RECEIVED: &str = "SELECT pg_last_wal_receive_lsn() - '0/0'";

fn torn_record(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3).with("wal_buffers", "256kB"))?;
    let old = cluster.node(1)?;
    old.exec("CREATE TABLE marks (mark text); INSERT INTO marks VALUES ('before')")?;
    crash_within_record(&cluster)?;

    let new = group::other_primary(&cluster, old)?;
    let standby = cluster.node(if new.number == 2 { 3 } else { 2 })?;
    new.exec("INSERT INTO marks VALUES ('after')")?;
    standby.eventually(
        "SELECT string_agg(mark, ' ' ORDER BY mark) FROM marks",
        "after before",
    )?;
    let log = standby.log_since(0)?;
    ensure!(!log.contains("PANIC"), "the standby has crashed:\n{log}");
    ensure!(!log.contains("re-creating"), "the standby was re-cloned:\n{log}");
    old.start()?;
    group::wait_complete(&cluster)
}

/// Kills n1 when both standbys have a record up to the end of its first segment.
fn crash_within_record(cluster: &Cluster) -> Result<()> {
    let primary = cluster.node(1)?;
    let standbys = [cluster.node(2)?, cluster.node(3)?];
    let writer = "SELECT pid FROM pg_stat_activity WHERE backend_type = 'walwriter'";
    let writer = primary.text(writer)?.parse()?;
    // Any commit flushes the rest of the record, and so spoils an attempt.
    for _ in 0..10 {
        process::signal(writer, Signal::SIGSTOP);
        let boundary = write_across_boundary(primary)?;
        wake_senders(primary)?;
        for standby in standbys {
            wait::until("the standby has the segment", TIMEOUT, || {
                let received = standby.number(RECEIVED)?;
                Ok(Probe::when(received >= boundary, format!("it has {received}")))
            })?;
        }
        primary.freeze()?;
        if standbys[0].number(RECEIVED)? == boundary && standbys[1].number(RECEIVED)? == boundary {
            return primary.kill_server();
        }
        primary.thaw()?;
        process::signal(writer, Signal::SIGCONT);
    }
    bail!("the whole record was flushed each time")
}

/// Writes a record that is longer than a segment and than the WAL buffers, without a commit. The server flushes the
/// segment that it completes. Returns the end of that segment.
fn write_across_boundary(primary: &Node) -> Result<i64> {
    let size = primary.number("SELECT setting FROM pg_settings WHERE name = 'wal_segment_size'")?;
    primary.exec("SELECT pg_switch_wal()")?;
    let end = primary.number(&format!(
        "SELECT pg_logical_emit_message(false, 'filler', repeat('x', {size} + 1000000)) - '0/0'"
    ))?;
    Ok(end - end % size)
}

fn wake_senders(primary: &Node) -> Result<()> {
    for row in primary.rows("SELECT pid FROM pg_stat_replication")? {
        let pid = row.into_iter().flatten().next().context("no pid")?;
        process::signal(pid.parse()?, Signal::SIGUSR1);
    }
    Ok(())
}
