//! Clock floor: decides whether a commit may take its timestamp from the clock now.
//!
//! A writer's version must be greater than every version that its node has seen, in local and in applied commits. The
//! newest of these is the floor. Until the clock has passed it, a commit waits, or fails if the wait would be too long.
//! So a node must not see a version from a clock that is far ahead, until its own clock has reached that time.

use std::time::Duration;

use pg_ha_model::{Millis, PgTimestamp};

/// The result of comparing the clock with the floor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FloorCheck {
    /// The clock is past the floor: a time taken from now on is greater.
    Proceed,
    /// Check again after this delay.
    Wait(Duration),
    /// The clock is behind the floor by more than a commit may wait.
    TooFarBehind(Duration),
}

/// Compares the clock with the floor. A commit may wait for at most `max_wait`.
pub fn check(now: PgTimestamp, floor: PgTimestamp, max_wait: Duration) -> FloorCheck {
    let behind = floor.0.saturating_sub(now.0);
    // An equal timestamp is not enough: the origin breaks ties, and this node's may be the lower one.
    let Ok(behind) = u64::try_from(behind) else {
        return FloorCheck::Proceed;
    };
    let wait = Duration::from_micros(behind.saturating_add(1));
    if wait > max_wait {
        FloorCheck::TooFarBehind(wait)
    } else {
        FloorCheck::Wait(wait)
    }
}

/// Whether a remote version must wait for the local clock, because it is more than `tolerance` ahead of it.
///
/// It need not if commits fail anyway. The local clock is then the suspect, and other nodes may wait for this one.
pub fn is_premature(
    version: PgTimestamp,
    now: PgTimestamp,
    floor: PgTimestamp,
    max_wait: Duration,
    tolerance: Duration,
) -> bool {
    lead(version, now) > tolerance && lead(floor, now) <= max_wait
}

/// How far `time` is ahead of `now`.
pub fn lead(time: PgTimestamp, now: PgTimestamp) -> Duration {
    Duration::from_micros(u64::try_from(time.0.saturating_sub(now.0)).unwrap_or(0))
}

/// Estimates how far a remote clock is ahead of the local one, from the send times in its messages.
/// Each sample is too low by the message's transit time, so the highest sample is the best.
#[derive(Debug, Clone, Copy, Default)]
pub struct SkewEstimator {
    best: Option<(i64, i64)>,
}

/// How long a sample stays valid: clocks drift and are adjusted.
const SAMPLE_LIFETIME: Millis = Millis(60_000);

impl SkewEstimator {
    /// Creates an estimator without samples.
    pub fn new() -> SkewEstimator {
        SkewEstimator::default()
    }

    /// Adds a message sent at `sent` (remote clock) and received at `now`. Returns the best estimate in microseconds.
    pub fn read(&mut self, now: PgTimestamp, sent: PgTimestamp) -> i64 {
        let reading = sent.0.saturating_sub(now.0);
        match self.best {
            Some((best, at))
                if best > reading
                    && now.0.saturating_sub(at).unsigned_abs() < SAMPLE_LIFETIME.micros().unsigned_abs() =>
            {
                best
            }
            _ => {
                self.best = Some((reading, now.0));
                reading
            }
        }
    }
}

/// Detects that this server's clock stepped backwards, and tracks until when it repeats earlier times.
#[derive(Debug, Clone, Copy)]
pub struct RegressionDetector {
    last_reading: PgTimestamp,
    until: PgTimestamp,
}

/// The clock may lose this much between two readings without counting as a regression.
const REGRESSION_TOLERANCE: Duration = Duration::from_secs(1);

impl RegressionDetector {
    /// The clock shows `now`, and has shown `floor` before.
    pub fn new(now: PgTimestamp, floor: PgTimestamp) -> RegressionDetector {
        RegressionDetector {
            last_reading: now,
            until: floor,
        }
    }

    /// Adds the reading `now`, taken after `elapsed` on a monotonic clock. Returns the size of the regression, if any.
    pub fn read(&mut self, now: PgTimestamp, elapsed: Duration) -> Option<Duration> {
        let elapsed = i64::try_from(elapsed.as_micros()).unwrap_or(i64::MAX);
        let expected = PgTimestamp(self.last_reading.0.saturating_add(elapsed));
        self.last_reading = now;
        let lost = Duration::from_micros(u64::try_from(expected.0.saturating_sub(now.0)).ok()?);
        (lost > REGRESSION_TOLERANCE).then(|| {
            self.until = self.until.max(expected);
            lost
        })
    }

    /// Whether the clock may already have shown a later time than its last reading.
    pub fn is_behind(&self) -> bool {
        self.last_reading < self.until
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const HALF: Duration = Duration::from_millis(500);

    fn at(now: i64, floor: i64) -> FloorCheck {
        check(PgTimestamp(now), PgTimestamp(floor), HALF)
    }

    #[test]
    fn past_the_floor() {
        assert_eq!(at(101, 100), FloorCheck::Proceed);
        assert_eq!(at(100, 100), FloorCheck::Wait(Duration::from_micros(1)));
        assert_eq!(at(0, 400_000), FloorCheck::Wait(Duration::from_micros(400_001)));
        assert_eq!(
            at(0, 500_000),
            FloorCheck::TooFarBehind(Duration::from_micros(500_001))
        );
        assert_eq!(
            at(i64::MIN, i64::MAX),
            FloorCheck::TooFarBehind(Duration::from_micros(1 << 63))
        );
        assert_eq!(at(i64::MAX, i64::MIN), FloorCheck::Proceed);
        assert_eq!(
            check(PgTimestamp(5), PgTimestamp(5), Duration::ZERO),
            FloorCheck::TooFarBehind(Duration::from_micros(1))
        );
    }

    #[test]
    fn a_version_waits_unless_commits_fail_anyway() {
        let waits = |version, floor, tolerance| {
            is_premature(
                PgTimestamp(version),
                PgTimestamp(0),
                PgTimestamp(floor),
                HALF,
                tolerance,
            )
        };
        assert!(!waits(500_000, -5, HALF));
        assert!(waits(500_001, -5, HALF));
        assert!(
            waits(i64::MAX, 500_000, HALF),
            "a tolerated version admits no later one"
        );
        assert!(!waits(i64::MAX, 500_001, HALF));
        assert!(waits(1, 400_000, Duration::ZERO));
        assert!(!waits(0, -5, Duration::ZERO));
    }

    #[test]
    fn fastest_message_gives_the_best_estimate() {
        let mut skew = SkewEstimator::new();
        let mut read = |now: i64, sent: i64| skew.read(PgTimestamp(now), PgTimestamp(sent));
        assert_eq!(read(1_000, 5_900), 4_900);
        assert_eq!(read(2_000, 6_950), 4_950);
        assert_eq!(read(3_000, 7_000), 4_950, "slower");
        assert_eq!(
            read(62_100_000, 62_100_100),
            100,
            "the clock was set, a while ago"
        );
    }

    #[test]
    fn a_clock_is_behind_until_it_shows_the_old_time_again() {
        let second = |number: i64| PgTimestamp(number * 1_000_000);
        assert!(RegressionDetector::new(second(100), second(101)).is_behind());
        let mut clock = RegressionDetector::new(second(100), second(99));
        let mut read = |now, elapsed| {
            let lost = clock.read(second(now), Duration::from_secs(elapsed));
            (lost.map(|lost| lost.as_secs()), clock.is_behind())
        };
        assert_eq!(read(104, 5), (None, false), "drift");
        assert_eq!(read(200, 1), (None, false), "set forward");
        assert_eq!(read(150, 5), (Some(55), true));
        assert_eq!(read(140, 1), (Some(11), true), "once more");
        assert_eq!(read(204, 64), (None, true));
        assert_eq!(read(205, 1), (None, false));
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn after_the_wait_a_commit_is_newer(now in -1_000_000i64..1_000_000, floor in -1_000_000i64..1_000_000) {
            match at(now, floor) {
                FloorCheck::Proceed => prop_assert!(now > floor),
                FloorCheck::Wait(wait) => {
                    let then = now + i64::try_from(wait.as_micros()).unwrap();
                    prop_assert!(then > floor && wait <= HALF);
                    prop_assert_eq!(at(then, floor), FloorCheck::Proceed);
                }
                FloorCheck::TooFarBehind(wait) => prop_assert!(wait > HALF),
            }
        }
    }
}
