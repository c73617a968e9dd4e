//! The quarantine retry worker: started by `ha.exception_retry`, applies quarantined transactions one by one and exits.
//!
//! It is a separate process because a session cannot commit its own transaction under a remote origin, and so that
//! appliers need not wait for it. Its commits carry the true origin node and time. They use a separate replication
//! origin, because they are out of LSN order.
//!
//! It writes each transaction's outcome to the catalog.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering::{AcqRel, Acquire};
use std::time::Duration;

use pg_ha_model::{Lsn, NodeId, PgTimestamp};
use pg_ha_replication::apply::quarantine::{ErrorClass, QuarantineIndex};
use pg_ha_replication::conflict::types::VersionVector;
use pg_ha_replication::protocol::codec::{Begin, Decoder, Message};
use pg_ha_replication::subscription_options::RunAs;

use super::{file as files, is_change};
use crate::logical::apply::dispatch::{Dispatcher, Progress};
use crate::logical::apply::error::{ApplierError, ClassifiedError};
use crate::logical::apply::exec::table::InsertMode;
use crate::logical::apply::exec::{self, error_context};
use crate::logical::apply::relation_map::TableSyncState;
use crate::logical::apply::worker as apply_worker;
use crate::logical::catalog::exceptions::{self as catalog, ApplyFailure, PendingChange};
use crate::logical::catalog::messages::WatermarkMessage;
use crate::logical::catalog::worker_errors::{not_a_node, origin_not_created};
use crate::logical::catalog::{origins, subscription_tables, worker_config};
use crate::pg::error::Report;
use crate::pg::origin::Origin;
use crate::pg::xact;
use crate::pg::{bgworker, latch, run_as};
use crate::shmem::{self, layout, subscription};

/// The most attempts at a transaction that fails with a transient error, such as a deadlock.
const ATTEMPTS: u32 = 5;

/// How long to wait for a lock. The session that waits for this worker may hold it.
const LOCK_TIMEOUT: &core::ffi::CStr = c"5s";

/// Ignores progress: this worker sends no feedback.
struct NoProgress;

impl Progress for NoProgress {
    fn committed(&mut self, _: u64, _: u64) {}
    fn received(&mut self, _: u64) {}
    fn reply_requested(&mut self) {}
    fn synchronous(&mut self, _: bool) {}
}

/// The worker's state for one subscription.
struct SubscriptionState {
    shared: &'static layout::Subscription,
    run_as: RunAs,
    provider_uid: String,
    provider: NodeId,
    since: PgTimestamp,
    apply: Dispatcher,
    waiting: QuarantineIndex,
    changes: HashMap<i64, Vec<PendingChange>>,
}

/// Retries one transaction of a database; 0: all that are pending.
pub(crate) fn run(database: u32, transaction_id: i64) {
    bgworker::connect(database);
    apply_worker::configure_session();
    let alone = bgworker::catch(|| {
        exec::begin();
        exec::lock_retries();
        exec::commit_local();
    });
    if let Err(caught) = alone {
        Report::from(caught).log_as("pg_ha could not retry quarantined transactions");
        bgworker::exit(0);
    }
    bgworker::set(c"lock_timeout", LOCK_TIMEOUT);
    // The caller expects the result to be durable.
    bgworker::set(c"synchronous_commit", c"on");
    let wanted = (transaction_id != 0).then_some(transaction_id);
    if let Err(error) = retry(wanted) {
        error.log_as("pg_ha could not retry quarantined transactions");
    }
    bgworker::exit(0);
}

fn retry(wanted: Option<i64>) -> Result<(), Report> {
    let mut known = HashMap::new();
    let mut attempted = HashSet::new();
    loop {
        let mut left = bgworker::read(|| catalog::pending(wanted))?;
        left.retain(|id| attempted.insert(*id));
        if left.is_empty() {
            return Ok(());
        }
        let mut behind = Vec::new();
        for id in left {
            bgworker::handle_interrupts(0);
            match retry_transaction(id, &mut known)? {
                RetryResult::Blocked => behind.push(id),
                // A transaction from another path may have waited for it, although it committed earlier.
                RetryResult::Applied => behind.drain(..).for_each(|id| _ = attempted.remove(&id)),
                RetryResult::Other => {}
            }
        }
    }
}

/// The outcome of a retry.
enum RetryResult {
    Applied,
    /// It must not overtake another one.
    Blocked,
    Other,
}

/// Retries one transaction and records the outcome.
fn retry_transaction(id: i64, all: &mut HashMap<i32, SubscriptionState>) -> Result<RetryResult, Report> {
    let Some(pending) = bgworker::read(|| catalog::find(id))? else {
        return Ok(RetryResult::Other);
    };
    let subscription_id = pending.subscription_id;
    if let std::collections::hash_map::Entry::Vacant(free) = all.entry(subscription_id) {
        match SubscriptionState::find(subscription_id)? {
            Some(found) => {
                free.insert(found);
            }
            None => {
                let fault = ApplyFailure {
                    sqlstate: "42704".to_owned(),
                    message: format!("subscription \"{}\" no longer exists", pending.subscription),
                    detail: None,
                };
                return bgworker::read(|| catalog::set_failed(id, None, &fault)).map(|()| RetryResult::Other);
            }
        }
    }
    let Some(known) = all.get_mut(&subscription_id) else {
        return Ok(RetryResult::Other);
    };
    // Table copies start and finish while this worker runs.
    known
        .apply
        .tables()
        .set_sync_states(sync_states(subscription_id)?);
    known.load_pending(id, subscription_id)?;
    if let Some(earlier) = known.ahead_of(id) {
        let message = format!("an earlier change of the same row is pending: exception {earlier}");
        return bgworker::read(|| catalog::set_blocked(id, &message)).map(|()| RetryResult::Blocked);
    }
    for attempt in 1.. {
        match known.try_apply(&pending) {
            Ok(false) => return Ok(RetryResult::Other),
            Ok(true) => break,
            Err((_, classified))
                if classified.class == Some(ErrorClass::Transient)
                    && attempt < ATTEMPTS
                    && classified.sqlstate != "55P03" =>
            {
                latch::wait(Duration::from_millis(10 << attempt));
            }
            Err((number, classified)) => {
                let fault = classified.to_failure(error_context::take_context());
                return bgworker::read(|| catalog::set_failed(id, number, &fault))
                    .map(|()| RetryResult::Other);
            }
        }
    }
    all.values_mut().for_each(|known| known.finished(id));
    if pending.spooled {
        // If this fails, the next applier removes the file.
        let _ = files::remove_file(subscription_id, id);
    }
    Ok(RetryResult::Applied)
}

impl SubscriptionState {
    fn find(subscription_id: i32) -> Result<Option<SubscriptionState>, Report> {
        let found = bgworker::read(|| worker_config::subscriptions(Some(subscription_id)))?.pop();
        let (Some(subscription), Some(shared)) = (found, subscription::find(subscription_id)) else {
            return Ok(None);
        };
        let local = shmem::local_node().ok_or_else(not_a_node)?;
        let here = local.origin()?;
        let provider = NodeId::new(subscription.provider_node.cast_unsigned())?;
        let since = PgTimestamp(subscription.created_at);
        let seen = VersionVector::new(since);
        let mut apply = Dispatcher::new(shared, &subscription, here, provider, Origin(0), 0, seen);
        apply.set_precheck(true);
        Ok(Some(SubscriptionState {
            shared,
            run_as: subscription.options.run_as(),
            provider_uid: subscription.provider_uid,
            provider,
            since,
            apply,
            waiting: QuarantineIndex::new(),
            changes: HashMap::new(),
        }))
    }

    /// Loads the pending changes of this and overlapping subscriptions, unless transaction `id` is loaded already.
    fn load_pending(&mut self, id: i64, subscription_id: i32) -> Result<(), Report> {
        if self.changes.contains_key(&id) {
            return Ok(());
        }
        let mut changes = Vec::new();
        for of in self.apply.overlapping_ids()?.iter().chain([&subscription_id]) {
            changes.extend(bgworker::read(|| catalog::pending_changes(*of, 0))?);
        }
        self.waiting = QuarantineIndex::new();
        self.changes.clear();
        for change in changes {
            self.waiting.add(change.as_quarantined());
            self.changes
                .entry(change.transaction_id)
                .or_default()
                .push(change);
        }
        Ok(())
    }

    /// The first change of another transaction that this one must not overtake. The changes of one transaction have
    /// consecutive ids.
    fn ahead_of(&self, id: i64) -> Option<i64> {
        let changes = self.changes.get(&id)?;
        let first = changes.first()?.id;
        let mut ahead = changes
            .iter()
            .filter_map(|change| self.waiting.blocker_of(change.as_quarantined()));
        ahead.find(|ahead| *ahead < first)
    }

    fn finished(&mut self, id: i64) {
        let Some(changes) = self.changes.remove(&id) else {
            return;
        };
        for change in changes {
            self.waiting.remove(change.as_quarantined());
        }
        latch::wake(self.shared.applier_pid.load(Acquire));
    }

    /// Applies a transaction; false if another process has finished it meanwhile. An error comes with the number of the
    /// failed change.
    fn try_apply(
        &mut self,
        pending: &catalog::PendingTransaction,
    ) -> Result<bool, (Option<i32>, ClassifiedError)> {
        let mut at = None;
        run_as::run_as(self.run_as);
        let outcome = bgworker::catch(|| self.replay(pending, &mut at));
        let classified = match outcome {
            Ok(Ok(true)) => return Ok(true),
            Ok(Ok(false)) => {
                xact::abort();
                self.apply.reset_transaction();
                return Ok(false);
            }
            Ok(Err(failure)) => {
                xact::abort();
                ClassifiedError::of(&failure)
            }
            Err(caught) => ClassifiedError::from(caught),
        };
        self.apply.reset_transaction();
        Err((at, classified))
    }

    fn replay(
        &mut self,
        pending: &catalog::PendingTransaction,
        at: &mut Option<i32>,
    ) -> Result<bool, ApplierError> {
        let mut head = Decoder::new(&pending.head);
        let Some(Message::Begin(begin)) = head.next()? else {
            return Err(ApplierError::Bookkeeping(report!(
                ERRCODE_INTERNAL_ERROR,
                "quarantined transaction has no BEGIN message"
            )));
        };
        let watermark = match head.next()? {
            Some(Message::Logical(logical)) => {
                serde_json::from_slice::<WatermarkMessage>(logical.content).ok()
            }
            _ => None,
        };
        let watermark = watermark.map_or(PgTimestamp::BEGIN, |reported| PgTimestamp(reported.settled));
        let origin = self.origin(&begin, origins::retry_path_id(begin.lane))?;
        let resumes = if pending.whole {
            None
        } else {
            Some(self.origin(&begin, begin.lane.into())?)
        };
        let seen = VersionVector::new(self.since);
        self.apply.prepare_retry(origin, resumes, seen, watermark);
        self.apply.start_frame(false, InsertMode::LookupFirst);
        self.apply.next(&Message::Begin(begin), &mut NoProgress)?;
        exec::lock_quarantine(pending.subscription_id);
        let id = pending.id;
        if !bgworker::with_latest_snapshot(|| catalog::lock(id))? {
            return Ok(false);
        }
        let (apply, mut number) = (&mut self.apply, 0);
        let mut visit = |frame: &[u8]| -> Result<(), ApplierError> {
            number += 1;
            *at = Some(number);
            let mut decoder = Decoder::new(frame);
            while let Some(message) = decoder.next()? {
                if is_change(&message) || matches!(message, Message::Relation(_) | Message::Prior(_)) {
                    apply.next(&message, &mut NoProgress)?;
                }
            }
            bgworker::handle_interrupts(0);
            Ok(())
        };
        if pending.spooled {
            files::each(pending.subscription_id, id, visit)?;
        } else {
            let mut last = 0;
            while let Some((number, frame)) =
                bgworker::with_latest_snapshot(|| catalog::change_after(id, last))?
            {
                last = number;
                visit(&frame)?;
            }
        }
        bgworker::with_latest_snapshot(|| catalog::set_applied(id))?;
        // Before the locks are released: an applier that waits for them must see the new generation, or it would queue
        // its changes behind a transaction that is already applied.
        let shared = self.shared;
        crate::pg::xact::after_commit(move || {
            shared.exceptions_generation.fetch_add(1, AcqRel);
        });
        self.apply
            .next(&Message::Commit(begin.commit(Lsn(0))), &mut NoProgress)?;
        Ok(true)
    }

    /// The replication origin with this path id on the transaction's path: the path's own, or the one for its retries.
    fn origin(&self, begin: &Begin<'_>, path_id: i32) -> Result<Origin, ApplierError> {
        let mut path: Vec<NodeId> = begin.via.iter().collect();
        if begin.lane != 0 {
            path.push(self.provider);
        }
        let replication_path = origins::ReplicationPath {
            node: begin.origin,
            provider_uid: &self.provider_uid,
            path_id,
            path,
        };
        bgworker::read(|| origins::ensure_for_path(&replication_path))
            .map_err(ApplierError::Bookkeeping)?
            .ok_or_else(|| ApplierError::Bookkeeping(origin_not_created()))
    }
}

/// The sync states of tables that were or will be copied. A copy includes all earlier changes.
fn sync_states(subscription_id: i32) -> Result<HashMap<(String, String), TableSyncState>, Report> {
    let tables = bgworker::read(|| subscription_tables::copied_until(subscription_id))?;
    Ok(tables
        .into_iter()
        .map(|table| {
            (
                (table.schema, table.name),
                table.from.map_or(TableSyncState::Closed, TableSyncState::Beyond),
            )
        })
        .collect())
}
