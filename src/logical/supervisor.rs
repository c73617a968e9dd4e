//! The supervisor: one per replicated database. The postmaster starts that of the first database once recovery is over, and
//! again a second after it ends. That one starts the others.
//!
//! It waits until this server has an identity, connects to its database, updates an outdated catalog, and publishes the
//! local node and the known nodes.
//! It keeps a receiver (which starts its own applier) running for every enabled subscription, with a growing delay while
//! one keeps failing. `ha.*` functions that change the catalogs wake it at their commit.
//!
//! It blocks only on its latch and on catalog locks. When the node is dropped it exits, since a worker cannot leave a
//! database otherwise. If it crashes, the server restarts everything; it holds no state that must survive.

mod absent_groups;
mod announce_group;
mod announce_members;
mod chores;
pub(crate) mod cleanup_worker;
mod compare_launcher;
mod freeze_deadlocks;
mod further_databases;
mod job_launcher;
mod join_launcher;
mod leftover_slots;
mod lost_writes;
mod member_dsns;
mod prune_history;
mod quarantine;
pub(crate) mod remote_cleanup;
mod slot_retention;
mod tablesync;
mod token_launcher;
mod tombstone_gc;
mod wal_flush;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release};
use std::time::{Duration, Instant};

use pg_ha_model::{Backoff, CatalogState, Millis, NodeId};
use pgrx::pg_sys;
use pgrx::prelude::*;

use super::catalog::subscription_tables::{self, PendingTable};
use super::catalog::worker_config::{self, KnownNode, PlannedSubscription};
use super::catalog::{choices, ddl_log, exceptions, join_state, joins, schema_mode, sequences, write_sets};
use super::clock;
use crate::backup::findings::BackupWatch;
use crate::guc;
use crate::migration::catalog::CatalogUpdater;
use crate::node::catalog::{self as node_catalog, Node};
use crate::node::events::{self, Severity};
use crate::node::group_members;
use crate::node::identity::{self, Identity};
use crate::node::release::{catalog_state, has_catalog};
use crate::pg::error::{LastLogged, Report, or_raise};
use crate::pg::{bgworker, latch, server, spi};
use crate::router::monitor;
use crate::shmem::{self, Status, databases, layout, subscription};

/// Longest time between two iterations.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// A worker that ran for so long was not failing: its next failure starts with the shortest delay again.
const HEALTHY_RUNTIME: Duration = Duration::from_secs(30);

/// The longest delay before a reconnection if tables are strict. Their writers may be waiting for that stream.
const STRICT_RECONNECT: Duration = Duration::from_secs(2);

/// The time between two attempts while the provider cannot be reached, within `ha.retry_min` and `ha.retry_max`.
const OUTAGE_RECONNECT: Duration = Duration::from_secs(1);

/// The supervisor's state for one subscription.
struct Supervised {
    shmem_index: usize,
    backoff: Backoff,
    started: Option<Instant>,
    next_start: Instant,
    /// The configuration that the workers were started with; a change restarts them.
    fingerprint: String,
    /// The skip LSN that the workers know of.
    skip_lsn: Option<u64>,
}

impl Supervised {
    /// Claims a shared memory entry for a new subscription. None when all are taken; `ha.sub_create` rejects more
    /// subscriptions than there are entries.
    fn claim(subscription: &PlannedSubscription) -> Option<Supervised> {
        let shmem_index = subscription::claim(
            subscription.id,
            subscription.provider_node as u32,
            &subscription.name,
            &subscription.slot_name,
            &subscription.provider_name,
        )?;
        Some(Supervised {
            shmem_index,
            backoff: backoff(),
            started: None,
            next_start: Instant::now(),
            fingerprint: fingerprint(subscription),
            skip_lsn: subscription.skip_lsn,
        })
    }
}

/// Makes what was read known to the other processes, and stores the group's members.
fn publish_catalogs(
    database: &layout::Database,
    identity: &Identity,
    found: &Catalogs,
    supervised: &mut HashMap<i32, Supervised>,
    last_logged: &mut LastLogged,
) {
    if shmem::local_node().is_none() {
        for subscription in &found.subscriptions {
            if let Some(claimed) = Supervised::claim(subscription) {
                quarantine::hold_back(claimed.shmem_index, subscription, &found.quarantined);
                supervised.insert(subscription.id, claimed);
            }
        }
    }
    database.awaits_clients.store(found.awaits_clients, Release);
    database.roles.set_defers_level(found.defers_level);
    database.roles.publish(found.ddl_position, found.last_role_ddl);
    publish(identity, &found.database, &found.nodes);
    database.has_been_read.store(true, Release);
    if let Err(error) = group_members::save(&found.members) {
        last_logged.log("pg_ha could not store the group's members", error.into());
    }
}

#[expect(clippy::too_many_lines, reason = "one line or two for each task")]
pub(crate) fn run() {
    let Some(database) = shmem::database() else {
        bgworker::exit(0)
    };
    let pid = &database.supervisor_pid;
    if pid
        .compare_exchange(0, bgworker::process_id(), AcqRel, Acquire)
        .is_err()
    {
        bgworker::exit(1);
    }
    bgworker::at_exit(clear_pid, 0);
    let identity = wait_for_identity(database).in_own_database();
    bgworker::connect(identity.database_oid);
    crate::pg::injection::point!("supervisor_started");
    let further = databases::own_registration();
    let mut supervisors = further_databases::SupervisorLauncher::default();
    let mut backups = BackupWatch::default();
    update_outdated_catalog(&identity, &mut supervisors, &mut backups);
    let mut members = further_databases::MemberMirror::default();
    let mut supervised: HashMap<i32, Supervised> = HashMap::new();
    let mut planned = Vec::new();
    let mut pending = Vec::new();
    let mut published = Vec::new();
    let mut copies = tablesync::TablesyncLauncher::default();
    let mut quarantined = quarantine::WatermarkHolds::default();
    let mut auto_retry = quarantine::AutoRetry::default();
    let mut retention = slot_retention::SlotRetention::default();
    let mut subscribers = announce_members::MemberAnnouncer::default();
    let mut announcer = announce_group::GroupAnnouncer::default();
    let mut lost = lost_writes::LostWriteCounter::default();
    let mut join = join_launcher::JoinLauncher::default();
    let mut tokens = token_launcher::TokenLauncher::default();
    let mut comparisons = compare_launcher::CompareLauncher::default();
    let mut deadlocks = freeze_deadlocks::DeadlockWatch::default();
    let mut jobs = job_launcher::JobLauncher::default();
    let mut absent = absent_groups::AbsentGroups::default();
    let mut is_member = false;
    let mut dsns = member_dsns::MemberDsns::default();
    let mut flush = wal_flush::WalFlusher::new();
    let mut history = prune_history::HistoryPruner::new();
    let mut gc = tombstone_gc::TombstoneGc::new();
    let mut generation = None;
    let mut chores = chores::Chores::new();
    let mut last_logged = LastLogged::default();
    loop {
        bgworker::handle_interrupts(1);
        let current = database.catalog_generation.load(Acquire);
        if further
            .as_ref()
            .is_some_and(|further| !databases::further().contains(further))
        {
            stop_everything(database);
            bgworker::exit(0);
        }
        if generation != Some(current) {
            match read_catalogs(&identity) {
                Ok(Some(found)) => {
                    publish_catalogs(database, &identity, &found, &mut supervised, &mut last_logged);
                    if let Err(error) = subscribers.announce_members(found.members) {
                        error.log_as("pg_ha could not send the group's members to subscribers");
                    }
                    gc.plan(&found.nodes, &found.subscriptions);
                    if database.catalog_generation.load(Acquire) != current {
                        // The catalogs changed again: changes from more origins may now arrive here.
                        shmem::tombstone_hints::reset_scope();
                    }
                    join.plan(found.join_step, found.watches_joins);
                    tokens.plan(database, current, found.has_write_sets);
                    is_member = found.join_step.is_none_or(|step| step.accepts_writes());
                    planned = found.subscriptions;
                    pending = found.pending;
                    published = found.sequences;
                    generation = Some(current);
                    database.seen_generation.store(current, Release);
                }
                Ok(None) => {
                    stop_everything(database);
                    database.has_been_read.store(true, Release);
                    let Some(further) = &further else {
                        exit_without_identity(database, current)
                    };
                    // The node is being created or dropped, or this member has not been copied here yet.
                    members.maintain(current, further.salt);
                    if let Err(error) = further_databases::unregister_if_empty(further) {
                        last_logged.log("pg_ha could not remove a database that is no node", error);
                    }
                    latch::wait(further_databases::RETRY_INTERVAL);
                    continue;
                }
                Err(error) => {
                    // The catalogs may be locked. Running workers continue; try again soon.
                    last_logged.log("pg_ha could not read its catalogs", error);
                }
            }
        }
        // Before anything is applied, load the times of force-pruned tombstones: older changes must be rejected.
        if generation.is_some()
            && let Err(error) = gc.load_force_pruned()
        {
            last_logged.log("pg_ha could not read ha.forgotten_deletes", error);
            latch::wait(Duration::from_secs(1));
            continue;
        }
        let next = supervise(database, &planned, &mut supervised).min(copies.maintain(&pending, &planned));
        let next = next
            .min(quarantined.maintain(database, &supervised))
            .min(auto_retry.maintain(&supervised));
        let next = next.min(history.maintain());
        lost.maintain(database);
        // What concerns the whole server is left to the supervisor of the first database.
        let others = match &further {
            Some(further) => vec![
                members.maintain(current, further.salt),
                monitor::report_further_database(),
            ],
            None => vec![
                supervisors.maintain(),
                retention.maintain(),
                subscribers.maintain(),
                dsns.maintain(current),
                flush.maintain(),
                absent.maintain(database, &identity, current, &planned, &supervised),
                backups.maintain(&identity.group_name, &identity.node_name),
            ],
        };
        if further.is_none() {
            announcer.maintain(&identity.group_name, &identity.node_name);
        }
        let next = others.into_iter().flatten().fold(next, Duration::min);
        let next = next.min(join.maintain(database).unwrap_or(POLL_INTERVAL));
        let next = next.min(tokens.maintain(database).unwrap_or(POLL_INTERVAL));
        let next = next.min(comparisons.maintain(is_member).unwrap_or(POLL_INTERVAL));
        let next = next.min(deadlocks.maintain().unwrap_or(POLL_INTERVAL));
        let next = next.min(jobs.maintain(current).unwrap_or(POLL_INTERVAL));
        let next = match NodeId::new(identity.group_id as u32) {
            Ok(here) if generation.is_some() => next.min(gc.maintain(here, &planned)),
            _ => next,
        };
        let next = next.min(chores.maintain(generation.is_some(), &published, &mut last_logged));
        // Until the catalogs could be read, poll more often.
        latch::wait(if generation.is_none() {
            next.min(Duration::from_secs(1))
        } else {
            next
        });
    }
}

/// Returns when the workers can run on the catalog. Meanwhile the nodes are known, and the other databases go on.
fn update_outdated_catalog(
    identity: &Identity,
    supervisors: &mut further_databases::SupervisorLauncher,
    backups: &mut BackupWatch,
) {
    let mut updater = CatalogUpdater::new();
    let read = || -> Result<Option<(String, Vec<KnownNode>)>, spi::Error> {
        if catalog_state() != CatalogState::Outdated {
            return Ok(None);
        }
        let name = server::database_name(identity.database_oid).unwrap_or_default();
        Ok(Some((name, worker_config::nodes()?)))
    };
    while let Some((name, nodes)) = or_raise(bgworker::read(read)) {
        if !nodes.iter().any(|node| node.uid == identity.node_uid) {
            return;
        }
        publish(identity, &name, &nodes);
        let others = (!databases::is_further()).then(|| {
            [
                supervisors.maintain(),
                backups.maintain(&identity.group_name, &identity.node_name),
            ]
        });
        let others = others
            .into_iter()
            .flatten()
            .flatten()
            .fold(POLL_INTERVAL, Duration::min);
        latch::wait(updater.maintain().min(others));
        bgworker::handle_interrupts(1);
    }
}

fn clear_pid(_: usize) {
    if let Some(database) = shmem::database() {
        // It may be terminated before it has noticed that the node was dropped. Its successor waits for a new node.
        if matches!(identity::on_disk(), Ok(None)) {
            shmem::publish_nodes(&[]);
        }
        database.supervisor_pid.store(0, Release);
        databases::first().inspect(|first| first.wake_supervisor());
    }
}

/// Waits until there is an identity that has not been found invalid since the catalogs last changed.
fn wait_for_identity(database: &layout::Database) -> Identity {
    let mut last_logged = LastLogged::default();
    loop {
        bgworker::handle_interrupts(1);
        let stale = database.local.read(|local| local.node_id == u32::MAX)
            && database.seen_generation.load(Acquire) == database.catalog_generation.load(Acquire);
        match identity::on_disk() {
            Ok(Some(found)) if !stale => return found,
            Ok(_) => {}
            Err(error) => last_logged.log("pg_ha could not read the node identity", error.into()),
        }
        latch::wait(POLL_INTERVAL);
    }
}

/// Announces the sequences that have advanced. A locked sequence is checked again the next time.
fn announce_sequences(published: &[pg_sys::Oid], last_logged: &mut LastLogged) {
    for relation in published {
        let announced = bgworker::with_setting(c"lock_timeout", c"100ms", || {
            bgworker::read(|| sequences::announce(*relation, false))
        });
        if let Err(error) = announced {
            last_logged.log(
                &format!("pg_ha could not read sequence with OID {}", relation.to_u32()),
                error,
            );
        }
    }
}

/// The supervisor's copy of the catalogs.
struct Catalogs {
    /// The database's present name.
    database: String,
    /// The rows of the local group.
    members: Vec<Node>,
    /// The last entry of the DDL log, in schema mode `automatic`, and its last role statement.
    ddl_position: Option<i64>,
    last_role_ddl: i64,
    defers_level: bool,
    awaits_clients: bool,
    nodes: Vec<KnownNode>,
    subscriptions: Vec<PlannedSubscription>,
    /// For each subscription with quarantined transactions, the commit time of the oldest.
    quarantined: Vec<(i32, i64)>,
    /// The tables whose copy is due.
    pending: Vec<PendingTable>,
    /// The sequences in replication sets.
    sequences: Vec<pg_sys::Oid>,
    join_step: Option<pg_ha_join::step::Step>,
    watches_joins: bool,
    has_write_sets: bool,
}

/// Reads the catalogs; None if the identity is none of the known nodes.
fn read_catalogs(identity: &Identity) -> Result<Option<Catalogs>, Report> {
    let read = || -> Result<Option<Catalogs>, spi::Error> {
        if !has_catalog() {
            return Ok(None);
        }
        let nodes = worker_config::nodes()?;
        if !nodes.iter().any(|node| node.uid == identity.node_uid) {
            return Ok(None);
        }
        let mut members = node_catalog::all()?;
        members.retain(|node| node.group_name == identity.group_name);
        let is_automatic = schema_mode::is_automatic();
        let is_known = shmem::database().is_some_and(|database| database.roles.is_replicated());
        Ok(Some(Catalogs {
            database: server::database_name(identity.database_oid).unwrap_or_default(),
            members,
            ddl_position: is_automatic.then(ddl_log::position),
            defers_level: choices::get().is_some_and(|choices| choices.defers_level),
            awaits_clients: choices::awaits_clients(),
            last_role_ddl: if is_automatic && !is_known {
                ddl_log::last_role_statement()?
            } else {
                0
            },
            nodes,
            quarantined: exceptions::oldest_pending()?,
            subscriptions: worker_config::subscriptions(None)?,
            pending: subscription_tables::pending()?,
            sequences: sequences::published()?,
            join_step: join_state::read()?.map(|state| state.step),
            watches_joins: joins::need_watching()?,
            has_write_sets: !super::catalog::write_sets::latest().is_empty(),
        }))
    };
    bgworker::read(read)
}

fn publish(identity: &Identity, name: &str, nodes: &[KnownNode]) {
    let views: Vec<layout::NodeView> = nodes
        .iter()
        .take((guc::max_nodes().max(1) as usize).min(layout::MAX_NODES))
        .map(layout::NodeView::new)
        .collect();
    // Before the local node is published: a stream that starts needs both.
    shmem::publish_nodes(&views);
    clock::set_has_peers(nodes.iter().any(|node| node.group_name != identity.group_name));
    if let Some(database) = shmem::database() {
        let first_member = nodes.iter().find(|node| node.node_id == identity.group_id);
        if database
            .local
            .read(|local| local.node_id != identity.node_id as u32)
        {
            clock::rebuild();
        }
        if !databases::is_further() {
            databases::set_first_oid(Some(identity.database_oid));
        }
        database.local.write(|local| {
            local.node_id = identity.node_id as u32;
            local.database_oid = identity.database_oid;
            local.database.set(name);
            local.node_uid.set(&identity.node_uid);
            local.node_name.set(&identity.node_name);
            local.group_name.set(&identity.group_name);
            local.origin_id = identity.group_id as u32;
            local.origin_uid.set(first_member.map_or("", |node| &node.uid));
        });
    }
}

/// Exits because the identity does not belong to a known node.
fn exit_without_identity(database: &layout::Database, generation: u64) -> ! {
    // Not a node, and not to be tried again before the catalogs change.
    database.local.write(|local| local.node_id = u32::MAX);
    shmem::publish_nodes(&[]);
    shmem::set_database_closed(false);
    databases::set_first_oid(None);
    database.roles.publish(None, 0);
    database.has_saved_members.store(false, Release);
    database.seen_generation.store(generation, Release);
    bgworker::exit(1)
}

fn stop_everything(database: &layout::Database) {
    latch::terminate(database.tokens.worker_pid.load(Acquire));
    for (index, shared) in database.subscriptions.iter().enumerate() {
        if shared.id.load(Acquire) != 0 {
            shared.stop();
            shared.terminate_workers();
            subscription::release(index);
        }
    }
}

/// Starts and stops workers to match the catalog; returns the time until the next check.
fn supervise(
    database: &layout::Database,
    planned: &[PlannedSubscription],
    supervised: &mut HashMap<i32, Supervised>,
) -> Duration {
    let mut next = POLL_INTERVAL;
    drop_unplanned(database, planned, supervised);
    for subscription in planned {
        let state = match supervised.entry(subscription.id) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(free) => match Supervised::claim(subscription) {
                Some(claimed) => free.insert(claimed),
                None => continue,
            },
        };
        next = next.min(supervise_subscription(
            &database.subscriptions[state.shmem_index],
            subscription,
            state,
        ));
    }
    next
}

/// Stops the workers of dropped subscriptions, and releases their shared memory entries once the workers are gone.
fn drop_unplanned(
    database: &layout::Database,
    planned: &[PlannedSubscription],
    supervised: &mut HashMap<i32, Supervised>,
) {
    for (index, shared) in database.subscriptions.iter().enumerate() {
        let id = shared.id.load(Acquire);
        if id != 0 && !planned.iter().any(|subscription| subscription.id == id) {
            shared.stop();
            if shared.has_workers() {
                shared.terminate_workers();
            } else {
                subscription::release(index);
                supervised.remove(&id);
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
        "{}\n{}\n{}\n{}\n{:?} {:?} {} {} {:?} {:?}",
        subscription.given_dsn,
        subscription.slot_name,
        subscription.replication_sets.join("\n"),
        subscription.forward_origins.join("\n"),
        subscription.apply_delay,
        options.run_as(),
        options.streaming(),
        options.two_phase(),
        options.apply_workers(),
        subscription.compression(),
    )
}

fn supervise_subscription(
    shared: &layout::Subscription,
    subscription: &PlannedSubscription,
    supervised: &mut Supervised,
) -> Duration {
    let now = Instant::now();
    let print = fingerprint(subscription);
    // The applier clears the skip LSN itself once it has skipped the transaction.
    let skip = subscription.skip_lsn != supervised.skip_lsn && subscription.skip_lsn.is_some();
    supervised.skip_lsn = subscription.skip_lsn;
    if supervised.fingerprint != print || skip {
        supervised.fingerprint = print;
        supervised.backoff = backoff();
        supervised.next_start = now;
        // Table copies continue: their contents do not depend on what else the stream carries.
        shared.terminate_stream();
    }
    if !subscription.enabled {
        shared.stop();
        shared.terminate_workers();
        if shared.set_status(Status::Disabled) {
            shared.clear_error();
            shared.set_action("disabled");
            record(subscription, Severity::Info, "disabled");
        }
        supervised.backoff = backoff();
        supervised.next_start = now;
        return POLL_INTERVAL;
    }
    if shared.status() == Status::Disabled {
        shared.failed_in_applier.store(0, Release);
        shared.contact.reset();
        shared.set_status(Status::Initializing);
        record(subscription, Severity::Info, "enabled");
    }
    if shared.has_stream() {
        return POLL_INTERVAL;
    }
    if let Some(started) = supervised.started.take() {
        if now.duration_since(started) >= HEALTHY_RUNTIME {
            supervised.backoff = backoff();
        }
        let is_outage = shared.contact.retries_soon.swap(false, AcqRel);
        let (from, mut delay) = if is_outage {
            (
                started,
                OUTAGE_RECONNECT.min(guc::retry_max()).max(guc::retry_min()),
            )
        } else {
            (now, Duration::from_millis(supervised.backoff.next().0))
        };
        if write_sets::may_exist() && shared.failed_in_applier.load(Acquire) == 0 {
            delay = delay.min(STRICT_RECONNECT);
        }
        supervised.next_start = from + delay;
    }
    if now < supervised.next_start {
        return supervised.next_start - now;
    }
    shared.stream_terminated.store(0, Release);
    shared.wanted.store(1, Release);
    supervised.started = Some(now);
    if bgworker::start_receiver(supervised.shmem_index).is_none()
        && shared.set_error("no free background worker")
    {
        log!(
            "pg_ha could not start subscription \"{}\": all max_worker_processes are in use",
            subscription.name
        );
        shared.set_status(Status::Down);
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
        view.uid.set(&node.uid);
        view
    }
}
