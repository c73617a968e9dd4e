//! Retry policy of the applier: decides what follows a failed attempt to apply a transaction.

use std::time::Duration;

use super::quarantine::{self, ErrorClass, ExceptionBehaviour, RetryAction, RetryPolicy};

/// Retries after transient errors before the stream is restarted.
pub const MAX_TRANSIENT_RETRIES: u32 = 5;

const UNIQUE_VIOLATION: &str = "23505";
const QUERY_CANCELED: &str = "57014";
const EXCLUSION_VIOLATION: &str = "23P01";

/// How the next attempt is made, and how many have failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attempts {
    /// The work starts outside a transaction, so it can be repeated after an abort.
    pub repeatable: bool,
    /// Rows are inserted without an index lookup first.
    pub optimistic: bool,
    /// Unique and exclusion constraints are checked for conflicting rows before each write.
    pub precheck: bool,
    /// Each change runs in a subtransaction, and is quarantined if it fails.
    pub by_rows: bool,
    transient_failures: u32,
    permanent_failures: u32,
}

impl Attempts {
    /// The state before the first attempt.
    pub fn new(repeatable: bool, optimistic: bool) -> Attempts {
        Attempts {
            repeatable,
            optimistic,
            precheck: false,
            by_rows: false,
            transient_failures: 0,
            permanent_failures: 0,
        }
    }

    /// The class of an error that came out of a table owner's function, which can raise any SQLSTATE. It gets the
    /// retries of a transient error, unless the function was canceled, but it never ends the stream.
    pub fn class_of_owners_error(&self, sqlstate: &str) -> ErrorClass {
        if self.repeatable && self.transient_failures < MAX_TRANSIENT_RETRIES && sqlstate != QUERY_CANCELED {
            quarantine::classify(sqlstate)
        } else {
            ErrorClass::Permanent
        }
    }
}

/// How an error reached the retry loop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorSource {
    /// PostgreSQL raised it.
    Server,
    /// PostgreSQL raised it, and the applier caught it and passed it on.
    Rethrown,
    /// The applier's own code returned it.
    Applier,
    /// Nothing has failed, but a change must not overtake a quarantined one.
    Blocked,
}

/// The error that ended an attempt.
#[derive(Debug, Clone, Copy)]
pub struct AttemptError<'e> {
    /// The source of the error.
    pub source: ErrorSource,
    /// None if it concerns the stream or this server rather than the transaction.
    pub class: Option<ErrorClass>,
    /// Its SQLSTATE.
    pub sqlstate: &'e str,
}

/// How much of the failed transaction is available for quarantine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Available {
    /// No transaction was in progress, or it must not be quarantined.
    Nothing,
    /// Only one of its frames.
    Part,
    /// All of it.
    All {
        /// Another transaction was just quarantined for the same error on the same table.
        repeated_error: bool,
    },
}

/// The action after a failed attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextAttempt {
    /// Retry at once: an optimistic insert hit an existing row.
    WithLookup,
    /// Retry at once, and resolve conflicts on secondary unique constraints.
    WithPrecheck,
    /// Retry at once, and quarantine the changes that fail.
    ByRows,
    /// Retry after this short delay.
    AfterTransient(Duration),
    /// Retry after this delay, which may be long.
    AfterPermanent(Duration),
    /// Quarantine the whole transaction.
    Quarantine {
        /// Attempts that failed with a permanent error.
        attempts: u32,
    },
    /// End the stream, and spool the transaction when it is sent again.
    FailAndSpool,
    /// End the stream.
    Fail,
}

/// Chooses the action after `error`, and updates `attempts` for the next attempt.
///
/// `available` may have to read the whole transaction, so it is called only if the decision depends on it.
///
/// # Errors
/// The error of `available`.
pub fn next_attempt<E>(
    attempts: &mut Attempts,
    error: AttemptError<'_>,
    behaviour: ExceptionBehaviour,
    policy: RetryPolicy,
    available: impl FnOnce() -> Result<Available, E>,
) -> Result<NextAttempt, E> {
    let permanent = error.class == Some(ErrorClass::Permanent);
    let value_taken = [UNIQUE_VIOLATION, EXCLUSION_VIOLATION].contains(&error.sqlstate);
    match error.source {
        ErrorSource::Blocked => {
            return Ok(match available()? {
                Available::All { .. } => NextAttempt::Quarantine { attempts: 0 },
                Available::Part => NextAttempt::FailAndSpool,
                Available::Nothing => NextAttempt::Fail,
            });
        }
        ErrorSource::Applier if !permanent => return Ok(NextAttempt::Fail),
        ErrorSource::Server if attempts.optimistic && error.sqlstate == UNIQUE_VIOLATION => {
            attempts.optimistic = false;
            return Ok(NextAttempt::WithLookup);
        }
        // A row with another key holds a value that one of these rows needs. The newer row gets it.
        ErrorSource::Server if attempts.repeatable && !attempts.precheck && value_taken => {
            (attempts.optimistic, attempts.precheck) = (false, true);
            return Ok(NextAttempt::WithPrecheck);
        }
        _ => {}
    }
    // A local transaction may have taken the value between the lookup and the insert.
    let may_be_race = value_taken && attempts.permanent_failures == 0;
    if (error.class == Some(ErrorClass::Transient) || may_be_race)
        && attempts.repeatable
        && attempts.transient_failures < MAX_TRANSIENT_RETRIES
    {
        attempts.transient_failures += 1;
        let delay = Duration::from_millis(10 << attempts.transient_failures);
        return Ok(NextAttempt::AfterTransient(delay));
    }
    if !permanent {
        return Ok(NextAttempt::Fail);
    }
    let repeated_error = match available()? {
        // A unique conflict can be resolved once the whole transaction is here, even if quarantine is off.
        Available::Part if behaviour != ExceptionBehaviour::Stop || value_taken => {
            return Ok(NextAttempt::FailAndSpool);
        }
        Available::Part | Available::Nothing => return Ok(NextAttempt::Fail),
        Available::All { repeated_error } => repeated_error,
    };
    attempts.permanent_failures += 1;
    attempts.optimistic = false;
    Ok(
        match quarantine::next_action(behaviour, attempts.permanent_failures, repeated_error, policy) {
            RetryAction::Stop => NextAttempt::Fail,
            RetryAction::Retry(delay) => NextAttempt::AfterPermanent(delay),
            RetryAction::QuarantineRows if !attempts.by_rows => {
                // Without the precheck, a row that only has to be parked would be quarantined.
                (attempts.by_rows, attempts.precheck) = (true, true);
                NextAttempt::ByRows
            }
            // A transaction that fails even row by row fails at its commit.
            RetryAction::QuarantineRows | RetryAction::QuarantineTransaction => NextAttempt::Quarantine {
                attempts: attempts.permanent_failures,
            },
        },
    )
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::ErrorSource::{Applier, Rethrown, Server};
    use super::NextAttempt::{
        AfterPermanent, AfterTransient, ByRows, Fail, FailAndSpool, Quarantine, WithLookup, WithPrecheck,
    };
    use super::*;

    const WAIT: Duration = Duration::from_secs(1);
    const POLICY: RetryPolicy = RetryPolicy {
        attempts: 2,
        first_wait: WAIT,
    };
    const ALL: Available = Available::All {
        repeated_error: false,
    };

    fn error(source: ErrorSource, sqlstate: &str) -> AttemptError<'_> {
        AttemptError {
            source,
            class: Some(quarantine::classify(sqlstate)),
            sqlstate,
        }
    }

    #[test]
    fn an_owners_error_ends_as_a_permanent_one() {
        let mut attempts = Attempts::new(true, false);
        assert_eq!(attempts.class_of_owners_error("40P01"), ErrorClass::Transient);
        assert_eq!(
            attempts.class_of_owners_error(QUERY_CANCELED),
            ErrorClass::Permanent
        );
        attempts.transient_failures = MAX_TRANSIENT_RETRIES;
        assert_eq!(attempts.class_of_owners_error("40P01"), ErrorClass::Permanent);
        assert_eq!(
            Attempts::new(false, false).class_of_owners_error("53100"),
            ErrorClass::Permanent
        );
    }

    #[test]
    fn a_blocked_transaction_is_quarantined_whole_and_at_once() {
        for behaviour in [ExceptionBehaviour::Transaction, ExceptionBehaviour::Stop] {
            for (available, wanted) in [
                (ALL, Quarantine { attempts: 0 }),
                (Available::Part, FailAndSpool),
                (Available::Nothing, Fail),
            ] {
                let blocked = error(ErrorSource::Blocked, "55000");
                let found = actions(&mut Attempts::new(true, true), blocked, behaviour, available);
                assert_eq!(found, [wanted]);
            }
        }
    }

    /// The actions if every attempt fails with the same error.
    fn actions(
        attempts: &mut Attempts,
        error: AttemptError<'_>,
        behaviour: ExceptionBehaviour,
        available: Available,
    ) -> Vec<NextAttempt> {
        let mut actions = Vec::new();
        while !matches!(actions.last(), Some(Fail | FailAndSpool | Quarantine { .. })) {
            assert!(actions.len() < 20, "no end: {actions:?}");
            let Ok(next) = next_attempt(attempts, error, behaviour, POLICY, || {
                Ok::<_, Infallible>(available)
            });
            actions.push(next);
        }
        actions
    }

    fn from_start(
        error: AttemptError<'_>,
        behaviour: ExceptionBehaviour,
        available: Available,
    ) -> Vec<NextAttempt> {
        actions(&mut Attempts::new(true, true), error, behaviour, available)
    }

    fn transient_retries() -> [NextAttempt; 5] {
        [20, 40, 80, 160, 320].map(|ms| AfterTransient(Duration::from_millis(ms)))
    }

    #[test]
    fn transient_errors_back_off_and_are_never_quarantined() {
        for source in [Server, Rethrown] {
            let found = from_start(error(source, "40P01"), ExceptionBehaviour::Transaction, ALL);
            assert_eq!(found, [&transient_retries()[..], &[Fail]].concat());
        }
    }

    #[test]
    fn corruption_and_the_appliers_own_transient_errors_end_the_stream() {
        let unclassified = AttemptError {
            class: None,
            ..error(Applier, "XX000")
        };
        for error in [error(Server, "XX001"), error(Applier, "08006"), unclassified] {
            assert_eq!(from_start(error, ExceptionBehaviour::Transaction, ALL), [Fail]);
        }
    }

    #[test]
    fn unique_violation_escalates_from_lookup_to_quarantine() {
        let found = from_start(error(Server, "23505"), ExceptionBehaviour::Transaction, ALL);
        let end = [AfterPermanent(WAIT), Quarantine { attempts: 2 }];
        assert_eq!(
            found,
            [&[WithLookup, WithPrecheck][..], &transient_retries(), &end].concat()
        );
    }

    #[test]
    fn exclusion_violation_starts_with_the_precheck() {
        assert_eq!(
            from_start(error(Server, "23P01"), ExceptionBehaviour::Stop, ALL)[0],
            WithPrecheck
        );
    }

    #[test]
    fn permanent_errors_follow_the_exception_behaviour() {
        let check = error(Server, "23514");
        assert_eq!(from_start(check, ExceptionBehaviour::Stop, ALL), [Fail]);
        assert_eq!(
            from_start(check, ExceptionBehaviour::Transaction, ALL),
            [AfterPermanent(WAIT), Quarantine { attempts: 2 }]
        );
        let mut attempts = Attempts::new(true, true);
        assert_eq!(
            actions(&mut attempts, check, ExceptionBehaviour::Rows, ALL),
            [AfterPermanent(WAIT), ByRows, Quarantine { attempts: 3 }]
        );
        assert!(attempts.by_rows && attempts.precheck && !attempts.optimistic);
    }

    #[test]
    fn repeated_error_is_quarantined_at_once() {
        let repeated = Available::All { repeated_error: true };
        let found = from_start(error(Applier, "42P01"), ExceptionBehaviour::Transaction, repeated);
        assert_eq!(found, [Quarantine { attempts: 1 }]);
    }

    #[test]
    fn later_frame_is_never_retried_and_is_spooled_if_that_can_help() {
        for (sqlstate, behaviour, available, expected) in [
            ("40P01", ExceptionBehaviour::Transaction, Available::Part, Fail),
            (
                "23514",
                ExceptionBehaviour::Transaction,
                Available::Part,
                FailAndSpool,
            ),
            ("23514", ExceptionBehaviour::Transaction, Available::Nothing, Fail),
            ("23514", ExceptionBehaviour::Stop, Available::Part, Fail),
            ("23505", ExceptionBehaviour::Stop, Available::Part, FailAndSpool),
        ] {
            let mut attempts = Attempts::new(false, false);
            let found = actions(&mut attempts, error(Server, sqlstate), behaviour, available);
            assert_eq!(found, [expected], "{sqlstate} {behaviour:?}");
        }
    }

    #[test]
    fn transaction_is_read_only_after_a_permanent_error() {
        let next = |sqlstate| {
            let attempts = &mut Attempts::new(true, false);
            next_attempt(
                attempts,
                error(Server, sqlstate),
                ExceptionBehaviour::Rows,
                POLICY,
                || Err("read"),
            )
        };
        assert_eq!(next("40001"), Ok(transient_retries()[0]));
        assert_eq!(next("23514"), Err("read"));
    }
}
