//! Two-phase commit in the dispatcher: the local transactions for [`crate::logical::apply::two_phase`].

use std::cell::OnceCell;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_model::NodeId;
use pg_ha_replication::apply::skip::SkipAction;
use pg_ha_replication::conflict::types::{Operation, Version};
use pg_ha_replication::conflict::{Outcome, WriteAction};
use pg_ha_replication::protocol::codec::Begin;
use pgrx::PgSqlErrorCode;

use super::{ApplierError, Dispatcher, OpenTransaction, Progress, SkippedTransaction};
use crate::logical::apply::exec;
use crate::logical::apply::exec::table::InsertMode;
use crate::logical::apply::exec::target::{LookupKey, Target};
use crate::logical::apply::paths::PathOrigin;
use crate::logical::apply::resolve::DetectedConflict;
use crate::logical::apply::two_phase::{NO_TIME, commit};
use crate::logical::conflict::parked_rows;
use crate::pg::error::Report;
use crate::pg::xact;
use crate::pg::{bgworker, run_as};

impl Dispatcher {
    /// The provider of this stream.
    pub(crate) fn provider(&self) -> NodeId {
        self.stream.provider
    }

    /// Whether a transaction that ends there was applied before a restart.
    pub(crate) fn is_behind(&self, begin: &Begin<'_>) -> bool {
        begin.origin_lsn.0 <= self.stream.paths.own.progress
    }

    /// Whether this node has other subscriptions.
    pub(crate) fn has_others(&self) -> bool {
        self.stream.overlapping.has_others()
    }

    /// Whether `ha.sub_skip_lsn` names this transaction.
    pub(crate) fn should_skip(&mut self, begin: &Begin<'_>) -> Result<bool, Report> {
        Ok(self.stream.skip.decide(begin)? == SkipAction::Skip)
    }

    /// Begins a transaction that will be prepared. `again`: an earlier attempt at it failed.
    pub(crate) fn begin_prepare(
        &mut self,
        begin: &Begin<'_>,
        again: bool,
        mode: InsertMode,
    ) -> Result<(), ApplierError> {
        self.start_frame(again, mode);
        if !again {
            self.stream.check.begin_prepared(begin)?;
        }
        let path = self.resolve_path(begin)?;
        path.origin.use_in_session();
        exec::begin();
        path.origin.set_session_origin();
        self.transaction.open = Some(OpenTransaction {
            is_prepare: true,
            ..open_transaction(begin, path)
        });
        Ok(())
    }

    /// Aborts a transaction that was to be prepared.
    pub(crate) fn abort_prepare(&mut self) {
        xact::abort();
        self.reset_transaction();
        self.stream.check.abandon_transaction();
    }

    /// Prepares the open transaction, or returns `NotBeforeCommit` if the server cannot: triggers may have used
    /// temporary tables, or too many transactions are prepared whose commits follow this one in the stream.
    pub(crate) fn prepare(&mut self, gid: &str, progress: &mut dyn Progress) -> Result<(), ApplierError> {
        let Some(open) = &self.transaction.open else {
            return Ok(());
        };
        let origin = open.path.origin;
        let (end_lsn, origin_lsn, time) = (open.end_lsn, open.origin_lsn, open.version.timestamp.0);
        self.tables.close();
        // An error in a deferred trigger may be transient. The transaction stays open while this can fail, so that the
        // error can name it.
        run_as::fire_deferred();
        bgworker::catch(|| commit::prepare(origin, origin_lsn, time, gid)).map_err(|caught| match caught
            .sqlstate
        {
            PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED
            | PgSqlErrorCode::ERRCODE_OUT_OF_MEMORY
            | PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE => {
                ApplierError::NotBeforeCommit(caught.message)
            }
            _ => ApplierError::Raised(caught),
        })?;
        self.transaction.open = None;
        let counts = core::mem::take(&mut self.counts);
        self.stream.prepared_counts.insert(gid.to_owned(), counts);
        self.stream.check.abandon_transaction();
        self.done(end_lsn, origin_lsn, progress);
        Ok(())
    }

    /// Runs `work` in a local transaction whose commit advances the progress to the end of a remote one. It carries no
    /// time, because the version vector takes that for the time of a commit that is applied.
    pub(crate) fn instead_of(
        &mut self,
        begin: &Begin<'_>,
        progress: &mut dyn Progress,
        work: impl FnOnce() -> Result<(), ApplierError>,
    ) -> Result<(), ApplierError> {
        let origin = self.resolve_path(begin)?.origin;
        origin.use_in_session();
        exec::begin();
        origin.set_session_origin();
        work()?;
        let local_end = exec::commit(origin, begin.origin_lsn.0, NO_TIME.0);
        self.advance(begin.origin_lsn.0);
        match local_end {
            Some(local_end) => progress.committed(begin.end_lsn.0, local_end),
            None => progress.received(begin.end_lsn.0),
        }
        Ok(())
    }

    /// Advances the progress past a skipped transaction like [`Self::instead_of`], and clears the skip LSN.
    pub(crate) fn skip_transaction(
        &mut self,
        begin: &Begin<'_>,
        progress: &mut dyn Progress,
        work: impl FnOnce() -> Result<(), ApplierError>,
    ) -> Result<(), ApplierError> {
        let origin = self.resolve_path(begin)?.origin;
        origin.use_in_session();
        self.stream.skip.begin_replacement()?;
        origin.set_session_origin();
        work()?;
        let local_end = exec::commit(origin, begin.origin_lsn.0, begin.commit_ts.0);
        self.advance(begin.origin_lsn.0);
        self.stream.skip.report_skipped(&SkippedTransaction::new(begin));
        match local_end {
            Some(local_end) => progress.committed(begin.end_lsn.0, local_end),
            None => progress.received(begin.end_lsn.0),
        }
        Ok(())
    }

    /// Commits or rolls back a prepared transaction. `begin` has the LSNs and time of the remote COMMIT or ROLLBACK.
    pub(crate) fn finish(
        &mut self,
        gid: &str,
        begin: &Begin<'_>,
        commits: bool,
        progress: &mut dyn Progress,
    ) -> Result<(), ApplierError> {
        let origin = self.resolve_path(begin)?.origin;
        origin.use_in_session();
        let time = begin.commit_ts.0;
        commit::finish(origin, begin.origin_lsn.0, time, gid, commits);
        let counts = self.stream.prepared_counts.remove(gid);
        if commits {
            crate::logical::catalog::applied_tables::publish_prepared(self.stream.shared);
            if let Some(mut counts) = counts {
                counts.publish(self.stream.shared);
            }
            self.stream.shared.transactions.fetch_add(1, Relaxed);
            self.stream.shared.applied_commit.store(time, Relaxed);
        }
        self.done(begin.end_lsn.0, begin.origin_lsn.0, progress);
        Ok(())
    }

    /// Prepared transactions are always the provider's own: it forwards those of other nodes only at their commit.
    fn advance(&mut self, origin_lsn: u64) {
        let own = &mut self.stream.paths.own;
        own.progress = own.progress.max(origin_lsn);
    }

    /// Reports everything up to the end of this transaction as durable.
    fn done(&mut self, end_lsn: u64, origin_lsn: u64, progress: &mut dyn Progress) {
        self.advance(origin_lsn);
        // The server has flushed this step. It is reported once the required standbys have it too.
        progress.committed(end_lsn, crate::pg::flushed_wal());
    }
}

/// A new open transaction that is not skipped.
pub(super) fn open_transaction(begin: &Begin<'_>, path: PathOrigin) -> OpenTransaction {
    OpenTransaction {
        xid: begin.xid,
        commit_lsn: begin.commit_lsn,
        end_lsn: begin.end_lsn.0,
        origin_lsn: begin.origin_lsn.0,
        position: begin.origin_lsn.0,
        version: Version {
            timestamp: begin.commit_ts,
            origin: begin.origin,
        },
        skip: false,
        is_prepare: false,
        path,
        path_id: begin.lane,
        via: begin.via.iter().collect(),
        dedup: None,
        dedup_results: Vec::new(),
        quarantined_upstream: false,
        skipped: None,
        clears_skip: false,
        changes: 0,
        complete: OnceCell::new(),
    }
}

/// Checks that a prepared transaction may hold row locks in this table until it commits.
///
/// Without a key, the row locked here may be another of several equal rows than on the provider. A later change
/// could wait for it, while its commit comes after that change. Triggers may likewise write rows that are not locked
/// on the provider, such as totals.
pub(super) fn check_preparable(target: &Target, only_inserts: bool) -> Result<(), ApplierError> {
    if target.runs_triggers()? {
        return Err(ApplierError::NotBeforeCommit(format!(
            "it fires triggers or rules of table \"{}\"",
            target.name
        )));
    }
    match target.key {
        LookupKey::Full if !only_inserts => Err(ApplierError::NotBeforeCommit(format!(
            "table \"{}\" has no key",
            target.name
        ))),
        _ => Ok(()),
    }
}

/// The reason for deferring a transaction that needs a TOAST value from the provider.
pub(super) fn needs_toast_fetch(target: &Target) -> ApplierError {
    ApplierError::NotBeforeCommit(format!(
        "a row of table \"{}\" must be fetched from the provider, where it is not visible yet",
        target.name
    ))
}

/// The reason for deferring a transaction that changes a table being copied.
pub(super) fn being_copied() -> ApplierError {
    ApplierError::NotBeforeCommit("one of its tables is being copied".to_owned())
}

/// Fails unless a change met no conflict. Prepared transactions and the writers of parallel apply need that.
pub(super) fn require_applied_as_sent(
    target: &Target,
    operation: Operation,
    outcome: &Outcome,
    detected: &[DetectedConflict],
) -> Result<(), ApplierError> {
    let table = &target.name;
    let is_as_sent = |write| match operation {
        Operation::Insert => matches!(write, WriteAction::Insert | WriteAction::Update),
        Operation::Update => write == WriteAction::Update,
        Operation::Delete => write == WriteAction::Delete,
    };
    let reason = match (outcome, detected.first()) {
        _ if parked_rows::take_touched() => {
            format!("a row of table \"{table}\" is parked or would have to be parked")
        }
        (Outcome::NeedRow, _) => return Err(needs_toast_fetch(target)),
        (Outcome::Reject(_) | Outcome::CallResolver(_), _) => {
            format!("a conflict on table \"{table}\" cannot be resolved before commit")
        }
        (Outcome::Execute(_), Some(first)) => format!("{} on table {table}", first.conflict.kind.as_str()),
        (Outcome::Execute(plan), None) if is_as_sent(plan.write) => return Ok(()),
        (Outcome::Execute(_), None) => format!("unexpected local row on table {table}"),
    };
    Err(ApplierError::NotBeforeCommit(reason))
}
