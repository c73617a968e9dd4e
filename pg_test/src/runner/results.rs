//! The results of scenarios: printed as they come, and appended to the results file if there is one.
#![expect(clippy::print_stdout, reason = "the run's report is this program's output")]

use std::time::Duration;

use testkit::results::{self, Attempt, Entry, Outcome, ResultsFile, Test};

use crate::arguments::RecordArguments;
use crate::runner::scenario::Scenario;
use crate::runner::{Options, report};

/// The results file keeps the start of a failure's reason. The whole is in the output.
const NOTE_LINES: usize = 8;
const NOTE_WIDTH: usize = 300;

/// How one attempt at a scenario ended.
pub(super) struct Ending {
    pub(super) outcome: Outcome,
    /// What it measured, or why it failed or was skipped.
    pub(super) text: String,
    /// After a failure, the status and logs of its servers.
    pub(super) servers: String,
}

#[derive(Debug)]
pub(crate) struct Recorder(pub(crate) RecordArguments);

impl Recorder {
    fn file(&self) -> Option<ResultsFile> {
        self.0.results.clone().map(ResultsFile)
    }

    /// The attempts of all runs of this part.
    pub(super) fn earlier_attempts(&self) -> Vec<Attempt> {
        let mut attempts = results::attempts(self.file().iter().flat_map(ResultsFile::read));
        attempts.retain(|attempt| attempt.test.part == self.0.part);
        attempts
    }

    pub(super) fn report(&self, scenario: &Scenario, ending: &Ending, time: Duration, options: Options) {
        print(scenario, ending, time, options);
        let Some(file) = self.file() else { return };
        let lines = ending.text.lines().take(NOTE_LINES);
        let lines = lines.map(|line| line.trim().chars().take(NOTE_WIDTH).collect());
        let attempt = Attempt {
            test: Test {
                part: self.0.part.clone(),
                major: self.0.major,
                name: scenario.name.to_owned(),
            },
            outcome: ending.outcome,
            commit: self.0.commit.clone(),
            seed: options.seed,
            seconds: (time.as_secs_f64() * 10.0).round() / 10.0,
            passed: usize::from(ending.outcome == Outcome::Passed),
            failed: usize::from(matches!(ending.outcome, Outcome::Failed | Outcome::WrongRows)),
            note: lines.collect::<Vec<String>>().join("\n"),
        };
        // Without its entry the scenario counts as not run.
        if let Err(error) = file.append(&Entry::Attempt(attempt)) {
            println!("{error:#}");
        }
    }
}

fn print(scenario: &Scenario, ending: &Ending, time: Duration, options: Options) {
    let (name, seconds) = (scenario.name, time.as_secs_f64());
    match ending.outcome {
        Outcome::Passed => {
            println!(
                "ok {name} {seconds:.1}s ({}, weight {})",
                scenario.tier, scenario.weight
            );
            print!("{}", report::indent(&ending.text));
        }
        Outcome::Skipped => println!("skipped {name}: {}", ending.text),
        Outcome::Failed | Outcome::WrongRows => {
            println!("FAILED {name} {seconds:.1}s");
            println!("  guards against: {}", scenario.story);
            print!("{}{}", report::indent(&ending.text), ending.servers);
            let long = if options.long { " --long" } else { "" };
            println!(
                "  replay: cargo verify --only {name} --seed {}{long}",
                options.seed
            );
        }
    }
}

pub(super) fn announce_repeats(count: usize) {
    println!("repeating {count} that failed, each alone");
}

/// How many scenarios ended in which way, after the repeats.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Totals {
    /// With the flaky ones.
    passed: usize,
    pub(crate) failed: usize,
    skipped: usize,
    flaky: Vec<&'static str>,
}

impl Totals {
    pub(super) fn of(first: &[(Scenario, Outcome)], repeats: &[(Scenario, Outcome)]) -> Self {
        let mut totals = Self::default();
        for (scenario, outcome) in first {
            let is_flaky = repeats
                .iter()
                .any(|(other, outcome)| other.name == scenario.name && *outcome == Outcome::Passed);
            match outcome {
                Outcome::Passed => totals.passed += 1,
                Outcome::Skipped => totals.skipped += 1,
                Outcome::Failed if is_flaky => {
                    totals.passed += 1;
                    totals.flaky.push(scenario.name);
                }
                Outcome::Failed | Outcome::WrongRows => totals.failed += 1,
            }
        }
        totals
    }

    pub(crate) fn print(&self) {
        for name in &self.flaky {
            println!("FLAKY {name}: it failed, and then passed alone");
        }
        let skipped = match self.skipped {
            0 => String::new(),
            count => format!(", {count} skipped"),
        };
        println!(
            "scenarios: {} passed, {} failed{skipped}",
            self.passed, self.failed
        );
    }
}
