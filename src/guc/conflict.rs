//! Settings of conflict resolution, tombstones and the clock floor.
#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::time::Duration;

use pg_ha_replication::conflict::Resolver;
use pgrx::guc::{GucContext, GucEnum, GucFlags, GucRegistry, GucSetting, PostgresGucEnum};
use pgrx::{pg_guard, pg_sys};

use crate::pg::parameter;

settings! {
    CONFLICT_HORIZON: int(0, 2_592_000) = 3600, c"ha.conflict_horizon", Sighup | UNIT_S,
        c"Sets how long after its commit a change may conflict with a concurrent one.",
        c"A table copy keeps the exact versions of rows changed within this time; older rows share one version. 0 \
          keeps no exact versions."
        => conflict_horizon: Duration;

    MAX_ROW_VERSIONS: int(0, 100_000_000) = 500_000, c"ha.max_row_versions", Sighup,
        c"Sets the maximum number of exact row versions copied with a table.",
        c"The newest rows are chosen. The others count as older than ha.conflict_horizon."
        => max_row_versions: i32;

    CONFLICT_RESOLUTION: enum(ConflictResolution) = ConflictResolution::LastUpdateWins, c"ha.conflict_resolution", Sighup,
        c"Sets the conflict resolver for tables that have none of their own.",
        c"Only last_update_wins guarantees that nodes converge. All nodes need the same value.";

    DEAD_ROW_RETENTION: int(1, i32::MAX) = 3 * 24 * 3600, c"ha.dead_row_retention", Sighup | UNIT_S,
        c"Sets the age from which ha.doctor() reports tombstones that another group still needs.",
        c"They are kept until its changes are applied, or ha.max_dead_rows is reached."
        => tombstone_retention: Duration;

    MAX_DEAD_ROWS: int(1000, 1_000_000_000) = 10_000_000, c"ha.max_dead_rows", Sighup,
        c"Sets the maximum number of tombstones.",
        c"The oldest are removed first. Changes older than a removed tombstone are quarantined if they would create a \
          row in its table."
        => max_tombstones: i64;

    MAX_WAITING_ROWS: int(0, 10_000_000) = 100_000, c"ha.max_waiting_rows", Sighup,
        c"Sets the maximum number of rows parked by unique conflicts.",
        c"A transaction that would exceed the limit is quarantined in ha.exceptions."
        => max_parked_rows: i64;

    SETTLE_INTERVAL: int(100, 3_600_000) = 5_000, c"ha.settle_interval", Sighup | UNIT_MS,
        c"Sets the interval at which this node sends its watermark to subscribers.",
        c"Subscribers keep tombstones until the watermark passes them. An idle node sends it once a minute."
        => watermark_interval: Duration;

    CONFLICT_RETENTION: int(60, i32::MAX) = 30 * 24 * 3600, c"ha.conflict_retention", Sighup | UNIT_S,
        c"Sets how long a conflict stays in ha.conflicts.",
        c""
        => conflict_retention: Duration;

    MAX_CONFLICTS: int(0, 1_000_000_000) = 1_000_000, c"ha.max_conflicts", Sighup,
        c"Sets the maximum number of entries in ha.conflicts.",
        c"The oldest are removed first. 0 disables recording."
        => max_conflicts: i64;

    CONFLICT_MAX_ROW_SIZE: int(1, 128 * 1024) = 16 * 1024, c"ha.conflict_max_row_size", Sighup | UNIT_KB,
        c"Sets the maximum size of a row, as JSON, in ha.conflicts.",
        c"Values that do not fit are left out and listed in the column \"omitted\".";

    MAX_CLOCK_SKEW: int(0, 3_600_000) = 500, c"ha.max_clock_skew", Suset | UNIT_MS,
        c"Sets the maximum time that a commit waits for the clock to pass the newest commit on this node.",
        c"ha.clock_skew_action applies to a commit that would wait longer. 0 disables waiting."
        => max_clock_skew: Duration;
}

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

pub(super) fn define_with_hooks() {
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

/// `ha.conflict_max_row_size` in bytes.
pub(crate) fn conflict_max_row_size() -> usize {
    1024 * usize::try_from(CONFLICT_MAX_ROW_SIZE.get()).unwrap_or(1)
}

/// `ha.clock_skew_action`.
pub(crate) fn clock_skew_action() -> ClockSkewAction {
    CLOCK_SKEW_ACTION.get()
}
