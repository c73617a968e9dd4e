//! The layout of shared memory. Every field's zero is valid and means "nothing yet".

use std::sync::atomic::{AtomicBool, AtomicI32, AtomicI64, AtomicU32, AtomicU64};

use pg_ha_join::horizon::{Finished, Horizon};
use pg_ha_model::NodeId;
use pg_ha_replication::consistency::confirmation::Confirmation;

use super::text::Text;
use crate::guc::MAX_SUBSCRIPTIONS;
use crate::guc::MAX_TABLES;
use crate::pg::condition::Condition;
use crate::pg::latch::SharedLatch;
use crate::pg::shmem::{Guarded, MailboxContent};

/// Most nodes shown by `ha.status`; `ha.max_nodes` may lower it.
pub(crate) const MAX_NODES: usize = 1023;
/// Most tables copied at once, over all subscriptions; `ha.sync_workers` limits the processes per subscription.
pub(crate) const MAX_COPIES: usize = 1024;
/// Most members of a group.
pub(crate) const MAX_MEMBERS: usize = pg_ha_model::group::MEMBERS_MAX;
/// Sessions that can wait for the controller at once.
pub(crate) const MAILBOXES: usize = 32;
/// Most bytes of a message to the controller, and of its answer. Packets stay within 64 KiB.
pub(crate) const MAX_MAIL_BYTES: usize = 160 * 1024;
/// Most bytes of a node's region.
pub(crate) const MAX_REGION_BYTES: usize = 256;

/// What belongs to the whole server.
#[repr(C)]
pub(crate) struct Area {
    pub(super) directory: super::databases::Directory,
    /// The newest commit time here, local or applied, and whether it is known since the server started; see
    /// [`crate::logical::clock`].
    pub(crate) clock_floor: AtomicI64,
    pub(crate) clock_built: AtomicU32,
    /// When the advanced commit in progress began, which is before its timestamp; 0: there is none.
    pub(crate) advancing_since: AtomicI64,
    /// The clock floor that is in the state directory.
    pub(crate) saved_clock_floor: AtomicI64,
    /// The end of the WAL after the last watermark message of any database, and when something else was last found there.
    pub(crate) wal_after_watermark: AtomicU64,
    pub(crate) wal_after_activity: AtomicU64,
    /// Time and counter of the last snowflake id.
    pub(crate) snowflake: AtomicI64,
    pub(crate) fence: Fence,
    pub(crate) streams: super::streams::Streams,
    pub(super) watched: Guarded<[super::lag::Watched; super::lag::MAX_WATCHED]>,
    pub(crate) router: super::router::RouterState,
    pub(super) stalls: super::stalls::Stalls,
    pub(crate) shard: super::shard::ShardState,
    pub(crate) scrub: super::scrub::ScrubState,
    pub(super) findings: Guarded<super::findings::Findings>,
    pub(super) survey: super::survey::SurveyParts,
    pub(crate) group: Guarded<GroupView>,
    pub(crate) slots: Guarded<SlotsView>,
    pub(crate) holds: Guarded<HoldsView>,
    pub(crate) held_senders: [HeldSender; MAX_HELD_SENDERS],
    pub(crate) mailboxes: [Mailbox; MAILBOXES],
    /// Process id of the controller, 0 while there is none.
    pub(crate) controller_pid: AtomicI32,
    /// Its latch, while it has a process id here.
    pub(crate) controller_latch: SharedLatch,
    /// How often sessions have created or dropped a logical slot, and how many of these changes the group has recorded.
    pub(crate) slot_requests: AtomicU64,
    pub(crate) recorded_slot_requests: AtomicU64,
    /// The bytes of WAL written per second, recently. Written by the controller.
    pub(crate) wal_rate: AtomicU64,
    /// Writes are refused for lack of room, see [`crate::group::wal_reserve`]. Written by the controller.
    pub(crate) is_disk_full: AtomicBool,
    /// At its last check, this server lacked something that a primary needs.
    pub(crate) would_lack: AtomicBool,
    /// Changes when the router must end the clients that late access rules reject. Written by the controller.
    pub(crate) late_rules: AtomicU64,
    /// This witness has not got its group's superusers since its start. Cleared by the controller.
    pub(crate) awaits_superusers: AtomicBool,
    /// How often the witness's worker has succeeded in applying them. Written by that worker.
    pub(crate) superusers_followed: AtomicU32,
    /// 1 if the startup process was a detached standby's at its last reload. Written by that process alone.
    pub(crate) startup_detached: AtomicU32,
    /// The end of a stale member's WAL, at which its startup process is to release its locks. Written by the controller.
    pub(crate) unlocked_wal_end: AtomicU64,
    /// Whether the postmaster notifies a service manager of its state, see [`crate::group::restart::systemd`].
    pub(crate) service_manager: AtomicU32,
}

/// What belongs to one replicated database; see [`super::databases`].
#[repr(C)]
pub(crate) struct Database {
    /// The OID, name and salt of a further database.
    pub(super) registration: Guarded<(u32, Text<256>, u64)>,
    /// Process id of the supervisor, 0 while there is none.
    pub(crate) supervisor_pid: AtomicI32,
    /// Process id of the cleanup worker, 0 while there is none.
    pub(crate) cleanup_worker_pid: AtomicI32,
    /// Process id of the join worker, 0 while there is none.
    pub(crate) join_worker_pid: AtomicI32,
    /// These three belong to `logical/join/horizon.rs`.
    pub(crate) join_horizon: Guarded<Horizon>,
    pub(crate) finished: Guarded<Finished>,
    pub(crate) is_watermark_wanted: AtomicBool,
    /// It refuses writes because it joins or has parted.
    pub(crate) is_closed: AtomicBool,
    /// It has joined for a major upgrade, and has not got the clients yet. Written by its supervisor.
    pub(crate) awaits_clients: AtomicBool,
    /// Its supervisor has read the catalogs, and has stored its members, since the server started.
    pub(crate) has_been_read: AtomicBool,
    pub(crate) has_saved_members: AtomicBool,
    /// When the doctor of another database last checked this one; 0 if that had findings.
    pub(crate) healthy_at: AtomicI64,
    /// The monitor waits for the report of this further database.
    pub(crate) is_report_wanted: AtomicBool,
    /// When the periodic doctor next looks at every table.
    pub(crate) table_checks_due_at: AtomicI64,
    /// Grows with every committed change of the ha.* catalogs.
    pub(crate) catalog_generation: AtomicU64,
    /// The generation that the supervisor has last acted on.
    pub(crate) seen_generation: AtomicU64,
    pub(crate) local: Guarded<LocalNode>,
    pub(crate) nodes: Guarded<[NodeView; MAX_NODES]>,
    pub(crate) subscriptions: [Subscription; MAX_SUBSCRIPTIONS],
    pub(crate) tables: [TableCounters; MAX_TABLES],
    pub(crate) copies: [RunningCopy; MAX_COPIES],
    /// For each node: the commit time up to which all of its changes are applied here; see [`super::watermarks`].
    pub(crate) reached: [AtomicI64; MAX_NODES + 1],
    /// The floors that the nodes reported themselves. Unlike commit times, they are exact.
    pub(crate) floors: [AtomicI64; MAX_NODES + 1],
    /// For each subscription: the commit time of the oldest transaction in quarantine; 0 = none.
    pub(crate) held_back: [AtomicI64; MAX_SUBSCRIPTIONS],
    /// The origin of that transaction; 0 = any node.
    pub(crate) held_origins: [AtomicU32; MAX_SUBSCRIPTIONS],
    /// For each node: the applied watermark that it last reported.
    pub(crate) reported_watermarks: [AtomicI64; MAX_NODES + 1],
    /// For each node: the newest version that it reported to have fetched ahead of its streams.
    pub(crate) reported_ahead: [AtomicI64; MAX_NODES + 1],
    /// For each node: the time of the newest transaction that it reported to have quarantined.
    pub(crate) reported_gaps: [AtomicI64; MAX_NODES + 1],
    /// The newest version of a row that was fetched from another node.
    pub(crate) newest_fetched: AtomicI64,
    /// All changes of all origins up to this time are applied here.
    pub(crate) applied_watermark: AtomicI64,
    /// All nodes have reported that they have applied everything up to this time.
    pub(crate) cluster_watermark: AtomicI64,
    /// Tombstones up to this time were pruned early.
    pub(crate) force_pruned: AtomicI64,
    /// For each origin, the time up to which tombstones were pruned early; index 0 is for unknown origins.
    pub(crate) force_pruned_by_origin: [AtomicI64; MAX_NODES + 1],
    /// The tables whose tombstones were pruned early: a bit for each oid, modulo the number of bits.
    pub(crate) force_pruned_tables: [AtomicU64; 256],
    /// 1 if this node knows no other group, so that no other node writes its rows.
    pub(crate) clock_alone: AtomicU32,
    /// Which tables have conflict metadata, see [`super::tombstone_hints`].
    pub(crate) tombstone_hints: TombstoneHints,
    /// Recent version vectors of other nodes, see [`super::seen_history`].
    pub(crate) seen_histories: [SeenHistory; MAX_SEEN_HISTORIES],
    /// A list of [`pg_ha_model::report::LostWrites`]. Written by its supervisor.
    pub(crate) lost_writes: super::published::Published<2048>,
    pub(crate) freeze: super::freeze::SharedFreeze,
    pub(crate) roles: super::roles::RoleHistory,
    pub(crate) tokens: super::tokens::Tokens,
    /// Wakes the commits that wait for a subscription's `confirmation`.
    pub(crate) confirmed: Condition,
    pub(crate) comparisons: [super::compare::ComparisonProgress; super::compare::MAX_COMPARISONS],
}

/// Most (node, origin) pairs with a version vector history.
pub(crate) const MAX_SEEN_HISTORIES: usize = 64;
/// How many entries there are of each.
pub(crate) const SEEN_ENTRIES: usize = 512;

/// How far one node had applied one other origin, at each of its recent commits that reported progress.
#[repr(C)]
pub(crate) struct SeenHistory {
    /// The node in the upper, the origin in the lower half; 0 = free.
    pub(crate) key: AtomicU32,
    /// How many entries were written; `entries` is a ring buffer.
    pub(crate) written: AtomicU64,
    pub(crate) entries: [SeenEntry; SEEN_ENTRIES],
}

/// From a node's commit at this time on it had applied the origin up to there; 0 = being written.
#[repr(C)]
pub(crate) struct SeenEntry {
    pub(crate) at: AtomicI64,
    pub(crate) reached: AtomicI64,
}

/// The number of hash buckets for tables in the tombstone hints.
pub(crate) const HINT_BUCKETS: usize = 4096;

/// Counters that show, without a catalog lookup, which tables may have conflict metadata.
#[repr(C)]
pub(crate) struct TombstoneHints {
    /// 1 once the counters below include the metadata from before the server started.
    pub(crate) counted: AtomicU32,
    /// Which deletes need tombstones: 0 = not decided yet, so all; 1 = none; 2 = local ones; 3 = all.
    pub(crate) wanted: AtomicU32,
    /// How many subscriptions are being created; meanwhile all deletes need tombstones.
    pub(crate) subscriptions_in_creation: AtomicU32,
    /// By table: how many tombstones were recorded; 0 = none exists.
    pub(crate) tombstones: [AtomicU64; HINT_BUCKETS],
    /// Lookups skip the tombstone batches of transactions before this 64-bit id.
    pub(crate) oldest_batch_writer: AtomicU64,
    /// 1 once the database's tombstone hash holds the entries from before the server started.
    pub(crate) has_hash: AtomicU32,
    /// By table: how many row versions were recorded; 0 = none exists. Those from table copies do not count.
    pub(crate) versions: [AtomicU64; HINT_BUCKETS],
    /// 0: no row of any table is parked.
    pub(crate) any_parked: AtomicU32,
    /// By table: how often one of its rows was parked; 0 = none is.
    pub(crate) parked: [AtomicU64; HINT_BUCKETS],
    /// By table: rows that were gone when they were fetched from a provider had been deleted by this time.
    pub(crate) skipped_until: [AtomicI64; HINT_BUCKETS],
    /// Process id of the unpark worker, 0 while there is none.
    pub(crate) unpark_worker_pid: AtomicI32,
}

/// Until when this server may acknowledge commits; see [`super::fence`].
#[repr(C)]
pub(crate) struct Fence {
    /// 0: needs no lease. 1: closed. Else CLOCK_BOOTTIME in milliseconds.
    pub(crate) writable_until: AtomicU64,
    /// While closed: since when, on the same clock. 0: since the server started.
    pub(crate) closed_since: AtomicU64,
    /// [`super::fence::ClosedReason`] as a number, while closed.
    pub(crate) reason: AtomicU32,
    /// 1 while every commit has to wait for standbys, whatever its session says.
    pub(crate) commits_wait: AtomicU32,
    /// 1 if the other members cannot choose a primary without this one.
    pub(crate) is_in_every_majority: AtomicU32,
}

/// The local group, for `ha.status` and error messages; written by the controller alone.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct GroupView {
    pub(crate) local_name: Text<64>,
    pub(crate) group_name: Text<64>,
    /// Name and address of the primary, for people.
    pub(crate) primary_hint: Text<256>,
    /// How many of `members` are set; 0: no group of several is known here.
    pub(crate) count: u32,
    pub(crate) epoch: u64,
    pub(crate) generation: u32,
    /// The timeline with which the last restore of the group has begun, or 0.
    pub(crate) restored: u32,
    pub(crate) paused: bool,
    /// On a primary: the standbys that commits wait for are stalled.
    pub(crate) are_commits_stalled: bool,
    /// When the controller last wrote this, on the clock of leases.
    pub(crate) written_at: u64,
    pub(crate) members: [MemberView; MAX_MEMBERS],
    /// How many of `regions` are set.
    pub(crate) region_count: u32,
    pub(crate) regions: [RegionView; MAX_MEMBERS],
}

/// One region of the group.
#[derive(Clone, Copy, Default)]
#[repr(C)]
pub(crate) struct RegionView {
    pub(crate) region: Text<MAX_REGION_BYTES>,
    pub(crate) votes: bool,
    /// It has data, and is not the home region under `failover_scope = region`.
    pub(crate) is_remote: bool,
    /// The node id of its relay; 0: none.
    pub(crate) relay: u32,
    /// -1: not known.
    pub(crate) bytes_behind: i64,
    /// In microseconds; -1: not known.
    pub(crate) time_behind: i64,
    /// Why it could not take over.
    pub(crate) obstacle: Text<384>,
}

/// One member of the group as it was last heard of.
#[derive(Clone, Copy, Default)]
#[repr(C)]
pub(crate) struct MemberView {
    pub(crate) node_id: u32,
    pub(crate) node_name: Text<64>,
    pub(crate) region: Text<MAX_REGION_BYTES>,
    /// primary, standby, witness
    pub(crate) role: Text<16>,
    pub(crate) state: Text<32>,
    pub(crate) sync_state: Text<16>,
    pub(crate) is_local: bool,
    pub(crate) votes: bool,
    /// It is outside the home region under `failover_scope = region`.
    pub(crate) is_remote: bool,
    /// The node id of the member that it streams from; 0: none.
    pub(crate) upstream: u32,
    pub(crate) timeline: u32,
    pub(crate) lsn: u64,
    pub(crate) replay_lsn: u64,
    /// Age of the last replayed commit in microseconds while something waits; -1: not known.
    pub(crate) replay_lag: i64,
    pub(crate) last_seen: i64,
    /// Whether `clock_skew` says how far its clock is ahead, in microseconds.
    pub(crate) clock_measured: bool,
    pub(crate) clock_skew: i64,
    pub(crate) server_version_num: u32,
    pub(crate) extension_version: Text<32>,
    /// Whether `pending_restart` is known.
    pub(crate) reports_restart: bool,
    pub(crate) pending_restart: bool,
    /// It runs as a primary, and refuses commits.
    pub(crate) is_fenced: bool,
    /// It answers, but its stream or one of its processes does not advance.
    pub(crate) is_stalled: bool,
    pub(crate) damaged_pages: u32,
    pub(crate) faults: pg_ha_model::report::Faults,
    /// Why it cannot be reached, rejects requests, cannot serve or is stalled.
    pub(crate) last_error: Text<512>,
    /// During a rewind or re-clone: what it is doing, whether that stands still, and the bytes; a total of 0: not known.
    pub(crate) progress: Text<256>,
    pub(crate) copy_is_stalled: bool,
    pub(crate) bytes_done: u64,
    pub(crate) bytes_total: u64,
    /// During a planned stop: what it does or waits for.
    pub(crate) stop_activity: Text<256>,
}

/// Most logical slots that are copied to standbys: they have to fit into one packet of the controller.
pub(crate) const MAX_SLOTS: usize = pg_ha_failover::slots::MAX_SLOTS;

/// The standbys that have copies of this primary's logical slots; written by the controller alone.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct SlotsView {
    pub(crate) count: u32,
    pub(crate) slots: [SlotView; MAX_SLOTS],
}

/// One slot, and the node ids of those that have a copy; 0 = none.
#[derive(Clone, Copy, Default)]
#[repr(C)]
pub(crate) struct SlotView {
    pub(crate) name: Text<64>,
    pub(crate) copies: [u32; MAX_MEMBERS],
}

impl SlotsView {
    pub(crate) fn show(&mut self, slots: &[(&str, Vec<NodeId>)]) {
        self.count = slots.len().min(MAX_SLOTS) as u32;
        for (entry, (name, nodes)) in self.slots.iter_mut().zip(slots) {
            *entry = SlotView::default();
            entry.name.set(name);
            for (copy, node) in entry.copies.iter_mut().zip(nodes) {
                *copy = node.get().into();
            }
        }
    }
}

/// Most holdback rules at once: one, and more while it changes.
pub(crate) const MAX_HOLDS: usize = 8;

/// The holdback rules, see [`super::holdback`].
#[derive(Clone, Copy, Default)]
#[repr(C)]
pub(crate) struct HoldsView {
    /// 1 once the controller has published them.
    pub(crate) known: u32,
    pub(crate) count: u32,
    pub(crate) holds: [HoldView; MAX_HOLDS],
}

/// The standbys that the holdback waits for: so many of these, by their node ids; 0 = none.
#[derive(Clone, Copy, Default)]
#[repr(C)]
pub(crate) struct HoldView {
    pub(crate) required: u32,
    pub(crate) standbys: [u32; MAX_MEMBERS],
}

/// Most walsenders of which it is shown that they wait.
pub(crate) const MAX_HELD_SENDERS: usize = 64;

/// A walsender that waits until standbys have everything before a position.
#[repr(C)]
pub(crate) struct HeldSender {
    pub(crate) pid: AtomicI32,
    pub(crate) position: AtomicU64,
}

/// A message for the controller from a session (a request of its own, or one that a peer's controller sent), and then
/// the answer to it; see [`super::mailbox`].
#[repr(C)]
pub(crate) struct Mailbox {
    /// See [`super::mailbox`] for the states.
    pub(crate) state: AtomicU32,
    /// The session that waits, and its latch.
    pub(crate) pid: AtomicI32,
    pub(crate) latch: SharedLatch,
    pub(crate) length: AtomicU32,
    pub(crate) content: MailboxContent<MAX_MAIL_BYTES>,
}

/// This server's identity in a database, once it has been found in its catalog.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct LocalNode {
    pub(crate) node_id: u32,
    pub(crate) database_oid: u32,
    pub(crate) database: Text<256>,
    pub(crate) node_uid: Text<40>,
    pub(crate) node_name: Text<64>,
    pub(crate) group_name: Text<64>,
    /// The node that bootstrapped the group: the origin of this server's changes, whichever member is primary.
    pub(crate) origin_id: u32,
    pub(crate) origin_uid: Text<40>,
}

/// One known node, for `ha.status`.
#[derive(Clone, Copy, Default)]
#[repr(C)]
pub(crate) struct NodeView {
    pub(crate) node_id: u32,
    pub(crate) node_name: Text<64>,
    pub(crate) group_name: Text<64>,
    pub(crate) region: Text<MAX_REGION_BYTES>,
    pub(crate) kind: Text<16>,
    pub(crate) uid: Text<40>,
    /// Learned in the handshake of a subscription, 0 and empty before.
    pub(crate) server_version_num: u32,
    pub(crate) extension_version: Text<32>,
    /// Newest WAL position heard of, and when (TimestampTz, microseconds since 2000; 0 = never).
    pub(crate) lsn: u64,
    pub(crate) last_seen: i64,
}

/// One subscription: numbers are atomics that one worker at a time writes or only raises, so that the hot path takes no
/// lock.
#[repr(C)]
pub(crate) struct Subscription {
    /// Its id in the catalog; 0 = a free entry.
    pub(crate) id: AtomicI32,
    /// The node that its changes come from: the primary of the provider's group.
    pub(crate) provider_node: AtomicU32,
    /// [`super::Status`] as a number.
    pub(crate) status: AtomicU32,
    /// 1 while the supervisor wants the workers to run.
    pub(crate) wanted: AtomicU32,
    /// 1 from the order to end the stream's workers until the start of new ones.
    pub(crate) stream_terminated: AtomicU32,
    /// 1 after a change that could not be applied, until something was.
    pub(crate) failed_in_applier: AtomicU32,
    pub(crate) receiver_pid: AtomicI32,
    pub(crate) applier_pid: AtomicI32,
    pub(crate) early_applier_pid: AtomicI32,
    /// The queue of the early applier whose work the applier still wants; 0 = none.
    pub(crate) early_queue: AtomicU32,
    /// The catalog generation (`Database::catalog_generation`) as of which the running applier knows which tables are
    /// being copied; 0 before it has read them.
    pub(crate) sync_state_generation: AtomicU64,
    /// 1 while the provider's commits wait for this subscription.
    pub(crate) synchronous: AtomicU32,
    /// 1 when a tablesync worker waits for the applier to report its position.
    pub(crate) sync_requested: AtomicU32,
    /// Grows when a quarantined transaction is retried or discarded.
    pub(crate) exceptions_generation: AtomicU64,
    /// The end LSN of a failed transaction that spans many frames: it is buffered when it is received again.
    pub(crate) to_gather: AtomicU64,
    /// Newest position of the provider heard of.
    pub(crate) provider_lsn: AtomicU64,
    /// Everything before it has arrived here.
    pub(crate) received_lsn: AtomicU64,
    /// Everything before it has been applied and committed here.
    pub(crate) applied_lsn: AtomicU64,
    /// No applied transaction ends after it; 0 = not known.
    pub(crate) last_commit_lsn: AtomicU64,
    /// Everything before it is durable here.
    pub(crate) flushed_lsn: AtomicU64,
    /// How far the provider's clock is ahead of this server's, in microseconds, and 1 once that was measured.
    pub(crate) clock_skew: AtomicI64,
    pub(crate) clock_measured: AtomicU32,
    /// The commit time of the transaction with which the applier waits for this server's clock; 0: none.
    pub(crate) premature_commit: AtomicI64,
    /// TimestampTz of the last message from the provider, and of the commit last applied; 0 = none.
    pub(crate) last_message: AtomicI64,
    pub(crate) applied_commit: AtomicI64,
    pub(crate) transactions: AtomicU64,
    pub(crate) inserted: AtomicU64,
    pub(crate) updated: AtomicU64,
    pub(crate) deleted: AtomicU64,
    pub(crate) conflicts: AtomicU64,
    pub(crate) skipped: AtomicU64,
    pub(crate) retries: AtomicU64,
    /// The applier's spool: bytes in memory, bytes on disk, and the number of transactions.
    pub(crate) spool_memory: AtomicU64,
    pub(crate) spool_disk: AtomicU64,
    pub(crate) spool_transactions: AtomicU64,
    /// What the provider has reported of this group's transactions.
    pub(crate) confirmation: Guarded<Confirmation>,
    pub(crate) contact: super::contact::Contact,
    pub(crate) peer: super::peer_group::PeerGroup,
    pub(crate) writers: super::writers::Writers,
    pub(crate) text: Guarded<SubscriptionText>,
}

#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct SubscriptionText {
    pub(crate) name: Text<64>,
    pub(crate) slot_name: Text<64>,
    pub(crate) provider: Text<64>,
    pub(crate) action: Text<128>,
    /// The action is a wait.
    pub(crate) is_waiting: bool,
    /// What kept the last backlog from being applied by more writers.
    pub(crate) apply_limit: Text<64>,
    pub(crate) last_error: Text<1024>,
}

/// One subscription's counters for one table; found by open addressing on (subscription, relation).
#[repr(C)]
pub(crate) struct TableCounters {
    /// Subscription id in the upper, relation oid in the lower half; 0 = a free entry.
    pub(crate) key: AtomicU64,
    pub(crate) inserted: AtomicU64,
    pub(crate) updated: AtomicU64,
    pub(crate) deleted: AtomicU64,
    pub(crate) conflicts: AtomicU64,
}

/// One running copy of a table: the supervisor claims the entry, and the tablesync worker releases it when it exits.
/// One worker may copy several small tables together; they then have an entry each.
#[repr(C)]
pub(crate) struct RunningCopy {
    /// Subscription id in the upper, table id (`ha.subscription_tables`) in the lower half; 0 = a free entry.
    pub(crate) key: AtomicU64,
    pub(crate) pid: AtomicI32,
    /// 0 if the worker was started for this table; else the index, counted from 1, of the entry of the table that it
    /// was started for and with which it copies this one.
    pub(crate) leader: AtomicU32,
    /// [`super::tablesync::SyncPhase`] as a number.
    pub(crate) phase: AtomicU32,
    /// In the phase catchup: the position at which the applier waits; the tablesync worker has to reach it.
    pub(crate) target: AtomicU64,
    pub(crate) rows: AtomicU64,
    pub(crate) bytes: AtomicU64,
    /// TimestampTz at which the entry was claimed.
    pub(crate) started_at: AtomicI64,
}

impl Area {
    /// Gives every guarded value its lock.
    pub(crate) fn assign_locks(&self) {
        self.group.assign_lock(3);
        self.router.standalone.view.assign_lock(3);
        self.stalls.0.assign_lock(3);
        self.slots.assign_lock(4);
        self.holds.assign_lock(5);
        self.streams.rule.assign_lock(6);
        self.shard.own.0.assign_lock(8);
        self.shard.groups.0.assign_lock(8);
        self.shard.task_errors.0.assign_lock(8);
        self.watched.assign_lock(9);
    }
}

impl Database {
    /// Gives every guarded value its lock. All databases share these locks, and all subscriptions one for their text,
    /// which rarely changes.
    pub(super) fn assign_locks(&self) {
        self.registration.assign_lock(0);
        self.local.assign_lock(0);
        self.join_horizon.assign_lock(0);
        self.finished.assign_lock(0);
        self.nodes.assign_lock(1);
        self.freeze.state.assign_lock(7);
        for subscription in &self.subscriptions {
            subscription.text.assign_lock(2);
            subscription.confirmation.assign_lock(2);
            subscription.peer.lease_request.assign_lock(2);
            subscription.peer.unheard.assign_lock(2);
        }
        for slot in &self.tokens.slots {
            slot.blocked_by.assign_lock(2);
            slot.relay.assign_lock(2);
        }
        self.tokens.leases.honoured.assign_lock(2);
        self.tokens.opened.initialize();
        self.confirmed.initialize();
    }
}
