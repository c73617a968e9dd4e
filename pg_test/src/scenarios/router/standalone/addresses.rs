//! Failure story: a standalone router is given a wrong address, and its clients hang or write to another group.

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;

use super::{PASSWORD, ROLE, connect, says, with_passwords};
use crate::harness::cluster::Plan;
use crate::harness::node::{DATABASE, Stop, free_port};
use crate::harness::standalone_router::{StandaloneRouter, addresses};
use crate::harness::wire::query;
use crate::runner::scenario::Stage;

pub(super) fn scenario(stage: &Stage) -> Result<()> {
    let plan = Plan::nodes(3).with("ha.router", "transaction").node(3, |spec| {
        spec.settings
            .push(("shared_preload_libraries".to_owned(), String::new()));
    });
    let cluster = stage.cluster(with_passwords(plan, 3))?;
    let (own, other, plain) = (cluster.node(1)?, cluster.node(2)?, cluster.node(3)?);
    for node in [own, other, plain] {
        node.on("postgres").exec(&format!("CREATE DATABASE {DATABASE}"))?;
        node.exec(ROLE)?;
    }
    for node in [own, other] {
        node.exec("CREATE EXTENSION pg_ha")?;
        node.exec(&format!(
            "SELECT ha.node_create('{}', '{}')",
            node.name,
            node.dsn()
        ))?;
    }
    let start = |from: &str| StandaloneRouter::start(stage, None, from, &[]);
    let local = |port: u16| format!("127.0.0.1:{port}");

    let bystander = start(&addresses([own]))?;
    super::super::await_router(own)?;
    for (from, words) in [
        (addresses([plain]), "a PostgreSQL without pg_ha"),
        (local(own.router_port()), "a router or pooler, not a server"),
        (local(bystander.port), "a router or pooler, not a server"),
    ] {
        let router = start(&from)?;
        says(&router, "", words).map_err(|error| router.explain(error))?;
        router.await_log(&format!("could not use {from}: "))?;
        router.await_response("/health", 503, words)?;
    }
    let both = start(&addresses([other, own]))?;
    says(&both, "", "lead to different groups").map_err(|error| both.explain(error))?;

    // One member is enough, and a client waits for it.
    own.stop(Stop::Fast)?;
    other.stop(Stop::Fast)?;
    let nowhere = local(free_port()?);
    let mut router = start(&format!("{nowhere},{}", addresses([plain, other, own])))?;
    let steps = || {
        router.await_log(&format!("could not use {nowhere}: Connection refused"))?;
        let mut client = router.begin_login(router.port, "app", DATABASE, PASSWORD)?;
        router.await_response("/health", 503, "without pg_ha")?;
        router.await_response("/liveness", 200, "")?;
        own.start()?;
        ensure!(client.answer()?.status == Some('I'));
        router.await_response("/health", 200, &nowhere)?;
        other.start()?;
        router.await_log("the server belongs to group \"n2\"")?;
        own.stop(Stop::Fast)?;
        client.send(&[&query("SHOW port")])?;
        router.await_response(
            "/metrics",
            200,
            "pg_ha_router_ready{scope=\"n1\",name=\"router\"} 0",
        )?;
        own.start()?;
        client.expect(&own.port.to_string()).map(drop)
    };
    steps().map_err(|error| router.explain(error))?;

    // It lets an open transaction finish before it stops.
    let (mut open, mut idle) = (connect(&router)?, connect(&router)?);
    open.run("BEGIN; CREATE TABLE last ()")?;
    router.signal(Signal::SIGTERM);
    router.await_response("/readiness", 503, "stopping")?;
    open.run("COMMIT")?;
    idle.expect("ERROR 57P01")?;
    ensure!(router.await_exit()?.success());
    own.expect("SELECT count(*) FROM last", "0")
}
