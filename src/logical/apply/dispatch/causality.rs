//! Causal order for tables without a key.
//!
//! With three groups, a change can arrive before the insert of its row, which comes from another origin. A tombstone
//! settles that if the table has a key. Otherwise the transaction must wait until the applier has what its writer had.

use std::time::{Duration, Instant};

use pg_ha_model::{NodeId, PgTimestamp};

use super::{ApplierError, Dispatcher};
use crate::logical::catalog::worker_config;
use crate::pg::bgworker;
use crate::shmem::watermarks;

/// After this the transaction is quarantined, so that a group that is down does not stop the streams of the others.
const MAX_WAIT: Duration = Duration::from_secs(60);

/// A commit that the writer of the open transaction had applied, and this node has not.
#[derive(Clone, Copy)]
pub(in crate::logical::apply) struct Dependency {
    pub(in crate::logical::apply) origin: NodeId,
    time: PgTimestamp,
}

impl Dependency {
    pub(in crate::logical::apply) fn is_met(self) -> bool {
        watermarks::has_received(self.origin, self.time)
    }
}

/// The dependencies of a stream's transactions.
#[derive(Default)]
pub(super) struct Causality {
    /// The transaction, by its end LSN, and what it lacked when the attempt first looked for a whole row.
    known: Option<(u64, Option<Dependency>)>,
    /// The reason why the last attempt failed.
    unmet: Option<Dependency>,
    /// When the wait ends. Once that has passed, later transactions do not wait either.
    deadline: Option<Instant>,
}

impl Dispatcher {
    /// What the open transaction lacks. It must be asked before a row is searched, which may arrive meanwhile.
    pub(super) fn dependency(&mut self, end_lsn: u64) -> Result<Option<Dependency>, ApplierError> {
        if let Some((_, known)) = self.stream.causality.known.filter(|(of, _)| *of == end_lsn) {
            return Ok(known);
        }
        let seen = self
            .stream
            .seen
            .iter()
            .map(|(origin, time)| Dependency { origin, time });
        let others = [self.stream.provider, self.stream.origins.here()];
        let mut unmet: Vec<_> = seen
            .filter(|seen| !others.contains(&seen.origin) && !seen.is_met())
            .collect();
        if !unmet.is_empty() {
            // Nothing more will come from a group that has parted.
            let providers = bgworker::with_latest_snapshot(|| worker_config::subscriptions(None))?;
            unmet.retain(|seen| {
                providers
                    .iter()
                    .any(|known| known.provider_node == i32::from(seen.origin.get()))
            });
        }
        let causality = &mut self.stream.causality;
        causality.known = Some((end_lsn, unmet.first().copied()));
        causality.deadline = causality.deadline.filter(|_| !unmet.is_empty());
        Ok(unmet.first().copied())
    }

    /// Ends an attempt. Returns what to wait for before the next one, and until when, if that is why it failed.
    pub(in crate::logical::apply) fn take_unmet_dependency(&mut self) -> Option<(Dependency, Instant)> {
        let causality = &mut self.stream.causality;
        causality.known = None;
        let unmet = causality.unmet.take()?;
        let deadline = *causality
            .deadline
            .get_or_insert_with(|| Instant::now() + MAX_WAIT);
        (Instant::now() < deadline).then_some((unmet, deadline))
    }

    /// The dependency has been met in time, so the next one gets a wait of its own.
    pub(in crate::logical::apply) fn reset_dependency_wait(&mut self) {
        self.stream.causality.deadline = None;
    }
}

impl Causality {
    /// The error for a row that is missing while the transaction lacks this.
    pub(super) fn missing_row(&mut self, dependency: Dependency, table: &str) -> ApplierError {
        self.unmet = Some(dependency);
        let report = report!(
            ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
            "row of table \"{table}\" has not arrived yet"
        )
        .detail(format!(
            "The table has no key, and the writer had applied changes of node {} that this node lacks.",
            dependency.origin
        ))
        .hint("Run ha.exception_retry() when the subscription to that node has caught up.");
        ApplierError::Rejected(report)
    }
}
