//! Failure story: a standby's host loses power, and the transactions that came through its router keep their locks on
//! the primary.

use anyhow::Result;

use super::wire::{Wire, query};
use super::{await_router, connect, routed};
use crate::faults::in_namespace;
use crate::harness::group;
use crate::runner::scenario::{Need, Scenario, Stage};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "router_lost_host",
    "the sessions of a lost router keep their locks, or a slow client of a live one is disconnected",
    scenario,
)
.needs(&[Need::Root])
.full_only()];

const WAIT: &str = "SELECT pg_advisory_xact_lock_shared(1)";

fn scenario(stage: &Stage) -> Result<()> {
    let cluster = group::start(stage, routed(group::plan(3)).in_namespaces())?;
    let (primary, network) = (cluster.node(1)?, cluster.network()?);
    let (live, lost) = (2, 3);
    let lock_row = |router: usize, row: u32| -> Result<Wire> {
        let node = cluster.node(router)?;
        let mut client = in_namespace(network.namespace(router)?, || {
            await_router(node)?;
            connect(&cluster, node)
        })?;
        client.run("RESET ALL")?;
        client.run(&format!("BEGIN; UPDATE t SET is_done = true WHERE id = {row}"))?;
        Ok(client)
    };
    let await_waiting = |event: &str, count: &str| {
        let sql = format!("SELECT count(*) FROM pg_stat_activity WHERE wait_event = '{event}'");
        primary.eventually(&sql, count)
    };
    primary.exec("CREATE TABLE t AS SELECT id, false AS is_done FROM generate_series(1, 6) id")?;
    let mut blocker = lock_row(live, 1)?;
    blocker.run("SELECT pg_advisory_xact_lock(1)")?;

    // These two are silent for longer than the lost ones.
    let (mut idle, mut slow) = (lock_row(live, 2)?, lock_row(live, 3)?);
    slow.send(&[&query("SELECT repeat('x', 100000) FROM generate_series(1, 1000)")])?;
    await_waiting("ClientWrite", "1")?;

    let _idle_and_lost = lock_row(lost, 4)?;
    let (mut busy, mut recovered) = (lock_row(lost, 5)?, lock_row(lost, 6)?);
    recovered.check("SAVEPOINT s; SELECT 1 / 0", "ERROR 22012")?;
    recovered.run("ROLLBACK TO s")?;
    for client in [&mut busy, &mut recovered] {
        client.send(&[&query(WAIT)])?;
    }
    await_waiting("advisory", "2")?;

    network.isolate(lost)?;
    // The waiting statements send results that are never acknowledged.
    blocker.run("ROLLBACK")?;
    primary.eventually(
        "SELECT array(SELECT id FROM t ORDER BY id FOR UPDATE SKIP LOCKED)",
        "{1,4,5,6}",
    )?;

    await_waiting("ClientWrite", "1")?;
    let rows = slow.answer()?.lines.len();
    ensure_rows!(rows == 1000, "the slow client got {rows} rows");
    for client in [&mut idle, &mut slow] {
        client.run("COMMIT")?;
    }
    primary.expect("SELECT array_agg(id ORDER BY id) FROM t WHERE is_done", "{2,3}")?;

    primary.exec("ALTER ROLE postgres SET tcp_keepalives_idle = 77")?;
    cluster.node(live)?.eventually(
        "SELECT count(*) FROM pg_db_role_setting WHERE 'tcp_keepalives_idle=77' = ANY (setconfig)",
        "1",
    )?;
    lock_row(live, 1)?
        .check("SHOW tcp_keepalives_idle", "77")
        .map(drop)
}
