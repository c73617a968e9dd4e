//! Settings of subscriptions, their slots and table sync.

use std::time::Duration;

use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting};

use super::milliseconds;

/// Most subscriptions of one node; `ha.max_subscriptions` may lower it.
pub(crate) const MAX_SUBSCRIPTIONS: usize = 256;

/// Most (subscription, table) pairs with counters of their own; changes to further tables are still applied and are
/// counted in the subscription's totals.
pub(crate) const MAX_TABLES: usize = 8192;

pub(crate) const MAX_SEQUENCE_STRIDE: i32 = 1024;

static SLOT_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(300_000);
static SUBSCRIPTION_LIMIT: GucSetting<i32> = GucSetting::<i32>::new(32);
static MAX_TRACKED_TABLES: GucSetting<i32> = GucSetting::<i32>::new(4096);
static RETRY_MIN: GucSetting<i32> = GucSetting::<i32>::new(500);
static RETRY_MAX: GucSetting<i32> = GucSetting::<i32>::new(30_000);
static SYNC_WORKERS: GucSetting<i32> = GucSetting::<i32>::new(2);
static SYNC_RANGE_WORKERS: GucSetting<i32> = GucSetting::<i32>::new(-1);
static DUPLICATE_RETENTION: GucSetting<i32> = GucSetting::<i32>::new(24 * 60);
static SEQUENCE_STRIDE: GucSetting<i32> = GucSetting::<i32>::new(16);
static SEQUENCE_BUFFER: GucSetting<i32> = GucSetting::<i32>::new(1000);
static MAX_SLOT_RETAINED: GucSetting<i32> = GucSetting::<i32>::new(0);

#[expect(clippy::too_many_lines, reason = "one definition for each setting")]
pub(super) fn define() {
    GucRegistry::define_int_guc(
        c"ha.slot_timeout",
        c"Sets the maximum time that ha.sub_create() waits for the provider to create a slot.",
        c"The provider first waits for its running transactions.",
        &SLOT_TIMEOUT,
        1_000,
        i32::MAX,
        GucContext::Suset,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"ha.max_subscriptions",
        c"Sets the maximum number of subscriptions on this node.",
        c"",
        &SUBSCRIPTION_LIMIT,
        1,
        MAX_SUBSCRIPTIONS as i32,
        GucContext::Postmaster,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.max_tracked_tables",
        c"Sets the maximum number of tables with counters in shared memory.",
        c"Further tables are still replicated, without counters.",
        &MAX_TRACKED_TABLES,
        16,
        MAX_TABLES as i32,
        GucContext::Postmaster,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.retry_min",
        c"Sets the time that a worker waits before its first retry.",
        c"The delay doubles with each consecutive failure, up to ha.retry_max.",
        &RETRY_MIN,
        10,
        3_600_000,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"ha.retry_max",
        c"Sets the maximum time between two retries.",
        c"",
        &RETRY_MAX,
        10,
        3_600_000,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"ha.sync_workers",
        c"Sets the maximum number of table copy workers per subscription.",
        c"Each uses a background worker on this node, and a replication connection and a slot on the provider.",
        &SYNC_WORKERS,
        1,
        64,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.sync_range_workers",
        c"Sets the maximum number of parallel workers for the copy of one large table.",
        c"-1 means half of the cores, at most 4, and none with fewer than 4 cores. 0 disables them.",
        &SYNC_RANGE_WORKERS,
        -1,
        32,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.duplicate_retention",
        c"Sets the maximum time to record applied changes that another subscription may deliver again.",
        c"Records are removed earlier once every subscription that can deliver them has passed them.",
        &DUPLICATE_RETENTION,
        1,
        525_600,
        GucContext::Sighup,
        GucFlags::UNIT_MIN,
    );
    GucRegistry::define_int_guc(
        c"ha.sequence_buffer",
        c"Sets how many values ahead the sequences of subscribers are set.",
        c"The buffer grows automatically for a sequence that exhausts it between two checks, which are five seconds \
          apart.",
        &SEQUENCE_BUFFER,
        1,
        1_000_000,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.sequence_stride",
        c"Sets the maximum number of groups that draw from an interleaved sequence.",
        c"A cluster keeps the value with which its first sequence was interleaved. With 1, only one group at a time may insert.",
        &SEQUENCE_STRIDE,
        1,
        MAX_SEQUENCE_STRIDE,
        GucContext::Suset,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.max_slot_retained",
        c"Sets the maximum amount of WAL that a subscriber's slot may retain before it is invalidated.",
        c"A subscription whose slot was invalidated must be re-created. 0 disables the limit.",
        &MAX_SLOT_RETAINED,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MB,
    );
}

/// `ha.slot_timeout`.
pub(crate) fn slot_timeout() -> Duration {
    milliseconds(&SLOT_TIMEOUT)
}

/// `ha.max_subscriptions`.
pub(crate) fn max_subscriptions() -> i32 {
    SUBSCRIPTION_LIMIT.get()
}

/// `ha.duplicate_retention`.
pub(crate) fn duplicate_retention() -> Duration {
    Duration::from_secs(60 * u64::from(DUPLICATE_RETENTION.get().unsigned_abs()))
}

/// How long a worker waits before its first retry.
pub(crate) fn retry_min() -> Duration {
    Duration::from_millis(RETRY_MIN.get() as u64)
}

/// The longest wait between two retries.
pub(crate) fn retry_max() -> Duration {
    Duration::from_millis(RETRY_MAX.get() as u64)
}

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

/// The number of sequence slots of a new cluster.
pub(crate) fn sequence_stride() -> i32 {
    SEQUENCE_STRIDE.get()
}

/// The most range workers for one table; None if the number of cores decides.
pub(crate) fn sync_range_workers() -> Option<usize> {
    usize::try_from(SYNC_RANGE_WORKERS.get()).ok()
}

/// How many tables of a subscription are copied at once.
pub(crate) fn sync_workers() -> usize {
    usize::try_from(SYNC_WORKERS.get()).unwrap_or(1)
}
