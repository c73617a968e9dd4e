//! Failure story: commits do not reach the other site although `sync_region` says so. Or a member that stays a learner
//! cannot be restarted, rebuilt or removed, or an old release is sent a log that it cannot read.

use std::fs;
use std::time::Duration;

use anyhow::{Result, ensure};

use super::{EAST, Layout, Sites, WEST};
use crate::harness::group;
use crate::harness::node::{Node, Stop};
use crate::harness::sql::literal;
use crate::runner::scenario::{Need, Scenario, Stage};
use crate::workload::client::Writer;

pub(crate) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "sites_sync_other",
        "under sync_region = other, the loss of a site loses a commit, or commits stay at the new primary's site",
        sync_other,
    )
    .needs(&[Need::Root])
    .full_only(),
    Scenario::new(
        "sites_lasting_learners",
        "a member without a vote cannot be restarted, rebuilt, renewed or removed, or never gets its vote back",
        lasting_learners,
    )
    .needs(&[Need::Root])
    .full_only(),
];

const VOTERS: &str = "SELECT string_agg(node_name, ' ' ORDER BY node_name) FROM ha.status WHERE votes";
const SYNCHRONOUS: &str =
    "SELECT string_agg(node_name, ' ' ORDER BY node_name) FROM ha.status WHERE sync_state = 'quorum'";

/// Carries out a restart plan.
fn run_plan(node: &Node, call: &str) -> Result<()> {
    node.exec(call)?;
    let unfinished = "SELECT coalesce(string_agg(s::text, ' ') FILTER (WHERE state <> 'done'), 'none') FROM ha.status_restart s";
    node.eventually(unfinished, "none")
}

/// Waits until a failover could do without the primary, and without the standby beside it.
fn wait_covered(primary: &Node, standbys: &str) -> Result<()> {
    primary.eventually(SYNCHRONOUS, standbys)?;
    let last = "SELECT message FROM ha.events WHERE kind = 'sync_changed' ORDER BY at DESC LIMIT 1";
    primary.eventually(last, "commits wait for 1 of 2 standbys")
}

fn sync_other(stage: &Stage) -> Result<()> {
    let layout = Layout {
        witness: true,
        settings: &[("sync_region", "other")],
        ..Layout::new(2, 2)
    };
    let sites = Sites::start(stage, layout)?;
    let first = sites.node("e1")?;
    let writer = Writer::start(&sites.cluster);
    wait_covered(first, "w1 w2")?;
    // It is back although no rule names it.
    run_plan(first, "SELECT ha.restart('e2')")?;

    sites.cut();
    first.eventually(SYNCHRONOUS, "e2")?;
    writer.wait_for_more(20)?;
    sites.heal();
    wait_covered(first, "w1 w2")?;
    writer.wait_for_more(20)?;

    writer.take_longest_gap();
    sites.kill(EAST)?;
    let second = group::other_primary(&sites.cluster, first)?;
    ensure!(
        sites.region_of(second) == Some(WEST),
        "{} is primary",
        second.name
    );
    writer.wait_for_more(20)?;
    stage.measured(format!(
        "writes paused for {} ms",
        writer.take_longest_gap().as_millis()
    ));
    sites.restart(EAST)?;
    second.eventually(SYNCHRONOUS, "e1 e2")?;
    writer.wait_for_more(20)?;
    writer.check_on(&sites.cluster, &sites.with_data(), 0).map(drop)
}

fn lasting_learners(stage: &Stage) -> Result<()> {
    let layout = Layout {
        round_trip: Duration::from_millis(10),
        ..Layout::new(3, 2)
    };
    let sites = Sites::start(stage, layout)?;
    let (first, far) = (sites.node("e1")?, sites.node("w2")?);
    first.rejects(
        "SELECT ha.node_set('w2', 'region', '')",
        &["55000"],
        &["\"w2\" needs a region"],
    )?;
    let dsn = literal(&format!("host={} port=1", first.address));
    first.rejects(
        &format!("SELECT ha.standby_create('w9', {dsn})"),
        &["55000"],
        &["\"w9\" needs a region"],
    )?;
    first.expect("SELECT count(*), count(region) FROM ha.nodes", "5 | 5")?;
    first.expect(
        "SELECT count(*) FROM ha.explain_failover() WHERE reason LIKE '%outside the primary%'",
        "2",
    )?;

    first.exec("SELECT ha.parameter_set('work_mem', '9MB')")?;
    far.eventually("SHOW work_mem", "9MB")?;
    run_plan(first, "SELECT ha.restart('w1')")?;
    run_plan(first, "SELECT ha.reinit('w2')")?;
    sites.wait_steady()?;

    // The leader counts on the entries that it has acknowledged, so it must not return under its old incarnation.
    far.stop(Stop::Fast)?;
    fs::remove_dir_all(far.directory.join("data.ha"))?;
    far.start()?;
    first.eventually(
        "SELECT count(*) FROM ha.events WHERE kind = 'member_renewed'",
        "1",
    )?;
    sites.wait_steady()?;

    first.exec("SELECT ha.config_set('failover_scope', 'group')")?;
    far.eventually(VOTERS, "e1 e2 e3 w1 w2")?;
    first.eventually(SYNCHRONOUS, "e2 e3 w1 w2")?;
    far.exec("SELECT ha.config_set('failover_scope', 'region')")?;
    far.eventually(VOTERS, "e1 e2 e3")?;
    first.expect(SYNCHRONOUS, "e2 e3")?;

    first.exec("SELECT ha.node_drop('w1')")?;
    first.eventually(
        "SELECT upstream, state FROM ha.status WHERE node_name = 'w2'",
        "e1 | streaming",
    )?;
    first.expect("SELECT count(*) FROM ha.history", "1")
}
