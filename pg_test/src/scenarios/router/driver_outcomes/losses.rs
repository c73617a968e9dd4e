//! The oracle of losses: every client stands at its moment during one loss of the primary.

use std::sync::Arc;

use anyhow::{Context, Result};

use super::super::unconfirmed::Stalled;
use super::super::{await_router, routed};
use super::cases::{self, BATCH, Selection};
use super::clients::{self, Client, Programs};
use super::relay::{Moment, Relay, Taps};
use super::verdict;
use crate::harness::cluster::Cluster;
use crate::harness::group;
use crate::harness::install::private_copy::release_files;
use crate::harness::node::{Node, Stop};
use crate::harness::standalone_router::StandaloneRouter;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;

pub(super) const RELEASE: &str = "0.8.0";

const OLD_PRIMARY: usize = 1;
const NEW_PRIMARY: usize = 2;
/// The member whose router the clients use. It is never promoted.
const ENTRY: usize = 3;

const HBA: &str = "local all all trust\nlocal replication all trust\nhost replication all 127.0.0.1/32 trust\n\
    host all postgres 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 md5\n";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Variant {
    /// A member's router, with `ha.router_retry`.
    Retry,
    /// The same without that setting. The other variants have it.
    NoRetry,
    /// The database has a foreign server, so the router cannot learn whether a request has committed.
    InDoubt,
    /// `pg_ha router`.
    Standalone,
    /// The old primary runs [`RELEASE`].
    FromRelease,
    /// The new primary runs [`RELEASE`].
    ToRelease,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Kill,
    FastShutdown,
}

pub(super) fn run(stage: &Stage, variant: Variant, fault: Fault) -> Result<()> {
    cases::allow_many_files()?;
    let selection = Selection::from_environment();
    let taps = Taps::default();
    let (cluster, back) = start_group(stage, variant, &taps)?;
    let old = cluster.node(OLD_PRIMARY)?;
    let entry = cluster.node(ENTRY)?;
    let standalone = match variant {
        Variant::Standalone => {
            let ports = [back.port, cluster.node(NEW_PRIMARY)?.port, entry.port];
            let from = ports.map(|port| format!("127.0.0.1:{port}")).join(",");
            Some(StandaloneRouter::start(stage, None, &from, &[])?)
        }
        _ => None,
    };
    let front = Relay::front(
        standalone
            .as_ref()
            .map_or(entry.router_port(), |router| router.port),
        &taps,
    )?;

    let mut programs = Programs::start(stage, &selection.drivers(), front.port, &taps, entry)?;
    let cases = cases::prepare(&mut programs, &selection, &Moment::OF_LOSS, old, entry)?;
    let [unsent, sent, executed] = Moment::OF_LOSS.map(|moment| {
        let at_moment = cases.iter().filter(|case| case.moment == moment);
        at_moment.map(|case| &case.client).collect::<Vec<_>>()
    });
    for batch in sent.chunks(BATCH) {
        batch.iter().for_each(|client| client.tap.release(Moment::Sent));
        programs.await_each(batch, "has sent its request", |client| client.tap.is_cut())?;
    }
    for batch in executed.chunks(BATCH) {
        execute_unanswered(&mut programs, batch, &cluster)?;
    }

    match fault {
        Fault::Kill => old.kill_server()?,
        Fault::FastShutdown => old.stop(Stop::Fast)?,
    }
    drop(back);
    let new = group::other_primary(&cluster, old)?;
    // A client that hangs shows in the verdict.
    _ = programs.await_ends(&[sent, executed].concat());
    for batch in unsent.chunks(BATCH) {
        batch.iter().for_each(|client| client.tap.release(Moment::Unsent));
        _ = programs.await_ends(batch);
    }
    programs.read()?;
    let golden = match variant {
        Variant::NoRetry | Variant::InDoubt => stage.name,
        _ => "router_outcome_drivers",
    };
    verdict::judge(stage, golden, &cases, &programs.runs(new)?, &selection)
}

/// Starts a group of three, in which all connections to the first primary pass the returned relay.
fn start_group(stage: &Stage, variant: Variant, taps: &Taps) -> Result<(Arc<Cluster>, Relay)> {
    let retry = if variant == Variant::NoRetry { "off" } else { "on" };
    // Each client has a backend of its own.
    let mut plan = routed(group::plan(3))
        .with("ha.router_retry", retry)
        .with("ha.router_wait_timeout", "3min")
        .with("ha.router_max_backends", "2900")
        .with("max_connections", "3000");
    for number in 1..=3 {
        plan = plan.node(number, |spec| spec.hba = Some(HBA.to_owned()));
    }
    let released_member = match variant {
        Variant::FromRelease => Some(OLD_PRIMARY),
        Variant::ToRelease => Some(NEW_PRIMARY),
        _ => None,
    };
    if released_member.is_some() {
        plan = plan.private_copies(Some(release_files(RELEASE)?));
    }
    let cluster = group::bootstrap(stage, plan)?;
    if let Some(released) = released_member {
        for node in cluster.nodes.iter().filter(|node| node.number != released) {
            node.install
                .replace_extension(&stage.install.extension_files()?)?;
            if node.is_running() {
                node.restart()?;
            }
        }
    }
    let old = group::primary(&cluster)?;
    let back = Relay::back(old.port, taps)?;
    let dsn = old
        .dsn()
        .replace(&format!("port={}", old.port), &format!("port={}", back.port));
    old.exec(&format!("SELECT ha.node_set('{}', 'dsn', '{dsn}')", old.name))?;
    old.exec(clients::SCHEMA)?;
    if variant == Variant::InDoubt {
        old.exec("CREATE FOREIGN DATA WRAPPER far; CREATE SERVER far FOREIGN DATA WRAPPER far")?;
    }
    for node in &cluster.nodes[1..] {
        group::join(&cluster, node)?;
    }
    let entry = cluster.node(ENTRY)?;
    old.exec(&format!("SELECT ha.node_set('{}', 'priority', '0')", entry.name))?;
    group::wait_complete(&cluster)?;
    // However long the senders are stalled, no commit is on the primary alone.
    old.exec("SELECT ha.config_set('sync_strict', 'on')")?;
    await_router(entry)?;
    Ok((cluster, back))
}

/// Brings clients to [`Moment::Executed`].
///
/// The router must get exactly what a backend has written before its commit. So the commits wait for the standbys until the
/// relay has read that, and it cannot take two writes for one.
fn execute_unanswered(programs: &mut Programs, clients: &[&Client], cluster: &Cluster) -> Result<()> {
    let primary = cluster.node(OLD_PRIMARY)?;
    let mut senders = Vec::new();
    for end in ["min", "max"] {
        let sender = format!("SELECT {end}(pid) FROM pg_stat_replication");
        senders.push(Stalled::new(std::slice::from_ref(primary), &sender)?);
    }
    clients
        .iter()
        .for_each(|client| client.tap.release(Moment::Executed));
    wait::until("each client's request has run, or is committing", TIMEOUT, || {
        programs.read()?;
        // Commits with a NOTIFY wait for each other.
        let committing = roles_that(primary, "wait_event IN ('SyncRep', 'object')")?;
        let late = clients.iter().find(|client| {
            let is_committing = committing.contains(&client.role) && !client.tap.has_unread_answer();
            !(client.tap.is_cut() || is_committing || programs.is_done(client))
        });
        Ok(late.map_or(Probe::Ready(()), |client| Probe::NotYet(client.role.clone())))
    })?;
    drop(senders);
    programs.await_each(clients, "has lost its answer", |client| client.tap.is_cut())?;
    // A pipeline has further requests.
    wait::until("the backends wait for their clients", TIMEOUT, || {
        let busy = roles_that(primary, "wait_event IS DISTINCT FROM 'ClientRead'")?;
        Ok(Probe::when(
            !clients.iter().any(|client| busy.contains(&client.role)),
            busy.join(" "),
        ))
    })
}

/// The roles whose backends meet a condition on `pg_stat_activity`.
fn roles_that(node: &Node, condition: &str) -> Result<Vec<String>> {
    let rows = node
        .rows(&format!("SELECT usename FROM pg_stat_activity WHERE {condition}"))
        .context("reading the backends' states")?;
    Ok(rows.into_iter().flatten().flatten().collect())
}
