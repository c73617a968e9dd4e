//! The results file: every result of `cargo verify`, one line of JSON each, appended as soon as it is known. A run that
//! was killed goes on from it.

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};

/// The smallest thing that has a result: a part of a verification, or one scenario in it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Test {
    pub part: String,
    /// The PostgreSQL version, if it needs one.
    pub major: Option<u16>,
    /// Empty for a part as a whole.
    pub name: String,
}

/// How one attempt at a test ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    Passed,
    Skipped,
    Failed,
    /// Failed with a lost row or a divergence.
    WrongRows,
}

/// One attempt at a test.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Attempt {
    #[serde(flatten)]
    pub test: Test,
    pub outcome: Outcome,
    /// The commit, and after a `+` a hash of the uncommitted changes.
    pub commit: String,
    pub seed: u64,
    pub seconds: f64,
    /// How many tests passed and failed within it.
    pub passed: usize,
    pub failed: usize,
    /// Why it failed or was skipped, or a remark.
    pub note: String,
}

impl Attempt {
    pub fn is_failure(&self) -> bool {
        matches!(self.outcome, Outcome::Failed | Outcome::WrongRows)
    }
}

/// A line of the file. A run is known by the options that select its tests.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Entry {
    Started {
        options: Vec<String>,
        seed: u64,
    },
    /// All of the run's tests have passed.
    Completed {
        options: Vec<String>,
    },
    Attempt(Attempt),
}

#[derive(Debug, Clone)]
pub struct ResultsFile(pub PathBuf);

impl ResultsFile {
    /// The entries, oldest first. A line that a crash has torn is left out.
    pub fn read(&self) -> Vec<Entry> {
        let bytes = fs::read(&self.0).unwrap_or_default();
        let lines = bytes.split(|byte| *byte == b'\n');
        lines
            .filter_map(|line| serde_json::from_slice(line).ok())
            .collect()
    }

    pub fn append(&self, entry: &Entry) -> Result<()> {
        // In one write, since two processes append. The line feed comes first, to end a torn line.
        let line = format!("\n{}", serde_json::to_string(entry)?);
        File::options()
            .create(true)
            .append(true)
            .open(&self.0)
            .and_then(|mut file| file.write_all(line.as_bytes()))
            .with_context(|| format!("could not write {}", self.0.display()))
    }

    /// Drops the older half of the entries if there are more than `limit`.
    pub fn trim(&self, limit: usize) -> Result<()> {
        let entries = self.read();
        if entries.len() <= limit {
            return Ok(());
        }
        let kept = entries[entries.len() / 2..].iter().map(serde_json::to_string);
        let temporary = self.0.with_extension("new");
        fs::write(&temporary, kept.collect::<Result<Vec<_>, _>>()?.join("\n"))?;
        Ok(fs::rename(temporary, &self.0)?)
    }
}

/// The attempts among these entries.
pub fn attempts(entries: impl IntoIterator<Item = Entry>) -> Vec<Attempt> {
    let attempt = |entry| match entry {
        Entry::Attempt(attempt) => Some(attempt),
        _ => None,
    };
    entries.into_iter().filter_map(attempt).collect()
}

/// What all attempts at a test add up to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Passed,
    /// It failed, and passed with the same code and seed.
    Flaky,
    Skipped,
    Failed,
}

/// The verdict on one test from its attempts, oldest first, with the attempt that explains it.
///
/// Only a later pass with the same seed settles a failure. With other code that pass is a fix. With the same code it
/// makes the test flaky, unless rows were wrong: that failure stays.
pub fn verdict<'a>(attempts: &[&'a Attempt]) -> Option<(Verdict, &'a Attempt)> {
    let mut flaky = None;
    for (index, failure) in attempts.iter().enumerate().rev() {
        if !failure.is_failure() {
            continue;
        }
        let passes = || {
            let later = attempts[index..].iter();
            later.filter(|later| later.outcome == Outcome::Passed && later.seed == failure.seed)
        };
        if passes().any(|pass| pass.commit != failure.commit) {
            continue;
        }
        if failure.outcome == Outcome::WrongRows || passes().next().is_none() {
            return Some((Verdict::Failed, failure));
        }
        flaky = flaky.or(Some((Verdict::Flaky, *failure)));
    }
    let latest = |outcome, verdict| {
        let attempt = attempts.iter().rfind(|attempt| attempt.outcome == outcome)?;
        Some((verdict, *attempt))
    };
    flaky
        .or_else(|| latest(Outcome::Passed, Verdict::Passed))
        .or_else(|| latest(Outcome::Skipped, Verdict::Skipped))
}

#[cfg(test)]
mod tests {
    use super::Outcome::{Failed, Passed, Skipped, WrongRows};
    use super::*;

    fn attempt(outcome: Outcome, commit: &str, seed: u64) -> Attempt {
        Attempt {
            test: Test {
                part: "scenarios".to_owned(),
                major: Some(15),
                name: "walkthrough".to_owned(),
            },
            outcome,
            commit: commit.to_owned(),
            seed,
            seconds: 1.5,
            passed: 0,
            failed: 0,
            note: "two\nlines".to_owned(),
        }
    }

    fn judged(history: &[(Outcome, &str, u64)]) -> Option<(Verdict, String)> {
        let all: Vec<Attempt> = history.iter().map(|&(a, b, c)| attempt(a, b, c)).collect();
        verdict(&all.iter().collect::<Vec<_>>()).map(|(verdict, shown)| (verdict, shown.commit.clone()))
    }

    #[test]
    fn a_pass_after_a_failure_is_flaky_with_the_same_code_and_a_fix_with_other_code() {
        let is = |verdict, commit: &str| Some((verdict, commit.to_owned()));
        assert_eq!(judged(&[]), None);
        assert_eq!(
            judged(&[(Failed, "a", 1), (Failed, "a", 1)]),
            is(Verdict::Failed, "a")
        );
        assert_eq!(
            judged(&[(Failed, "a", 1), (Passed, "a", 1)]),
            is(Verdict::Flaky, "a")
        );
        assert_eq!(
            judged(&[(Failed, "a", 1), (Passed, "b", 1)]),
            is(Verdict::Passed, "b")
        );
        assert_eq!(
            judged(&[(Passed, "a", 1), (Failed, "b", 1)]),
            is(Verdict::Failed, "b")
        );
        assert_eq!(
            judged(&[(Failed, "a", 1), (Passed, "b", 2)]),
            is(Verdict::Failed, "a")
        );
    }

    #[test]
    fn wrong_rows_fail_until_the_code_changes() {
        let verdict = |history: &[_]| judged(history).unwrap().0;
        assert_eq!(verdict(&[(WrongRows, "a", 1), (Passed, "a", 1)]), Verdict::Failed);
        let among_others = [(WrongRows, "a", 1), (Failed, "a", 1), (Passed, "a", 1)];
        assert_eq!(verdict(&among_others), Verdict::Failed);
        assert_eq!(verdict(&[(WrongRows, "a", 1), (Passed, "b", 1)]), Verdict::Passed);
    }

    #[test]
    fn a_skip_hides_no_other_result() {
        let verdict = |history: &[_]| judged(history).unwrap().0;
        assert_eq!(verdict(&[(Skipped, "a", 1)]), Verdict::Skipped);
        assert_eq!(verdict(&[(Passed, "a", 1), (Skipped, "b", 1)]), Verdict::Passed);
        assert_eq!(verdict(&[(Failed, "a", 1), (Skipped, "b", 1)]), Verdict::Failed);
    }

    #[test]
    fn a_file_that_is_cut_anywhere_loses_only_its_last_entry() {
        let temporary = tempfile::tempdir().unwrap();
        let file = ResultsFile(temporary.path().join("file"));
        let entries = [Passed, Failed, Skipped].map(|outcome| Entry::Attempt(attempt(outcome, "a", 1)));
        file.append(&entries[0]).unwrap();
        let first = fs::read(&file.0).unwrap().len();
        file.append(&entries[1]).unwrap();
        let whole = fs::read(&file.0).unwrap();
        for length in first..whole.len() {
            fs::write(&file.0, &whole[..length]).unwrap();
            file.append(&entries[2]).unwrap();
            assert_eq!(file.read(), [entries[0].clone(), entries[2].clone()]);
        }
        file.trim(1).unwrap();
        assert_eq!(file.read(), [entries[2].clone()]);
    }
}
