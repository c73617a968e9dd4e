//! A parser of test runner output: the number of passed tests, and the failures with their reasons.

use super::Tally;
use crate::console::clipped;

/// Lines per failure in the final report. The full text is printed when the part ends.
const SUMMARY_LINES: usize = 8;
const SUMMARY_WIDTH: usize = 300;
/// Maximum lines of a failure's full text.
const FAILURE_LINES: usize = 250;
/// The start of a failure's last line, which says how to repeat it.
const SEED: &str = "  seed ";

/// The format in which a program reports its tests.
#[derive(Clone, Copy)]
pub(super) enum Counting {
    Nothing,
    /// `test result: ok. 5 passed; 0 failed; …`
    Libtest,
    /// `ok name 1.2s` and `FAILED name …`, each followed by indented lines that belong to it.
    Scenarios,
}

pub(super) struct Counter {
    counting: Counting,
    tally: Tally,
    /// Everything said of each failure.
    failure_texts: Vec<Vec<String>>,
    /// Whether indented lines belong to the last of them.
    in_failure: bool,
}

impl Counter {
    pub(super) fn new(counting: Counting) -> Self {
        Self {
            counting,
            tally: Tally::default(),
            failure_texts: Vec::new(),
            in_failure: false,
        }
    }

    pub(super) fn count(&mut self, line: &str) {
        match self.counting {
            Counting::Nothing => {}
            Counting::Libtest => self.count_libtest(line),
            Counting::Scenarios => self.count_scenarios(line),
        }
    }

    fn count_libtest(&mut self, line: &str) {
        if let Some(name) = line
            .strip_prefix("test ")
            .and_then(|rest| rest.strip_suffix(" ... FAILED"))
        {
            self.tally.failures.push(name.to_owned());
        }
        let Some(result) = line.strip_prefix("test result: ") else {
            return;
        };
        let mut words = result
            .split([' ', ';', '.'])
            .filter(|word| !word.is_empty())
            .peekable();
        while let Some(word) = words.next() {
            if let (Ok(number), Some(next)) = (word.parse::<usize>(), words.peek()) {
                match *next {
                    "passed" => self.tally.passed += number,
                    "failed" => self.tally.failed += number,
                    _ => {}
                }
            }
        }
    }

    fn count_scenarios(&mut self, line: &str) {
        if line.starts_with(' ') {
            if let (true, Some(failure_text)) = (self.in_failure, self.failure_texts.last_mut()) {
                failure_text.push(line.to_owned());
            }
            return;
        }
        self.in_failure = line.starts_with("FAILED ");
        if self.in_failure {
            self.tally.failed += 1;
            self.failure_texts.push(vec![line.to_owned()]);
        } else if line.starts_with("ok ") {
            self.tally.passed += 1;
        } else if let Some(skipped) = line.strip_prefix("skipped ") {
            self.tally.skipped.push(skipped.to_owned());
        }
    }

    /// The counts, and what was said of each failure.
    pub(super) fn finish(mut self) -> (Tally, Vec<String>) {
        for failure_text in &self.failure_texts {
            self.tally.failures.push(summary(failure_text));
        }
        let clipped = |failure_text: &Vec<String>| {
            let mut lines = failure_text.clone();
            if let Some(left_out) = lines.len().checked_sub(FAILURE_LINES).filter(|more| *more > 0) {
                let at = FAILURE_LINES * 2 / 3;
                lines.splice(at..at + left_out, [format!("  [{left_out} lines]")]);
            }
            lines.join("\n")
        };
        let failure_texts = self.failure_texts.iter().map(clipped).collect();
        (self.tally, failure_texts)
    }
}

/// The name, the reason and the seed of a failure. The reason is between the scenario's story and the description of its
/// servers.
fn summary(failure_text: &[String]) -> String {
    let name = failure_text
        .first()
        .map_or("", |line| line.trim_start_matches("FAILED "));
    let reason = failure_text
        .iter()
        .skip(1)
        .filter(|line| !line.starts_with("  guards against: "))
        .take_while(|line| !line.starts_with("  ---- ") && !line.starts_with(SEED))
        .take(SUMMARY_LINES);
    let seed = failure_text.last().filter(|line| line.starts_with(SEED));
    std::iter::once(name.to_owned())
        .chain(reason.chain(seed).map(|line| clipped(line.trim(), SUMMARY_WIDTH)))
        .collect::<Vec<_>>()
        .join("\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counted(counting: Counting, lines: &[&str]) -> (Tally, Vec<String>) {
        let mut counter = Counter::new(counting);
        for line in lines {
            counter.count(line);
        }
        counter.finish()
    }

    #[test]
    fn counts_libtest_results() {
        let (tally, failure_texts) = counted(
            Counting::Libtest,
            &[
                "test lease::is_long ... ok",
                "test lease::is_short ... FAILED",
                "test result: FAILED. 12 passed; 3 failed; 1 ignored; 0 measured; finished in 0.01s",
            ],
        );
        assert_eq!((tally.passed, tally.failed), (12, 3));
        assert_eq!(tally.failures, ["lease::is_short"]);
        assert!(failure_texts.is_empty());
    }

    #[test]
    fn keeps_why_a_scenario_failed_and_nothing_of_those_that_passed() {
        let (tally, failure_texts) = counted(
            Counting::Scenarios,
            &[
                "skipped thaw: needs root",
                "ok walkthrough 12.3s",
                "    12 rows",
                "FAILED slot_lost 3.0s",
                "  guards against: a slot that is lost",
                "    the slot is gone",
                "  ---- n1 (127.0.0.1:5432)",
                "    its log",
                "  seed 7",
                "ok copies 1.0s",
                "    13 rows",
                "2 passed, 1 failed",
            ],
        );
        assert_eq!((tally.passed, tally.failed), (2, 1));
        assert_eq!(tally.skipped, ["thaw: needs root"]);
        assert_eq!(tally.failures, ["slot_lost 3.0s\nthe slot is gone\nseed 7"]);
        assert_eq!(
            failure_texts,
            [
                "FAILED slot_lost 3.0s\n  guards against: a slot that is lost\n    the slot is gone\n  \
              ---- n1 (127.0.0.1:5432)\n    its log\n  seed 7"
            ]
        );
    }

    #[test]
    fn a_long_failure_text_loses_its_middle() {
        let mut lines = vec!["FAILED endless 1.0s"];
        lines.resize(FAILURE_LINES + 50, "    more");
        let (_, failure_texts) = counted(Counting::Scenarios, &lines);
        assert_eq!(failure_texts[0].lines().count(), FAILURE_LINES + 1);
        assert!(failure_texts[0].contains("  [50 lines]\n"));
    }
}
