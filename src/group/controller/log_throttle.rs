//! What goes wrong is said once, until it was not met for a while: several troubles may last at the same time.

use std::time::{Duration, Instant};

use pgrx::prelude::*;

use super::Controller;

/// After so long without it a complaint is news again.
const FORGET: Duration = Duration::from_secs(60);
/// So many are known; the one met least lately makes way.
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
    /// Whether this was not said lately.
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

    /// Everything is news again.
    pub(super) fn clear(&mut self) {
        self.0.clear();
    }
}
