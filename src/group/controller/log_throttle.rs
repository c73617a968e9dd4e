//! The log throttle: logs each problem once, until it has been absent for a while. Several problems can overlap.

use std::time::{Duration, Instant};

use pgrx::prelude::*;

use super::Controller;

/// A problem is logged again if it has not occurred for this long.
const EXPIRY: Duration = Duration::from_secs(60);
/// The most problems that are tracked; the least recently seen is evicted.
const MAX_ENTRIES: usize = 16;

impl Controller {
    pub(super) fn log_once(&mut self, message: String) {
        if self.log_throttle.should_log(&message) {
            log!("pg_ha controller: {message}");
        }
    }
}

#[derive(Default)]
pub(super) struct LogThrottle(Vec<(String, Instant)>);

impl LogThrottle {
    /// Records an occurrence, and returns whether it should be logged.
    pub(super) fn should_log(&mut self, message: &str) -> bool {
        self.0.retain(|(_, at)| at.elapsed() < EXPIRY);
        if let Some((_, at)) = self.0.iter_mut().find(|(known, _)| known == message) {
            *at = Instant::now();
            return false;
        }
        if self.0.len() >= MAX_ENTRIES
            && let Some(oldest) = (0..self.0.len()).min_by_key(|index| self.0[*index].1)
        {
            self.0.swap_remove(oldest);
        }
        self.0.push((message.to_owned(), Instant::now()));
        true
    }

    /// Resets the throttle, so that every problem is logged again.
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}
