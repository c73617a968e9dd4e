//! Early apply in the dispatcher: whether the stream allows it, and the bookkeeping for a commit by the early applier.

use std::sync::atomic::Ordering::Relaxed;

use pg_ha_replication::protocol::codec::{Message, StreamCommit};

use super::{ApplierError, Dispatcher, Progress};
use crate::logical::apply::early::CommitOrder;
use crate::logical::clock;
use crate::pg::origin::Origin;
use crate::pg::{self, bgworker};
use crate::shmem::{layout, watermarks};

impl Dispatcher {
    /// The reason why the provider's next transactions may not be applied just as they are sent.
    pub(crate) fn early_obstacle(&self) -> Option<&'static str> {
        if self.tables.has_sync_states() {
            Some("a table is being copied")
        } else if !self.quarantine.is_empty() {
            Some("changes are in quarantine")
        } else if self.stream.overlapping.share(self.stream.provider) {
            Some("another subscription can deliver it too")
        } else if self.stream.skip.is_pending() {
            Some("ha.sub_skip_lsn() is pending")
        } else {
            None
        }
    }

    /// Lends the origin to the early applier for this commit. `hand_over` returns once that process has exited. Returns
    /// false if it has not committed; the transaction can then be dispatched as usual.
    pub(in crate::logical::apply) fn commit_early<P: Progress>(
        &mut self,
        commit: &StreamCommit<'_>,
        progress: &mut P,
        hand_over: impl FnOnce(&CommitOrder, &mut P) -> Result<(), ApplierError>,
    ) -> Result<bool, ApplierError> {
        let begin = &commit.begin;
        let mut check = self.stream.check.clone();
        check.observe(&Message::Begin(*begin))?;
        check.observe(&Message::Commit(begin.commit(commit.wal_end)))?;
        let origin = self.resolve_path(begin)?.origin;
        if begin.lane != 0 || self.is_behind(begin) || self.early_obstacle().is_some() {
            return Ok(false);
        }
        // Later local commits must be newer than this transaction, which they may conflict with.
        clock::raise(begin.commit_ts.0);
        layout::Subscription::raise(&self.stream.shared.provider_lsn, commit.wal_end.0);
        let seen = self.stream.seen.iter();
        let order = CommitOrder {
            origin_lsn: begin.origin_lsn.0,
            commit_ts: begin.commit_ts.0,
            seen: seen.map(|(node, time)| (node.get(), time.0)).collect(),
        };
        Origin::leave_session();
        hand_over(&order, progress)?;
        // The origin advances with the commit record, so it tells however the process has ended.
        if bgworker::catch(|| origin.durable_progress()).map_err(ApplierError::Raised)? < order.origin_lsn {
            return Ok(false);
        }
        self.stream.check = check;
        self.stream.paths.set_progress(&begin.origin, 0, order.origin_lsn);
        watermarks::reach(begin.origin, begin.commit_ts);
        self.stream.shared.transactions.fetch_add(1, Relaxed);
        self.stream.shared.applied_commit.store(order.commit_ts, Relaxed);
        progress.committed(begin.end_lsn.0, pg::flushed_wal());
        Ok(true)
    }
}
