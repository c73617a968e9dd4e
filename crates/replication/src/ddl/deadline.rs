//! The time left for the waits of a DDL statement. All times are counted from the start of those waits.

use std::time::Duration;

/// How long a statement waits for a group that it can do without, if that makes no progress.
const OPTIONAL_WAIT: Duration = Duration::from_secs(2);

/// The time after which a NOTICE says what the statement is waiting for.
const NOTICE_AFTER: Duration = Duration::from_secs(5);

/// What a statement is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wait {
    /// Another transaction, as it could on one server.
    Lock,
    /// A group that is working towards it.
    Progress,
    /// Something that may never come.
    Stall,
}

/// The result of [`Budget::check`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The wait goes on.
    Continue,
    /// The wait goes on, and the client gets a notice. This is returned once.
    Notify,
    /// The time is over, or the statement gives way.
    Stop,
}

/// The limits of a statement's waits, and how much of them is used.
#[derive(Debug, Clone)]
pub struct Budget {
    /// The longest time without progress, and the kinds of wait that are not counted towards it.
    limit: Duration,
    tolerated: &'static [Wait],
    /// When the count towards `limit` began.
    since: Duration,
    /// What is left for waits for locks.
    lock_time: Duration,
    checked_at: Duration,
    previous: Wait,
    has_notified: bool,
    /// The time after which a wait is given up, to be repeated without the DDL lock meanwhile.
    turn_timeout: Option<Duration>,
    gave_way: Option<Wait>,
}

impl Budget {
    /// Every kind of wait counts towards `limit`.
    pub fn fixed(limit: Duration) -> Budget {
        Budget {
            limit,
            tolerated: &[],
            since: Duration::ZERO,
            lock_time: Duration::MAX,
            checked_at: Duration::ZERO,
            previous: Wait::Stall,
            has_notified: false,
            turn_timeout: None,
            gave_way: None,
        }
    }

    /// Progress has no limit, locks have `lock_time` in all, and each stall has `limit`.
    pub fn by_kind(limit: Duration, lock_time: Duration) -> Budget {
        Budget {
            tolerated: &[Wait::Lock, Wait::Progress],
            lock_time,
            ..Budget::fixed(limit)
        }
    }

    /// For a group that the statement can do without.
    pub fn for_optional_group(self) -> Budget {
        Budget {
            limit: OPTIONAL_WAIT,
            ..self
        }
    }

    /// For a freeze that the statement can do without. It spares the other groups' appliers a wait for locks.
    pub fn for_optional_freeze(self) -> Budget {
        Budget {
            limit: OPTIONAL_WAIT.min(self.limit),
            tolerated: &[Wait::Lock],
            ..self
        }
    }

    /// Makes the statement give way after this time.
    pub fn with_turn_timeout(self, turn_timeout: Option<Duration>) -> Budget {
        Budget { turn_timeout, ..self }
    }

    /// The wait during which the statement has given way.
    pub fn gave_way(&self) -> Option<Wait> {
        self.gave_way
    }

    /// Whether waits for locks have used all their time.
    pub fn has_no_lock_time(&self) -> bool {
        self.lock_time.is_zero()
    }

    /// What is left of the time without progress.
    pub fn left(&self, now: Duration) -> Duration {
        self.limit.saturating_sub(now.saturating_sub(self.since))
    }

    /// The longest time for the next wait for a lock.
    pub fn left_for_lock(&self) -> Duration {
        self.lock_time.min(self.turn_timeout.unwrap_or(Duration::MAX))
    }

    /// Counts the time since the last call as this kind of wait.
    pub fn check(&mut self, wait: Wait, now: Duration) -> Verdict {
        let waited = now.saturating_sub(std::mem::replace(&mut self.checked_at, now));
        let previous = std::mem::replace(&mut self.previous, wait);
        let is_tolerated = self.tolerated.contains(&wait);
        // Progress that is seen once may be a statement that fails again and again.
        if is_tolerated && (wait == Wait::Lock || previous != Wait::Stall) {
            self.since = now;
        }
        if wait == Wait::Lock {
            self.lock_time = self.lock_time.saturating_sub(waited);
        }
        let is_over = self.has_no_lock_time() || !is_tolerated && self.left(now).is_zero();
        let may_give_way = is_tolerated || self.tolerated.contains(&Wait::Progress);
        if !is_over && may_give_way && self.turn_timeout.is_some_and(|turn_timeout| now >= turn_timeout) {
            self.gave_way = Some(wait);
        }
        if is_over || self.gave_way.is_some() {
            Verdict::Stop
        } else if now >= NOTICE_AFTER && !std::mem::replace(&mut self.has_notified, true) {
            Verdict::Notify
        } else {
            Verdict::Continue
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn budget() -> Budget {
        Budget::by_kind(Duration::from_secs(30), Duration::from_secs(10))
    }

    /// The second in which the waits are stopped, if they are checked once a second and repeat this pattern.
    fn stopped_at(budget: &mut Budget, pattern: &[Wait]) -> Option<u64> {
        (1..1_000)
            .zip(pattern.iter().cycle())
            .find(|(second, wait)| budget.check(**wait, Duration::from_secs(*second)) == Verdict::Stop)
            .map(|(second, _)| second)
    }

    #[test]
    fn each_kind_of_wait_has_its_limit() {
        assert_eq!(stopped_at(&mut budget(), &[Wait::Progress]), None);
        assert_eq!(stopped_at(&mut budget(), &[Wait::Stall]), Some(30));
        assert_eq!(stopped_at(&mut budget(), &[Wait::Lock]), Some(10));
        assert_eq!(stopped_at(&mut budget(), &[Wait::Progress, Wait::Lock]), Some(20));
        let mut fixed = Budget::fixed(Duration::from_secs(3));
        assert_eq!(stopped_at(&mut fixed, &[Wait::Progress]), Some(3));
    }

    #[test]
    fn progress_counts_only_if_it_is_seen_twice() {
        let (once, twice) = (
            [Wait::Progress, Wait::Stall],
            [Wait::Progress, Wait::Progress, Wait::Stall],
        );
        assert_eq!(stopped_at(&mut budget(), &once), Some(30));
        assert_eq!(stopped_at(&mut budget(), &twice), None);
    }

    #[test]
    fn optional_waits_are_short() {
        let (group, freeze) = (budget().for_optional_group(), budget().for_optional_freeze());
        assert_eq!(stopped_at(&mut group.clone(), &[Wait::Stall]), Some(2));
        assert_eq!(stopped_at(&mut group.clone(), &[Wait::Progress]), None);
        assert_eq!(stopped_at(&mut freeze.clone(), &[Wait::Progress]), Some(2));
        assert_eq!(stopped_at(&mut freeze.clone(), &[Wait::Lock]), Some(10));
    }

    #[test]
    fn statement_gives_way_only_while_it_has_time() {
        for (turn_timeout, second, wait) in [(4, 4, Some(Wait::Lock)), (10, 10, None)] {
            let mut budget = budget().with_turn_timeout(Some(Duration::from_secs(turn_timeout)));
            assert_eq!(stopped_at(&mut budget, &[Wait::Lock]), Some(second));
            assert_eq!(budget.gave_way(), wait);
        }
    }

    #[test]
    fn client_is_notified_once() {
        let mut budget = budget();
        let verdicts = [4, 5, 6].map(|second| budget.check(Wait::Progress, Duration::from_secs(second)));
        assert_eq!(verdicts, [Verdict::Continue, Verdict::Notify, Verdict::Continue]);
    }
}
