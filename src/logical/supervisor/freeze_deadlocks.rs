//! The deadlock watch of a freeze: ends a cycle of waits through the freezer before the server does.
//!
//! The server would abort whichever process looks first. That fails a session although the freezer could have given
//! way, or costs the freezer its locks although the origin relies on them.

use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use crate::logical::catalog::ddl_locks;
use crate::pg::error::LastLogged;
use crate::pg::{bgworker, spi};
use crate::shmem::freeze::{self, ApplierPart};
use crate::shmem::layout::Subscription;

const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// How long a cycle lasts, so that the origin can learn which tables cause it. Well below the default `deadlock_timeout`.
const GRACE: Duration = Duration::from_millis(200);

#[derive(Default)]
pub(super) struct DeadlockWatch {
    cycle_since: Option<Instant>,
    last_logged: LastLogged,
}

impl DeadlockWatch {
    /// Returns when to check again.
    pub(super) fn maintain(&mut self) -> Option<Duration> {
        let is_due = self.cycle_since.is_some_and(|since| since.elapsed() >= GRACE);
        let (mut next, mut has_cycle) = (None, false);
        for (subscription, part) in freeze::appliers().filter(|(_, part)| part.is_freezer.load(Acquire)) {
            next = Some(CHECK_INTERVAL);
            match bgworker::read(|| check(subscription, part, is_due)) {
                Ok(found) => has_cycle |= found,
                Err(error) => self
                    .last_logged
                    .log("pg_ha could not check a freeze for deadlocks", error),
            }
        }
        self.cycle_since = has_cycle.then(|| self.cycle_since.unwrap_or_else(Instant::now));
        next
    }
}

/// Returns whether it has left a cycle as it is.
fn check(subscription: &Subscription, part: &ApplierPart, is_due: bool) -> Result<bool, spi::Error> {
    let freezer = subscription.applier_pid.load(Acquire);
    let cycle = ddl_locks::awaited_relations(ddl_locks::blocked_by(freezer, vec![freezer])?)?;
    let (version, has_drained) = freeze::read(|freeze| (freeze.version(), freeze.has_drained()));
    let locking = part.locking.load(Acquire);
    let is_withdrawn = locking != 0 && locking != version + 1;
    if !is_withdrawn && (cycle.is_empty() || !is_due) {
        return Ok(!cycle.is_empty());
    }
    // It waits for an order's locks in a subtransaction, so a cancel leaves those that it has.
    if locking != 0 || !has_drained && !part.has_row.load(Acquire) {
        ddl_locks::cancel(freezer)?;
    } else {
        cycle
            .iter()
            .try_for_each(|(process, _)| ddl_locks::cancel_blocker(*process))?;
    }
    Ok(false)
}
