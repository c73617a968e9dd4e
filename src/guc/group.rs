//! Settings of failover: fence, restart and rejoin.

use std::time::Duration;

use pg_ha_model::Millis;
use pgrx::guc::PostgresGucEnum;

use super::text;

settings! {
    FENCE_READS: bool = true, c"ha.fence_reads", Suset,
        c"Rejects reads of user tables on a primary that the other members may have replaced.",
        c"Another member may have become primary and have newer rows. Standbys are always readable."
        => fence_reads: bool;

    MIN_LEASE_DURATION: int(0, 60_000) = 0, c"ha.min_lease_duration", Sighup | UNIT_MS,
        c"Sets how far a primary shortens its lease while the members answer punctually.",
        c"A primary that hangs or is cut off is then replaced sooner. 0 keeps the group's lease_duration.";

    RESTART_METHOD: enum(RestartMethod) = RestartMethod::exec, c"ha.restart_method", Sighup,
        c"Sets how a server restarts to become a standby.",
        c"With exec, it restarts in place and keeps its process ID. With command, it runs ha.restart_command.";

    RESTART_COMMAND: text = Some(c""), c"ha.restart_command", Sighup | SUPERUSER_ONLY,
        c"Sets the shell command that restarts this server if ha.restart_method is command.",
        c"The command runs as the server's user. It must stop the server and start it again.";

    ROLE_CHANGE_COMMAND: text = Some(c""), c"ha.role_change_command", Sighup | SUPERUSER_ONLY,
        c"Sets the shell command that runs after this server has become primary or standby.",
        c"The role and the node's name are appended as arguments.";

    STOP_TIMEOUT: int(0, i32::MAX) = 60_000, c"ha.stop_timeout", Sighup | UNIT_MS,
        c"Sets the time allowed for the shutdown of an in-place restart.",
        c"After this time the shutdown becomes immediate. 0 disables the timeout."
        => stop_timeout: Option<Duration>;

    HOLD_BACK_SUBSCRIBERS: bool = true, c"ha.hold_back_subscribers", Sighup,
        c"Makes logical subscribers wait for the standbys that can be promoted automatically.",
        c"If off, subscribers receive changes at once and may be ahead of the next primary."
        => holds_back_subscribers: bool;

    MAX_ARCHIVE_RETAINED: int(0, i32::MAX) = 4096, c"ha.max_archive_retained", Sighup | UNIT_MB,
        c"Sets the maximum amount of WAL that a standby retains until the primary has archived it.",
        c"Beyond this amount, or max_slot_wal_keep_size, a promotion leaves a gap in the archive."
        => max_archive_retained: u64;

    MIN_FREE_SPACE: int(0, i32::MAX) = 0, c"ha.min_free_space", Sighup | UNIT_MB,
        c"Sets the free space on the disk of pg_wal below which the slot that retains the most WAL is invalidated.",
        c"At most a quarter of the disk is kept free. 0 lets slots fill the disk.";

    DISCARDED_WAL_MAX_SIZE: int(0, i32::MAX) = 1024, c"ha.discarded_wal_max_size", Sighup | UNIT_MB,
        c"Sets the maximum amount of diverged WAL that this server saves when it rejoins its group.",
        c"The WAL is saved in the state directory, and the oldest is removed first. 0 saves none."
        => discarded_wal_max_bytes: u64;

    LOCAL_PARAMETERS: text = Some(c""), c"ha.local_parameters", Sighup,
        c"Lists the parameters that this member does not take from its group.",
        c"Their lines in postgresql.auto.conf are left to the administrator. This needs no quorum."
        => local_parameters: Option<String>;

    FAILOVER_ONLY: bool = false, c"ha.failover_only", Sighup,
        c"Lets a node run without the settings that only multi-master needs.",
        c"Multi-master cannot wake until wal_level is logical and track_commit_timestamp is on."
        => failover_only: bool;

    SCRUB_INTERVAL: int(0, i32::MAX) = 7 * 86_400, c"ha.scrub_interval", Sighup | UNIT_S,
        c"Sets the time in which this member reads all its data pages once, and verifies their checksums.",
        c"0 turns that off. A page on which a query fails is still checked."
        => scrub_interval: Option<Duration>;

    WARM_INTERVAL: int(0, i32::MAX) = 60, c"ha.warm_interval", Sighup | UNIT_S,
        c"Sets how often a standby that could be promoted reads ahead what the primary has in memory.",
        c"0 turns that off."
        => warm_interval: Option<Duration>;
}

/// The values of `ha.restart_method`.
#[derive(Clone, Copy, PartialEq, Eq, PostgresGucEnum)]
#[allow(non_camel_case_types, reason = "as users write them")]
enum RestartMethod {
    exec,
    command,
}

/// `ha.min_lease_duration`; None: the lease does not adapt.
pub(crate) fn min_lease_duration() -> Option<Millis> {
    Some(Millis(MIN_LEASE_DURATION.get().unsigned_abs().into())).filter(|shortest| shortest.0 > 0)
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

/// `ha.min_free_space` in bytes; None: slots may fill the disk.
pub(crate) fn min_free_space() -> Option<u64> {
    let megabytes = u64::from(MIN_FREE_SPACE.get().unsigned_abs());
    (megabytes > 0).then_some(megabytes << 20)
}
