//! The supervisor: one per server, started by the postmaster once recovery is over, started again a second after it
//! ends.
//!
//! It waits until this server has an identity, connects to the identity's database, and publishes the local node and
//! the known nodes. It keeps a receiver (which starts its own applier) running for every enabled subscription, with a
//! growing delay while one keeps failing. `ha.*` functions that change the catalogs wake it at their commit.
//!
//! It blocks only on its latch and on catalog locks. When the identity is removed it exits, since a worker cannot leave
//! a database otherwise, and its successor waits for a new one. If it crashes, the server restarts everything; it holds
//! no state that must survive.

mod announce_members;
pub(crate) mod cleanup_worker;
mod member_dsns;
mod prune_history;
mod quarantine;
pub(crate) mod remote_cleanup;
mod slot_retention;
mod tablesync;
mod tombstone_gc;
mod wal_flush;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::time::{Duration, Instant};

use pg_ha_model::{Backoff, Millis, NodeId};
use pgrx::pg_sys;
use pgrx::prelude::*;

use super::catalog::subscription_tables::{self, PendingTable};
use super::catalog::worker_config::{self, KnownNode, PlannedSubscription};
use super::catalog::{exceptions, pending_cleanup, row_versions, sequences};
use super::clock;
use crate::guc;
use crate::node::events::{self, Severity};
use crate::node::identity::{self, Identity};
use crate::pg::error::{LastLogged, Report};
use crate::pg::{bgworker, latch, spi};
use crate::shmem::{self, Status, layout, subscription, tombstone_hints, watermarks};

/// Longest time between two iterations.
const LOOK: Duration = Duration::from_secs(5);

/// Time between two attempts at the pending cleanup on other nodes.
const CLEANING: Duration = Duration::from_secs(15);

/// Shortest time between two starts of the unpark worker.
const RETURNING: Duration = Duration::from_millis(100);

/// Time between two purges of `ha.row_versions`.
const PURGE: Duration = Duration::from_secs(60);
/// The same while more than one batch is left.
const MORE: Duration = Duration::from_millis(100);

/// A worker that ran for so long was not failing: its next failure starts with the shortest delay again.
const HEALTHY: Duration = Duration::from_secs(30);

/// The supervisor's state for one subscription.
struct Kept {
    place: usize,
    backoff: Backoff,
    started: Option<Instant>,
    next_start: Instant,
    /// The configuration that the workers were started with; a change restarts them.
    fingerprint: String,
    /// The skip LSN that the workers know of.
    skip_lsn: Option<u64>,
}

impl Kept {
    /// Claims a shared memory entry for a new subscription. None when all are taken; `ha.sub_create` rejects more
    /// subscriptions than there are entries.
    fn claim(subscription: &PlannedSubscription) -> Option<Kept> {
        let place = subscription::claim(
            subscription.id,
            subscription.provider_node as u32,
            &subscription.name,
            &subscription.slot_name,
            &subscription.provider_name,
        )?;
        Some(Kept {
            place,
            backoff: backoff(),
            started: None,
            next_start: Instant::now(),
            fingerprint: fingerprint(subscription),
            skip_lsn: subscription.skip_lsn,
        })
    }
}

pub(crate) fn run() {
    let Some(area) = shmem::area() else {
        bgworker::exit(0)
    };
    area.supervisor_pid.store(bgworker::process_id(), Release);
    bgworker::at_exit(forget, 0);
    let identity = wait_for_identity(area);
    bgworker::connect(identity.database_oid);
    let mut kept: HashMap<i32, Kept> = HashMap::new();
    let mut planned = Vec::new();
    let mut pending = Vec::new();
    let mut published = Vec::new();
    let mut last_telling = None;
    let mut copies = tablesync::Copies::default();
    let mut quarantined = quarantine::Holds::default();
    let mut mended = quarantine::Mended::default();
    let mut retention = slot_retention::Retention::default();
    let mut subscribers = announce_members::Subscribers::default();
    let mut dsns = member_dsns::MemberDsns::default();
    let mut flush = wal_flush::Flush::new();
    let mut history = prune_history::History::new();
    let mut row_memory = tombstone_gc::Memory::new();
    let mut generation = None;
    let mut last_cleaning = None;
    let mut purge_next = Instant::now() + PURGE;
    let mut last_returner = None;
    let mut complained = LastLogged::default();
    loop {
        bgworker::heed_signals(1);
        let current = area.catalog_generation.load(Acquire);
        if generation != Some(current) {
            match look(&identity) {
                Ok(Some(found)) => {
                    if shmem::local_node().is_none() {
                        for subscription in &found.subscriptions {
                            if let Some(claimed) = Kept::claim(subscription) {
                                quarantine::hold_back(claimed.place, subscription, &found.quarantined);
                                kept.insert(subscription.id, claimed);
                            }
                        }
                    }
                    publish(&identity, &found.nodes);
                    if let Err(error) = subscribers.tell_members(&identity.group_name) {
                        error.log_as("pg_ha could not send the group's members to subscribers");
                    }
                    row_memory.plan(&found.nodes, &found.subscriptions);
                    if area.catalog_generation.load(Acquire) != current {
                        // The catalogs changed again: changes from more origins may now arrive here.
                        shmem::tombstone_hints::want_all_for_now();
                    }
                    planned = found.subscriptions;
                    pending = found.pending;
                    published = found.sequences;
                    generation = Some(current);
                    area.seen_generation.store(current, Release);
                }
                Ok(None) => {
                    stop_everything(area);
                    give_up(area, current);
                }
                Err(error) => {
                    // The catalogs may be locked. Running workers continue; try again soon.
                    complained.log("pg_ha could not read its catalogs", error);
                }
            }
        }
        // Before anything is applied, load the times of force-pruned tombstones: older changes must be rejected.
        if generation.is_some()
            && let Err(error) = row_memory.learn_forgotten()
        {
            complained.log("pg_ha could not read ha.forgotten_deletes", error);
            latch::wait(Duration::from_secs(1));
            continue;
        }
        let next = supervise(area, &planned, &mut kept).min(copies.tend(&pending, &planned));
        let next = next.min(quarantined.tend(area, &kept)).min(mended.tend(&kept));
        let next = next.min(retention.tend().unwrap_or(LOOK)).min(history.tend());
        let next = next.min(subscribers.tend().unwrap_or(LOOK));
        let next = next.min(dsns.tend(current).unwrap_or(LOOK));
        let next = next.min(flush.tend().unwrap_or(LOOK));
        let next = match NodeId::new(identity.group_id as u32) {
            Ok(here) if generation.is_some() => next.min(row_memory.tend(here, &planned)),
            _ => next,
        };
        if last_cleaning.is_none_or(|at: Instant| at.elapsed() >= CLEANING) {
            last_cleaning = Some(Instant::now());
            if !pending_cleanup::is_empty() {
                bgworker::start_cleaner();
            }
        }
        if generation.is_some()
            && tombstone_hints::any_waiting()
            && !tombstone_hints::has_returner()
            && last_returner.is_none_or(|at: Instant| at.elapsed() >= RETURNING)
        {
            last_returner = Some(Instant::now());
            bgworker::start_returner();
        }
        if !published.is_empty() && last_telling.is_none_or(|at: Instant| at.elapsed() >= LOOK) {
            last_telling = Some(Instant::now());
            tell_of_sequences(&published, &mut complained);
        }
        if purge_next <= Instant::now() {
            let purged =
                bgworker::read(|| row_versions::purge(watermarks::settled())).unwrap_or_else(|error| {
                    error.log_as("pg_ha could not prune ha.row_versions");
                    0
                });
            // As long as there is more, between other work.
            let pause = if purged < row_versions::PURGED_AT_ONCE {
                PURGE
            } else {
                MORE
            };
            purge_next = Instant::now() + pause;
        }
        let next = next.min(purge_next.saturating_duration_since(Instant::now()));
        // Until the catalogs could be read, poll more often.
        latch::wait(if generation.is_none() {
            next.min(Duration::from_secs(1))
        } else {
            next
        });
    }
}

fn forget(_: usize) {
    if let Some(area) = shmem::area() {
        area.supervisor_pid.store(0, Release);
    }
}

/// Waits until there is an identity that has not been found invalid since the catalogs last changed.
fn wait_for_identity(area: &layout::Area) -> Identity {
    let mut complained = LastLogged::default();
    loop {
        bgworker::heed_signals(1);
        let stale = area.local.read(|local| local.node_id == u32::MAX)
            && area.seen_generation.load(Acquire) == area.catalog_generation.load(Acquire);
        match identity::on_disk() {
            Ok(Some(found)) if !stale => return found,
            Ok(_) => {}
            Err(error) => complained.log("pg_ha could not read the node identity", error.into()),
        }
        latch::wait(LOOK);
    }
}

/// Announces the sequences that have advanced. A locked sequence is checked again the next time.
fn tell_of_sequences(published: &[pg_sys::Oid], complained: &mut LastLogged) {
    for relation in published {
        let told = bgworker::with_setting(c"lock_timeout", c"100ms", || {
            bgworker::read(|| sequences::tell(*relation, false))
        });
        if let Err(error) = told {
            complained.log(
                &format!("pg_ha could not read sequence with OID {}", relation.to_u32()),
                error,
            );
        }
    }
}

/// The supervisor's copy of the catalogs.
struct Seen {
    nodes: Vec<KnownNode>,
    subscriptions: Vec<PlannedSubscription>,
    /// For each subscription with quarantined transactions, the commit time of the oldest.
    quarantined: Vec<(i32, i64)>,
    /// The tables whose copy is due.
    pending: Vec<PendingTable>,
    /// The sequences in replication sets.
    sequences: Vec<pg_sys::Oid>,
}

/// Reads the catalogs; None if the identity is none of the known nodes.
fn look(identity: &Identity) -> Result<Option<Seen>, Report> {
    let read = || -> Result<Option<Seen>, spi::Error> {
        let installed = Spi::connect(|client| {
            let rows = client.select("SELECT to_regclass('ha.node_catalog') IS NOT NULL", Some(1), &[])?;
            rows.first().get_one::<bool>()
        })?;
        if installed != Some(true) {
            return Ok(None);
        }
        let nodes = worker_config::nodes()?;
        if !nodes.iter().any(|node| node.uid == identity.node_uid) {
            return Ok(None);
        }
        Ok(Some(Seen {
            nodes,
            quarantined: exceptions::oldest_pending()?,
            subscriptions: worker_config::subscriptions(None)?,
            pending: subscription_tables::pending()?,
            sequences: sequences::published()?,
        }))
    };
    bgworker::read(read)
}

fn publish(identity: &Identity, nodes: &[KnownNode]) {
    let views: Vec<layout::NodeView> = nodes
        .iter()
        .take((guc::max_nodes().max(1) as usize).min(layout::MAX_NODES))
        .map(layout::NodeView::new)
        .collect();
    // Before the local node is published: a stream that starts needs both.
    shmem::publish_nodes(&views);
    clock::meets_others(nodes.iter().any(|node| node.group_name != identity.group_name));
    if let Some(area) = shmem::area() {
        let founder = nodes.iter().find(|node| node.node_id == identity.group_id);
        if area.local.read(|local| local.node_id != identity.node_id as u32) {
            clock::rebuild();
        }
        area.local.write(|local| {
            local.node_id = identity.node_id as u32;
            local.database_oid = identity.database_oid;
            local.node_uid.set(&identity.node_uid);
            local.node_name.set(&identity.node_name);
            local.group_name.set(&identity.group_name);
            local.origin_id = identity.group_id as u32;
            local.origin_uid.set(founder.map_or("", |node| &node.uid));
        });
    }
}

/// Exits because the identity does not belong to a known node.
fn give_up(area: &layout::Area, generation: u64) -> ! {
    // Not a node, and not to be tried again before the catalogs change.
    area.local.write(|local| local.node_id = u32::MAX);
    shmem::publish_nodes(&[]);
    area.seen_generation.store(generation, Release);
    bgworker::exit(1)
}

fn stop_everything(area: &layout::Area) {
    for (index, place) in area.subscriptions.iter().enumerate() {
        if place.id.load(Acquire) != 0 {
            place.stop();
            place.wake_workers_to_end();
            subscription::release(index);
        }
    }
}

/// Starts and stops workers to match the catalog; returns the time until the next check.
fn supervise(
    area: &layout::Area,
    planned: &[PlannedSubscription],
    kept: &mut HashMap<i32, Kept>,
) -> Duration {
    let mut next = LOOK;
    drop_unplanned(area, planned, kept);
    for subscription in planned {
        let tended = match kept.entry(subscription.id) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(free) => match Kept::claim(subscription) {
                Some(claimed) => free.insert(claimed),
                None => continue,
            },
        };
        next = next.min(tend(&area.subscriptions[tended.place], subscription, tended));
    }
    next
}

/// Stops the workers of dropped subscriptions, and releases their shared memory entries once the workers are gone.
fn drop_unplanned(area: &layout::Area, planned: &[PlannedSubscription], kept: &mut HashMap<i32, Kept>) {
    for (index, place) in area.subscriptions.iter().enumerate() {
        let id = place.id.load(Acquire);
        if id != 0 && !planned.iter().any(|subscription| subscription.id == id) {
            place.stop();
            if place.has_workers() {
                place.wake_workers_to_end();
            } else {
                subscription::release(index);
                kept.remove(&id);
            }
        }
    }
}

/// The delays between retries, as they are set now.
fn backoff() -> Backoff {
    Backoff::new(
        Millis(guc::retry_min().as_millis() as u64),
        Millis(guc::retry_max().as_millis() as u64),
    )
}

/// The configuration whose change restarts the workers.
fn fingerprint(subscription: &PlannedSubscription) -> String {
    let options = &subscription.options;
    format!(
        "{}\n{}\n{}\n{}\n{:?} {:?} {} {} {}",
        subscription.given_dsn,
        subscription.slot_name,
        subscription.replication_sets.join("\n"),
        subscription.forward_origins.join("\n"),
        subscription.apply_delay,
        options.run_as(),
        options.streaming(),
        options.two_phase(),
        options.workers(),
    )
}

fn tend(place: &layout::Subscription, subscription: &PlannedSubscription, kept: &mut Kept) -> Duration {
    let now = Instant::now();
    let print = fingerprint(subscription);
    // The applier clears the skip LSN itself once it has skipped the transaction.
    let skip = subscription.skip_lsn != kept.skip_lsn && subscription.skip_lsn.is_some();
    kept.skip_lsn = subscription.skip_lsn;
    if kept.fingerprint != print || skip {
        kept.fingerprint = print;
        kept.backoff = backoff();
        kept.next_start = now;
        // Table copies continue: their contents do not depend on what else the stream carries.
        place.wake_stream_to_end();
    }
    if !subscription.enabled {
        place.stop();
        place.wake_workers_to_end();
        if place.set_status(Status::Disabled) {
            place.clear_error();
            place.set_action("disabled");
            record(subscription, Severity::Info, "disabled");
        }
        kept.backoff = backoff();
        kept.next_start = now;
        return LOOK;
    }
    if place.status() == Status::Disabled {
        place.failed_in_applier.store(0, Release);
        place.set_status(Status::Initializing);
        record(subscription, Severity::Info, "enabled");
    }
    if place.has_stream() {
        return LOOK;
    }
    if let Some(started) = kept.started.take() {
        if now.duration_since(started) >= HEALTHY {
            kept.backoff = backoff();
        }
        kept.next_start = now + Duration::from_millis(kept.backoff.next().0);
    }
    if now < kept.next_start {
        return kept.next_start - now;
    }
    place.wanted.store(1, Release);
    kept.started = Some(now);
    if bgworker::start_receiver(kept.place).is_none() && place.set_error("no free background worker") {
        log!(
            "pg_ha could not start subscription \"{}\": all max_worker_processes are in use",
            subscription.name
        );
        place.set_status(Status::Down);
    }
    // The receiver registers itself once it runs; a failed start shows as missing workers at the next check.
    Duration::from_millis(500)
}

fn record(subscription: &PlannedSubscription, severity: Severity, what: &str) {
    events::record(
        "subscription",
        severity,
        &format!("subscription \"{}\" {what}", subscription.name),
        serde_json::json!({ "subscription": subscription.name, "provider": subscription.provider_name }),
    );
}

impl layout::NodeView {
    fn new(node: &KnownNode) -> layout::NodeView {
        let mut view = layout::NodeView {
            node_id: node.node_id as u32,
            ..Default::default()
        };
        view.node_name.set(&node.node_name);
        view.group_name.set(&node.group_name);
        view.region.set(node.region.as_deref().unwrap_or_default());
        view.kind.set(&node.kind);
        view
    }
}
