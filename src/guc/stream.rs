//! Settings that limit the memory and disk space of a subscription's stream.

use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting};

static RECEIVER_QUEUE_SIZE: GucSetting<i32> = GucSetting::<i32>::new(4096);
static COMMIT_TIME_CACHE: GucSetting<i32> = GucSetting::<i32>::new(32_768);
static SPOOL_MEM: GucSetting<i32> = GucSetting::<i32>::new(65_536);
static SPOOL_MAX_SIZE: GucSetting<i32> = GucSetting::<i32>::new(65_536);

/// Defines these settings.
pub(super) fn define() {
    GucRegistry::define_int_guc(
        c"ha.commit_time_cache",
        c"How much memory a subscription may take to know who wrote old rows without reading pg_commit_ts.",
        c"A megabyte serves for two million transactions. Counts from the next start of the stream.",
        &COMMIT_TIME_CACHE,
        0,
        1024 * 1024,
        GucContext::Sighup,
        GucFlags::UNIT_KB,
    );
    GucRegistry::define_int_guc(
        c"ha.receiver_queue_size",
        c"How much of its stream a subscription holds in memory between its receiver and its applier.",
        c"While it is full nothing more is read from the provider. Counts from the next start of the stream.",
        &RECEIVER_QUEUE_SIZE,
        64,
        1024 * 1024,
        GucContext::Sighup,
        GucFlags::UNIT_KB,
    );
    GucRegistry::define_int_guc(
        c"ha.spool_mem",
        c"How much memory a subscription may take for transactions that are in progress on the provider.",
        c"Above it, the largest are kept in files of the state directory until they commit.",
        &SPOOL_MEM,
        64,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_KB,
    );
    GucRegistry::define_int_guc(
        c"ha.spool_max_size",
        c"How much disk a subscription may take for transactions that are in progress on the provider.",
        c"A subscription that needs more fails, and goes on once it may have more or its option streaming is off.",
        &SPOOL_MAX_SIZE,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MB,
    );
}

/// `ha.receiver_queue_size` in bytes.
pub(crate) fn receiver_queue_size() -> usize {
    RECEIVER_QUEUE_SIZE.get().unsigned_abs() as usize * 1024
}

/// `ha.commit_time_cache` in bytes.
pub(crate) fn commit_time_cache() -> usize {
    COMMIT_TIME_CACHE.get().unsigned_abs() as usize * 1024
}

/// `ha.spool_mem` in bytes.
pub(crate) fn spool_mem() -> u64 {
    u64::from(SPOOL_MEM.get().unsigned_abs()) * 1024
}

/// `ha.spool_max_size` in bytes.
pub(crate) fn spool_max_size() -> u64 {
    u64::from(SPOOL_MAX_SIZE.get().unsigned_abs()) * 1024 * 1024
}
