//! How long waking and dissolving wait in a lock's queue, where the application's later transactions wait too.
//!
//! A lock that transactions hold one after another is never free, so the wait must be longer than one of them. Queueing
//! behind a single long transaction only holds up the others. Watching the holders end distinguishes the two.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The wait at first. It is below the default of `deadlock_timeout`.
pub const FIRST: Duration = Duration::from_millis(700);
/// A transaction that lasts longer than this is never queued behind.
pub const SHORT_TRANSACTION: Duration = Duration::from_secs(10);
/// A holder may live this much longer than its age when it was last seen.
const UNSEEN: Duration = Duration::from_millis(500);
/// The longest wait.
pub const LONGEST: Duration = Duration::from_secs(15);

/// A transaction that has a conflicting lock.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holder {
    /// As `virtualtransaction` in `pg_locks`.
    pub transaction: String,
    pub age: Duration,
}

/// The wait of one caller. It grows to fit the transactions that it meets.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LockWait {
    learned: Duration,
    /// The holders that were in the way of an earlier attempt, each at its last known age.
    watched: Vec<Holder>,
}

impl LockWait {
    pub fn get(&self) -> Duration {
        self.learned.max(FIRST)
    }

    /// An attempt has got its lock.
    pub fn succeeded(&mut self) {
        self.watched.clear();
    }

    /// An attempt has failed because of these holders.
    pub fn failed(&mut self, holders: Vec<Holder>) {
        let mut remains = false;
        for watched in &mut self.watched {
            if let Some(seen) = holders
                .iter()
                .find(|seen| seen.transaction == watched.transaction)
            {
                (watched.age, remains) = (seen.age, true);
            }
        }
        if remains {
            return;
        }
        let longest = self.watched.iter().map(|holder| holder.age).max();
        if let Some(longest) = longest.filter(|age| *age <= SHORT_TRANSACTION) {
            self.learned = self.learned.max((longest + UNSEEN) * 3 / 2).min(LONGEST);
        }
        self.watched = holders;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holder(number: u64, milliseconds: u64) -> Holder {
        Holder {
            transaction: number.to_string(),
            age: Duration::from_millis(milliseconds),
        }
    }

    #[test]
    fn a_long_transaction_does_not_lengthen_the_wait() {
        let mut wait = LockWait::default();
        for second in 1..60 {
            wait.failed(vec![holder(0, second * 1000), holder(second, 5)]);
        }
        wait.failed(vec![holder(99, 800)]);
        assert_eq!(wait.get(), FIRST);
    }

    #[test]
    fn the_wait_outgrows_overlapping_short_transactions() {
        for length in [800, 2000, 5000, 10_000] {
            let mut wait = LockWait::default();
            // Two clients, half a transaction apart, are seen every half second.
            for now in (length..3 * length + 1000).step_by(500) {
                let of = |client, at: u64| holder(2 * (at / length) + client, at % length);
                wait.failed(vec![of(0, now), of(1, now + length / 2)]);
            }
            assert!(wait.get() > Duration::from_millis(length) && wait.get() <= LONGEST);
        }
    }

    #[test]
    fn holders_of_different_relations_are_not_compared() {
        let mut wait = LockWait::default();
        wait.failed(vec![holder(1, 3000)]);
        wait.succeeded();
        wait.failed(vec![holder(2, 3000)]);
        assert_eq!(wait.get(), FIRST);
    }
}
