//! Failure story: a primary cannot store data or start sessions, but its controller keeps the lease, so its status is
//! `running` and nobody replaces it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::health::{wait_finding, wait_rows};
use crate::faults::Ballast;
use crate::harness::cluster::Cluster;
use crate::harness::node::Node;
use crate::harness::wait;
use crate::harness::{group, install};
use crate::runner::scenario::{Need, Scenario, Stage};

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "group_failing_sessions",
        "a primary can write but cannot start sessions, and is not replaced",
        sessions,
    )
    .full_only(),
    Scenario::new(
        "group_failing_fork",
        "a primary cannot fork, libpq hides the postmaster's message, and the primary is not replaced",
        fork,
    )
    .full_only(),
    Scenario::new(
        "group_failing_read_only",
        "a primary that cannot write files is not replaced, or gives way although no member is better off",
        read_only,
    )
    .full_only(),
    Scenario::new(
        "group_failing_full_disk",
        "an idle primary's disk is full: it refuses sessions, and is not replaced",
        full_disk,
    )
    .needs(&[Need::Root])
    .full_only(),
];

/// Waits for the successor of n1, and checks its reason and its data.
fn expect_handover<'a>(cluster: &'a Cluster, reason: &str) -> Result<&'a Node> {
    let new = group::other_primary(cluster, cluster.node(1)?)?;
    let last = "SELECT reason FROM ha.history ORDER BY epoch DESC LIMIT 1";
    let found = new.text(last)?;
    ensure!(found.contains(reason), "the history says: {found}");
    ensure_rows!(new.number("SELECT count(*) FROM acknowledged")? == 1);
    new.exec("INSERT INTO acknowledged VALUES (2)")?;
    Ok(new)
}

const WRITE: &str = "INSERT INTO acknowledged VALUES (1)";

fn full_disk(stage: &Stage) -> Result<()> {
    let plan = group::plan(3).node(1, |spec| spec.whole_disk_megabytes = Some(200));
    let cluster = group::start(stage, plan)?;
    let old = cluster.node(1)?;
    old.exec(WRITE)?;
    let ballast = Ballast::fill(&old.directory)?;
    // A Raft entry that it cannot store would end its controller, and with it the lease, before the probe does.
    expect_handover(&cluster, "")?;
    drop(ballast);
    if old.exit_status()?.is_some() {
        old.launch()?;
    }
    group::wait_complete(&cluster)
}

fn read_only(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let (one, three) = (cluster.node(1)?, cluster.node(3)?);
    let set_mode =
        |node: &Node, mode| fs::set_permissions(node.data().join("base"), fs::Permissions::from_mode(mode));
    let states = "SELECT string_agg(state, ' ' ORDER BY node_name) FROM ha.status";
    for node in cluster.nodes.iter().skip(1) {
        set_mode(node, 0o500)?;
    }
    wait_rows(one, states, |seen| seen == "running failing failing")?;
    wait_finding(one, "member \"n2\": data directory | could not write")?;
    set_mode(one, 0o500)?;
    wait_rows(three, states, |seen| seen == "failing failing failing")?;
    wait::holds("n1 keeps its lease", Duration::from_secs(4), || {
        ensure!(one.text("SHOW transaction_read_only")? == "off");
        Ok(())
    })?;
    one.exec(WRITE)?;
    set_mode(three, 0o700)?;
    let new = expect_handover(&cluster, "could not serve: its data directory is not writable")?;
    ensure!(new.number == 3, "{} is no better off", new.name);
    cluster.nodes.iter().try_for_each(|node| set_mode(node, 0o700))?;
    group::wait_complete(&cluster)
}

fn fork(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let old = cluster.node(1)?;
    old.exec(WRITE)?;
    let mut prlimit = old.install.user_in(None).command("prlimit");
    install::run(prlimit.args(["--nproc=1", "--pid", &old.pid()?.to_string()]))?;
    expect_handover(&cluster, "could not serve: it cannot start sessions").map(drop)
}

fn sessions(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, group::plan(3))?;
    let old = cluster.node(1)?;
    old.exec(WRITE)?;
    // Only a new session reads this file.
    let map = old.data().join("global/pg_filenode.map");
    fs::rename(&map, map.with_extension("away"))?;
    expect_handover(&cluster, "could not serve: it cannot start sessions").map(drop)
}
