//! The router: logins, pooled sessions, changes of primary, and reads on standbys.

mod budgets;
mod cut_off_reads;
mod deferred_begin;
mod differential;
mod directory;
mod doomed;
mod driver_outcomes;
mod drivers;
mod eviction;
mod failover;
mod fresh_reads;
mod further_hosts;
mod job_queues;
mod left_behind;
mod listener_switchover;
mod listeners;
mod login;
mod login_cache;
mod login_limits;
mod login_memory;
mod lost_host;
mod memory;
mod outcome;
mod pooling;
mod postgres_19;
mod process_state;
mod reads;
mod release;
mod reporting;
mod saved_password;
mod session;
mod sharing;
mod staleness;
pub(crate) mod standalone;
mod unconfirmed;
mod upgrade;
mod wagtail;

use std::process::Command;
use std::sync::Arc;

use anyhow::{Result, ensure};

use crate::harness::cluster::{Cluster, Plan};
use crate::harness::group;
use crate::harness::node::Node;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::wire::{self, Wire};
use crate::runner::scenario::{Scenario, Stage};

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[
    driver_outcomes::SCENARIOS,
    outcome::SCENARIOS,
    failover::SCENARIOS,
    doomed::SCENARIOS,
    standalone::SCENARIOS,
    job_queues::SCENARIOS,
    listener_switchover::SCENARIOS,
    release::SCENARIOS,
    cut_off_reads::SCENARIOS,
    unconfirmed::SCENARIOS,
    wagtail::SCENARIOS,
    upgrade::SCENARIOS,
    differential::SCENARIOS,
    lost_host::SCENARIOS,
    login_memory::SCENARIOS,
    budgets::SCENARIOS,
    deferred_begin::SCENARIOS,
    pooling::SCENARIOS,
    listeners::SCENARIOS,
    fresh_reads::SCENARIOS,
    reads::SCENARIOS,
    reporting::SCENARIOS,
    left_behind::SCENARIOS,
    drivers::SCENARIOS,
    session::SCENARIOS,
    process_state::SCENARIOS,
    login_cache::SCENARIOS,
    login::SCENARIOS,
    login_limits::SCENARIOS,
    staleness::SCENARIOS,
    saved_password::SCENARIOS,
    further_hosts::SCENARIOS,
    sharing::SCENARIOS,
    memory::SCENARIOS,
    eviction::SCENARIOS,
    postgres_19::SCENARIOS,
];

/// A client that waits for itself must fail before the scenario's own time is over.
fn routed(plan: Plan) -> Plan {
    plan.with("ha.router", "transaction")
        .with("ha.router_wait_timeout", "30s")
}

/// One server with a router in transaction mode, and the extension in the cluster's database.
fn single(stage: &Stage, plan: Plan) -> Result<Arc<Cluster>> {
    let cluster = stage.cluster(routed(plan))?;
    cluster.create_database()?;
    cluster.everywhere("CREATE EXTENSION pg_ha")?;
    await_router(cluster.node(1)?)?;
    Ok(cluster)
}

/// A group of three, with a router on each member.
fn trio(stage: &Stage, plan: impl FnOnce(Plan) -> Plan) -> Result<Arc<Cluster>> {
    let cluster = group::start(stage, plan(routed(group::plan(3))))?;
    cluster.on_all(await_router)?;
    Ok(cluster)
}

fn await_router(node: &Node) -> Result<()> {
    wait::until("the router listens", TIMEOUT, || {
        Wire::open(node.router_read_port()).map(|_| Probe::Ready(()))
    })
}

/// A superuser's connection to a node's read-write port.
fn connect(cluster: &Cluster, node: &Node) -> Result<Wire> {
    Wire::connect(node.router_port(), "postgres", &cluster.database, &[])
}

/// A client program that connects to a node's read-write port.
fn program(cluster: &Cluster, node: &Node, name: &str) -> Command {
    let mut command = node.client(name);
    command
        .env("PGHOST", "127.0.0.1")
        .env("PGPORT", node.router_port().to_string())
        .env("PGDATABASE", &cluster.database);
    command
}

/// The output of a program that must succeed.
fn output(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success(), "{command:?} failed: {text}");
    Ok(text)
}

/// Changes settings. The router gets them a moment later.
fn reconfigure(node: &Node, settings: &[(&str, &str)]) -> Result<()> {
    node.configure(settings)?;
    node.exec("SELECT pg_reload_conf()")
}
