//! Settings of transactions that cannot be applied.

use std::time::Duration;

use pg_ha_replication::apply::quarantine::{ExceptionBehaviour, QuarantineLimits, RetryPolicy};
use pgrx::guc::PostgresGucEnum;

use super::milliseconds;

settings! {
    APPLY_FUNCTION_TIMEOUT: int(0, i32::MAX) = 30_000, c"ha.apply_function_timeout", Sighup | UNIT_MS,
        c"Sets the maximum duration of one call of a table owner's function while a change is applied.",
        c"It applies in schema mode automatic, and not to superusers' tables. 0 turns it off."
        => apply_function_timeout: i32;

    EXCEPTION_BEHAVIOUR: enum(BehaviourSetting) = BehaviourSetting::quarantine_transaction, c"ha.exception_behaviour", Sighup,
        c"Sets the action for a transaction that cannot be applied.",
        c"quarantine_transaction moves the whole transaction to ha.exceptions, and quarantine_row only the failing \
          changes. With stop, the subscription stops at the transaction and keeps retrying it.";

    EXCEPTION_ATTEMPTS: int(1, 1_000_000) = 3, c"ha.exception_attempts", Sighup,
        c"Sets the number of attempts to apply a transaction before it is quarantined.",
        c"One attempt is enough if another transaction was just quarantined for the same reason. Transient errors, \
          such as deadlocks, are not counted.";

    EXCEPTION_AUTO_RETRY: bool = true, c"ha.exception_auto_retry", Sighup,
        c"Retries quarantined transactions when the definition of a table that they failed on changes.",
        c"If off, they wait for ha.exception_retry()."
        => exception_auto_retry: bool;

    EXCEPTION_RETRY_DELAY: int(1, 60_000) = 100, c"ha.exception_retry_delay", Sighup | UNIT_MS,
        c"Sets the time to wait before retrying a transaction that could not be applied.",
        c"The delay doubles with each attempt, up to one minute.";

    EXCEPTION_MAX_SIZE: int(0, i32::MAX) = 10 * 1024, c"ha.exception_max_size", Sighup | UNIT_KB,
        c"Sets the maximum size of a quarantined transaction whose rows ha.exceptions shows.",
        c"Larger transactions are stored and retried all the same."
        => exception_max_size: u64;

    EXCEPTION_RETENTION: int(60, i32::MAX) = 30 * 24 * 3600, c"ha.exception_retention", Sighup | UNIT_S,
        c"Sets how long an applied or discarded exception stays in ha.exceptions.",
        c"Pending exceptions never expire."
        => exception_retention: Duration;

    MAX_EXCEPTIONS: int(1, 100_000_000) = 100_000, c"ha.max_exceptions", Sighup,
        c"Sets the maximum number of pending changes per subscription in ha.exceptions.",
        c"A subscription that would exceed the limit stops.";

    EXCEPTIONS_MAX_SIZE: int(1, i32::MAX) = 1024, c"ha.exceptions_max_size", Sighup | UNIT_MB,
        c"Sets the maximum total size of a subscription's pending exceptions, including files.",
        c"A subscription that would exceed the limit stops.";
}

/// The values of `ha.exception_behaviour`.
#[derive(Clone, Copy, PostgresGucEnum)]
#[allow(non_camel_case_types, reason = "as users write them")]
enum BehaviourSetting {
    quarantine_transaction,
    quarantine_row,
    stop,
}

/// `ha.exception_behaviour`.
pub(crate) fn exception_behaviour() -> ExceptionBehaviour {
    match EXCEPTION_BEHAVIOUR.get() {
        BehaviourSetting::quarantine_transaction => ExceptionBehaviour::Transaction,
        BehaviourSetting::quarantine_row => ExceptionBehaviour::Rows,
        BehaviourSetting::stop => ExceptionBehaviour::Stop,
    }
}

/// `ha.exception_attempts` and `ha.exception_retry_delay`.
pub(crate) fn exception_retry_policy() -> RetryPolicy {
    RetryPolicy {
        attempts: EXCEPTION_ATTEMPTS.get().unsigned_abs(),
        first_wait: milliseconds(&EXCEPTION_RETRY_DELAY),
    }
}

/// How much may be pending of one subscription.
pub(crate) fn exception_limits() -> QuarantineLimits {
    QuarantineLimits {
        changes: u64::from(MAX_EXCEPTIONS.get().unsigned_abs()),
        bytes: u64::from(EXCEPTIONS_MAX_SIZE.get().unsigned_abs()) << 20,
    }
}
