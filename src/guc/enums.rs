//! The words of settings that take one of a few.

use pgrx::guc::PostgresGucEnum;

/// The words of `ha.restart_method`.
#[derive(Clone, Copy, PartialEq, Eq, PostgresGucEnum)]
#[allow(non_camel_case_types, reason = "as users write them")]
pub(super) enum RestartMethod {
    exec,
    command,
}

/// The words of `ha.clock_skew_action`.
#[derive(Clone, Copy, PartialEq, Eq, PostgresGucEnum)]
#[allow(non_camel_case_types, reason = "as users write them")]
pub(super) enum ClockSkewAction {
    refuse,
    warn,
}

/// The values of `ha.conflict_resolution`.
#[derive(Clone, Copy, PostgresGucEnum)]
pub(super) enum ConflictResolution {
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

/// The words of `ha.exception_behaviour`.
#[derive(Clone, Copy, PostgresGucEnum)]
#[allow(non_camel_case_types, reason = "as users write them")]
pub(super) enum ExceptionBehaviour {
    quarantine_transaction,
    quarantine_row,
    stop,
}
