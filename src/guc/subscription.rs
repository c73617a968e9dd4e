//! Settings of subscriptions, their slots and table sync.

use std::time::Duration;

settings! {
    SLOT_TIMEOUT: int(1_000, i32::MAX) = 300_000, c"ha.slot_timeout", Suset | UNIT_MS,
        c"Sets the maximum time that ha.sub_create() waits for the provider to create a slot.",
        c"The provider first waits for its running transactions."
        => slot_timeout: Duration;

    SUBSCRIPTION_LIMIT: int(1, MAX_SUBSCRIPTIONS as i32) = 32, c"ha.max_subscriptions", Postmaster,
        c"Sets the maximum number of subscriptions on this node.",
        c""
        => max_subscriptions: i32;

    MAX_TRACKED_TABLES: int(16, MAX_TABLES as i32) = 4096, c"ha.max_tracked_tables", Postmaster,
        c"Sets the maximum number of tables with counters in shared memory.",
        c"Further tables are still replicated, without counters.";

    RETRY_MIN: int(10, 3_600_000) = 500, c"ha.retry_min", Sighup | UNIT_MS,
        c"Sets the time that a worker waits before its first retry.",
        c"The delay doubles with each consecutive failure, up to ha.retry_max."
        => retry_min: Duration;

    RETRY_MAX: int(10, 3_600_000) = 30_000, c"ha.retry_max", Sighup | UNIT_MS,
        c"Sets the maximum time between two retries.",
        c""
        => retry_max: Duration;

    SYNC_WORKERS: int(1, 64) = 2, c"ha.sync_workers", Sighup,
        c"Sets the maximum number of table copy workers per subscription.",
        c"Each uses a background worker on this node, and a replication connection and a slot on the provider.";

    SYNC_RANGE_WORKERS: int(-1, 32) = -1, c"ha.sync_range_workers", Sighup,
        c"Sets the maximum number of parallel workers for the copy of one large table.",
        c"-1 means half of the cores, at most 4, and none with fewer than 4 cores. 0 disables them.";

    DUPLICATE_RETENTION: int(1, 525_600) = 24 * 60, c"ha.duplicate_retention", Sighup | UNIT_MIN,
        c"Sets the maximum time to record applied changes that another subscription may deliver again.",
        c"Records are removed earlier once every subscription that can deliver them has passed them."
        => duplicate_retention: Duration;

    SEQUENCE_BUFFER: int(1, 1_000_000) = 1000, c"ha.sequence_buffer", Sighup,
        c"Sets how many values ahead the sequences of subscribers are set.",
        c"The buffer grows automatically for a sequence that exhausts it between two checks, which are five seconds \
          apart.";

    SEQUENCE_STRIDE: int(1, MAX_SEQUENCE_STRIDE) = 16, c"ha.sequence_stride", Suset,
        c"Sets the maximum number of groups that draw from an interleaved sequence.",
        c"A cluster keeps the value with which its first sequence was interleaved. With 1, only one group at a time may insert."
        => sequence_stride: i32;

    MAX_SLOT_RETAINED: int(0, i32::MAX) = 0, c"ha.max_slot_retained", Sighup | UNIT_MB,
        c"Sets the maximum amount of WAL that a subscriber's slot may retain before it is invalidated.",
        c"A subscription whose slot was invalidated must be re-created. 0 disables the limit.";
}

/// Most subscriptions of one node; `ha.max_subscriptions` may lower it.
pub(crate) const MAX_SUBSCRIPTIONS: usize = 256;

/// Most (subscription, table) pairs with counters of their own; changes to further tables are still applied and are
/// counted in the subscription's totals.
pub(crate) const MAX_TABLES: usize = 8192;

pub(crate) const MAX_SEQUENCE_STRIDE: i32 = 1024;

/// `ha.max_slot_retained` in bytes; None: no limit.
pub(crate) fn max_slot_retained() -> Option<u64> {
    let megabytes = u64::from(MAX_SLOT_RETAINED.get().unsigned_abs());
    (megabytes > 0).then_some(megabytes << 20)
}

/// For how many tables counters are kept.
pub(crate) fn max_tracked_tables() -> usize {
    usize::try_from(MAX_TRACKED_TABLES.get()).unwrap_or_default()
}

/// How many sequence values are announced to subscribers in advance.
pub(crate) fn sequence_buffer() -> i64 {
    i64::from(SEQUENCE_BUFFER.get().max(1))
}

/// The most range workers for one table; None if the number of cores decides.
pub(crate) fn sync_range_workers() -> Option<usize> {
    usize::try_from(SYNC_RANGE_WORKERS.get()).ok()
}

/// How many tables of a subscription are copied at once.
pub(crate) fn sync_workers() -> usize {
    usize::try_from(SYNC_WORKERS.get()).unwrap_or(1)
}
