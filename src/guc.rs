//! Every setting (GUC) of the extension, with its limits.

mod enums;
mod stream;

use std::ffi::CString;
use std::time::Duration;

use pg_ha_replication::apply::quarantine::{Behaviour, Limits, Patience};
use pg_ha_replication::conflict::Resolver;
use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting};

use crate::shmem::layout;
use enums::{ClockSkewAction, ConflictResolution, ExceptionBehaviour, RestartMethod};

pub(crate) use stream::{commit_time_cache, receiver_queue_size, spool_max_size, spool_mem};

static NODE_NAME: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
static DATABASE: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
static STATE_DIRECTORY: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
static FENCE_READS: GucSetting<bool> = GucSetting::<bool>::new(false);
static RESTART_METHOD: GucSetting<RestartMethod> = GucSetting::<RestartMethod>::new(RestartMethod::exec);
static RESTART_COMMAND: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
static CONNECT_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(5_000);
static SLOT_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(300_000);
static STOP_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(60_000);
static MAX_NODES: GucSetting<i32> = GucSetting::<i32>::new(64);
static MAX_SUBSCRIPTIONS: GucSetting<i32> = GucSetting::<i32>::new(32);
static MAX_TRACKED_TABLES: GucSetting<i32> = GucSetting::<i32>::new(4096);
static RETRY_MIN: GucSetting<i32> = GucSetting::<i32>::new(500);
static RETRY_MAX: GucSetting<i32> = GucSetting::<i32>::new(30_000);
static SYNC_WORKERS: GucSetting<i32> = GucSetting::<i32>::new(2);
static DUPLICATE_RETENTION: GucSetting<i32> = GucSetting::<i32>::new(24 * 60);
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
static EXCEPTION_BEHAVIOUR: GucSetting<ExceptionBehaviour> =
    GucSetting::<ExceptionBehaviour>::new(ExceptionBehaviour::quarantine_transaction);
static EXCEPTION_ATTEMPTS: GucSetting<i32> = GucSetting::<i32>::new(3);
static EXCEPTION_AUTO_RETRY: GucSetting<bool> = GucSetting::<bool>::new(true);
static EXCEPTION_RETRY_DELAY: GucSetting<i32> = GucSetting::<i32>::new(100);
static EXCEPTION_MAX_SIZE: GucSetting<i32> = GucSetting::<i32>::new(10 * 1024);
static EXCEPTION_RETENTION: GucSetting<i32> = GucSetting::<i32>::new(30 * 24 * 3600);
static MAX_EXCEPTIONS: GucSetting<i32> = GucSetting::<i32>::new(100_000);
static EXCEPTIONS_MAX_SIZE: GucSetting<i32> = GucSetting::<i32>::new(1024);
static SEQUENCE_BUFFER: GucSetting<i32> = GucSetting::<i32>::new(1000);
static MAX_SLOT_RETAINED: GucSetting<i32> = GucSetting::<i32>::new(0);
static HOLD_BACK_SUBSCRIBERS: GucSetting<bool> = GucSetting::<bool>::new(true);
static EVENTS_MAX_SIZE: GucSetting<i32> = GucSetting::<i32>::new(1024);
static DISCARDED_WAL_MAX_SIZE: GucSetting<i32> = GucSetting::<i32>::new(1024);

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

/// `ha.node_name`, if set.
pub(crate) fn node_name() -> Option<String> {
    text(&NODE_NAME)
}

/// `ha.database`, if set.
pub(crate) fn database() -> Option<String> {
    text(&DATABASE)
}

/// `ha.state_directory`, if set.
pub(crate) fn state_directory() -> Option<String> {
    text(&STATE_DIRECTORY)
}

/// `ha.fence_reads`.
pub(crate) fn fence_reads() -> bool {
    FENCE_READS.get()
}

/// `ha.restart_command`, where `ha.restart_method` asks for it and it is set.
pub(crate) fn restart_command() -> Option<String> {
    text(&RESTART_COMMAND).filter(|_| RESTART_METHOD.get() == RestartMethod::command)
}

/// Whether `ha.restart_method` asks for a command that is not there.
pub(crate) fn lacks_restart_command() -> bool {
    RESTART_METHOD.get() == RestartMethod::command && text(&RESTART_COMMAND).is_none()
}

/// `ha.stop_timeout`; None: there is no limit.
pub(crate) fn stop_timeout() -> Option<Duration> {
    Some(milliseconds(&STOP_TIMEOUT)).filter(|limit| !limit.is_zero())
}

/// `ha.connect_timeout`.
pub(crate) fn connect_timeout() -> Duration {
    milliseconds(&CONNECT_TIMEOUT)
}

/// `ha.slot_timeout`.
pub(crate) fn slot_timeout() -> Duration {
    milliseconds(&SLOT_TIMEOUT)
}

/// `ha.max_nodes`.
pub(crate) fn max_nodes() -> i32 {
    MAX_NODES.get()
}

/// `ha.max_subscriptions`.
pub(crate) fn max_subscriptions() -> i32 {
    MAX_SUBSCRIPTIONS.get()
}

/// `ha.duplicate_retention`.
pub(crate) fn duplicate_retention() -> Duration {
    Duration::from_secs(60 * u64::from(DUPLICATE_RETENTION.get().unsigned_abs()))
}

/// `ha.events_max_size` in bytes.
pub(crate) fn events_max_bytes() -> u64 {
    u64::from(EVENTS_MAX_SIZE.get().unsigned_abs()) * 1024
}

/// `ha.discarded_wal_max_size` in bytes.
pub(crate) fn discarded_wal_max_bytes() -> u64 {
    u64::from(DISCARDED_WAL_MAX_SIZE.get().unsigned_abs()) << 20
}

fn text(setting: &GucSetting<Option<CString>>) -> Option<String> {
    let value = setting.get()?.to_string_lossy().trim().to_owned();
    (!value.is_empty()).then_some(value)
}

fn milliseconds(setting: &GucSetting<i32>) -> Duration {
    Duration::from_millis(u64::from(setting.get().unsigned_abs()))
}

/// Makes the settings known to the server. Called while it preloads the library.
pub(crate) fn register() {
    let plain = GucFlags::default();
    GucRegistry::define_string_guc(
        c"ha.node_name",
        c"The name of the node that this server is.",
        c"On a member of a group it says which one; elsewhere it is optional, and ha.node_create checks against it.",
        &NODE_NAME,
        GucContext::Postmaster,
        plain,
    );
    GucRegistry::define_string_guc(
        c"ha.database",
        c"The database that replicates.",
        c"Empty: the one in which the node was created.",
        &DATABASE,
        GucContext::Postmaster,
        plain,
    );
    GucRegistry::define_string_guc(
        c"ha.state_directory",
        c"Where the node's identity and events are kept.",
        c"Must lie outside the data directory, so that copying or rewinding that does not carry them along. \
          Empty: the data directory's path with .ha appended.",
        &STATE_DIRECTORY,
        GucContext::Postmaster,
        GucFlags::SUPERUSER_ONLY,
    );
    GucRegistry::define_bool_guc(
        c"ha.fence_reads",
        c"Whether a primary that reaches no quorum of its group refuses to read users' tables, too.",
        c"Another member may be primary by then, and have newer rows. Standbys can be read in any case.",
        &FENCE_READS,
        GucContext::Suset,
        plain,
    );
    GucRegistry::define_enum_guc(
        c"ha.restart_method",
        c"How a server restarts that has to become a standby.",
        c"exec: from inside, with the same process id; command: by ha.restart_command.",
        &RESTART_METHOD,
        GucContext::Sighup,
        plain,
    );
    GucRegistry::define_string_guc(
        c"ha.restart_command",
        c"The shell command that restarts this server, where ha.restart_method is command.",
        c"It is run as the server's user, and has to stop the server and start it again.",
        &RESTART_COMMAND,
        GucContext::Sighup,
        GucFlags::SUPERUSER_ONLY,
    );
    GucRegistry::define_int_guc(
        c"ha.stop_timeout",
        c"How long a server that restarts from inside may take to stop before it is ended at once.",
        c"0: as long as it takes.",
        &STOP_TIMEOUT,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"ha.connect_timeout",
        c"How long to wait for another node to connect or to answer.",
        c"",
        &CONNECT_TIMEOUT,
        100,
        600_000,
        GucContext::Suset,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"ha.slot_timeout",
        c"How long ha.sub_create waits for the provider to make a slot.",
        c"The provider first waits for the transactions that are running on it.",
        &SLOT_TIMEOUT,
        1_000,
        i32::MAX,
        GucContext::Suset,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"ha.max_nodes",
        c"How many nodes this one can know, itself included.",
        c"",
        &MAX_NODES,
        1,
        1023,
        GucContext::Postmaster,
        plain,
    );
    GucRegistry::define_int_guc(
        c"ha.max_subscriptions",
        c"How many subscriptions this node can have.",
        c"",
        &MAX_SUBSCRIPTIONS,
        1,
        layout::MAX_SUBSCRIPTIONS as i32,
        GucContext::Postmaster,
        plain,
    );
    GucRegistry::define_int_guc(
        c"ha.max_tracked_tables",
        c"For how many tables counters are kept in shared memory.",
        c"Further tables replicate as well; only their counters are missing.",
        &MAX_TRACKED_TABLES,
        16,
        layout::MAX_TABLES as i32,
        GucContext::Postmaster,
        plain,
    );
    GucRegistry::define_int_guc(
        c"ha.retry_min",
        c"How long a worker waits before its first retry.",
        c"The wait doubles with every failure in a row, up to ha.retry_max.",
        &RETRY_MIN,
        10,
        3_600_000,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"ha.retry_max",
        c"The longest wait between two retries.",
        c"",
        &RETRY_MAX,
        10,
        3_600_000,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"ha.sync_workers",
        c"How many tables of a subscription are copied at once.",
        c"Each takes a background worker here, and a replication connection and a slot on the provider, while it runs.",
        &SYNC_WORKERS,
        1,
        64,
        GucContext::Sighup,
        plain,
    );
    stream::define();
    GucRegistry::define_int_guc(
        c"ha.duplicate_retention",
        c"How long it is remembered which changes were applied that may come again by another subscription.",
        c"They are forgotten earlier once every subscription that can bring them has passed them.",
        &DUPLICATE_RETENTION,
        1,
        525_600,
        GucContext::Sighup,
        GucFlags::UNIT_MIN,
    );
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
        plain,
    );
    GucRegistry::define_enum_guc(
        c"ha.conflict_resolution",
        c"Who decides conflicts of tables that have no resolver of their own.",
        c"Nodes end alike in every case with last_update_wins alone, and all nodes need the same.",
        &CONFLICT_RESOLUTION,
        GucContext::Sighup,
        plain,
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
        plain,
    );
    GucRegistry::define_int_guc(
        c"ha.max_waiting_rows",
        c"How many rows wait at most for a unique value that a newer row has.",
        c"Beyond it a transaction that would let another one wait is set aside in ha.exceptions.",
        &MAX_WAITING_ROWS,
        0,
        10_000_000,
        GucContext::Sighup,
        plain,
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
        plain,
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
    GucRegistry::define_bool_guc(
        c"ha.hold_back_subscribers",
        c"Logical subscribers get only what the standbys have that may be promoted automatically.",
        c"Off: they get it at once, and may be ahead of the next primary.",
        &HOLD_BACK_SUBSCRIBERS,
        GucContext::Sighup,
        plain,
    );
    GucRegistry::define_enum_guc(
        c"ha.clock_skew_action",
        c"What becomes of a commit that would have to wait for longer than ha.max_clock_skew.",
        c"refuse: it fails; warn: it goes through with a warning, and the nodes may end with different rows.",
        &CLOCK_SKEW_ACTION,
        GucContext::Suset,
        plain,
    );
    GucRegistry::define_enum_guc(
        c"ha.exception_behaviour",
        c"What becomes of a transaction that cannot be applied.",
        c"quarantine_transaction: all of it is set aside in ha.exceptions; quarantine_row: those of its changes that fail; \
          stop: the subscription stops and goes on trying.",
        &EXCEPTION_BEHAVIOUR,
        GucContext::Sighup,
        plain,
    );
    GucRegistry::define_int_guc(
        c"ha.exception_attempts",
        c"How often a transaction that cannot be applied is tried before it is set aside.",
        c"Once is enough where another one was set aside for the same reason just now. Errors that pass by themselves, \
          such as deadlocks, are not counted.",
        &EXCEPTION_ATTEMPTS,
        1,
        1_000_000,
        GucContext::Sighup,
        plain,
    );
    GucRegistry::define_int_guc(
        c"ha.exception_retry_delay",
        c"How long to wait before a transaction that cannot be applied is tried again.",
        c"It doubles with each attempt, up to a minute.",
        &EXCEPTION_RETRY_DELAY,
        1,
        60_000,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_bool_guc(
        c"ha.exception_auto_retry",
        c"Whether what was set aside is retried when a table that it failed at is changed here.",
        c"Off: it waits for ha.exception_retry().",
        &EXCEPTION_AUTO_RETRY,
        GucContext::Sighup,
        plain,
    );
    GucRegistry::define_int_guc(
        c"ha.exception_max_size",
        c"How large a transaction may be that is set aside in the database.",
        c"A larger one is kept in a file of the state directory.",
        &EXCEPTION_MAX_SIZE,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_KB,
    );
    GucRegistry::define_int_guc(
        c"ha.exception_retention",
        c"How long an exception stays in ha.exceptions after it was applied or discarded.",
        c"Pending ones stay.",
        &EXCEPTION_RETENTION,
        60,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_S,
    );
    GucRegistry::define_int_guc(
        c"ha.max_exceptions",
        c"How many changes of a subscription may be pending in ha.exceptions.",
        c"A subscription that would need more stops.",
        &MAX_EXCEPTIONS,
        1,
        100_000_000,
        GucContext::Sighup,
        plain,
    );
    GucRegistry::define_int_guc(
        c"ha.exceptions_max_size",
        c"How large all pending exceptions of a subscription may be together, files included.",
        c"A subscription that would need more stops.",
        &EXCEPTIONS_MAX_SIZE,
        1,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MB,
    );
    GucRegistry::define_int_guc(
        c"ha.sequence_buffer",
        c"How many values of a sequence subscribers are told ahead.",
        c"It grows by itself for a sequence that uses it up between two looks, which are five seconds apart.",
        &SEQUENCE_BUFFER,
        1,
        1_000_000,
        GucContext::Sighup,
        plain,
    );
    GucRegistry::define_int_guc(
        c"ha.max_slot_retained",
        c"How much WAL the slot of a subscriber may hold back on this server before it is ended.",
        c"0: without limit. A subscriber whose slot was ended has to be made again.",
        &MAX_SLOT_RETAINED,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MB,
    );
    GucRegistry::define_int_guc(
        c"ha.events_max_size",
        c"How large the file behind ha.events may grow before it is rotated.",
        c"One older file is kept beside it.",
        &EVENTS_MAX_SIZE,
        16,
        1_048_576,
        GucContext::Sighup,
        GucFlags::UNIT_KB,
    );
    GucRegistry::define_int_guc(
        c"ha.discarded_wal_max_size",
        c"How much WAL is kept that this server gave up when it came back to its group.",
        c"It lies in the state directory; the oldest makes way. 0: none is kept.",
        &DISCARDED_WAL_MAX_SIZE,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MB,
    );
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

/// Whether logical subscribers wait for standbys.
pub(crate) fn holds_back_subscribers() -> bool {
    HOLD_BACK_SUBSCRIBERS.get()
}

/// For how many tables counters are kept.
pub(crate) fn max_tracked_tables() -> usize {
    usize::try_from(MAX_TRACKED_TABLES.get()).unwrap_or_default()
}

/// How long after its commit a change may still meet a concurrent one.
pub(crate) fn conflict_horizon() -> Duration {
    Duration::from_secs(u64::from(CONFLICT_HORIZON.get().unsigned_abs()))
}

/// Of how many rows of a table a copy brings the exact versions.
pub(crate) fn max_row_versions() -> i32 {
    MAX_ROW_VERSIONS.get()
}

/// How long a delete is remembered at most.
pub(crate) fn dead_row_retention() -> Duration {
    Duration::from_secs(u64::from(DEAD_ROW_RETENTION.get().unsigned_abs()))
}

/// How many deletes are remembered at most.
pub(crate) fn max_dead_rows() -> i64 {
    i64::from(MAX_DEAD_ROWS.get())
}

/// How many rows wait for a unique value at most.
pub(crate) fn max_waiting_rows() -> i64 {
    i64::from(MAX_WAITING_ROWS.get())
}

/// How often subscribers are told up to when all of this node's changes have come.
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

/// `ha.exception_behaviour`.
pub(crate) fn exception_behaviour() -> Behaviour {
    match EXCEPTION_BEHAVIOUR.get() {
        ExceptionBehaviour::quarantine_transaction => Behaviour::Transaction,
        ExceptionBehaviour::quarantine_row => Behaviour::Rows,
        ExceptionBehaviour::stop => Behaviour::Stop,
    }
}

/// `ha.exception_attempts` and `ha.exception_retry_delay`.
pub(crate) fn exception_patience() -> Patience {
    Patience {
        attempts: EXCEPTION_ATTEMPTS.get().unsigned_abs(),
        first_wait: milliseconds(&EXCEPTION_RETRY_DELAY),
    }
}

/// `ha.exception_auto_retry`.
pub(crate) fn exception_auto_retry() -> bool {
    EXCEPTION_AUTO_RETRY.get()
}

/// `ha.exception_max_size` in bytes.
pub(crate) fn exception_max_size() -> u64 {
    u64::from(EXCEPTION_MAX_SIZE.get().unsigned_abs()) * 1024
}

/// How long a finished exception is kept.
pub(crate) fn exception_retention() -> Duration {
    Duration::from_secs(u64::from(EXCEPTION_RETENTION.get().unsigned_abs()))
}

/// How much may be pending of one subscription.
pub(crate) fn exception_limits() -> Limits {
    Limits {
        changes: u64::from(MAX_EXCEPTIONS.get().unsigned_abs()),
        bytes: u64::from(EXCEPTIONS_MAX_SIZE.get().unsigned_abs()) << 20,
    }
}

/// How many values of a sequence subscribers are told ahead.
pub(crate) fn sequence_buffer() -> i64 {
    i64::from(SEQUENCE_BUFFER.get().max(1))
}

/// How many tables of a subscription are copied at once.
pub(crate) fn sync_workers() -> usize {
    usize::try_from(SYNC_WORKERS.get()).unwrap_or(1)
}
