//! The oracle of waits: another client has the only backend of each pool, and the wait for it is canceled or times out.

use std::collections::HashSet;

use anyhow::Result;

use super::super::{await_router, routed};
use super::cases::{self, BATCH, Selection};
use super::clients::{self, Client, Programs};
use super::relay::{Moment, Relay, Taps};
use super::verdict;
use crate::harness::cluster::Plan;
use crate::harness::node::{DATABASE, Node};
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::harness::wire::{self, Wire};
use crate::runner::scenario::Stage;

pub(super) fn run(stage: &Stage) -> Result<()> {
    cases::allow_many_files()?;
    let selection = Selection::from_environment();
    let plan = routed(Plan::nodes(1))
        .with("ha.router_pool_size", "1")
        .with("ha.router_wait_timeout", "15s")
        .with("ha.router_max_backends", "1400")
        .with("max_connections", "1500");
    let cluster = stage.cluster(plan)?;
    cluster.create_database()?;
    let node = cluster.node(1)?;
    node.exec(&format!("CREATE EXTENSION pg_ha; {}", clients::SCHEMA))?;
    await_router(node)?;
    let taps = Taps::default();
    let front = Relay::front(node.router_port(), &taps)?;
    let mut programs = Programs::start(stage, &selection.drivers(), front.port, &taps, node)?;
    let mut cases = cases::prepare(&mut programs, &selection, &Moment::OF_WAIT, node, node)?;

    // A client that is pinned, or within a COPY, has its backend outside a block too.
    let holders = roles_that(node, "backend_pid IS NOT NULL")?;
    cases.retain(|case| !holders.contains(&case.client.role));
    let [canceled, timed_out] = Moment::OF_WAIT.map(|moment| {
        let at_moment = cases.iter().filter(|case| case.moment == moment);
        Vec::from_iter(at_moment.map(|case| &case.client))
    });
    for batch in canceled.chunks(BATCH) {
        let occupants = release_into_full_pools(node, batch, Moment::Canceled)?;
        for client in batch {
            wire::cancel(node.router_port(), &client.tap.cancel_key())?;
        }
        free_pools(&mut programs, batch, occupants)?;
        // A client that hangs shows in the verdict.
        _ = programs.await_ends(batch);
    }
    let occupants = release_into_full_pools(node, &timed_out, Moment::TimedOut)?;
    free_pools(&mut programs, &timed_out, occupants)?;
    _ = programs.await_ends(&timed_out);

    verdict::judge(stage, stage.name, &cases, &programs.runs(node)?, &selection)
}

/// Returns when each client waits, with the connections that have their backends.
fn release_into_full_pools(node: &Node, clients: &[&Client], moment: Moment) -> Result<Vec<Wire>> {
    let mut occupants = Vec::new();
    for client in clients {
        let mut occupant = Wire::connect(node.router_port(), &client.role, DATABASE, &[])?;
        occupant.take_backend()?;
        occupants.push(occupant);
    }
    clients.iter().for_each(|client| client.tap.release(moment));
    wait::until("each client waits for a backend", TIMEOUT, || {
        let waiting = roles_that(node, "state = 'waiting'")?;
        let late = clients.iter().find(|client| !waiting.contains(&client.role));
        Ok(late.map_or(Probe::Ready(()), |client| Probe::NotYet(client.role.clone())))
    })?;
    clients.iter().for_each(|client| client.tap.note_wait());
    Ok(occupants)
}

/// Gives each backend back as soon as its client's wait has ended, so that what follows can run.
fn free_pools(programs: &mut Programs, clients: &[&Client], occupants: Vec<Wire>) -> Result<()> {
    for (client, mut occupant) in clients.iter().zip(occupants) {
        programs.await_each(&[client], "has an answer", |client| !client.tap.is_waiting())?;
        occupant.run("ROLLBACK")?;
    }
    Ok(())
}

/// The roles whose clients meet a condition on `ha.status_router_clients`.
fn roles_that(node: &Node, condition: &str) -> Result<HashSet<String>> {
    let rows = node.rows(&format!(
        "SELECT role_name FROM ha.status_router_clients WHERE {condition}"
    ))?;
    Ok(rows.into_iter().flatten().flatten().collect())
}
