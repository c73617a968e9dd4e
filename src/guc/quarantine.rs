//! Settings of transactions that cannot be applied.

use std::time::Duration;

use pg_ha_replication::apply::quarantine::{Behaviour, Limits, Patience};
use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting, PostgresGucEnum};

use super::milliseconds;

static EXCEPTION_BEHAVIOUR: GucSetting<ExceptionBehaviour> =
    GucSetting::<ExceptionBehaviour>::new(ExceptionBehaviour::quarantine_transaction);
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
enum ExceptionBehaviour {
    quarantine_transaction,
    quarantine_row,
    stop,
}

pub(super) fn define() {
    GucRegistry::define_enum_guc(
        c"ha.exception_behaviour",
        c"What becomes of a transaction that cannot be applied.",
        c"quarantine_transaction: all of it is set aside in ha.exceptions; quarantine_row: those of its changes that fail; \
          stop: the subscription stops and goes on trying.",
        &EXCEPTION_BEHAVIOUR,
        GucContext::Sighup,
        GucFlags::default(),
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
        GucFlags::default(),
    );
    GucRegistry::define_bool_guc(
        c"ha.exception_auto_retry",
        c"Whether what was set aside is retried when a table that it failed at is changed here.",
        c"Off: it waits for ha.exception_retry().",
        &EXCEPTION_AUTO_RETRY,
        GucContext::Sighup,
        GucFlags::default(),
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
        GucFlags::default(),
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
