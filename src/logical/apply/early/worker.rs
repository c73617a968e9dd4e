//! The early applier process: applies the chunks of one transaction, commits it when its applier says so, and exits.
//!
//! Its locks may be held for as long as the provider's transaction runs, and the server cannot see that it waits for
//! its applier. It therefore rolls back as soon as any process waits for it, and waits only briefly itself.

use std::ffi::CStr;
use std::sync::atomic::Ordering::{Acquire, Release, SeqCst};
use std::time::{Duration, Instant};

use pg_ha_model::{Lsn, NodeId, PgTimestamp};
use pg_ha_replication::conflict::types::VersionVector;
use pg_ha_replication::protocol::codec::{Begin, Column, Decoder, InsertRun, List, Message, Relation};
use pg_ha_replication::protocol::validate::StreamCheck;

use super::resolver::EarlyResolver;
use super::{CommitOrder, KIND_COMMIT, log_fallback};
use crate::group::fence;
use crate::logical::apply::dispatch::{needs_order, row_change};
use crate::logical::apply::error::{ApplierError, ClassifiedError};
use crate::logical::apply::exec::batch::Batch;
use crate::logical::apply::exec::table::{InsertMode, RowChange};
use crate::logical::apply::exec::target::{LookupKey, Target};
use crate::logical::apply::exec::{ApplyError, OpenTarget};
use crate::logical::apply::relation_map::Tables;
use crate::logical::apply::stats::Counts;
use crate::logical::apply::worker::StreamEnds;
use crate::logical::apply::{exec, worker};
use crate::logical::conflict::parked_rows;
use crate::logical::sequence;
use crate::pg::error::Report;
use crate::pg::origin::{self, Origin};
use crate::pg::shm_mq::{ReceiveResult, Receiver};
use crate::pg::{self, bgworker, latch, lock, session, xact};
use crate::shmem::{self, layout, watermarks};

/// Longest wait for a lock. It is well below the default `deadlock_timeout`, so that no session is chosen as a victim.
const LOCK_TIMEOUT: &CStr = c"200ms";

/// Time between two checks for processes that wait for this one.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);

/// Longest time without a chunk. An open transaction holds back vacuum, so it must not last as long as a forgotten
/// session on the provider.
const MAX_IDLE: Duration = Duration::from_secs(60);

pub(crate) fn run(index: usize, number: u32) {
    let Some(database) = shmem::database() else {
        bgworker::exit(0)
    };
    let Some(shared) = database.subscriptions.get(index) else {
        bgworker::exit(0)
    };
    let pid = &shared.early_applier_pid;
    if pid
        .compare_exchange(0, bgworker::process_id(), SeqCst, SeqCst)
        .is_err()
    {
        bgworker::exit(0);
    }
    bgworker::at_exit(clear_pid, index);
    // If the applier is still there now, the supervisor starts no other one before this process has exited.
    exit_if_canceled(shared, number);
    let Some(mut queue) = Receiver::attach(number) else {
        bgworker::exit(0)
    };
    bgworker::connect(database.local.read(|local| local.database_oid));
    worker::configure_session();
    fence::acknowledge_by_report();
    let mut early =
        EarlyApplier::new(shared, number).unwrap_or_else(|error| give_up(shared, error.message()));
    match bgworker::catch(|| early.serve(&mut queue)) {
        Ok(Ok(())) => bgworker::exit(0),
        Ok(Err(failure)) => give_up(shared, ClassifiedError::of(&failure).report.message()),
        Err(caught) => give_up(shared, &caught.message),
    }
}

fn give_up(shared: &layout::Subscription, reason: &str) -> ! {
    xact::abort();
    log_fallback(shared, reason);
    bgworker::exit(0);
}

fn clear_pid(index: usize) {
    if let Some(database) = shmem::database() {
        database.subscriptions[index].early_applier_pid.store(0, Release);
        latch::wake(database.supervisor_pid.load(Acquire));
    }
}

/// The exit rolls the transaction back.
fn exit_if_canceled(shared: &layout::Subscription, number: u32) {
    if shared.early_queue.load(SeqCst) != number {
        bgworker::exit(0);
    }
}

fn refuse<T>(reason: impl Into<String>) -> Result<T, ApplierError> {
    Err(ApplierError::NotBeforeCommit(reason.into()))
}

/// The state of the one transaction.
struct EarlyApplier {
    shared: &'static layout::Subscription,
    /// The number of the queue.
    number: u32,
    provider: NodeId,
    origin: Origin,
    /// When the subscription was created.
    since: PgTimestamp,
    /// A provider LSN before the transaction's commit.
    position: Lsn,
    check: StreamCheck,
    tables: Tables,
    resolver: EarlyResolver,
    counts: Counts,
    next_check: Instant,
}

impl EarlyApplier {
    fn new(shared: &'static layout::Subscription, number: u32) -> Result<EarlyApplier, Report> {
        bgworker::set(c"lock_timeout", LOCK_TIMEOUT);
        let StreamEnds {
            subscription,
            here,
            provider,
            origin,
        } = StreamEnds::read(shared)?;
        pg::run_as::run_as(subscription.options.run_as());
        Ok(EarlyApplier {
            shared,
            number,
            provider,
            origin,
            since: PgTimestamp(subscription.created_at),
            position: Lsn(shared.applied_lsn.load(Acquire)),
            check: StreamCheck::after_hello(),
            tables: Tables::new(subscription.id),
            resolver: EarlyResolver::new(here, provider),
            counts: Counts::default(),
            next_check: Instant::now(),
        })
    }

    /// Applies chunks until the commit.
    fn serve(&mut self, queue: &mut Receiver) -> Result<(), ApplierError> {
        exec::begin();
        self.origin.mark_without_setup();
        // The applier checks the real Begin.
        self.check.begin_prepared(&Begin {
            xid: 0,
            commit_lsn: self.position,
            end_lsn: self.position,
            commit_ts: PgTimestamp::BEGIN,
            origin: self.provider,
            origin_lsn: self.position,
            lane: 0,
            via: List::from(&[][..]),
            seen: List::from(&[][..]),
        })?;
        let mut fed_at = Instant::now();
        loop {
            match queue.take() {
                ReceiveResult::Message([KIND_COMMIT, order @ ..]) => {
                    return self.commit(&serde_json::from_slice(order).map_err(ApplierError::Message)?);
                }
                ReceiveResult::Message(message) => {
                    let mut decoder = Decoder::new(message.get(1..).unwrap_or_default());
                    while let Some(message) = decoder.next()? {
                        match decoder.insert_run(&message) {
                            Some(run) => self.inserts(&run)?,
                            None => self.message(&message)?,
                        }
                        self.give_way()?;
                    }
                    fed_at = Instant::now();
                }
                ReceiveResult::Empty if fed_at.elapsed() >= MAX_IDLE => {
                    return refuse(format!("it has sent nothing for {} s", MAX_IDLE.as_secs()));
                }
                ReceiveResult::Empty => {
                    latch::wait(
                        self.next_check.saturating_duration_since(Instant::now()) + Duration::from_millis(1),
                    );
                    self.give_way()?;
                }
                ReceiveResult::Detached => bgworker::exit(0),
            }
        }
    }

    /// Ends the transaction if it is no longer wanted, or is in the way.
    fn give_way(&mut self) -> Result<(), ApplierError> {
        exit_if_canceled(self.shared, self.number);
        let now = Instant::now();
        if now < self.next_check {
            return Ok(());
        }
        bgworker::handle_interrupts(0);
        if let Some(waiter) = lock::waiter_for_this_process()? {
            return refuse(format!("process {waiter} is waiting for one of its locks"));
        }
        // The check takes the lock manager's own locks, once for each waiting process of the server.
        self.next_check = now + CHECK_INTERVAL.max(now.elapsed() * 10).min(CHECK_INTERVAL * 10);
        Ok(())
    }

    fn message(&mut self, message: &Message<'_>) -> Result<(), ApplierError> {
        if let Message::StreamStart(_) = message {
            return Ok(());
        }
        self.check.observe(message)?;
        match (message, row_change(message, InsertMode::Optimistic)) {
            (_, Some((relation, change))) => self.row(relation, &change),
            (Message::Relation(relation), _) => self.describe(relation),
            (Message::Prior(_), _) => refuse("it changes a table with merge columns"),
            (Message::Truncate(_), _) => refuse("it truncates a table"),
            (Message::Logical(logical), _) if logical.prefix == sequence::DRAWN_MESSAGE => {
                sequence::pass_drawn(logical.content).map_err(ApplierError::Message)?;
                if sequence::has_deferred() {
                    refuse("a sequence is locked")
                } else {
                    Ok(())
                }
            }
            _ => refuse("it has DDL or a logical message"),
        }
    }

    fn describe(&mut self, relation: &Relation<'_>) -> Result<(), ApplierError> {
        // The lock may be that of a freeze, which this transaction must not wait out.
        if let Some(table) = session::find_relation(relation.namespace, relation.name)
            && !lock::lock_for_rows(table, false)
        {
            return refuse(format!("table \"{}\" is locked", relation.name));
        }
        self.tables.describe(relation);
        Ok(())
    }

    fn inserts(&mut self, run: &InsertRun<'_>) -> Result<(), ApplierError> {
        run.messages()
            .try_for_each(|message| self.check.observe(&message))?;
        let mode = InsertMode::Optimistic;
        let inserted = run.in_batches(|rows| {
            let Some(first) = rows.first() else { return Ok(0) };
            self.write(
                run.relation,
                &RowChange::Insert(first, mode),
                |table, target, resolver| {
                    table.insert_batch(target, &mut Batch::new(rows, mode, &mut 0), resolver)
                },
            )
        })?;
        let mut rest = run.rows.iter().skip(inserted);
        rest.try_for_each(|new| self.row(run.relation, &RowChange::Insert(new, mode)))
    }

    fn row(&mut self, relation: u32, change: &RowChange<'_, '_>) -> Result<(), ApplierError> {
        self.write(relation, change, |table, target, resolver| {
            table.apply(target, change, resolver).map(|_| 1)
        })?;
        Ok(())
    }

    /// Runs `apply`, which writes rows as `change` does and returns their number, unless the table forbids it.
    fn write(
        &mut self,
        relation: u32,
        change: &RowChange<'_, '_>,
        apply: impl FnOnce(&mut OpenTarget, &Target, &mut EarlyResolver) -> Result<usize, ApplyError>,
    ) -> Result<usize, ApplierError> {
        let mut rows = 0;
        let (target, table, counters) = self.tables.open(relation)?;
        let mut obstacle = obstacle(target, change)?;
        if obstacle.is_none() && target.sync_progress.covers(self.provider, self.position) {
            obstacle = Some("was copied after the transaction may have committed");
        }
        if obstacle.is_none() {
            rows = apply(table, target, &mut self.resolver)?;
            if self.resolver.has_refused || parked_rows::take_touched() {
                obstacle = Some("has a conflict or a changed key");
            } else if origin::of_changes() != Some(self.origin) {
                obstacle = Some("runs a function that starts a subtransaction");
            } else {
                // The row's partition is locked only now.
                obstacle = needs_order(target)?;
            }
        }
        if let Some(obstacle) = obstacle {
            return refuse(format!("table \"{}\" {obstacle}", target.name));
        }
        self.counts.wrote_many(change.operation(), counters, rows as u64);
        Ok(rows)
    }

    fn commit(&mut self, order: &CommitOrder) -> Result<(), ApplierError> {
        let mut seen = VersionVector::new(self.since);
        for (node, time) in &order.seen {
            if let Ok(node) = NodeId::new(u32::from(*node)) {
                seen.advance(node, PgTimestamp(*time));
            }
        }
        let (assumptions, time) = (&self.resolver.assumptions, PgTimestamp(order.commit_ts));
        if !assumptions.hold(time, &seen, watermarks::force_pruned()) {
            return refuse("it conflicts with a change of another node");
        }
        self.tables.close();
        exit_if_canceled(self.shared, self.number);
        self.origin.use_in_session();
        crate::logical::catalog::applied_tables::publish(self.shared);
        if exec::commit(self.origin, order.origin_lsn, order.commit_ts).is_some() {
            self.counts.publish(self.shared);
        }
        Ok(())
    }
}

/// What in its table keeps a change from being applied before the commit.
fn obstacle(target: &Target, change: &RowChange<'_, '_>) -> Result<Option<&'static str>, ApplierError> {
    Ok(needs_order(target)?.or(match change {
        RowChange::Insert(..) => None,
        _ if !matches!(target.key, LookupKey::Index { .. }) => Some("has no key"),
        RowChange::Update(_, new) if new.columns().any(|value| matches!(value, Column::Unchanged)) => {
            Some("has an update with unchanged TOAST values")
        }
        RowChange::Update(..) | RowChange::Delete(..) => None,
    }))
}
