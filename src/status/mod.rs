//! Rows of the `ha.status*` views. They are read from shared memory, so they never block and work on every server.

pub(crate) mod databases;
pub(crate) mod events;
pub(crate) mod regions;
pub(crate) mod report;

use std::sync::atomic::Ordering::{Acquire, Relaxed};

use pg_ha_model::PgTimestamp;
use pg_ha_model::report::Faults;
use pg_ha_replication::conflict::clock_floor::lead;

use crate::group::slot_sync::state;
use crate::guc;
use crate::node::wrong_clock;
use crate::pg::slot::logical;
use crate::pg::{self, server, wal};
use crate::shmem::{self, Status, fence, holdback, layout, table_stats, tablesync};

/// One row of `ha.status`.
pub(crate) struct NodeRow {
    pub(crate) node_name: String,
    pub(crate) group_name: String,
    pub(crate) region: Option<String>,
    pub(crate) role: String,
    pub(crate) state: &'static str,
    pub(crate) is_local: bool,
    pub(crate) epoch: Option<i64>,
    pub(crate) timeline: Option<i32>,
    pub(crate) lsn: Option<u64>,
    pub(crate) lag_bytes: Option<i64>,
    pub(crate) last_seen: Option<i64>,
    /// How far its clock is ahead of this server's, in microseconds.
    pub(crate) clock_skew: Option<i64>,
    pub(crate) version_num: Option<u32>,
    pub(crate) extension_version: Option<String>,
    /// Microseconds.
    pub(crate) replay_lag: Option<i64>,
    pub(crate) sync_state: Option<String>,
    /// Microseconds.
    pub(crate) lease_remaining: Option<i64>,
    /// Why a member of the local group cannot be reached, cannot serve or is stalled.
    pub(crate) last_error: Option<String>,
    /// It answers, but its stream or one of its processes does not advance.
    pub(crate) is_stalled: bool,
    pub(crate) faults: Faults,
}

/// If the controller has published nothing for this many milliseconds, it counts as stalled.
const CONTROLLER_TIMEOUT_MS: u64 = 5_000;

/// The database whose nodes are shown: this one, or the first if this one is not replicated.
fn shown_database() -> Option<&'static layout::Database> {
    if shmem::databases::is_unreplicated() {
        shmem::databases::first()
    } else {
        shmem::database()
    }
}

/// One row per known node, the local one included.
pub(crate) fn nodes() -> Vec<NodeRow> {
    let database = shown_database();
    let local = database.and_then(|database| Some(database.local_node()?.node_id));
    let members = members();
    let is_member = |view: &layout::NodeView| {
        members
            .iter()
            .any(|member| member.node_name == view.node_name.as_str())
    };
    let known = database.map(layout::Database::known_nodes).unwrap_or_default();
    // No node counts as detached until the controller has published the membership.
    let own_group = known
        .iter()
        .find(|view| Some(view.node_id) == local && epoch().is_some())
        .map(|view| view.group_name);
    let others: Vec<NodeRow> = known
        .iter()
        .filter(|view| !is_member(view) && view.kind.as_str() != "former")
        .map(|view| {
            if Some(view.node_id) == local {
                local_row(view)
            } else if own_group.is_some_and(|own| own.as_str() == view.group_name.as_str()) {
                detached_row(view)
            } else {
                remote_row(view, &known)
            }
        })
        .collect();
    members.into_iter().chain(others).collect()
}

/// The members of the local group, as the controller last saw them. Empty for a group of one.
fn members() -> Vec<NodeRow> {
    let Some(area) = shmem::area() else {
        return Vec::new();
    };
    // Copied out: nothing is allocated under the lock.
    let group = area.group.read(|group| *group);
    let count = group.count as usize;
    if count < 2 {
        return Vec::new();
    }
    let group_name = group.group_name.as_str().to_owned();
    let views = || group.members.iter().take(count);
    let primary_lsn = views()
        .find(|view| view.role.as_str() == "primary")
        .map(|view| view.lsn)
        .filter(|lsn| *lsn != 0);
    let fenced = fence::closed(&area.fence).is_some();
    let lease = fence::lease_remaining_ms(&area.fence).map(|left| left as i64 * 1000);
    let silence = pg::boottime::now_ms().saturating_sub(group.written_at);
    let is_stale = silence >= CONTROLLER_TIMEOUT_MS;
    views()
        .map(|view| NodeRow {
            node_name: view.node_name.as_str().to_owned(),
            group_name: group_name.clone(),
            region: view.region.to_option(),
            role: view.role.as_str().to_owned(),
            // The fence closes when the lease expires, possibly before the controller publishes that.
            state: match state_name(view.state.as_str()) {
                "running" if view.is_local && fenced => "fenced",
                "running" if !view.is_local && view.is_fenced && !is_stale => "fenced",
                _ if is_stale && view.is_local => "stalled",
                _ if is_stale => "unknown",
                state => state,
            },
            is_local: view.is_local,
            epoch: i64::try_from(group.epoch).ok(),
            timeline: i32::try_from(view.timeline)
                .ok()
                .filter(|timeline| *timeline != 0),
            lsn: (view.lsn != 0).then_some(view.lsn),
            lag_bytes: primary_lsn.filter(|_| view.lsn != 0).map(|lsn| {
                i64::try_from(lsn.saturating_sub(view.replay_lsn.min(view.lsn))).unwrap_or(i64::MAX)
            }),
            last_seen: (view.last_seen != 0).then_some(view.last_seen),
            clock_skew: view.clock_measured.then_some(view.clock_skew),
            version_num: (view.server_version_num != 0).then_some(view.server_version_num),
            extension_version: view.extension_version.to_option(),
            replay_lag: (view.replay_lag >= 0).then_some(view.replay_lag),
            sync_state: view.sync_state.to_option(),
            lease_remaining: lease.filter(|_| view.is_local),
            last_error: if is_stale && view.is_local {
                Some(format!(
                    "its pg_ha controller has not run for {} s",
                    silence / 1000
                ))
            } else {
                view.last_error.to_option()
            },
            is_stalled: if is_stale { view.is_local } else { view.is_stalled },
            faults: view.faults,
        })
        .collect()
}

/// The progress of a member's rewind or re-clone.
pub(crate) struct RejoinProgress {
    pub(crate) description: String,
    pub(crate) is_stalled: bool,
    /// The bytes that are copied, and the estimated total.
    pub(crate) bytes: Option<(u64, u64)>,
}

fn group_member(node_name: &str) -> Option<layout::MemberView> {
    shmem::area()?.group.read(|group| {
        let mut members = group.members.iter().take(group.count as usize);
        members
            .find(|member| member.node_name.as_str() == node_name)
            .copied()
    })
}

/// None unless this member of the local group is being stopped as planned.
pub(crate) fn stop_progress(node_name: &str) -> Option<String> {
    let activity = group_member(node_name)?.stop_activity.to_option()?;
    Some(format!("planned stop: {activity}"))
}

/// None unless this member of the local group is being rewound or re-cloned.
pub(crate) fn rejoin_progress(node_name: &str) -> Option<RejoinProgress> {
    let member = group_member(node_name)?;
    Some(RejoinProgress {
        description: member.progress.to_option()?,
        is_stalled: member.copy_is_stalled,
        bytes: (member.bytes_total != 0).then_some((member.bytes_done, member.bytes_total)),
    })
}

/// Maps a state from shared memory to its static name.
fn state_name(state: &str) -> &'static str {
    const STATES: [&str; 15] = [
        "running",
        "stalled",
        "failing",
        "delayed",
        "streaming",
        "fenced",
        "starting",
        "stopping",
        "detached",
        "promoting",
        "unreachable",
        "catching up",
        "isolated",
        "rewinding",
        "cloning",
    ];
    STATES
        .iter()
        .find(|word| **word == state)
        .copied()
        .unwrap_or("unknown")
}

/// The current epoch, once the controller has published it.
fn epoch() -> Option<i64> {
    let epoch = shmem::area()?.group.read(|group| group.epoch);
    i64::try_from(epoch).ok().filter(|epoch| *epoch != 0)
}

fn local_row(view: &layout::NodeView) -> NodeRow {
    NodeRow {
        // The node may have been registered as a standby and promoted since.
        role: match view.kind.as_str() {
            "witness" => "witness",
            _ if server::in_recovery() => "standby",
            _ => "primary",
        }
        .to_owned(),
        state: "running",
        is_local: true,
        // Until the controller publishes the epoch: a group of one starts in epoch 1.
        epoch: epoch().or(Some(1)),
        timeline: pg::timeline(),
        lsn: Some(pg::current_wal()),
        lag_bytes: Some(0),
        last_seen: Some(pg::now()),
        clock_skew: Some(0),
        version_num: Some(server::running_version()),
        extension_version: Some(env!("CARGO_PKG_VERSION").to_owned()),
        last_error: crate::group::concerns::current().error(None),
        ..catalog_row(view)
    }
}

/// The row of a node that the catalog lists in the local group but that is no longer a member.
fn detached_row(view: &layout::NodeView) -> NodeRow {
    NodeRow {
        role: match view.kind.as_str() {
            "witness" => "witness",
            _ => "standby",
        }
        .to_owned(),
        state: "detached",
        ..catalog_row(view)
    }
}

/// The subscription that currently streams from this node.
fn subscription_from(view: &layout::NodeView) -> Option<&'static layout::Subscription> {
    shown_database()?
        .subscriptions
        .iter()
        .find(|entry| entry.id.load(Acquire) != 0 && entry.provider_node.load(Relaxed) == view.node_id)
}

fn remote_row(view: &layout::NodeView, known: &[layout::NodeView]) -> NodeRow {
    let Some(entry) = subscription_from(view) else {
        // If changes come from another member of its group, that member is the primary.
        let is_standby = view.kind.as_str() != "witness"
            && known.iter().any(|other| {
                other.group_name.as_str() == view.group_name.as_str() && subscription_from(other).is_some()
            });
        let mut row = catalog_row(view);
        if is_standby {
            "standby".clone_into(&mut row.role);
        }
        return row;
    };
    let seen = entry.last_message.load(Relaxed);
    let provider_lsn = entry.provider_lsn.load(Relaxed);
    NodeRow {
        role: "primary".to_owned(),
        state: match entry.status() {
            Status::Replicating => "running",
            Status::Down => "unreachable",
            Status::Initializing | Status::Disabled | Status::Failed => "unknown",
        },
        lsn: (provider_lsn != 0).then_some(provider_lsn),
        // Without a stream it is not known how far the provider has got.
        lag_bytes: (provider_lsn != 0 && entry.status() != Status::Down).then(|| lag(entry)),
        last_seen: (seen != 0).then_some(seen),
        clock_skew: (entry.clock_measured.load(Acquire) != 0).then(|| entry.clock_skew.load(Relaxed)),
        ..catalog_row(view)
    }
}

/// A row with only the facts from the catalog and from handshakes, and no measurements.
fn catalog_row(view: &layout::NodeView) -> NodeRow {
    NodeRow {
        node_name: view.node_name.as_str().to_owned(),
        group_name: view.group_name.as_str().to_owned(),
        region: view.region.to_option(),
        role: role(view),
        state: "unknown",
        is_local: false,
        epoch: None,
        timeline: None,
        lsn: None,
        lag_bytes: None,
        last_seen: None,
        clock_skew: None,
        version_num: (view.server_version_num != 0).then_some(view.server_version_num),
        extension_version: view.extension_version.to_option(),
        replay_lag: None,
        sync_state: None,
        lease_remaining: None,
        last_error: None,
        is_stalled: false,
        faults: Faults::default(),
    }
}

fn role(view: &layout::NodeView) -> String {
    match view.kind.as_str() {
        "witness" => "witness".to_owned(),
        "standby" => "standby".to_owned(),
        _ => "primary".to_owned(),
    }
}

fn lag(entry: &layout::Subscription) -> i64 {
    let provider = entry.provider_lsn.load(Acquire);
    i64::try_from(provider.saturating_sub(entry.applied_lsn.load(Acquire))).unwrap_or(i64::MAX)
}

/// One row of `ha.subscription_states()`.
pub(crate) struct SubscriptionRow {
    pub(crate) id: i32,
    pub(crate) status: &'static str,
    pub(crate) received_lsn: Option<u64>,
    pub(crate) applied_lsn: Option<u64>,
    pub(crate) lag_bytes: i64,
    /// Age of the last applied commit while changes are pending, in microseconds; otherwise 0.
    pub(crate) lag: Option<i64>,
    pub(crate) counts: [i64; 7],
    pub(crate) workers: i32,
    /// Transactions in progress: how many, their bytes in memory and on disk.
    pub(crate) spool: [i64; 3],
    pub(crate) action: Option<String>,
    pub(crate) last_error: Option<String>,
    pub(crate) receiver_pid: Option<i32>,
    pub(crate) applier_pid: Option<i32>,
}

/// A row of `ha.status_apply`.
pub(crate) struct ApplyRow {
    pub(crate) id: i32,
    pub(crate) writers: i32,
    pub(crate) in_parallel: i64,
    pub(crate) handed_back: i64,
    pub(crate) limited_by: Option<String>,
}

/// The parallel apply of each subscription that the supervisor knows.
pub(crate) fn parallel_apply() -> Vec<ApplyRow> {
    let entries = shmem::database()
        .into_iter()
        .flat_map(|database| &database.subscriptions);
    entries
        .filter(|entry| entry.id.load(Acquire) != 0)
        .map(|entry| ApplyRow {
            id: entry.id.load(Acquire),
            writers: entry.writers.pids().count() as i32,
            in_parallel: entry.writers.transactions.load(Relaxed) as i64,
            handed_back: entry.writers.handed_back.load(Relaxed) as i64,
            limited_by: entry.text.read(|text| text.apply_limit.to_option()),
        })
        .collect()
}

/// One row per subscription that the supervisor knows.
pub(crate) fn subscriptions() -> Vec<SubscriptionRow> {
    let entries = shmem::database()
        .map(|database| &database.subscriptions)
        .into_iter()
        .flatten();
    entries
        .filter(|entry| entry.id.load(Acquire) != 0)
        .map(|entry| {
            let text = entry.text.read(|text| *text);
            let position = |position: &std::sync::atomic::AtomicU64| {
                let value = position.load(Acquire);
                (value != 0).then_some(value)
            };
            let count = |count: &std::sync::atomic::AtomicU64| count.load(Relaxed) as i64;
            let lag_bytes = lag(entry);
            let applied_commit = entry.applied_commit.load(Relaxed);
            let lag = match lag_bytes {
                0 => Some(0),
                _ => (applied_commit != 0).then(|| (pg::now() - applied_commit).max(0)),
            };
            let [receiver_pid, applier_pid] = [&entry.receiver_pid, &entry.applier_pid]
                .map(|pid| Some(pid.load(Acquire)).filter(|pid| *pid != 0));
            let clock_wait = clock_wait_text(entry);
            SubscriptionRow {
                id: entry.id.load(Acquire),
                status: match entry.status() {
                    Status::Replicating if entry.peer.awaits_move.load(Acquire) => "waiting",
                    Status::Replicating if entry.stream_pause().is_some() => "waiting",
                    Status::Replicating if clock_wait.is_some() => "waiting",
                    status => status.as_str(),
                },
                received_lsn: position(&entry.received_lsn),
                applied_lsn: position(&entry.applied_lsn),
                lag_bytes,
                lag,
                counts: [
                    count(&entry.transactions),
                    count(&entry.inserted),
                    count(&entry.updated),
                    count(&entry.deleted),
                    count(&entry.conflicts),
                    count(&entry.skipped),
                    count(&entry.retries),
                ],
                workers: ([receiver_pid, applier_pid].iter().flatten().count()
                    + tablesync::of(entry.id.load(Acquire))
                        .filter(|copy| copy.leads())
                        .count()) as i32,
                spool: [
                    count(&entry.spool_transactions),
                    count(&entry.spool_memory),
                    count(&entry.spool_disk),
                ],
                receiver_pid,
                applier_pid,
                action: text.action.to_option(),
                last_error: silence_text(entry, text.provider.as_str())
                    .or(clock_wait)
                    .or_else(|| text.last_error.to_option()),
            }
        })
        .collect()
}

/// Why the applier waits for the clock, if it does for longer than `ha.max_clock_skew`.
fn clock_wait_text(entry: &layout::Subscription) -> Option<String> {
    let committed = PgTimestamp(entry.premature_commit.load(Relaxed));
    let is_long = lead(committed, PgTimestamp(pg::now())) > guc::max_clock_skew();
    (is_long && entry.status() == Status::Replicating)
        .then(|| wrong_clock::explain_wait(committed).to_string())
}

/// Why a running stream brings nothing.
fn silence_text(entry: &layout::Subscription, provider: &str) -> Option<String> {
    let pause = entry.stream_pause().filter(|_| entry.status() != Status::Failed);
    let seconds = pause?.as_secs();
    let report = if entry.is_silent() {
        report!(ERRCODE_CONNECTION_FAILURE, "provider does not answer")
            .detail(format!(
                "Nothing has arrived from the group of node \"{provider}\" for {seconds} s."
            ))
            .hint("Check its primary, and the network in both directions.")
    } else {
        report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "provider's walsender sends nothing"
        )
        .detail(format!(
            "The provider answers, but its stream has brought nothing for {seconds} s."
        ))
        .hint("The walsender may be decoding a large transaction. See pg_stat_activity on the provider.")
    };
    Some(report.to_string())
}

/// One row of `ha.slot_states()`.
pub(crate) struct SlotRow {
    pub(crate) slot_name: String,
    /// This server is a standby and the slot a copy of the primary's.
    pub(crate) copied: bool,
    /// On a primary: the members that have a copy.
    pub(crate) copied_to: Vec<String>,
    /// The standbys that its reader is held back for.
    pub(crate) waits_for: Vec<String>,
}

/// One row per persistent logical slot.
pub(crate) fn slots() -> Vec<SlotRow> {
    let Some(area) = shmem::area() else {
        return Vec::new();
    };
    let group = area.group.read(|group| *group);
    let name = |node: u32| {
        let mut members = group.members.iter().take(group.count as usize);
        members
            .find(|member| member.node_id == node)
            .map_or_else(|| node.to_string(), |member| member.node_name.as_str().to_owned())
    };
    let views = area.slots.read(|view| *view);
    let copies = if server::in_recovery() && group.count > 1 {
        state::list().unwrap_or_default()
    } else {
        Vec::new()
    };
    logical::logical_slots()
        .into_iter()
        .map(|slot| {
            let view = views.slots.iter().take(views.count as usize);
            let copied_to = view
                .filter(|view| view.name.as_str() == slot.name)
                .flat_map(|view| view.copies)
                .filter(|node| *node != 0)
                .map(name)
                .collect();
            let reader = wal::slot_reader(&slot.name).unwrap_or(0);
            let awaited = holdback::awaited(area, reader);
            SlotRow {
                copied: copies.contains(&slot.name),
                copied_to,
                waits_for: awaited.iter().map(|node| name(node.get().into())).collect(),
                slot_name: slot.name,
            }
        })
        .collect()
}

/// One row per subscription and table with changes since the server started.
pub(crate) fn tables() -> Vec<(i32, u32, [i64; 4])> {
    table_stats::all()
        .into_iter()
        .map(|(id, relation, inserted, updated, deleted, conflicts)| {
            (
                id,
                relation,
                [inserted as i64, updated as i64, deleted as i64, conflicts as i64],
            )
        })
        .collect()
}

/// One row of `ha.copy_states()`.
pub(crate) struct CopyRow {
    pub(crate) subscription_id: i32,
    pub(crate) table_id: i32,
    pub(crate) phase: &'static str,
    pub(crate) rows: i64,
    pub(crate) bytes: i64,
    pub(crate) started_at: i64,
    pub(crate) pid: Option<i32>,
}

/// One row per running table copy.
pub(crate) fn copies() -> Vec<CopyRow> {
    tablesync::all()
        .map(|copy| CopyRow {
            subscription_id: copy.subscription_id(),
            table_id: copy.table_id(),
            phase: copy.phase().as_str(),
            rows: copy.rows.load(Relaxed) as i64,
            bytes: copy.bytes.load(Relaxed) as i64,
            started_at: copy.started_at.load(Relaxed),
            pid: Some(copy.pid.load(Acquire)).filter(|pid| *pid != 0),
        })
        .collect()
}
