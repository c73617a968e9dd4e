//! Failure story: one client idles in a transaction, all others wait behind a router, and nothing tells the owner who it is.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::super::{await_router, routed};
use super::{connect, trio};
use crate::harness::node::DATABASE;
use crate::harness::standalone_router::{StandaloneRouter, addresses};
use crate::harness::subcommands::perform;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::wire::{Wire, query};
use crate::runner::scenario::Stage;

pub(super) fn culprit(stage: &Stage) -> Result<()> {
    let cluster = trio(stage, |plan| routed(plan).with("ha.router_wait_timeout", "120s"))?;
    let (primary, standby) = (cluster.node(1)?, cluster.node(2)?);
    primary.exec(
        "ALTER ROLE app SET ha.router_pool_limit = 1; ALTER ROLE postgres SET ha.router_pool_limit = 1",
    )?;
    await_router(standby)?;
    let router = StandaloneRouter::start(stage, None, &addresses([primary]), &[])?;
    let pg_ha = |words: &[&str]| {
        let mut command = standby.install.command("pg_ha", None);
        perform(command.args(words).args(["-d", &standby.dsn()]))
    };
    let at_member = || Wire::connect(standby.router_port(), "postgres", DATABASE, &[]);
    let mut alone = connect(&router)?;
    alone.run("BEGIN; SELECT 'nobody waits'")?;
    wait::until(
        "a transaction is listed although the pool has no queue",
        TIMEOUT,
        || {
            let listed = pg_ha(&["clients"])?;
            Ok(Probe::when(listed.contains("nobody waits"), listed))
        },
    )?;
    alone.run("COMMIT")?;
    let (mut holders, mut waiters) = (Vec::new(), Vec::new());
    for [mut holder, mut waiter] in [
        [connect(&router)?, connect(&router)?],
        [at_member()?, at_member()?],
    ] {
        holder.run("BEGIN; SELECT 'forgotten'")?;
        waiter.send(&[&query("SELECT 1")])?;
        holders.push(holder);
        waiters.push(waiter);
    }
    let rows = wait::until("both routers' clients are listed", TIMEOUT, || {
        let rows: Vec<Value> = serde_json::from_str(&pg_ha(&["clients", "--json"])?)?;
        Ok(if rows.len() == 4 {
            Probe::Ready(rows)
        } else {
            Probe::NotYet(format!("{rows:?}"))
        })
    })?;
    for (index, row) in rows.iter().enumerate() {
        let is_right = match index {
            0 | 1 => row["state"] == "idle in transaction" && row["query"] == "BEGIN; SELECT 'forgotten'",
            _ => row["state"] == "waiting" && row["seconds"].as_f64().context("no time")? > 1.0,
        };
        let is_standalone = row["router"] != "n2";
        ensure!(
            is_right && is_standalone == (row["role_name"] == "app"),
            "{rows:?}"
        );
    }
    let await_findings = |count: usize| {
        wait::until(
            &format!("the status names {count} pools"),
            TIMEOUT + Duration::from_secs(10),
            || {
                let status = pg_ha(&["status"])?;
                Ok(Probe::when(
                    status.matches("for a backend").count() == count,
                    status,
                ))
            },
        )
    };
    await_findings(2)?;
    for row in &rows[..2] {
        primary.exec(&format!("SELECT pg_terminate_backend({})", row["backend_pid"]))?;
    }
    await_findings(0)
}
