//! A parser of libtest's output: the number of passed and failed tests, and the names of the failed ones.

use super::Tally;

/// The format in which a program reports its tests.
#[derive(Clone, Copy)]
pub(super) enum Counting {
    Nothing,
    /// `test result: ok. 5 passed; 0 failed; …`
    Libtest,
}

pub(super) fn count_libtest(line: &str, tally: &mut Tally) {
    if let Some(name) = line
        .strip_prefix("test ")
        .and_then(|rest| rest.strip_suffix(" ... FAILED"))
    {
        tally.failures.push(name.to_owned());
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
                "passed" => tally.passed += number,
                "failed" => tally.failed += number,
                _ => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_libtest_results() {
        let mut tally = Tally::default();
        for line in [
            "test lease::is_long ... ok",
            "test lease::is_short ... FAILED",
            "test result: FAILED. 12 passed; 3 failed; 1 ignored; 0 measured; finished in 0.01s",
        ] {
            count_libtest(line, &mut tally);
        }
        assert_eq!((tally.passed, tally.failed), (12, 3));
        assert_eq!(tally.failures, ["lease::is_short"]);
    }
}
