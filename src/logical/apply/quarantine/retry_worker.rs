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
use pg_ha_replication::apply::quarantine::{Cause, Quarantine};
use pg_ha_replication::conflict::types::SeenVersions;
use pg_ha_replication::protocol::codec::{Begin, Decoder, Message};
use pg_ha_replication::subscription_options::RunAs;
use pgrx::prelude::*;

use super::{file as files, is_change};
use crate::logical::apply::dispatch::{Apply, Progress};
use crate::logical::apply::error::{Failure, Trouble, not_a_node, origin_not_created};
use crate::logical::apply::exec::table::Look;
use crate::logical::apply::exec::{self, error_context, unique_conflict};
use crate::logical::apply::relation_map::Gate;
use crate::logical::apply::worker as apply_worker;
use crate::logical::catalog::exceptions::{self as catalog, Fault, PendingChange};
use crate::logical::catalog::messages::Settled;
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
struct Nobody;

impl Progress for Nobody {
    fn committed(&mut self, _: u64, _: u64) {}
    fn received(&mut self, _: u64) {}
    fn asked(&mut self) {}
    fn synchronous(&mut self, _: bool) {}
}

/// The worker's state for one subscription.
struct Known {
    place: &'static layout::Subscription,
    run_as: RunAs,
    provider_uid: String,
    provider: NodeId,
    since: PgTimestamp,
    apply: Apply,
    waiting: Quarantine,
    changes: HashMap<i64, Vec<PendingChange>>,
}

/// Retries one transaction of a database; 0: all that are pending.
pub(crate) fn run(database: u32, transaction_id: i64) {
    bgworker::connect(database);
    apply_worker::settle();
    unique_conflict::look(true);
    let alone = bgworker::catch(|| {
        exec::begin();
        exec::retry_alone();
        exec::commit_here();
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
            bgworker::heed_signals(0);
            match one(id, &mut known)? {
                Tried::Behind => behind.push(id),
                // A transaction from another path may have waited for it, although it committed earlier.
                Tried::Applied => behind.drain(..).for_each(|id| _ = attempted.remove(&id)),
                Tried::Other => {}
            }
        }
    }
}

/// The outcome of a retry.
enum Tried {
    Applied,
    /// It must not overtake another one.
    Behind,
    Other,
}

/// Retries one transaction and records the outcome.
fn one(id: i64, all: &mut HashMap<i32, Known>) -> Result<Tried, Report> {
    let Some(pending) = bgworker::read(|| catalog::find(id))? else {
        return Ok(Tried::Other);
    };
    let subscription_id = pending.subscription_id;
    if let std::collections::hash_map::Entry::Vacant(free) = all.entry(subscription_id) {
        match Known::find(subscription_id)? {
            Some(found) => {
                free.insert(found);
            }
            None => {
                let fault = Fault {
                    sqlstate: "42704".to_owned(),
                    message: format!("subscription \"{}\" no longer exists", pending.subscription),
                    detail: None,
                };
                return bgworker::read(|| catalog::set_failed(id, None, &fault)).map(|()| Tried::Other);
            }
        }
    }
    let Some(known) = all.get_mut(&subscription_id) else {
        return Ok(Tried::Other);
    };
    // Table copies start and finish while this worker runs.
    known.apply.tables().set_gates(gates(subscription_id)?);
    known.learn(id, subscription_id)?;
    if let Some(earlier) = known.ahead_of(id) {
        let message = format!("an earlier change of the same row is pending: exception {earlier}");
        return bgworker::read(|| catalog::set_blocked(id, &message)).map(|()| Tried::Behind);
    }
    for attempt in 1.. {
        match known.try_out(&pending) {
            Ok(false) => return Ok(Tried::Other),
            Ok(true) => break,
            Err((_, trouble))
                if trouble.cause == Some(Cause::Passing)
                    && attempt < ATTEMPTS
                    && trouble.sqlstate != "55P03" =>
            {
                latch::wait(Duration::from_millis(10 << attempt));
            }
            Err((number, trouble)) => {
                let fault = trouble.fault(error_context::take_place());
                return bgworker::read(|| catalog::set_failed(id, number, &fault)).map(|()| Tried::Other);
            }
        }
    }
    all.values_mut().for_each(|known| known.finished(id));
    if pending.spooled {
        // If this fails, the next applier removes the file.
        let _ = files::forget(subscription_id, id);
    }
    Ok(Tried::Applied)
}

impl Known {
    fn find(subscription_id: i32) -> Result<Option<Known>, Report> {
        let found = bgworker::read(|| worker_config::subscriptions(Some(subscription_id)))?.pop();
        let (Some(subscription), Some(place)) = (found, subscription::find(subscription_id)) else {
            return Ok(None);
        };
        let local = shmem::local_node().ok_or_else(not_a_node)?;
        let here = local.origin()?;
        let provider = NodeId::new(subscription.provider_node.cast_unsigned())?;
        let since = PgTimestamp(subscription.created_at);
        let seen = SeenVersions::new(since);
        let apply = Apply::new(place, &subscription, here, provider, Origin(0), 0, seen);
        Ok(Some(Known {
            place,
            run_as: subscription.options.run_as(),
            provider_uid: subscription.provider_uid,
            provider,
            since,
            apply,
            waiting: Quarantine::new(),
            changes: HashMap::new(),
        }))
    }

    /// Loads the pending changes of this and overlapping subscriptions, unless transaction `id` is loaded already.
    fn learn(&mut self, id: i64, subscription_id: i32) -> Result<(), Report> {
        if self.changes.contains_key(&id) {
            return Ok(());
        }
        let mut changes = Vec::new();
        for of in self.apply.beside()?.iter().chain([&subscription_id]) {
            changes.extend(bgworker::read(|| catalog::pending_changes(*of, 0))?);
        }
        self.waiting = Quarantine::new();
        self.changes.clear();
        for change in changes {
            self.waiting.add(change.waiting());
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
            .filter_map(|change| self.waiting.ahead_of(change.waiting()));
        ahead.find(|ahead| *ahead < first)
    }

    fn finished(&mut self, id: i64) {
        let Some(changes) = self.changes.remove(&id) else {
            return;
        };
        for change in changes {
            self.waiting.remove(change.waiting());
        }
        latch::wake(self.place.applier_pid.load(Acquire));
    }

    /// Applies a transaction; false if another process has finished it meanwhile. An error comes with the number of the
    /// failed change.
    fn try_out(&mut self, pending: &catalog::Pending) -> Result<bool, (Option<i32>, Trouble)> {
        let mut at = None;
        run_as::run_as(self.run_as);
        let outcome = bgworker::catch(|| self.replay(pending, &mut at));
        let trouble = match outcome {
            Ok(Ok(true)) => return Ok(true),
            Ok(Ok(false)) => {
                xact::abort();
                self.apply.forget_open_transaction();
                return Ok(false);
            }
            Ok(Err(failure)) => {
                xact::abort();
                Trouble::of(&failure)
            }
            Err(caught) => Trouble::from(caught),
        };
        self.apply.forget_open_transaction();
        Err((at, trouble))
    }

    fn replay(&mut self, pending: &catalog::Pending, at: &mut Option<i32>) -> Result<bool, Failure> {
        let mut head = Decoder::new(&pending.head);
        let Some(Message::Begin(begin)) = head.next()? else {
            return Err(Failure::Bookkeeping(Report::new(
                PgSqlErrorCode::ERRCODE_INTERNAL_ERROR,
                "quarantined transaction has no BEGIN message",
            )));
        };
        let settled = match head.next()? {
            Some(Message::Logical(logical)) => serde_json::from_slice::<Settled>(logical.content).ok(),
            _ => None,
        };
        let settled = settled.map_or(PgTimestamp::BEGIN, |told| PgTimestamp(told.settled));
        let origin = self.origin(&begin, origins::retries_of(begin.lane))?;
        let resumes = match pending.whole {
            true => None,
            false => Some(self.origin(&begin, begin.lane.into())?),
        };
        let seen = SeenVersions::new(self.since);
        self.apply.retries(origin, resumes, seen, settled);
        self.apply.start_frame(false, Look::First);
        self.apply.next(&Message::Begin(begin), &mut Nobody)?;
        exec::lock_quarantine(pending.subscription_id);
        let id = pending.id;
        if !bgworker::with_latest_snapshot(|| catalog::lock(id))? {
            return Ok(false);
        }
        let (apply, mut number) = (&mut self.apply, 0);
        let mut show = |frame: &[u8]| -> Result<(), Failure> {
            number += 1;
            *at = Some(number);
            let mut decoder = Decoder::new(frame);
            while let Some(message) = decoder.next()? {
                if is_change(&message) || matches!(message, Message::Relation(_) | Message::Prior(_)) {
                    apply.next(&message, &mut Nobody)?;
                }
            }
            bgworker::heed_signals(0);
            Ok(())
        };
        if pending.spooled {
            files::each(pending.subscription_id, id, show)?;
        } else {
            let mut last = 0;
            while let Some((number, frame)) =
                bgworker::with_latest_snapshot(|| catalog::change_after(id, last))?
            {
                last = number;
                show(&frame)?;
            }
        }
        bgworker::with_latest_snapshot(|| catalog::set_applied(id))?;
        // Before the locks are released: an applier that waits for them must see the new generation, or it would queue
        // its changes behind a transaction that is already applied.
        let place = self.place;
        crate::pg::xact::after_commit(move || {
            place.exceptions_generation.fetch_add(1, AcqRel);
        });
        self.apply
            .next(&Message::Commit(begin.commit(Lsn(0))), &mut Nobody)?;
        Ok(true)
    }

    /// The replication origin with this path id on the transaction's path: the path's own, or the one for its retries.
    fn origin(&self, begin: &Begin<'_>, lane: i32) -> Result<Origin, Failure> {
        let mut path: Vec<NodeId> = begin.via.iter().collect();
        if begin.lane != 0 {
            path.push(self.provider);
        }
        let way = origins::Way {
            node: begin.origin,
            provider_uid: &self.provider_uid,
            lane,
            path,
        };
        bgworker::read(|| origins::ensure_way(&way))
            .map_err(Failure::Bookkeeping)?
            .ok_or_else(|| Failure::Bookkeeping(origin_not_created()))
    }
}

/// The sync states of tables that were or will be copied. A copy includes all earlier changes.
fn gates(subscription_id: i32) -> Result<HashMap<(String, String), Gate>, Report> {
    let tables = bgworker::read(|| subscription_tables::copied_until(subscription_id))?;
    Ok(tables
        .into_iter()
        .map(|table| {
            (
                (table.schema, table.name),
                table.from.map_or(Gate::Closed, Gate::Beyond),
            )
        })
        .collect())
}
