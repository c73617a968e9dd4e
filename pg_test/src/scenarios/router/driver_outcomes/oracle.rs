//! The oracle: drivers by patterns by moments, during one loss of the primary.
//!
//! A first run of each pattern records its requests, its value and its rows. Then one client for each [`Moment`] of each
//! request runs the pattern twice, and stands at that moment of its first run when the primary is lost.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use testkit::drivers::Driver;

use super::super::unconfirmed::Stalled;
use super::super::{await_router, routed};
use super::clients::{self, Client, Programs, Run, Seen};
use super::relay::{Moment, Relay, Request, Taps};
use super::verdict::{self, Case, Recording, Selection};
use crate::harness::cluster::Cluster;
use crate::harness::group;
use crate::harness::install::private_copy::release_files;
use crate::harness::node::{Node, Stop};
use crate::harness::standalone_router::StandaloneRouter;
use crate::harness::wait::{self, Probe, TIMEOUT};
use crate::runner::scenario::Stage;

pub(super) const RELEASE: &str = "0.6.0";

const OLD_PRIMARY: usize = 1;
const NEW_PRIMARY: usize = 2;
/// The member whose router the clients use. It is never promoted.
const ENTRY: usize = 3;

/// So many clients move at once.
const BATCH: usize = 32;
/// After this time the router has ended the implicit transaction of a client that has prepared a statement without a Sync.
const PREPARE_TIME: Duration = Duration::from_millis(400);

const HBA: &str = "local all all trust\nlocal replication all trust\nhost replication all 127.0.0.1/32 trust\n\
    host all postgres 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 md5\n";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Variant {
    /// A member's router, with `ha.router_retry`.
    Retry,
    /// The same without that setting. The other variants have it.
    NoRetry,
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
    let (_, most) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(Resource::RLIMIT_NOFILE, most, most)?;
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

    let directory = entry.directory.join("drivers");
    fs::create_dir(&directory)?;
    let mut drivers = Driver::ALL.to_vec();
    drivers.retain(|driver| selection.has_driver(driver.name));
    let mut programs = Programs::start(stage, &drivers, front.port, &taps, &directory)?;
    let cases = record(&mut programs, &drivers, &selection, &cluster)?;
    let everyone: Vec<&Client> = cases.iter().map(|case| &case.client).collect();
    clients::create_roles(&everyone, old, entry)?;

    hold_at_requests(&mut programs, &cases)?;
    wait::let_run(PREPARE_TIME)?;
    let [unsent, sent, executed] = Moment::ALL.map(|moment| {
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
    verdict::judge(stage, &cases, &programs.runs(new)?, &selection)
}

/// Starts a group of three, in which all connections to the first primary pass the returned relay.
fn start_group(stage: &Stage, variant: Variant, taps: &Taps) -> Result<(Arc<Cluster>, Relay)> {
    let retry = if variant == Variant::NoRetry { "off" } else { "on" };
    // Each client has a backend of its own.
    let mut plan = routed(group::plan(3))
        .with("ha.router_retry", retry)
        .with("ha.router_wait_timeout", "3min")
        .with("ha.router_max_backends", "2400")
        .with("max_connections", "2500");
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

/// Runs each pattern without a fault, and returns a case for each moment of its requests.
fn record(
    programs: &mut Programs,
    drivers: &[Driver],
    selection: &Selection,
    cluster: &Cluster,
) -> Result<Vec<Case>> {
    // One client only opens its pool. What that sends is left out.
    let mut pairs = Vec::new();
    for driver in drivers {
        for pattern in programs.patterns(driver.name) {
            if selection.has_pattern(driver.name, pattern) {
                pairs
                    .push(["opened", "recorded"].map(|suffix| programs.client(driver.name, pattern, suffix)));
            }
        }
    }
    ensure!(!pairs.is_empty(), "no pattern is selected");
    let primary = cluster.node(OLD_PRIMARY)?;
    clients::create_roles(
        &Vec::from_iter(pairs.iter().flatten()),
        primary,
        cluster.node(ENTRY)?,
    )?;
    for batch in pairs.chunks(BATCH / 2) {
        for [opened, recorded] in batch {
            programs.launch(opened, 0)?;
            programs.launch(recorded, 1)?;
        }
        programs.await_ends(&Vec::from_iter(batch.iter().flatten()))?;
    }

    let runs = programs.runs(primary)?;
    let mut cases = Vec::new();
    for [opened, recorded] in &pairs {
        let requests = recorded.tap.requests();
        let opening = opened.tap.requests().len();
        let run = match runs.get(&recorded.role).map(Vec::as_slice) {
            Some(
                [
                    run @ Run {
                        seen: Seen::Value(_), ..
                    },
                ],
            ) if requests.len() > opening => run.clone(),
            other => anyhow::bail!(
                "without a fault, {} has sent {requests:?}, with the result {other:?}",
                recorded.role
            ),
        };
        let recording = Arc::new(Recording {
            requests,
            opening,
            run,
        });
        for request in 1..=recording.requests.len() - opening {
            for moment in Moment::ALL {
                let suffix = format!("{request}_{}", moment.name());
                cases.push(Case {
                    client: programs.client(recorded.driver, &recorded.pattern, &suffix),
                    recording: Arc::clone(&recording),
                    request,
                    moment,
                });
            }
        }
    }
    Ok(cases)
}

/// Starts the clients, and lets each run up to its request.
fn hold_at_requests(programs: &mut Programs, cases: &[Case]) -> Result<()> {
    for batch in cases.chunks(BATCH) {
        for case in batch {
            case.client.tap.hold(case.recording.opening + case.request);
            programs.launch(&case.client, verdict::RUNS)?;
        }
        let clients: Vec<&Client> = batch.iter().map(|case| &case.client).collect();
        programs.await_each(&clients, "has come to its request", |client| client.tap.is_held())?;
    }
    let tags = |requests: &[Request]| Vec::from_iter(requests.iter().map(|request| request.tags.clone()));
    for case in cases {
        let recorded = &case.recording.requests[..case.recording.opening + case.request];
        let requests = case.client.tap.requests();
        ensure!(
            tags(&requests) == tags(recorded),
            "{} has sent {requests:?}, unlike its recording: {recorded:?}",
            case.client.role
        );
    }
    Ok(())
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
