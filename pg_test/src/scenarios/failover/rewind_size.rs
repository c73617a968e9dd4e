//! Failure story: a rewind for a few diverged bytes copies all of its source's `pg_wal`, so the group lacks a member for
//! minutes; or it leaves out WAL that the rewound server has to replay.

use std::fs;

use anyhow::{Context, Result, ensure};

use crate::harness::group;
use crate::harness::node::Node;
use crate::runner::scenario::{Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "group_rewind_size",
    "a rewind copies segments that its target has, or that its source has recycled; or it loses WAL that it needs",
    scenario,
)
.full_only()];

/// How many segments of each useless kind the source has, at least.
const SEGMENTS: i64 = 6;
const ROWS: &str = "SELECT count(*) || ' ' || sum(id) FROM t";

/// Writes a row into each of so many new segments.
fn fill_segments(primary: &Node, count: i64) -> Result<()> {
    (0..count).try_for_each(|_| {
        primary.exec("INSERT INTO t SELECT count(*) FROM t")?;
        primary.exec("SELECT pg_switch_wal()")
    })
}

fn scenario(stage: &Stage) -> Result<()> {
    let plan = group::plan(3)
        .with("max_wal_size", "1GB")
        .with("min_wal_size", "512MB")
        .with("wal_recycle", "on")
        .with("checkpoint_timeout", "1h");
    let cluster = group::start(stage, plan)?;
    let old = cluster.node(1)?;
    old.exec("CREATE TABLE t (id int PRIMARY KEY)")?;
    // The standbys recycle these at a restartpoint, once their slots have advanced.
    fill_segments(old, 3 * SEGMENTS)?;
    old.exec("CHECKPOINT")?;
    let redo = old.text("SELECT redo_lsn FROM pg_control_checkpoint()")?;
    let has_replayed = format!("SELECT pg_last_wal_replay_lsn() > '{redo}'");
    let have_advanced = format!("SELECT min(restart_lsn) >= '{redo}' FROM pg_replication_slots");
    for standby in &cluster.nodes[1..] {
        standby.eventually(&has_replayed, "t")?;
        standby.exec("CHECKPOINT")?;
        standby.eventually(&have_advanced, "t")?;
    }
    old.exec("INSERT INTO t SELECT count(*) FROM t")?;
    old.exec("CHECKPOINT")?;
    // The rewound server replays these, since they follow the last common checkpoint.
    fill_segments(old, SEGMENTS)?;
    old.exec("INSERT INTO t SELECT count(*) FROM t")?;
    for standby in &cluster.nodes[1..] {
        standby.eventually(ROWS, &old.text(ROWS)?)?;
        standby.exec("CHECKPOINT")?;
    }
    old.kill_server()?;
    let new = group::other_primary(&cluster, old)?;
    new.exec("INSERT INTO t VALUES (1000)")?;
    let segments = |condition: &str| {
        new.number(&format!(
            "SELECT count(*) FROM pg_ls_waldir() WHERE length(name) = 24 AND {condition}"
        ))
    };
    let recycled = segments("name > pg_walfile_name(pg_current_wal_lsn())")?;
    let shared = segments("name LIKE '00000001%'")?;
    ensure!(
        recycled >= SEGMENTS && shared >= SEGMENTS,
        "the source has only {recycled} recycled and {shared} earlier segments"
    );

    old.start()?;
    group::wait_complete(&cluster)?;
    old.eventually(ROWS, &new.text(ROWS)?)?;
    let rejoins = "SELECT string_agg(split_part(message, ' to ', 1), ', ') FROM ha.events \
                    WHERE kind = 'rejoin' AND details ? 'output'";
    old.expect(rejoins, "this server was rewound")?;
    let output = old.text("SELECT details ->> 'output' FROM ha.events WHERE message LIKE '%was rewound%'")?;
    let (_, rest) = output
        .split_once("need to copy ")
        .context("pg_rewind has named no size")?;
    let megabytes: i64 = rest.split(' ').next().unwrap_or_default().parse()?;
    // The segment with the fork under both timelines, and less than one more of other files.
    ensure!(
        megabytes < 3 * 16,
        "the rewind copied {megabytes} MB, beside {recycled} recycled and {shared} earlier segments: {output}"
    );
    for entry in fs::read_dir(old.data().join("pg_wal"))? {
        ensure!(
            entry?.file_name() != "pg_ha_rewind",
            "the directory of links is left"
        );
    }
    group::switch_over(new, old)?;
    group::other_primary(&cluster, new)?.exec("INSERT INTO t VALUES (1001)")?;
    group::wait_complete(&cluster)
}
