//! Settings of failover: fence, restart and rejoin.

use std::ffi::CString;
use std::time::Duration;

use pg_ha_model::Millis;
use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting, PostgresGucEnum};

use super::{milliseconds, text};
use crate::pg::config;

static FENCE_READS: GucSetting<bool> = GucSetting::<bool>::new(true);
static FAILOVER_ONLY: GucSetting<bool> = GucSetting::<bool>::new(false);
static RESTART_METHOD: GucSetting<RestartMethod> = GucSetting::<RestartMethod>::new(RestartMethod::exec);
static RESTART_COMMAND: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
static ROLE_CHANGE_COMMAND: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
static LOCAL_PARAMETERS: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
static STOP_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(60_000);
static MIN_LEASE_DURATION: GucSetting<i32> = GucSetting::<i32>::new(0);
static HOLD_BACK_SUBSCRIBERS: GucSetting<bool> = GucSetting::<bool>::new(true);
static MAX_ARCHIVE_RETAINED: GucSetting<i32> = GucSetting::<i32>::new(4096);
static MIN_FREE_SPACE: GucSetting<i32> = GucSetting::<i32>::new(0);
static SCRUB_INTERVAL: GucSetting<i32> = GucSetting::<i32>::new(7 * 86_400);
static WARM_INTERVAL: GucSetting<i32> = GucSetting::<i32>::new(60);
static DISCARDED_WAL_MAX_SIZE: GucSetting<i32> = GucSetting::<i32>::new(1024);

/// The values of `ha.restart_method`.
#[derive(Clone, Copy, PartialEq, Eq, PostgresGucEnum)]
#[allow(non_camel_case_types, reason = "as users write them")]
enum RestartMethod {
    exec,
    command,
}

pub(super) fn define() {
    define_local_parameters();
    define_failover_only();
    define_scrub_interval();
    define_warm_interval();
    GucRegistry::define_bool_guc(
        c"ha.fence_reads",
        c"Rejects reads of user tables on a primary that the other members may have replaced.",
        c"Another member may have become primary and have newer rows. Standbys are always readable.",
        &FENCE_READS,
        GucContext::Suset,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.min_lease_duration",
        c"Sets how far a primary shortens its lease while the members answer punctually.",
        c"A primary that hangs or is cut off is then replaced sooner. 0 keeps the group's lease_duration.",
        &MIN_LEASE_DURATION,
        0,
        60_000,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_enum_guc(
        c"ha.restart_method",
        c"Sets how a server restarts to become a standby.",
        c"With exec, it restarts in place and keeps its process ID. With command, it runs ha.restart_command.",
        &RESTART_METHOD,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_string_guc(
        c"ha.restart_command",
        c"Sets the shell command that restarts this server if ha.restart_method is command.",
        c"The command runs as the server's user. It must stop the server and start it again.",
        &RESTART_COMMAND,
        GucContext::Sighup,
        GucFlags::SUPERUSER_ONLY,
    );
    GucRegistry::define_string_guc(
        c"ha.role_change_command",
        c"Sets the shell command that runs after this server has become primary or standby.",
        c"The role and the node's name are appended as arguments.",
        &ROLE_CHANGE_COMMAND,
        GucContext::Sighup,
        GucFlags::SUPERUSER_ONLY,
    );
    GucRegistry::define_int_guc(
        c"ha.stop_timeout",
        c"Sets the time allowed for the shutdown of an in-place restart.",
        c"After this time the shutdown becomes immediate. 0 disables the timeout.",
        &STOP_TIMEOUT,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_bool_guc(
        c"ha.hold_back_subscribers",
        c"Makes logical subscribers wait for the standbys that can be promoted automatically.",
        c"If off, subscribers receive changes at once and may be ahead of the next primary.",
        &HOLD_BACK_SUBSCRIBERS,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.max_archive_retained",
        c"Sets the maximum amount of WAL that a standby retains until the primary has archived it.",
        c"Beyond this amount, or max_slot_wal_keep_size, a promotion leaves a gap in the archive.",
        &MAX_ARCHIVE_RETAINED,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MB,
    );
    GucRegistry::define_int_guc(
        c"ha.min_free_space",
        c"Sets the free space on the disk of pg_wal below which the slot that retains the most WAL is invalidated.",
        c"At most a quarter of the disk is kept free. 0 lets slots fill the disk.",
        &MIN_FREE_SPACE,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MB,
    );
    GucRegistry::define_int_guc(
        c"ha.discarded_wal_max_size",
        c"Sets the maximum amount of diverged WAL that this server saves when it rejoins its group.",
        c"The WAL is saved in the state directory, and the oldest is removed first. 0 saves none.",
        &DISCARDED_WAL_MAX_SIZE,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MB,
    );
}

fn define_local_parameters() {
    GucRegistry::define_string_guc(
        c"ha.local_parameters",
        c"Lists the parameters that this member does not take from its group.",
        c"Their lines in postgresql.auto.conf are left to the administrator. This needs no quorum.",
        &LOCAL_PARAMETERS,
        GucContext::Sighup,
        GucFlags::default(),
    );
}

fn define_failover_only() {
    GucRegistry::define_bool_guc(
        c"ha.failover_only",
        c"Lets a node run without the settings that only multi-master needs.",
        c"Multi-master cannot wake until wal_level is logical and track_commit_timestamp is on.",
        &FAILOVER_ONLY,
        GucContext::Sighup,
        GucFlags::default(),
    );
}

fn define_scrub_interval() {
    GucRegistry::define_int_guc(
        c"ha.scrub_interval",
        c"Sets the time in which this member reads all its data pages once, and verifies their checksums.",
        c"0 turns that off. A page on which a query fails is still checked.",
        &SCRUB_INTERVAL,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_S,
    );
}

/// `ha.scrub_interval`; None: there are no passes.
pub(crate) fn scrub_interval() -> Option<Duration> {
    Some(Duration::from_secs(SCRUB_INTERVAL.get().unsigned_abs().into())).filter(|time| !time.is_zero())
}

fn define_warm_interval() {
    GucRegistry::define_int_guc(
        c"ha.warm_interval",
        c"Sets how often a standby that could be promoted reads ahead what the primary has in memory.",
        c"0 turns that off.",
        &WARM_INTERVAL,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_S,
    );
}

/// `ha.warm_interval`; None: nothing is read ahead.
pub(crate) fn warm_interval() -> Option<Duration> {
    Some(Duration::from_secs(WARM_INTERVAL.get().unsigned_abs().into())).filter(|time| !time.is_zero())
}

/// `ha.failover_only`.
pub(crate) fn failover_only() -> bool {
    FAILOVER_ONLY.get()
}

/// `ha.local_parameters`, unless it is empty.
pub(crate) fn local_parameters() -> Option<String> {
    text(&LOCAL_PARAMETERS)
}

/// `ha.min_lease_duration`; None: the lease does not adapt.
pub(crate) fn min_lease_duration() -> Option<Millis> {
    Some(Millis(MIN_LEASE_DURATION.get().unsigned_abs().into())).filter(|shortest| shortest.0 > 0)
}

/// `ha.fence_reads`.
pub(crate) fn fence_reads() -> bool {
    config::value(&FENCE_READS)
}

/// `ha.restart_command`, where `ha.restart_method` asks for it and it is set.
pub(crate) fn restart_command() -> Option<String> {
    text(&RESTART_COMMAND).filter(|_| RESTART_METHOD.get() == RestartMethod::command)
}

/// Whether `ha.restart_method` asks for a command that is not there.
pub(crate) fn lacks_restart_command() -> bool {
    RESTART_METHOD.get() == RestartMethod::command && text(&RESTART_COMMAND).is_none()
}

/// `ha.role_change_command`, if it is set.
pub(crate) fn role_change_command() -> Option<String> {
    text(&ROLE_CHANGE_COMMAND).filter(|command| !command.trim().is_empty())
}

/// `ha.stop_timeout`; None: there is no limit.
pub(crate) fn stop_timeout() -> Option<Duration> {
    Some(milliseconds(&STOP_TIMEOUT)).filter(|limit| !limit.is_zero())
}

/// `ha.discarded_wal_max_size` in bytes.
pub(crate) fn discarded_wal_max_bytes() -> u64 {
    u64::from(DISCARDED_WAL_MAX_SIZE.get().unsigned_abs()) << 20
}

/// Whether logical subscribers wait for standbys.
pub(crate) fn holds_back_subscribers() -> bool {
    HOLD_BACK_SUBSCRIBERS.get()
}

/// `ha.min_free_space` in bytes; None: slots may fill the disk.
pub(crate) fn min_free_space() -> Option<u64> {
    let megabytes = u64::from(MIN_FREE_SPACE.get().unsigned_abs());
    (megabytes > 0).then_some(megabytes << 20)
}

/// `ha.max_archive_retained` in bytes.
pub(crate) fn max_archive_retained() -> u64 {
    u64::from(MAX_ARCHIVE_RETAINED.get().unsigned_abs()) << 20
}
