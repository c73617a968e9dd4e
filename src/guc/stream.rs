//! Settings of a subscription's stream: its memory, its disk space, prefetch, compression, and what it skips.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_char, c_void};

use pg_ha_replication::subscription_options::Compression;
use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting, PostgresGucEnum};
use pgrx::{pg_guard, pg_sys};

settings! {
    APPLY_WORKERS: int(1, pg_ha_replication::subscription_options::MAX_WORKERS.into()) = 4, c"ha.apply_workers", Sighup,
        c"Sets the maximum number of processes that apply the backlog of one subscription.",
        c"1 applies serially. More are used only while that is faster."
        => apply_workers: usize;

    DEBUG_PARALLEL_APPLY: bool = false, c"ha.debug_parallel_apply", Sighup,
        c"Uses all of ha.apply_workers wherever that is possible, even if it is slower.",
        c"This is meant for tests."
        => debug_parallel_apply: bool;

    APPLY_PREFETCH: enum(AutoSetting) = AutoSetting::auto, c"ha.apply_prefetch", Sighup,
        c"Sets when an applier requests the pages of queued changes in advance.",
        c"With auto, it does so while it has a backlog and reads from storage. With on, a backlog is enough."
        => apply_prefetch: AutoSetting;

    STREAM_COMPRESSION: enum(AutoSetting) = AutoSetting::auto, c"ha.stream_compression", Userset,
        c"Sets when this node asks its providers to compress change streams and table copies.",
        c"With auto, it does so for a provider on another machine, unless the setting is off there.";

    COMMIT_TIME_CACHE: int(0, 1024 * 1024) = 32_768, c"ha.commit_time_cache", Sighup | UNIT_KB,
        c"Sets the maximum memory that a subscription uses to cache pg_commit_ts.",
        c"One megabyte covers two million transactions. Takes effect when the stream next starts."
        => commit_time_cache: usize;

    RECEIVER_QUEUE_SIZE: int(64, 1024 * 1024) = 4096, c"ha.receiver_queue_size", Sighup | UNIT_KB,
        c"Sets the size of the queue between a subscription's receiver and its applier.",
        c"Nothing is read from the provider while the queue is full. Takes effect when the stream next starts."
        => receiver_queue_size: usize;

    EARLY_APPLY_THRESHOLD: int(-1, i32::MAX) = -1, c"ha.early_apply_threshold", Sighup | UNIT_KB,
        c"Sets the size from which a transaction is applied while it is still in progress on the provider.",
        c"-1 applies every transaction at its commit.";

    SPOOL_MEM: int(64, i32::MAX) = 65_536, c"ha.spool_mem", Sighup | UNIT_KB,
        c"Sets the maximum memory that a subscription uses for transactions in progress on the provider.",
        c"Above this amount, the largest are spooled to files in the state directory until they commit."
        => spool_mem: u64;

    SPOOL_MAX_SIZE: int(0, i32::MAX) = 65_536, c"ha.spool_max_size", Sighup | UNIT_MB,
        c"Sets the maximum disk space that a subscription uses for transactions in progress on the provider.",
        c"A subscription that needs more fails until the limit is raised or its option streaming is turned off."
        => spool_max_size: u64;
}

static SKIP_TRANSACTIONS: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));

/// The values of `ha.apply_prefetch` and `ha.stream_compression`.
#[derive(Clone, Copy, PostgresGucEnum)]
#[allow(non_camel_case_types, reason = "as users write them")]
pub(crate) enum AutoSetting {
    auto,
    on,
    off,
}

pub(super) fn define_with_hooks() {
    // SAFETY: the hook is guarded, and changes neither the value nor `extra`.
    unsafe {
        GucRegistry::define_string_guc_with_hooks(
            c"ha.skip_transactions",
            c"Lists the transactions whose rows this node does not send, because it cannot decode them.",
            c"A comma-separated list of transaction IDs, as the error names them. Read when a stream starts.",
            &SKIP_TRANSACTIONS,
            GucContext::Sighup,
            GucFlags::default(),
            Some(check_transactions),
            None,
            None,
        );
    }
}

/// `ha.stream_compression`.
pub(crate) fn stream_compression() -> Compression {
    match STREAM_COMPRESSION.get() {
        AutoSetting::auto => Compression::Auto,
        AutoSetting::on => Compression::On,
        AutoSetting::off => Compression::Off,
    }
}

/// `ha.early_apply_threshold` in bytes; None if early apply is off.
pub(crate) fn early_apply_threshold() -> Option<u64> {
    u64::try_from(EARLY_APPLY_THRESHOLD.get())
        .ok()
        .map(|kilobytes| kilobytes * 1024)
}

/// `ha.skip_transactions`: transaction ids with their epochs.
pub(crate) fn skip_transactions() -> Vec<u64> {
    SKIP_TRANSACTIONS
        .get()
        .and_then(|text| transactions(&text))
        .unwrap_or_default()
}

fn transactions(list: &CStr) -> Option<Vec<u64>> {
    let items = list.to_str().ok()?.split(',').map(str::trim);
    items
        .filter(|item| !item.is_empty())
        .map(|item| item.parse().ok())
        .collect()
}

#[pg_guard]
unsafe extern "C-unwind" fn check_transactions(
    value: *mut *mut c_char,
    _extra: *mut *mut c_void,
    _source: pg_sys::GucSource::Type,
) -> bool {
    // SAFETY: the server passes a pointer to null or to a zero-terminated string, and only reads the two texts.
    unsafe {
        let is_valid = (*value).is_null() || transactions(CStr::from_ptr(*value)).is_some();
        if !is_valid {
            pg_sys::GUC_check_errhint_string = c"ha.doctor() on the provider names them.".as_ptr().cast_mut();
            pg_sys::GUC_check_errdetail_string = c"It must be a comma-separated list of transaction IDs."
                .as_ptr()
                .cast_mut();
        }
        is_valid
    }
}
