//! What becomes of transactions that are prepared on the provider, as far as the state of the stream is concerned; see
//! [`crate::logical::apply::two_phase`].

use std::cell::OnceCell;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_model::NodeId;
use pg_ha_replication::apply::skip::Verdict;
use pg_ha_replication::conflict::types::Version;
use pg_ha_replication::protocol::codec::Begin;
use pgrx::PgSqlErrorCode;

use super::{Apply, Failure, Open, Passed, Progress};
use crate::logical::apply::exec;
use crate::logical::apply::exec::table::Look;
use crate::logical::apply::exec::target::{Key, Target};
use crate::logical::apply::paths::Lane;
use crate::logical::apply::two_phase::commit;
use crate::logical::catalog::subscription_tables;
use crate::pg::error::Report;
use crate::pg::xact;
use crate::pg::{bgworker, run_as};

impl Apply {
    /// The node whose transactions come.
    pub(crate) fn provider(&self) -> NodeId {
        self.stream.provider
    }

    /// Whether a transaction that ends there was applied before a restart.
    pub(crate) fn is_behind(&self, begin: &Begin<'_>) -> bool {
        begin.origin_lsn.0 <= self.stream.lanes.own.progress
    }

    /// Whether this node has other subscriptions.
    pub(crate) fn has_others(&self) -> bool {
        self.stream.rivals.has_others()
    }

    /// Whether somebody wants this transaction passed over.
    pub(crate) fn passes_over(&mut self, begin: &Begin<'_>) -> Result<bool, Report> {
        Ok(self.stream.skip.judge(begin)? == Verdict::PassOver)
    }

    /// Begins a prepared transaction, which does not commit yet. `again`: it has been begun before and failed.
    pub(crate) fn begin_tentative(
        &mut self,
        begin: &Begin<'_>,
        again: bool,
        look: Look,
    ) -> Result<(), Failure> {
        self.start_frame(again, look);
        if !again {
            self.stream.check.begin_prepared(begin)?;
        }
        let lane = self.learn(begin)?;
        lane.origin.use_in_session();
        exec::begin();
        lane.origin.mark_changes();
        self.transaction.open = Some(Open {
            tentative: true,
            ..opened(begin, lane)
        });
        Ok(())
    }

    /// Gives the transaction up that was begun so.
    pub(crate) fn give_up(&mut self) {
        xact::abort();
        self.forget_open_transaction();
        self.stream.check.give_up();
    }

    /// Prepares it under this name; or says why the server cannot, with nothing done: triggers may have made temporary
    /// tables, or too many others are prepared, whose ends come behind this in the stream.
    pub(crate) fn prepare(&mut self, gid: &str, progress: &mut dyn Progress) -> Result<(), Failure> {
        let Some(open) = &self.transaction.open else {
            return Ok(());
        };
        let stamp = open.lane.origin;
        let (end_lsn, origin_lsn, time) = (open.end_lsn, open.origin_lsn, open.version.timestamp.0);
        self.tables.close();
        // What triggers raise may not come again with another attempt. While this can fail the transaction is there to
        // be told of.
        run_as::fire_deferred();
        bgworker::catch(|| commit::prepare(stamp, origin_lsn, time, gid)).map_err(|caught| {
            match caught.sqlstate {
                PgSqlErrorCode::ERRCODE_FEATURE_NOT_SUPPORTED
                | PgSqlErrorCode::ERRCODE_OUT_OF_MEMORY
                | PgSqlErrorCode::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE => {
                    Failure::NotBeforeCommit(caught.message)
                }
                _ => Failure::Raised(caught),
            }
        })?;
        self.transaction.open = None;
        let counts = core::mem::take(&mut self.counts);
        self.stream.prepared_counts.insert(gid.to_owned(), counts);
        self.stream.check.give_up();
        self.done(end_lsn, origin_lsn, progress);
        Ok(())
    }

    /// Runs work in a local transaction, which commits with everything up to the end of a remote one counted as done.
    pub(crate) fn instead_of(
        &mut self,
        begin: &Begin<'_>,
        progress: &mut dyn Progress,
        work: impl FnOnce() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let stamp = self.learn(begin)?.origin;
        stamp.use_in_session();
        exec::begin();
        stamp.mark_changes();
        work()?;
        let local_end = exec::commit(stamp, begin.origin_lsn.0, begin.commit_ts.0);
        self.advance(begin.origin_lsn.0);
        match local_end {
            Some(local_end) => progress.committed(begin.end_lsn.0, local_end),
            None => progress.received(begin.end_lsn.0),
        }
        Ok(())
    }

    /// The same for a transaction that is passed over, with the wish for that taken out of the catalog.
    pub(crate) fn pass_over(
        &mut self,
        begin: &Begin<'_>,
        progress: &mut dyn Progress,
        work: impl FnOnce() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let stamp = self.learn(begin)?.origin;
        stamp.use_in_session();
        self.stream.skip.begin_in_its_place()?;
        stamp.mark_changes();
        work()?;
        let local_end = exec::commit(stamp, begin.origin_lsn.0, begin.commit_ts.0);
        self.advance(begin.origin_lsn.0);
        self.stream.skip.done(&Passed::new(begin));
        match local_end {
            Some(local_end) => progress.committed(begin.end_lsn.0, local_end),
            None => progress.received(begin.end_lsn.0),
        }
        Ok(())
    }

    /// Commits or rolls back what was prepared under this name; `begin` has the positions and the time of that.
    pub(crate) fn finish(
        &mut self,
        gid: &str,
        begin: &Begin<'_>,
        commits: bool,
        progress: &mut dyn Progress,
    ) -> Result<(), Failure> {
        let stamp = self.learn(begin)?.origin;
        stamp.use_in_session();
        let time = begin.commit_ts.0;
        commit::finish(stamp, begin.origin_lsn.0, time, gid, commits);
        let counts = self.stream.prepared_counts.remove(gid);
        if commits {
            if let Some(mut counts) = counts {
                counts.publish(self.stream.place);
            }
            self.stream.place.transactions.fetch_add(1, Relaxed);
            self.stream.place.applied_commit.store(time, Relaxed);
        }
        self.done(begin.end_lsn.0, begin.origin_lsn.0, progress);
        Ok(())
    }

    /// Prepared transactions are the provider's own: what it prepared for others comes when it commits.
    fn advance(&mut self, origin_lsn: u64) {
        let own = &mut self.stream.lanes.own;
        own.progress = own.progress.max(origin_lsn);
    }

    /// Everything up to the end of this transaction is done, durably.
    fn done(&mut self, end_lsn: u64, origin_lsn: u64, progress: &mut dyn Progress) {
        self.advance(origin_lsn);
        // Durable here: the server flushes each of these steps. It counts once the standbys that have to have it do.
        progress.committed(end_lsn, crate::pg::flushed_wal());
    }
}

/// An open transaction, not to be passed over.
pub(super) fn opened(begin: &Begin<'_>, lane: Lane) -> Open {
    Open {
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
        tentative: false,
        lane,
        lane_number: begin.lane,
        via: begin.via.iter().collect(),
        arrival: None,
        met: Vec::new(),
        detained: false,
        passed: None,
        forget_skip: false,
        changes: 0,
        complete: OnceCell::new(),
    }
}

/// Whether rows of the table may be held until their transaction commits. Not where rows are told apart by all of their
/// values: of several that are equal, the one that is held here is not the one that is held on the provider. The next
/// change of another would wait for it, and its end comes behind that change. Nor where triggers run, which may write rows
/// that are not held there, as the sums of others.
pub(super) fn can_wait(target: &Target) -> Result<(), Failure> {
    let runs = match target.runs_triggers.get() {
        Some(runs) => *runs,
        None => {
            let runs = bgworker::with_latest_snapshot(|| subscription_tables::runs_triggers(target.oid))?;
            *target.runs_triggers.get_or_init(|| runs)
        }
    };
    if runs {
        return Err(Failure::NotBeforeCommit(format!(
            "it fires triggers or rules of table \"{}\"",
            target.name
        )));
    }
    match target.key {
        Key::Full => Err(Failure::NotBeforeCommit(format!(
            "table \"{}\" has no key",
            target.name
        ))),
        Key::Index { .. } | Key::None => Ok(()),
    }
}

/// Why a transaction is not prepared of which a value has to be asked for.
pub(super) fn not_shown(target: &Target) -> Failure {
    Failure::NotBeforeCommit(format!(
        "a row of table \"{}\" must be fetched from the provider, where it is not visible yet",
        target.name
    ))
}

/// Why a transaction is not prepared that a copy is in the way of.
pub(super) fn being_copied() -> Failure {
    Failure::NotBeforeCommit("one of its tables is being copied".to_owned())
}
