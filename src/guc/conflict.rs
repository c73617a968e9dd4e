//! Settings of conflict resolution, tombstones and the clock floor.
#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::time::Duration;

use pg_ha_replication::conflict::Resolver;
use pgrx::guc::{GucContext, GucEnum, GucFlags, GucRegistry, GucSetting, PostgresGucEnum};
use pgrx::{pg_guard, pg_sys};

use super::milliseconds;
use crate::pg::parameter;

static CONFLICT_HORIZON: GucSetting<i32> = GucSetting::<i32>::new(3600);
static MAX_ROW_VERSIONS: GucSetting<i32> = GucSetting::<i32>::new(500_000);
static CONFLICT_RESOLUTION: GucSetting<ConflictResolution> =
    GucSetting::<ConflictResolution>::new(ConflictResolution::LastUpdateWins);
static DEAD_ROW_RETENTION: GucSetting<i32> = GucSetting::<i32>::new(3 * 24 * 3600);
static MAX_DEAD_ROWS: GucSetting<i32> = GucSetting::<i32>::new(10_000_000);
static MAX_WAITING_ROWS: GucSetting<i32> = GucSetting::<i32>::new(100_000);
static SETTLE_INTERVAL: GucSetting<i32> = GucSetting::<i32>::new(5_000);
static CONFLICT_RETENTION: GucSetting<i32> = GucSetting::<i32>::new(30 * 24 * 3600);
static MAX_CONFLICTS: GucSetting<i32> = GucSetting::<i32>::new(1_000_000);
static CONFLICT_MAX_ROW_SIZE: GucSetting<i32> = GucSetting::<i32>::new(16 * 1024);
static MAX_CLOCK_SKEW: GucSetting<i32> = GucSetting::<i32>::new(500);
static CLOCK_SKEW_ACTION: GucSetting<ClockSkewAction> =
    GucSetting::<ClockSkewAction>::new(ClockSkewAction::refuse);

/// The values of `ha.clock_skew_action`.
#[derive(Clone, Copy, PartialEq, Eq, PostgresGucEnum)]
#[allow(non_camel_case_types, reason = "as users write them")]
pub(crate) enum ClockSkewAction {
    refuse,
    advance,
    /// Stored configurations may have it. [`check_skew_action`] turns it into `refuse`.
    #[hidden = true]
    warn,
}

/// Whether a user is choosing the value. Otherwise it comes from a file, a role's settings or their dump, where an error
/// would keep other settings from being applied.
fn is_being_chosen(source: pg_sys::GucSource::Type) -> bool {
    // SAFETY: null, or the portal of the running statement.
    let statement = unsafe { pg_sys::ActivePortal.as_ref() }.map(|portal| portal.commandTag);
    source == pg_sys::GucSource::PGC_S_SESSION
        || statement == Some(pg_sys::CommandTag::CMDTAG_ALTER_SYSTEM)
        || parameter::is_validating()
}

#[pg_guard]
unsafe extern "C-unwind" fn check_skew_action(
    value: *mut c_int,
    _extra: *mut *mut c_void,
    source: pg_sys::GucSource::Type,
) -> bool {
    // SAFETY: the server passes a pointer to the new value, which the hook may change, and only reads the two texts.
    unsafe {
        if *value != ClockSkewAction::warn.to_ordinal() {
            return true;
        }
        if is_being_chosen(source) {
            pg_sys::GUC_check_errdetail_string = c"That value has let nodes diverge, and is gone."
                .as_ptr()
                .cast_mut();
            pg_sys::GUC_check_errhint_string = c"Available values: refuse, advance.".as_ptr().cast_mut();
            return false;
        }
        *value = ClockSkewAction::refuse.to_ordinal();
    }
    true
}

/// The values of `ha.conflict_resolution`.
#[derive(Clone, Copy, PostgresGucEnum)]
enum ConflictResolution {
    #[name = c"last_update_wins"]
    LastUpdateWins,
    #[name = c"first_update_wins"]
    FirstUpdateWins,
    #[name = c"apply_remote"]
    ApplyRemote,
    #[name = c"keep_local"]
    KeepLocal,
    #[name = c"skip"]
    Skip,
    #[name = c"error"]
    Error,
}

#[expect(clippy::too_many_lines, reason = "one definition for each setting")]
pub(super) fn define() {
    GucRegistry::define_int_guc(
        c"ha.conflict_horizon",
        c"Sets how long after its commit a change may conflict with a concurrent one.",
        c"A table copy keeps the exact versions of rows changed within this time; older rows share one version. 0 \
          keeps no exact versions.",
        &CONFLICT_HORIZON,
        0,
        2_592_000,
        GucContext::Sighup,
        GucFlags::UNIT_S,
    );
    GucRegistry::define_int_guc(
        c"ha.max_row_versions",
        c"Sets the maximum number of exact row versions copied with a table.",
        c"The newest rows are chosen. The others count as older than ha.conflict_horizon.",
        &MAX_ROW_VERSIONS,
        0,
        100_000_000,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_enum_guc(
        c"ha.conflict_resolution",
        c"Sets the conflict resolver for tables that have none of their own.",
        c"Only last_update_wins guarantees that nodes converge. All nodes need the same value.",
        &CONFLICT_RESOLUTION,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.dead_row_retention",
        c"Sets the age from which ha.doctor() reports tombstones that another group still needs.",
        c"They are kept until its changes are applied, or ha.max_dead_rows is reached.",
        &DEAD_ROW_RETENTION,
        1,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_S,
    );
    GucRegistry::define_int_guc(
        c"ha.max_dead_rows",
        c"Sets the maximum number of tombstones.",
        c"The oldest are removed first. Changes older than a removed tombstone are quarantined if they would create a \
          row in its table.",
        &MAX_DEAD_ROWS,
        1000,
        1_000_000_000,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.max_waiting_rows",
        c"Sets the maximum number of rows parked by unique conflicts.",
        c"A transaction that would exceed the limit is quarantined in ha.exceptions.",
        &MAX_WAITING_ROWS,
        0,
        10_000_000,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.settle_interval",
        c"Sets the interval at which this node sends its watermark to subscribers.",
        c"Subscribers keep tombstones until the watermark passes them. An idle node sends it once a minute.",
        &SETTLE_INTERVAL,
        100,
        3_600_000,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"ha.conflict_retention",
        c"Sets how long a conflict stays in ha.conflicts.",
        c"",
        &CONFLICT_RETENTION,
        60,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_S,
    );
    GucRegistry::define_int_guc(
        c"ha.max_conflicts",
        c"Sets the maximum number of entries in ha.conflicts.",
        c"The oldest are removed first. 0 disables recording.",
        &MAX_CONFLICTS,
        0,
        1_000_000_000,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.conflict_max_row_size",
        c"Sets the maximum size of a row, as JSON, in ha.conflicts.",
        c"Values that do not fit are left out and listed in the column \"omitted\".",
        &CONFLICT_MAX_ROW_SIZE,
        1,
        128 * 1024,
        GucContext::Sighup,
        GucFlags::UNIT_KB,
    );
    GucRegistry::define_int_guc(
        c"ha.max_clock_skew",
        c"Sets the maximum time that a commit waits for the clock to pass the newest commit on this node.",
        c"ha.clock_skew_action applies to a commit that would wait longer. 0 disables waiting.",
        &MAX_CLOCK_SKEW,
        0,
        3_600_000,
        GucContext::Suset,
        GucFlags::UNIT_MS,
    );
    // SAFETY: the hook has the signature of a check hook.
    unsafe {
        GucRegistry::define_enum_guc_with_hooks(
            c"ha.clock_skew_action",
            c"Sets the action for a commit that would wait longer than ha.max_clock_skew.",
            c"With refuse, the commit fails. With advance, it gets a timestamp just after the newest one.",
            &CLOCK_SKEW_ACTION,
            GucContext::Suset,
            GucFlags::default(),
            Some(check_skew_action),
            None,
            None,
        );
    }
}

/// `ha.conflict_resolution`.
pub(crate) fn conflict_resolution() -> Resolver {
    match CONFLICT_RESOLUTION.get() {
        ConflictResolution::LastUpdateWins => Resolver::LastUpdateWins,
        ConflictResolution::FirstUpdateWins => Resolver::FirstUpdateWins,
        ConflictResolution::ApplyRemote => Resolver::ApplyRemote,
        ConflictResolution::KeepLocal => Resolver::KeepLocal,
        ConflictResolution::Skip => Resolver::Skip,
        ConflictResolution::Error => Resolver::Error,
    }
}

/// How long after its commit a change may still conflict with a concurrent one.
pub(crate) fn conflict_horizon() -> Duration {
    Duration::from_secs(u64::from(CONFLICT_HORIZON.get().unsigned_abs()))
}

/// The maximum number of row versions that a table sync copies.
pub(crate) fn max_row_versions() -> i32 {
    MAX_ROW_VERSIONS.get()
}

/// The maximum time for which a tombstone is kept.
pub(crate) fn tombstone_retention() -> Duration {
    Duration::from_secs(u64::from(DEAD_ROW_RETENTION.get().unsigned_abs()))
}

/// The maximum number of tombstones.
pub(crate) fn max_tombstones() -> i64 {
    i64::from(MAX_DEAD_ROWS.get())
}

/// The maximum number of parked rows.
pub(crate) fn max_parked_rows() -> i64 {
    i64::from(MAX_WAITING_ROWS.get())
}

/// The interval at which this node sends its watermark to subscribers.
pub(crate) fn watermark_interval() -> Duration {
    Duration::from_millis(u64::from(SETTLE_INTERVAL.get().unsigned_abs()))
}

/// How long a conflict stays in the history.
pub(crate) fn conflict_retention() -> Duration {
    Duration::from_secs(u64::from(CONFLICT_RETENTION.get().unsigned_abs()))
}

/// How many conflicts the history holds; 0: it is not written.
pub(crate) fn max_conflicts() -> i64 {
    i64::from(MAX_CONFLICTS.get())
}

/// `ha.conflict_max_row_size` in bytes.
pub(crate) fn conflict_max_row_size() -> usize {
    1024 * usize::try_from(CONFLICT_MAX_ROW_SIZE.get()).unwrap_or(1)
}

/// `ha.max_clock_skew`.
pub(crate) fn max_clock_skew() -> Duration {
    milliseconds(&MAX_CLOCK_SKEW)
}

/// `ha.clock_skew_action`.
pub(crate) fn clock_skew_action() -> ClockSkewAction {
    CLOCK_SKEW_ACTION.get()
}
