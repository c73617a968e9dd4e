//! Failure story: a standby for reports votes, so its absence and one crash stop a group with two good standbys; or the
//! application's reads go to it.

use anyhow::{Result, ensure};

use super::reads::await_servers;
use super::wire::Wire;
use super::{await_router, routed, trio};
use crate::harness::group;
use crate::runner::scenario::{Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[
    Scenario::new(
        "router_reporting_standby",
        "a reporting standby votes, confirms commits, is promoted, or gets the application's reads",
        reporting,
    )
    .full_only(),
    Scenario::new(
        "router_paused_standby",
        "the read port goes on answering from a standby whose replay is paused",
        paused,
    )
    .full_only(),
];

const OF_N4: &str = "SELECT state, sync_state, votes FROM ha.status WHERE node_name = 'n4'";

fn reporting(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, routed(group::plan(4)))?;
    let old = cluster.node(1)?;
    let reports = cluster.node(4)?;
    let reader = |number| {
        let node = cluster.node(number)?;
        await_router(node)?;
        Wire::connect(node.router_read_port(), "postgres", &cluster.database, &[])
    };
    old.rejects(
        "SELECT ha.node_set('n1', 'reporting', 'on')",
        &["55000"],
        &["primary"],
    )?;
    old.exec("SELECT ha.node_set('n4', 'priority', '1000'), ha.node_set('n4', 'reporting', 'on')")?;
    old.eventually(OF_N4, "streaming | async | f")?;
    old.eventually("SELECT count(*) FROM ha.doctor() WHERE NOT ok", "0")?;
    old.rejects("SELECT ha.switchover('n4')", &["55000"], &["reporting standby"])?;
    await_servers(&mut reader(1)?, &[cluster.node(2)?, cluster.node(3)?])?;
    await_servers(&mut reader(4)?, &[reports])?;

    reports.kill_server()?;
    old.exec("INSERT INTO acknowledged VALUES (1)")?;
    old.kill_server()?;
    let new = group::other_primary(&cluster, old)?;
    ensure!(new.number != reports.number);
    new.exec("INSERT INTO acknowledged VALUES (2)")?;
    reports.start()?;
    old.start()?;
    reports.eventually("SELECT count(*) FROM acknowledged", "2")?;
    new.eventually(OF_N4, "streaming | async | f")?;

    new.exec("SELECT ha.node_set('n4', 'reporting', 'off')")?;
    new.eventually(OF_N4, "streaming | quorum | t")?;
    group::wait_complete(&cluster)
}

fn paused(stage: &Stage) -> Result<()> {
    let cluster = trio(stage, |plan| plan)?;
    let primary = cluster.node(1)?;
    let standbys = [cluster.node(2)?, cluster.node(3)?];
    let mut reader = Wire::connect(primary.router_read_port(), "postgres", &cluster.database, &[])?;
    await_servers(&mut reader, &standbys)?;
    standbys[0].exec("SELECT pg_wal_replay_pause()")?;
    standbys[0].eventually("SELECT pg_get_wal_replay_pause_state()", "paused")?;
    primary.exec("INSERT INTO acknowledged VALUES (1)")?;
    await_servers(&mut reader, &standbys[1..])?;
    standbys[0].exec("SELECT pg_wal_replay_resume()")?;
    await_servers(&mut reader, &standbys)
}
