//! The final report of a verification: a table of its parts with the commits that their results are from, what did not
//! pass, and the test counts.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::process::ExitCode;

use devkit::console;
use testkit::results::{Attempt, Test, Verdict};

/// The exit status of a run in which nothing has failed, but tests are left.
const UNFINISHED: u8 = 2;

/// A test of the run.
pub(super) struct Line {
    pub(super) test: Test,
    /// None if it has not run.
    pub(super) result: Option<(Verdict, Attempt)>,
    /// Whether a skip, or a pass that needed a second attempt, fails the run.
    pub(super) is_required: bool,
}

/// Whether `pg_test/flaky.txt` lists the test.
pub(super) fn is_known_as_flaky(test: &Test) -> bool {
    let mut lines = include_str!("../../../../pg_test/flaky.txt").lines();
    lines.any(|line| line.split_once(": ").is_some_and(|(name, _)| name == test.name))
}

impl Line {
    fn verdict(&self) -> Option<Verdict> {
        self.result.as_ref().map(|(verdict, _)| *verdict)
    }

    fn fails(&self) -> bool {
        self.verdict() == Some(Verdict::Failed)
            || (matches!(self.verdict(), Some(Verdict::Skipped | Verdict::Flaky)) && self.is_required)
    }
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct Counts {
    /// With the flaky ones.
    passed: usize,
    failed: usize,
    flaky: usize,
    skipped: usize,
    left: usize,
}

impl Counts {
    /// A part that reports no tests of its own counts as one.
    pub(super) fn of<'l>(lines: impl IntoIterator<Item = &'l Line>) -> Self {
        let mut counts = Self::default();
        for line in lines {
            match &line.result {
                None => counts.left += 1,
                Some((Verdict::Passed, attempt)) => counts.passed += attempt.passed.max(1),
                Some((Verdict::Flaky, attempt)) if !line.is_required => {
                    counts.passed += (attempt.passed + attempt.failed).max(1);
                    counts.flaky += 1;
                }
                Some((Verdict::Skipped, _)) if !line.is_required => counts.skipped += 1,
                Some((Verdict::Skipped | Verdict::Flaky | Verdict::Failed, attempt)) => {
                    counts.passed += attempt.passed;
                    counts.failed += attempt.failed.max(1);
                }
            }
        }
        counts
    }

    pub(super) fn exit_code(self) -> ExitCode {
        match self {
            Counts { failed: 1.., .. } => ExitCode::FAILURE,
            Counts { left: 1.., .. } => ExitCode::from(UNFINISHED),
            _ => ExitCode::SUCCESS,
        }
    }

    fn result(self) -> &'static str {
        match self {
            Counts { failed: 1.., .. } => "FAILED",
            Counts { left: 1.., .. } => "unfinished",
            Counts { flaky: 1.., .. } => "FLAKY",
            Counts { passed: 0, .. } => "skipped",
            _ => "ok",
        }
    }

    /// The closing line, in the form that CI systems read.
    pub(super) fn closing_line(self) -> String {
        let skipped = match self.skipped {
            0 => String::new(),
            count => format!(", {count} skipped"),
        };
        format!("{} passed, {} failed{skipped}", self.passed, self.failed)
    }
}

/// A part on one version.
pub(super) type Part = (String, Option<u16>);

fn part_of(test: &Test) -> Part {
    (test.part.clone(), test.major)
}

pub(super) fn named(test: &Test) -> String {
    let major = test
        .major
        .map_or_else(String::new, |major| format!(" on {major}"));
    let separator = if test.name.is_empty() { "" } else { ": " };
    format!("{}{major}{separator}{}", test.part, test.name)
}

/// The table of the parts. `seconds` has the time that each took in this process.
pub(super) fn table(lines: &[Line], seconds: &BTreeMap<Part, f64>) -> Vec<String> {
    let mut parts: Vec<Part> = Vec::new();
    for part in lines.iter().map(|line| part_of(&line.test)) {
        if !parts.contains(&part) {
            parts.push(part);
        }
    }
    let row = |part: &Part| {
        let own: Vec<&Line> = lines.iter().filter(|line| part_of(&line.test) == *part).collect();
        let counts = Counts::of(own.iter().copied());
        let tests = [
            (counts.passed, "passed"),
            (counts.failed, "failed"),
            (counts.flaky, "of them flaky"),
            (counts.skipped, "skipped"),
            (counts.left, "left"),
        ];
        let tests = tests.iter().filter(|(count, _)| *count > 0);
        let tests: Vec<String> = tests.map(|(count, what)| format!("{count} {what}")).collect();
        vec![
            part.0.clone(),
            part.1.map_or_else(String::new, |major| major.to_string()),
            counts.result().to_owned(),
            seconds
                .get(part)
                .map_or_else(String::new, |seconds| format!("{seconds:.1}")),
            tests.join(", "),
            commits(&own),
        ]
    };
    let rows: Vec<Vec<String>> = parts.iter().map(row).collect();
    console::table(
        &["part", "PostgreSQL", "result", "seconds", "tests", "commit"],
        &rows,
        &[3],
    )
}

/// The commits of these results; with the number of results from each, if there are several.
fn commits(lines: &[&Line]) -> String {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for (_, attempt) in lines.iter().filter_map(|line| line.result.as_ref()) {
        *counts.entry(&attempt.commit).or_default() += 1;
    }
    let shown = counts.iter().map(|(commit, count)| match counts.len() {
        1 => (*commit).to_owned(),
        _ => format!("{commit} ({count})"),
    });
    shown.collect::<Vec<_>>().join(", ")
}

/// The skipped, flaky and failed tests with their reasons. Failures come last, since the end is what a log keeps.
pub(super) fn exceptions(lines: &[Line]) -> String {
    let mut text = String::new();
    let mut skipped: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for line in lines.iter().filter(|line| !line.fails()) {
        if let Some((Verdict::Skipped, attempt)) = &line.result {
            skipped.entry(&attempt.note).or_default().push(named(&line.test));
        }
    }
    for (reason, tests) in skipped {
        let _ = writeln!(
            text,
            "\nskipped, {}:\n  {}",
            reason.replace('\n', " "),
            tests.join("\n  ")
        );
    }
    let flaky: Vec<&Line> = lines
        .iter()
        .filter(|line| line.verdict() == Some(Verdict::Flaky) && !line.fails())
        .collect();
    let failed: Vec<&Line> = lines.iter().filter(|line| line.fails()).collect();
    for (title, lines) in [
        ("FLAKY (failed, then passed with the same code and seed)", flaky),
        ("failed", failed),
    ] {
        if !lines.is_empty() {
            let _ = writeln!(text, "\n{title}:");
        }
        for (verdict, attempt) in lines.iter().filter_map(|line| line.result.as_ref()) {
            let skip = match verdict {
                Verdict::Skipped => "could not run: ",
                Verdict::Flaky if !is_known_as_flaky(&attempt.test) => "not in pg_test/flaky.txt: ",
                _ => "",
            };
            let (name, note) = (named(&attempt.test), attempt.note.replace('\n', "\n    "));
            let _ = writeln!(
                text,
                "  {name} ({}, seed {})\n    {skip}{note}",
                attempt.commit, attempt.seed
            );
        }
    }
    text
}

/// Names the flaky tests once more, for the run's last lines. The reasons of failures can be pages long.
pub(super) fn flaky_line(lines: &[Line]) -> Option<String> {
    let flaky = lines.iter().filter(|line| line.verdict() == Some(Verdict::Flaky));
    let names: Vec<String> = flaky.map(|line| named(&line.test)).collect();
    (!names.is_empty()).then(|| format!("FLAKY, passed only when repeated: {}", names.join(", ")))
}

/// One line per test, with its commit.
pub(super) fn listing(lines: &[Line]) -> String {
    let row = |line: &Line| {
        let mut row = vec![named(&line.test), Counts::of([line]).result().to_owned()];
        if let Some((_, attempt)) = &line.result {
            row.extend([
                format!("{:.1}", attempt.seconds),
                attempt.seed.to_string(),
                attempt.commit.clone(),
            ]);
        }
        row
    };
    let rows: Vec<Vec<String>> = lines.iter().map(row).collect();
    console::table(&["test", "result", "seconds", "seed", "commit"], &rows, &[2, 3]).join("\n") + "\n"
}

#[cfg(test)]
mod tests {
    use testkit::results::Outcome;

    use super::*;

    fn line(part: &str, verdict: Option<Verdict>, (passed, failed): (usize, usize), commit: &str) -> Line {
        let test = Test {
            part: part.to_owned(),
            major: Some(15),
            name: String::new(),
        };
        let attempt = Attempt {
            test: test.clone(),
            outcome: Outcome::Passed,
            commit: commit.to_owned(),
            seed: 1,
            seconds: 1.0,
            passed,
            failed,
            note: "needs root".to_owned(),
        };
        Line {
            test,
            result: verdict.map(|verdict| (verdict, attempt)),
            is_required: false,
        }
    }

    #[test]
    fn one_failed_test_counts_once() {
        let lines = [
            line("regression", Some(Verdict::Failed), (23, 1), "a"),
            line("format", Some(Verdict::Passed), (0, 0), "a"),
        ];
        assert_eq!(Counts::of(&lines).closing_line(), "24 passed, 1 failed");
        let without_tests = [line("lints", Some(Verdict::Failed), (0, 0), "a")];
        assert_eq!(Counts::of(&without_tests).closing_line(), "0 passed, 1 failed");
    }

    #[test]
    fn flaky_tests_and_accepted_skips_pass_but_are_named() {
        let mut lines = [
            line("scenarios", Some(Verdict::Flaky), (0, 1), "a"),
            line("scenarios", Some(Verdict::Skipped), (0, 0), "a"),
        ];
        assert_eq!(Counts::of(&lines).exit_code(), ExitCode::SUCCESS);
        let text = exceptions(&lines);
        assert!(
            text.contains("skipped, needs root") && text.contains("FLAKY"),
            "{text}"
        );
        lines[0].test.name = "walkthrough".to_owned();
        assert_eq!(
            flaky_line(&lines).as_deref(),
            Some("FLAKY, passed only when repeated: scenarios on 15: walkthrough")
        );
        assert_eq!(flaky_line(&lines[1..]), None);
        lines[1].is_required = true;
        assert_eq!(Counts::of(&lines).exit_code(), ExitCode::FAILURE);
        assert!(exceptions(&lines).contains("could not run: needs root"));
    }

    #[test]
    fn a_flaky_test_that_is_not_known_can_fail_the_run() {
        let mut lines = [line("scenarios", Some(Verdict::Flaky), (0, 1), "a")];
        lines[0].is_required = true;
        assert_eq!(Counts::of(&lines).closing_line(), "0 passed, 1 failed");
        assert!(exceptions(&lines).contains("not in pg_test/flaky.txt"));
    }

    #[test]
    fn the_table_shows_each_commit_and_what_is_left() {
        let passed = |commit| line("scenarios", Some(Verdict::Passed), (1, 0), commit);
        let lines = [
            passed("old"),
            passed("new"),
            passed("old"),
            line("scenarios", None, (0, 0), ""),
        ];
        let row = &table(&lines, &BTreeMap::new())[1];
        assert!(
            row.contains("unfinished") && row.ends_with("3 passed, 1 left  new (1), old (2)"),
            "{row}"
        );
        assert_eq!(Counts::of(&lines).exit_code(), ExitCode::from(UNFINISHED));
    }
}
