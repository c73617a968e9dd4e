//! The crashes that a router has heard of. A backend that crashes says nothing, but all others of its server do.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use pg_ha_router_api::outcome::ServerRun;

use super::link::Link;
use crate::wire;

/// A second attempt waits for one failover, or a few.
const KEPT: usize = 16;

/// The latest runs of primaries that have ended in a crash.
#[derive(Default)]
pub struct Crashes(Mutex<VecDeque<ServerRun>>);

impl Crashes {
    /// Takes note of a backend that has ended.
    pub fn note(&self, link: &Link) {
        let Some(run) = link.tags.server_run.filter(|_| link.has_seen_crash) else {
            return;
        };
        let mut runs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if !runs.contains(&run) {
            runs.truncate(KEPT - 1);
            runs.push_front(run);
        }
    }

    pub(super) fn contains(&self, run: ServerRun) -> bool {
        let runs = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        runs.contains(&run)
    }
}

impl Link {
    /// Takes note of a NoticeResponse. Returns whether it is the warning of a crash or an immediate shutdown.
    pub fn note_notice(&mut self, body: &[u8]) -> bool {
        let code = wire::error_field(body, b'C');
        self.has_seen_crash |= code == Some(b"57P02");
        matches!(code, Some(b"57P01" | b"57P02"))
    }
}
