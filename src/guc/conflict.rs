//! Settings of conflict resolution, tombstones and the clock floor.

use std::time::Duration;

use pg_ha_replication::conflict::Resolver;
use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting, PostgresGucEnum};

use super::milliseconds;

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
enum ClockSkewAction {
    refuse,
    warn,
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

pub(super) fn define() {
    GucRegistry::define_int_guc(
        c"ha.conflict_horizon",
        c"How long after its commit a change may still meet a concurrent one.",
        c"A copy brings the exact versions of rows changed within it; older rows share one version. 0: none is exact.",
        &CONFLICT_HORIZON,
        0,
        2_592_000,
        GucContext::Sighup,
        GucFlags::UNIT_S,
    );
    GucRegistry::define_int_guc(
        c"ha.max_row_versions",
        c"Of how many rows of a table a copy brings the exact versions.",
        c"The youngest rows are taken; the others count as older than ha.conflict_horizon.",
        &MAX_ROW_VERSIONS,
        0,
        100_000_000,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_enum_guc(
        c"ha.conflict_resolution",
        c"Who decides conflicts of tables that have no resolver of their own.",
        c"Nodes end alike in every case with last_update_wins alone, and all nodes need the same.",
        &CONFLICT_RESOLUTION,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.dead_row_retention",
        c"How long a delete is remembered at most while older changes of its row may still arrive.",
        c"Changes older than what was forgotten so are refused where they would make a row.",
        &DEAD_ROW_RETENTION,
        1,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_S,
    );
    GucRegistry::define_int_guc(
        c"ha.max_dead_rows",
        c"How many deletes are remembered at most; the oldest make way.",
        c"Changes older than what was forgotten so are refused where they would make a row.",
        &MAX_DEAD_ROWS,
        1000,
        1_000_000_000,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.max_waiting_rows",
        c"How many rows wait at most for a unique value that a newer row has.",
        c"Beyond it a transaction that would let another one wait is set aside in ha.exceptions.",
        &MAX_WAITING_ROWS,
        0,
        10_000_000,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.settle_interval",
        c"How often this node tells its subscribers up to when all of its changes have come.",
        c"Until they know they remember deletes. An idle node tells once a minute.",
        &SETTLE_INTERVAL,
        100,
        3_600_000,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"ha.conflict_retention",
        c"How long a conflict stays in ha.conflicts.",
        c"",
        &CONFLICT_RETENTION,
        60,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_S,
    );
    GucRegistry::define_int_guc(
        c"ha.max_conflicts",
        c"How many conflicts ha.conflicts holds at most; the oldest make way.",
        c"0: none are written there.",
        &MAX_CONFLICTS,
        0,
        1_000_000_000,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.conflict_max_row_size",
        c"How large a row may be, as JSON, that is kept in ha.conflicts.",
        c"Values for which there is no room are left out and named in the column omitted.",
        &CONFLICT_MAX_ROW_SIZE,
        1,
        128 * 1024,
        GucContext::Sighup,
        GucFlags::UNIT_KB,
    );
    GucRegistry::define_int_guc(
        c"ha.max_clock_skew",
        c"How long a commit may wait for the clock to pass the newest commit that this node has.",
        c"0: one that would have to wait is refused at once, see ha.clock_skew_action.",
        &MAX_CLOCK_SKEW,
        0,
        3_600_000,
        GucContext::Suset,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_enum_guc(
        c"ha.clock_skew_action",
        c"What becomes of a commit that would have to wait for longer than ha.max_clock_skew.",
        c"refuse: it fails; warn: it goes through with a warning, and the nodes may end with different rows.",
        &CLOCK_SKEW_ACTION,
        GucContext::Suset,
        GucFlags::default(),
    );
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
pub(crate) fn dead_row_retention() -> Duration {
    Duration::from_secs(u64::from(DEAD_ROW_RETENTION.get().unsigned_abs()))
}

/// The maximum number of tombstones.
pub(crate) fn max_dead_rows() -> i64 {
    i64::from(MAX_DEAD_ROWS.get())
}

/// The maximum number of parked rows.
pub(crate) fn max_waiting_rows() -> i64 {
    i64::from(MAX_WAITING_ROWS.get())
}

/// The interval at which this node sends its watermark to subscribers.
pub(crate) fn settle_interval() -> Duration {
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

/// Whether `ha.clock_skew_action` is to refuse.
pub(crate) fn clock_skew_refuses() -> bool {
    CLOCK_SKEW_ACTION.get() == ClockSkewAction::refuse
}
