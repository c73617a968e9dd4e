//! The log throttle: logs each problem once, until it has been absent for a while. Several problems can overlap.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use pgrx::prelude::*;

/// A problem is logged again if it has not occurred for this long.
const EXPIRY: Duration = Duration::from_secs(60);
/// The most problems that are tracked; the least recently seen is evicted.
const MAX_ENTRIES: usize = 16;

thread_local! {
    static SEEN: RefCell<Vec<(String, Instant)>> = const { RefCell::new(Vec::new()) };
}

pub(super) fn log_once(message: String) {
    if should_log(&message) {
        log!("pg_ha controller: {message}");
    }
}

/// Records an occurrence, and returns whether it should be logged.
pub(super) fn should_log(message: &str) -> bool {
    SEEN.with_borrow_mut(|seen| {
        seen.retain(|(_, at)| at.elapsed() < EXPIRY);
        if let Some((_, at)) = seen.iter_mut().find(|(known, _)| known == message) {
            *at = Instant::now();
            return false;
        }
        if seen.len() >= MAX_ENTRIES
            && let Some(oldest) = (0..seen.len()).min_by_key(|index| seen[*index].1)
        {
            seen.swap_remove(oldest);
        }
        seen.push((message.to_owned(), Instant::now()));
        true
    })
}

/// Resets the throttle, so that every problem is logged again.
pub(super) fn clear() {
    SEEN.take();
}
