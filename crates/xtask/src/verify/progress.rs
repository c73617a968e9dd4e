//! The progress of a run: which of its tests have a result, and which are due. It is kept in the results file, so that
//! `--resume` and `--failed` can go on from it.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use devkit::{layout, process};
use testkit::results::{self, Attempt, Entry, ResultsFile, Test, Verdict};

use crate::arguments::VerifyArguments;

/// Every run but `--long` makes the same random choices, so that a failure is not news about other code.
const FIXED_SEED: u64 = 1;
/// About fifty full runs.
const MOST_ENTRIES: usize = 50_000;

pub(super) struct Progress {
    /// None for commands that keep no results.
    pub(super) file: Option<ResultsFile>,
    /// The options that select the run's tests.
    pub(super) options: Vec<String>,
    pub(super) seed: u64,
    pub(super) commit: String,
    /// The run's first entry in the file.
    start: usize,
    only_failed: bool,
    deadline: Option<Instant>,
    /// All attempts since the run's start, also those of other runs in between.
    attempts: Mutex<Vec<Attempt>>,
    /// The run's tests, as far as they are known, in order.
    planned: Mutex<Vec<Test>>,
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Progress {
    pub(super) fn unrecorded() -> Self {
        Self {
            file: None,
            options: Vec::new(),
            seed: FIXED_SEED,
            commit: current_commit(),
            start: 0,
            only_failed: false,
            deadline: None,
            attempts: Mutex::default(),
            planned: Mutex::default(),
        }
    }

    /// Starts a run, or takes up the one that `--resume` or `--failed` means.
    pub(super) fn open(arguments: &VerifyArguments) -> Result<Self> {
        // In the cache, which outlasts `cargo clean` and a new clone.
        let directory = layout::cache()?.join("results");
        layout::make_readable(&directory)?;
        let file = ResultsFile(directory.join(format!("{}.jsonl", layout::checkout_name())));
        file.trim(MOST_ENTRIES)?;
        let (entries, options) = (file.read(), arguments.selection());
        let earlier = (arguments.resume || arguments.failed).then(|| earlier_run(&entries, &options));
        let (start, options, seed) = match earlier.flatten() {
            Some((start, options, seed)) => (start, options.to_vec(), seed),
            None => {
                ensure!(
                    !arguments.failed,
                    "--failed needs an earlier run with these options in this checkout"
                );
                let seed = arguments.seed.unwrap_or(FIXED_SEED);
                let started = Entry::Started {
                    options: options.clone(),
                    seed,
                };
                file.append(&started)?;
                (entries.len(), options, seed)
            }
        };
        let progress = Self {
            file: Some(file),
            options,
            seed,
            start,
            only_failed: arguments.failed,
            deadline: arguments
                .duration
                .and_then(|time| Instant::now().checked_add(time)),
            ..Self::unrecorded()
        };
        progress.reload();
        Ok(progress)
    }

    /// Reads what the scenario runner has appended.
    pub(super) fn reload(&self) {
        let mut attempts = locked(&self.attempts);
        if let Some(file) = &self.file {
            *attempts = results::attempts(file.read().into_iter().skip(self.start));
        }
    }

    pub(super) fn record(&self, attempt: Attempt) -> Result<()> {
        let mut attempts = locked(&self.attempts);
        attempts.push(attempt.clone());
        self.file
            .iter()
            .try_for_each(|file| file.append(&Entry::Attempt(attempt.clone())))
    }

    /// Notes that all tests have passed, so that a plain `--resume` looks for another run.
    pub(super) fn complete(&self) -> Result<()> {
        let completed = Entry::Completed {
            options: self.options.clone(),
        };
        self.file.iter().try_for_each(|file| file.append(&completed))
    }

    /// Makes the test one of this run's.
    pub(super) fn plan(&self, test: &Test) {
        let mut planned = locked(&self.planned);
        if !planned.contains(test) {
            planned.push(test.clone());
        }
    }

    /// Puts the scenarios of a part in the place of the part as a whole.
    pub(super) fn refine(&self, whole: &Test, scenarios: &[Test]) {
        scenarios.iter().for_each(|test| self.plan(test));
        locked(&self.planned).retain(|test| test != whole);
    }

    pub(super) fn planned(&self) -> Vec<Test> {
        locked(&self.planned).clone()
    }

    /// The scenarios of a part that have been tried in this run.
    pub(super) fn tried(&self, whole: &Test) -> Vec<Test> {
        let attempts = locked(&self.attempts);
        let tests = attempts.iter().map(|attempt| &attempt.test);
        let tests = tests.filter(|test| (&test.part, test.major) == (&whole.part, whole.major));
        let tests: BTreeSet<&Test> = tests.filter(|test| !test.name.is_empty()).collect();
        tests.into_iter().cloned().collect()
    }

    pub(super) fn verdict(&self, test: &Test) -> Option<(Verdict, Attempt)> {
        let attempts = locked(&self.attempts);
        let own: Vec<&Attempt> = attempts.iter().filter(|attempt| attempt.test == *test).collect();
        results::verdict(&own).map(|(verdict, attempt)| (verdict, attempt.clone()))
    }

    /// The seed with which the test should run now, if it should. A failure is repeated with its own.
    pub(super) fn due(&self, test: &Test) -> Option<u64> {
        match self.verdict(test) {
            Some((Verdict::Failed, failure)) => Some(failure.seed),
            Some((Verdict::Passed | Verdict::Flaky, _)) => None,
            Some((Verdict::Skipped, _)) | None => (!self.only_failed).then_some(self.seed),
        }
    }

    /// None without `--for`.
    pub(super) fn time_left(&self) -> Option<Duration> {
        self.deadline
            .map(|deadline| deadline.saturating_duration_since(Instant::now()))
    }

    pub(super) fn is_time_up(&self) -> bool {
        self.time_left().is_some_and(|left| left.is_zero())
    }
}

/// The position, options and seed of the latest run with these options. Without options it is the latest run that has
/// not passed as a whole, or else the latest of all.
fn earlier_run<'e>(entries: &'e [Entry], wanted: &[String]) -> Option<(usize, &'e [String], u64)> {
    // Runs that have passed, or whose options a later run has.
    let mut closed = BTreeSet::new();
    let mut latest = None;
    for (position, entry) in entries.iter().enumerate().rev() {
        match entry {
            Entry::Completed { options } => _ = closed.insert(options),
            Entry::Started { options, seed } => {
                let run = Some((position, options.as_slice(), *seed));
                let is_open = closed.insert(options);
                if if wanted.is_empty() {
                    is_open
                } else {
                    options == wanted
                } {
                    return run;
                }
                latest = latest.or(run);
            }
            Entry::Attempt(_) => {}
        }
    }
    latest.filter(|_| wanted.is_empty())
}

/// The commit that is checked out, with a hash of the uncommitted changes if there are any.
fn current_commit() -> String {
    let git = |words: &[&str]| {
        process::trimmed_output(Command::new("git").args(words).current_dir(layout::repository()))
    };
    let Ok(commit) = git(&["rev-parse", "--short=8", "HEAD"]) else {
        return "unknown".to_owned();
    };
    let changes = git(&["diff", "--binary", "HEAD"]).unwrap_or_default();
    let new_files = git(&["ls-files", "-z", "--others", "--exclude-standard"]).unwrap_or_default();
    if changes.is_empty() && new_files.is_empty() {
        return commit;
    }
    let mut hasher = DefaultHasher::new();
    (&changes, &new_files).hash(&mut hasher);
    for name in new_files.split_terminator('\0') {
        std::fs::read(layout::repository().join(name))
            .ok()
            .hash(&mut hasher);
    }
    format!("{commit}+{:06x}", hasher.finish() >> 40)
}

#[cfg(test)]
mod tests {
    use testkit::results::Outcome;

    use super::*;

    fn words(line: &str) -> Vec<String> {
        line.split_whitespace().map(str::to_owned).collect()
    }

    #[test]
    fn resuming_finds_the_run_that_is_meant() {
        let started = |line| Entry::Started {
            options: words(line),
            seed: 1,
        };
        let completed = |line| Entry::Completed { options: words(line) };
        let mut entries = vec![
            started("--full"),
            started("--full"),
            started("--only a"),
            started("--only a"),
            completed("--only a"),
        ];
        let found = |entries: &[Entry], line| earlier_run(entries, &words(line)).map(|run| run.0);
        assert_eq!(found(&entries, ""), Some(1));
        assert_eq!(found(&entries, "--full"), Some(1));
        assert_eq!(found(&entries, "--only a"), Some(3));
        assert_eq!(found(&entries, "--quick"), None);
        entries.push(completed("--full"));
        assert_eq!(found(&entries, ""), Some(3));
        assert_eq!(found(&[], ""), None);
    }

    #[test]
    fn what_has_not_passed_is_due_and_a_failure_keeps_its_seed() {
        let test = |name: &str| Test {
            part: "scenarios".to_owned(),
            major: Some(15),
            name: name.to_owned(),
        };
        let mut progress = Progress::unrecorded();
        for (name, outcome) in [
            ("passed", Outcome::Passed),
            ("failed", Outcome::Failed),
            ("skipped", Outcome::Skipped),
        ] {
            let attempt = Attempt {
                test: test(name),
                outcome,
                commit: String::new(),
                seed: 7,
                seconds: 0.0,
                passed: 0,
                failed: 0,
                note: String::new(),
            };
            progress.record(attempt).unwrap();
        }
        let due = |progress: &Progress| {
            ["passed", "failed", "skipped", "new"].map(|name| progress.due(&test(name)))
        };
        assert_eq!(
            due(&progress),
            [None, Some(7), Some(FIXED_SEED), Some(FIXED_SEED)]
        );
        progress.only_failed = true;
        assert_eq!(due(&progress), [None, Some(7), None, None]);
    }
}
