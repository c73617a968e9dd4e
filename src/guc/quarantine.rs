//! Settings of transactions that cannot be applied.

use std::time::Duration;

use pg_ha_replication::apply::quarantine::{ExceptionBehaviour, QuarantineLimits, RetryPolicy};
use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting, PostgresGucEnum};

use super::milliseconds;

static EXCEPTION_BEHAVIOUR: GucSetting<BehaviourSetting> =
    GucSetting::<BehaviourSetting>::new(BehaviourSetting::quarantine_transaction);
static APPLY_FUNCTION_TIMEOUT: GucSetting<i32> = GucSetting::<i32>::new(30_000);
static EXCEPTION_ATTEMPTS: GucSetting<i32> = GucSetting::<i32>::new(3);
static EXCEPTION_AUTO_RETRY: GucSetting<bool> = GucSetting::<bool>::new(true);
static EXCEPTION_RETRY_DELAY: GucSetting<i32> = GucSetting::<i32>::new(100);
static EXCEPTION_MAX_SIZE: GucSetting<i32> = GucSetting::<i32>::new(10 * 1024);
static EXCEPTION_RETENTION: GucSetting<i32> = GucSetting::<i32>::new(30 * 24 * 3600);
static MAX_EXCEPTIONS: GucSetting<i32> = GucSetting::<i32>::new(100_000);
static EXCEPTIONS_MAX_SIZE: GucSetting<i32> = GucSetting::<i32>::new(1024);

/// The values of `ha.exception_behaviour`.
#[derive(Clone, Copy, PostgresGucEnum)]
#[allow(non_camel_case_types, reason = "as users write them")]
enum BehaviourSetting {
    quarantine_transaction,
    quarantine_row,
    stop,
}

pub(super) fn define() {
    GucRegistry::define_int_guc(
        c"ha.apply_function_timeout",
        c"Sets the maximum duration of one call of a table owner's function while a change is applied.",
        c"It applies in schema mode automatic, and not to superusers' tables. 0 turns it off.",
        &APPLY_FUNCTION_TIMEOUT,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_enum_guc(
        c"ha.exception_behaviour",
        c"Sets the action for a transaction that cannot be applied.",
        c"quarantine_transaction moves the whole transaction to ha.exceptions, and quarantine_row only the failing \
          changes. With stop, the subscription stops at the transaction and keeps retrying it.",
        &EXCEPTION_BEHAVIOUR,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.exception_attempts",
        c"Sets the number of attempts to apply a transaction before it is quarantined.",
        c"One attempt is enough if another transaction was just quarantined for the same reason. Transient errors, \
          such as deadlocks, are not counted.",
        &EXCEPTION_ATTEMPTS,
        1,
        1_000_000,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_bool_guc(
        c"ha.exception_auto_retry",
        c"Retries quarantined transactions when the definition of a table that they failed on changes.",
        c"If off, they wait for ha.exception_retry().",
        &EXCEPTION_AUTO_RETRY,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.exception_retry_delay",
        c"Sets the time to wait before retrying a transaction that could not be applied.",
        c"The delay doubles with each attempt, up to one minute.",
        &EXCEPTION_RETRY_DELAY,
        1,
        60_000,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_int_guc(
        c"ha.exception_max_size",
        c"Sets the maximum size of a quarantined transaction whose rows ha.exceptions shows.",
        c"Larger transactions are stored and retried all the same.",
        &EXCEPTION_MAX_SIZE,
        0,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_KB,
    );
    GucRegistry::define_int_guc(
        c"ha.exception_retention",
        c"Sets how long an applied or discarded exception stays in ha.exceptions.",
        c"Pending exceptions never expire.",
        &EXCEPTION_RETENTION,
        60,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_S,
    );
    GucRegistry::define_int_guc(
        c"ha.max_exceptions",
        c"Sets the maximum number of pending changes per subscription in ha.exceptions.",
        c"A subscription that would exceed the limit stops.",
        &MAX_EXCEPTIONS,
        1,
        100_000_000,
        GucContext::Sighup,
        GucFlags::default(),
    );
    GucRegistry::define_int_guc(
        c"ha.exceptions_max_size",
        c"Sets the maximum total size of a subscription's pending exceptions, including files.",
        c"A subscription that would exceed the limit stops.",
        &EXCEPTIONS_MAX_SIZE,
        1,
        i32::MAX,
        GucContext::Sighup,
        GucFlags::UNIT_MB,
    );
}

/// `ha.apply_function_timeout` in milliseconds.
pub(crate) fn apply_function_timeout() -> i32 {
    APPLY_FUNCTION_TIMEOUT.get()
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
pub(crate) fn exception_limits() -> QuarantineLimits {
    QuarantineLimits {
        changes: u64::from(MAX_EXCEPTIONS.get().unsigned_abs()),
        bytes: u64::from(EXCEPTIONS_MAX_SIZE.get().unsigned_abs()) << 20,
    }
}
