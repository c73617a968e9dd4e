//! The log throttle: logs each problem once, until it has been absent for a while. Several problems can overlap.

use std::time::{Duration, Instant};

use pgrx::prelude::*;

use super::Controller;

/// A problem is logged again if it has not occurred for this long.
const FORGET: Duration = Duration::from_secs(60);
/// The most problems that are tracked; the least recently seen is evicted.
const MOST: usize = 16;

impl Controller {
    pub(super) fn complain(&mut self, what: String) {
        if self.complaints.is_news(&what) {
            log!("pg_ha controller: {what}");
        }
    }
}

#[derive(Default)]
pub(super) struct Complaints(Vec<(String, Instant)>);

impl Complaints {
    /// Records an occurrence, and returns whether it should be logged.
    pub(super) fn is_news(&mut self, what: &str) -> bool {
        self.0.retain(|(_, at)| at.elapsed() < FORGET);
        if let Some((_, at)) = self.0.iter_mut().find(|(known, _)| known == what) {
            *at = Instant::now();
            return false;
        }
        if self.0.len() >= MOST
            && let Some(oldest) = (0..self.0.len()).min_by_key(|index| self.0[*index].1)
        {
            self.0.swap_remove(oldest);
        }
        self.0.push((what.to_owned(), Instant::now()));
        true
    }

    /// Resets the throttle, so that every problem is logged again.
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}
