//! The end of a wait for work that may take hours: it is given up when the work stands still, not when it is long.

use std::time::{Duration, Instant};

/// How long work may stand still while it fails, or has not begun.
const BLOCKED_LIMIT: Duration = Duration::from_secs(600);
/// How long it may run without a sign of progress. Recovery, or the build of one index, shows none.
pub(crate) const SILENT_LIMIT: Duration = Duration::from_secs(86_400);

/// Tells since when some work has been at the same point.
#[derive(Default)]
pub(crate) struct Stall(Option<(String, bool, Instant)>);

impl Stall {
    /// Whether to give up. `point` is any text that changes as the work advances.
    pub(crate) fn is_too_long(&mut self, point: &str, is_blocked: bool) -> bool {
        self.is_too_long_at(Instant::now(), point, is_blocked)
    }

    fn is_too_long_at(&mut self, now: Instant, point: &str, is_blocked: bool) -> bool {
        self.0
            .take_if(|(last, was_blocked, _)| last != point || *was_blocked != is_blocked);
        let (_, _, since) = self.0.get_or_insert_with(|| (point.to_owned(), is_blocked, now));
        now.duration_since(*since) > if is_blocked { BLOCKED_LIMIT } else { SILENT_LIMIT }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_work_that_stands_still_is_given_up() {
        let (mut stall, start) = (Stall::default(), Instant::now());
        let mut at = |minutes: u64, point, is_blocked| {
            stall.is_too_long_at(start + Duration::from_secs(60 * minutes), point, is_blocked)
        };
        assert!(!at(0, "a", true) && !at(9, "b", true) && !at(18, "b", true));
        assert!(at(20, "b", true));
        assert!(!at(21, "b", false) && !at(600, "b", false));
        assert!(at(1500, "b", false));
    }
}
