//! The history of the scenarios in the results file: which start first, and how long each may take.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use testkit::results::{Attempt, Outcome};

use crate::runner::scenario::{Scenario, Tier};

/// A busy machine or an unoptimised build takes a multiple of the recorded time.
const SLOWDOWN: u32 = 10;
const SHORTEST_LIMIT: Duration = Duration::from_secs(10 * 60);
const LONGEST_LIMIT: Duration = Duration::from_secs(60 * 60);

#[derive(Debug, Default, Clone, Copy)]
struct Past {
    attempts: usize,
    failed_last: bool,
    /// Of the latest attempt that passed.
    time: Option<Duration>,
}

#[derive(Debug, Default)]
pub(crate) struct History(BTreeMap<String, Past>);

impl History {
    /// From the attempts of one part, oldest first.
    pub(crate) fn of<'a>(attempts: impl Iterator<Item = &'a Attempt>) -> Self {
        let mut history = Self::default();
        for attempt in attempts.filter(|attempt| attempt.outcome != Outcome::Skipped) {
            let past = history.0.entry(attempt.test.name.clone()).or_default();
            past.attempts += 1;
            past.failed_last = attempt.is_failure();
            if !past.failed_last {
                past.time = Duration::try_from_secs_f64(attempt.seconds).ok();
            }
        }
        history
    }

    fn past(&self, scenario: &Scenario) -> Past {
        self.0.get(scenario.name).copied().unwrap_or_default()
    }

    /// Last time's failures come first. Heavy and long scenarios follow, since at the end of a run they would leave
    /// job slots empty. Those without a recorded time keep their order, and count as long.
    pub(crate) fn sort(&self, scenarios: &mut [Scenario]) {
        scenarios.sort_by_key(|scenario| {
            let past = self.past(scenario);
            Reverse((
                past.failed_last,
                scenario.weight,
                past.time.unwrap_or(Duration::MAX),
            ))
        });
    }

    /// For runs that end before their scenarios do: those that have run least often come first.
    pub(crate) fn sort_by_attempts(&self, scenarios: &mut [Scenario]) {
        scenarios.sort_by_key(|scenario| self.past(scenario).attempts);
    }

    /// Whether the scenario can be expected to end within this time.
    pub(crate) fn fits(&self, scenario: &Scenario, left: Duration) -> bool {
        self.past(scenario).time.unwrap_or_default() < left
    }

    /// A scenario that takes longer hangs in a call to a server.
    pub(crate) fn time_limit(&self, scenario: &Scenario, long: bool) -> Duration {
        match self.past(scenario).time {
            Some(time) => (time * SLOWDOWN).clamp(SHORTEST_LIMIT, LONGEST_LIMIT),
            None if scenario.tier <= Tier::Default && !long => testkit::slowed(SHORTEST_LIMIT),
            None => LONGEST_LIMIT,
        }
    }
}

#[cfg(test)]
mod tests {
    use testkit::results::Test;

    use super::*;

    fn scenario(name: &'static str) -> Scenario {
        Scenario::new(name, "", |_| Ok(()))
    }

    fn history(past: &[(&str, Outcome, f64)]) -> History {
        let attempt = |&(name, outcome, seconds): &(&str, Outcome, f64)| Attempt {
            test: Test {
                part: String::new(),
                major: None,
                name: name.to_owned(),
            },
            outcome,
            commit: String::new(),
            seed: 1,
            seconds,
            passed: 0,
            failed: 0,
            note: String::new(),
        };
        History::of(past.iter().map(attempt).collect::<Vec<_>>().iter())
    }

    #[test]
    fn failures_start_first_and_short_scenarios_last() {
        let history = history(&[
            ("short", Outcome::Passed, 1.0),
            ("long", Outcome::Failed, 0.1),
            ("long", Outcome::Passed, 300.0),
            ("failed", Outcome::Failed, 0.1),
        ]);
        let mut all = ["short", "long", "new", "failed"].map(scenario);
        history.sort(&mut all);
        assert_eq!(
            all.map(|scenario| scenario.name),
            ["failed", "new", "long", "short"]
        );
        history.sort_by_attempts(&mut all);
        assert_eq!(
            all.map(|scenario| scenario.name),
            ["new", "failed", "short", "long"]
        );
    }

    #[test]
    fn limits_follow_the_recorded_time() {
        let history = history(&[("short", Outcome::Passed, 1.0), ("long", Outcome::Passed, 120.0)]);
        let minutes = |scenario| history.time_limit(&scenario, false).as_secs() / 60;
        let all = [
            scenario("short"),
            scenario("long"),
            scenario("new"),
            scenario("new").full_only(),
        ];
        assert_eq!(all.map(minutes), [10, 20, 10, 60]);
        let fits = |scenario| history.fits(&scenario, Duration::from_secs(60));
        assert_eq!(all.map(fits), [true, false, true, true]);
    }
}
