//! Polling: the pace and the end of a wait for a condition. [`Error::is_transient`] tells the errors that a wait outlasts.
//!
//! [`Error::is_transient`]: super::error::Error::is_transient

use std::time::{Duration, Instant};

use super::error::Result;
use super::output::Progress;

const SHORTEST_PAUSE: Duration = Duration::from_millis(10);
const LONGEST_PAUSE: Duration = Duration::from_millis(250);
/// The pause before work is repeated, and the longest one while work goes on for hours.
const SLOW_PAUSE: Duration = Duration::from_secs(1);

/// A wait. Its pauses are a tenth of the time so far, so a short one ends promptly and a long one asks seldom.
pub(crate) struct Poll {
    began: Instant,
    limit: Duration,
    shortest_pause: Duration,
    longest_pause: Duration,
    /// The progress line, and what it names.
    progress: Option<(Progress, String)>,
}

impl Poll {
    pub(crate) fn within(limit: Duration) -> Poll {
        Poll {
            began: Instant::now(),
            limit,
            shortest_pause: SHORTEST_PAUSE,
            longest_pause: LONGEST_PAUSE,
            progress: None,
        }
    }

    /// For a loop that decides by itself when to give up.
    pub(crate) fn open_ended() -> Poll {
        Poll::within(Duration::MAX)
    }

    /// For a copy, which may take hours and whose state is costly to read.
    pub(crate) fn of_long_work() -> Poll {
        Poll {
            longest_pause: SLOW_PAUSE,
            ..Poll::open_ended()
        }
    }

    /// For the repetition of work that has failed, which is not free for the server as a look is.
    pub(crate) fn of_retries(limit: Duration) -> Poll {
        Poll {
            shortest_pause: SLOW_PAUSE / 2,
            longest_pause: SLOW_PAUSE,
            ..Poll::within(limit)
        }
    }

    /// Shows "waiting for `what`" meanwhile.
    pub(crate) fn showing(self, what: &str) -> Poll {
        Poll {
            progress: Some((Progress::new("waiting for"), what.to_owned())),
            ..self
        }
    }

    pub(crate) fn pause(&mut self) {
        if let Some((progress, what)) = &mut self.progress {
            progress.update(None, what);
        }
        std::thread::sleep((self.began.elapsed() / 10).clamp(self.shortest_pause, self.longest_pause));
    }

    /// Pauses before the next look. False if the time is over.
    #[must_use]
    pub(crate) fn goes_on(&mut self) -> bool {
        if self.began.elapsed() >= self.limit {
            return false;
        }
        self.pause();
        true
    }

    /// Calls `check` until it returns something. `None` if the time is over.
    pub(crate) fn until<T>(mut self, mut check: impl FnMut() -> Result<Option<T>>) -> Result<Option<T>> {
        loop {
            let found = check()?;
            if found.is_some() || !self.goes_on() {
                return Ok(found);
            }
        }
    }

    /// Calls `list` until it returns nothing, or the time is over. Returns its last result.
    pub(crate) fn until_empty<T>(mut self, mut list: impl FnMut() -> Result<Vec<T>>) -> Result<Vec<T>> {
        loop {
            let remaining = list()?;
            if remaining.is_empty() || !self.goes_on() {
                return Ok(remaining);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_looks_at_least_once_and_ends_with_its_condition_or_its_time() {
        let mut answers = [None, None, Some(7)].into_iter();
        let found = Poll::open_ended().until(|| Ok(answers.next().unwrap()));
        assert_eq!(found.unwrap(), Some(7));
        assert_eq!(
            Poll::within(Duration::ZERO).until(|| Ok(Some(1))).unwrap(),
            Some(1)
        );
        assert_eq!(
            Poll::within(SHORTEST_PAUSE).until_empty(|| Ok(vec![2])).unwrap(),
            [2]
        );
    }
}
