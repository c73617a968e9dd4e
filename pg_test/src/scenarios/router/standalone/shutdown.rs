//! A fast shutdown of the primary, of which a standalone router first hears from its backends.

use anyhow::{Result, ensure};

use super::super::unconfirmed::await_waiting;
use super::super::wire::query;
use super::{connect, trio};
use crate::harness::group;
use crate::harness::node::Stop;
use crate::harness::standalone_router::{StandaloneRouter, addresses};
use crate::runner::scenario::Stage;

pub(super) fn scenario(stage: &Stage) -> Result<()> {
    let cluster = trio(stage, |plan| plan)?;
    let old = cluster.node(1)?;
    let router = StandaloneRouter::start(stage, None, &addresses(&cluster.nodes), &[])?;
    connect(&router)?.run("CREATE TABLE t (a int)")?;
    let mut idle = connect(&router)?;
    let mut busy = connect(&router)?;
    let mut terminated = connect(&router)?;
    for client in [&mut idle, &mut busy, &mut terminated] {
        client.run("BEGIN; INSERT INTO t VALUES (1)")?;
    }
    let pid = terminated.run("SELECT pg_backend_pid()")?;
    old.exec(&format!("SELECT pg_terminate_backend({pid})"))?;
    ensure!(terminated.expect("ERROR 57P01")?.status.is_none());
    busy.send(&[&query("SELECT pg_sleep(600)")])?;
    await_waiting(old, "PgSleep", 1)?;

    old.stop(Stop::Fast)?;
    group::other_primary(&cluster, old)?;
    ensure!(busy.expect("ERROR 40001")?.status == Some('E'));
    for mut client in [idle, busy] {
        ensure!(client.check("COMMIT", "ERROR 40001")?.status == Some('I'));
        client.check("SELECT count(*) FROM t", "0")?;
    }
    Ok(())
}
