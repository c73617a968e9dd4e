//! Wrappers of PostgreSQL's C interface. Nothing here knows a feature of pg_ha.
//!
//! pgrx inlines its error guard, about 2 KB of code, at each call of a server function, and a function that takes a
//! closure is compiled once per caller. Such functions therefore leave those calls to `#[inline(never)]` functions that
//! are not generic.

::pgrx::pg_module_magic!(name, version);

#[macro_use]
mod macros;

pub(crate) mod access_changes;
pub(crate) mod advisory;
pub(crate) mod bgworker;
pub(crate) mod boottime;
pub(crate) mod builtin;
pub(crate) mod bulk_insert;
pub(crate) mod comm;
pub(crate) mod compat;
pub(crate) mod condition;
pub(crate) mod config;
pub(crate) mod datum;
pub(crate) mod disk;
pub(crate) mod encoding;
pub(crate) mod error;
pub(crate) mod event_trigger;
pub(crate) mod external_fd;
pub(crate) mod fatal_error;
pub(crate) mod fork;
pub(crate) mod function;
pub(crate) mod hba;
pub(crate) mod held_locks;
pub(crate) mod index_build;
pub(crate) mod injection;
pub(crate) mod inval;
pub(crate) mod large_object;
pub(crate) mod latch;
pub(crate) mod libpq;
pub(crate) mod local_relations;
pub(crate) mod lock;
pub(crate) mod lock_group;
pub(crate) mod lock_table;
pub(crate) mod memory;
pub(crate) mod message_encoding;
pub(crate) mod notify;
pub(crate) mod origin;
pub(crate) mod own_snapshot;
pub(crate) mod page_cache;
pub(crate) mod pages;
pub(crate) mod parallel;
pub(crate) mod parameter;
pub(crate) mod peek;
pub(crate) mod peer_sockets;
pub(crate) mod permissions;
pub(crate) mod pinned_settings;
pub(crate) mod plan_tables;
pub(crate) mod plpgsql;
pub(crate) mod portal;
pub(crate) mod postmaster;
pub(crate) mod prefetch;
pub(crate) mod process_cell;
pub(crate) mod query;
pub(crate) mod random;
pub(crate) mod redirect;
pub(crate) mod relation;
pub(crate) mod restore;
pub(crate) mod root_certificate;
pub(crate) mod run_as;
pub(crate) mod scope;
pub(crate) mod search_path;
pub(crate) mod security_label;
pub(crate) mod separate_session;
pub(crate) mod sequence;
pub(crate) mod server;
pub(crate) mod session;
pub(crate) mod shared_word;
pub(crate) mod shell_commands;
pub(crate) mod shm_mq;
pub(crate) mod shmem;
pub(crate) mod signal;
pub(crate) mod slot;
pub(crate) mod snapshot;
pub(crate) mod socket_watch;
pub(crate) mod spi;
pub(crate) mod ssl;
pub(crate) mod standby_worker;
pub(crate) mod storage;
pub(crate) mod stored_row;
pub(crate) mod stored_value;
pub(crate) mod subprocess;
pub(crate) mod subxact;
pub(crate) mod systable;
pub(crate) mod tcp;
pub(crate) mod text;
pub(crate) mod thread;
pub(crate) mod unguarded;
pub(crate) mod utility;
pub(crate) mod wait_event_set;
pub(crate) mod wal;
pub(crate) mod walreceiver;
pub(crate) mod walwriter;
pub(crate) mod warnings;
pub(crate) mod xact;

use pgrx::pg_sys;

unsafe extern "C-unwind" {
    // Raises nothing: declared here to be called without pgrx's guard, since it is called for every transaction.
    safe fn GetCurrentTimestamp() -> pg_sys::TimestampTz;
}

/// The time of day as PostgreSQL counts it: microseconds since 2000-01-01 UTC.
pub(crate) fn now() -> i64 {
    GetCurrentTimestamp()
}

/// A time (TimestampTz) in microseconds since 1970.
pub(crate) fn unix_time(time: i64) -> i64 {
    time.saturating_add(946_684_800_000_000)
}

/// A time (TimestampTz) for people, in the log's time zone.
pub(crate) fn time_text(time: i64) -> String {
    // SAFETY: returns a static buffer with a zero-terminated text, copied at once.
    unsafe { core::ffi::CStr::from_ptr(pg_sys::timestamptz_to_str(time)) }
        .to_string_lossy()
        .into_owned()
}

/// How long a provider may be silent; None for any time.
pub(crate) fn wal_receiver_timeout() -> Option<std::time::Duration> {
    // SAFETY: reads a setting.
    let milliseconds = unsafe { pg_sys::wal_receiver_timeout };
    u64::try_from(milliseconds)
        .ok()
        .filter(|limit| *limit > 0)
        .map(std::time::Duration::from_millis)
}

/// The longest interval between status updates to a provider: wal_receiver_status_interval. 0 counts as the default of
/// 10 s, since the provider would otherwise time out.
pub(crate) fn status_interval() -> std::time::Duration {
    // SAFETY: reads a setting, in seconds.
    let seconds = unsafe { pg_sys::wal_receiver_status_interval };
    std::time::Duration::from_secs(
        u64::try_from(seconds)
            .ok()
            .filter(|seconds| *seconds > 0)
            .unwrap_or(10),
    )
}

/// The end of the WAL that is durable on this server.
pub(crate) fn flushed_wal() -> u64 {
    // SAFETY: reads shared memory; not during recovery.
    unsafe { pg_sys::GetFlushRecPtr(core::ptr::null_mut()) }
}

/// The end of the WAL as this server has it: written on a primary, replayed on a standby.
pub(crate) fn current_wal() -> u64 {
    // SAFETY: reads shared memory.
    unsafe {
        if pg_sys::RecoveryInProgress() {
            pg_sys::GetXLogReplayRecPtr(core::ptr::null_mut())
        } else {
            pg_sys::GetXLogWriteRecPtr()
        }
    }
}

/// The timeline that this server writes or replays.
pub(crate) fn timeline() -> Option<i32> {
    // SAFETY: reads shared memory.
    let timeline = unsafe {
        if pg_sys::RecoveryInProgress() {
            let mut timeline = 0;
            pg_sys::GetXLogReplayRecPtr(&mut timeline);
            timeline
        } else {
            pg_sys::GetWALInsertionTimeLine()
        }
    };
    i32::try_from(timeline).ok()
}
