//! Giving way: when the holder of the DDL lock releases it to try again, and when a session that waits for it fails.
//!
//! The [`Budget`](super::deadline::Budget) of a freeze measures the timeout that is chosen here.

use std::time::Duration;

use super::deadline::Wait;

/// How long a statement's first freeze waits before it gives way.
const FIRST_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a later one waits for a table. A longer wait in its lock queue would hold up the stream.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a session may keep an applier waiting while it waits for another group's attempt. That attempt needs the
/// applier to finish, or this one needs it afterwards.
const DEADLOCK_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether a statement gives way while its freeze waits. It changes only from `Limited` to one of the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TurnTimeout {
    /// It does not: the transaction has done something under the DDL lock that is not to be repeated.
    Unlimited,
    /// Its next freeze gives way after this time.
    Limited(Duration),
    /// That freeze has given way, during this kind of wait.
    Exhausted(Wait),
}

impl TurnTimeout {
    /// The time after which the next freeze gives way.
    #[must_use]
    pub fn limit(self) -> Option<Duration> {
        match self {
            TurnTimeout::Limited(limit) => Some(limit),
            TurnTimeout::Unlimited | TurnTimeout::Exhausted(_) => None,
        }
    }

    /// What is left after a freeze. One that has not given way is kept, so no later one may give way.
    #[must_use]
    pub fn after(gave_way: Option<Wait>) -> TurnTimeout {
        gave_way.map_or(TurnTimeout::Unlimited, TurnTimeout::Exhausted)
    }
}

/// The turns that one statement takes with the DDL lock.
#[derive(Debug, Clone, Copy)]
pub struct Turns {
    /// The timeout of the next turn. It never shrinks.
    timeout: Duration,
}

impl Default for Turns {
    fn default() -> Turns {
        Turns {
            timeout: FIRST_TIMEOUT,
        }
    }
}

impl Turns {
    /// The timeout of the next turn. `lock_time`: how long the statement may still wait for locks.
    #[must_use]
    pub fn timeout(self, lock_time: Duration) -> TurnTimeout {
        TurnTimeout::Limited(self.timeout.min(lock_time))
    }

    /// Counts a turn that has given way. A steady lag may need a longer freeze.
    pub fn gave_way(&mut self, wait: Wait) {
        self.timeout = match wait {
            Wait::Lock => self.timeout.max(LOCK_TIMEOUT),
            Wait::Progress | Wait::Stall => self.timeout.saturating_mul(2),
        };
    }
}

/// Finds a deadlock between a session that has lost a ballot and the holder of the lock. The server cannot see it.
#[derive(Debug, Default)]
pub struct DeadlockWatch {
    /// Since when every look has found an applier waiting for the session, and a holder that would not give way.
    since: Option<Duration>,
}

impl DeadlockWatch {
    /// Takes a look after a lost ballot. Returns whether the session must fail.
    pub fn is_deadlock(&mut self, now: Duration, blocks_applier: bool, holder_gives_way: bool) -> bool {
        self.since = (blocks_applier && !holder_gives_way).then(|| self.since.unwrap_or(now));
        self.since
            .is_some_and(|since| now.saturating_sub(since) >= DEADLOCK_TIMEOUT)
    }
}
