//! Quarantine: stores changes that cannot be applied, in the local transaction that advances the progress past them.
//! Later changes of the same rows are quarantined too, so that they keep their order.
//!
//! Each change is stored as a frame of the stream, preceded by the descriptions of the tables that it is the first in
//! its transaction to use. That is enough to apply it at any later time.

mod entry;
pub(crate) mod file;
mod json;
mod other_subscriptions;
pub(crate) mod retry_worker;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::atomic::Ordering::Acquire;
use std::time::{Duration, Instant};

use pg_ha_model::text::count;
use pg_ha_model::{Lsn, NodeId, PgTimestamp};
use pg_ha_replication::apply::quarantine::{Quarantine, Waiting};
use pg_ha_replication::protocol::codec::{Begin, Encoder, List, Logical, Message, Seen};
use pgrx::prelude::*;

use super::error::{Failure, Trouble};
use super::exec;
use super::preimage::Kept;
use super::relation_map::Tables;
use crate::guc;
use crate::logical::catalog::exceptions::{self as catalog, Fault, NewChange, NewTransaction};
use crate::logical::catalog::messages::RETRIED_MESSAGE;
use crate::logical::catalog::messages::{self, Settled};
use crate::node::events::{self, Severity};
use crate::pg::error::Report;
use crate::pg::{bgworker, origin};
use crate::shmem::{layout, watermarks};
use entry::{relations, shown, touched};
use other_subscriptions::Beside;

/// The most changes, and the most bytes, that are buffered for one write.
const BATCH: usize = 1000;
const BATCH_BYTES: usize = 4 << 20;

/// Shortest time between log messages. `ha.exceptions` shows all changes.
const QUIET: Duration = Duration::from_secs(1);

/// The time between reloads of the quarantine, as a multiple of the last reload's duration.
const REST: u32 = 10;

/// A reload that takes no longer than this needs no pause.
const SHORT: Duration = Duration::from_millis(2);

/// For this long after a transaction was quarantined, others with the same error are not retried.
const REMEMBERED: Duration = Duration::from_secs(60);

/// The messages of one remote transaction, which can be visited repeatedly.
pub(crate) trait Replay {
    fn each(&self, show: &mut dyn FnMut(&Message<'_>) -> Result<(), Failure>) -> Result<(), Failure>;

    /// Called when the transaction is quarantined, before the local commit.
    fn leave(&self) -> Result<(), Failure> {
        Ok(())
    }
}

/// The changes that the open transaction is quarantining.
struct Aside {
    transaction_id: i64,
    commit_ts: PgTimestamp,
    /// Tables whose description is in a stored frame.
    described: HashSet<u32>,
    changes: Vec<NewChange>,
    gathered: usize,
    file: Option<file::Writer>,
    /// The changes written so far with their ids, reduced to what is needed to block later ones.
    written: Vec<(i64, NewChange)>,
    count: u64,
    bytes: u64,
    number: i32,
    /// The error of the first failed change.
    fault: Option<Fault>,
}

/// An error for which a transaction was quarantined recently.
struct Reason {
    sqlstate: String,
    /// Schema and name of the table whose change failed.
    table: Option<(String, String)>,
    at: Instant,
}

/// The applier's view of one subscription's quarantine.
pub(super) struct Ward {
    place: &'static layout::Subscription,
    /// The index of the subscription's shared memory entry.
    index: usize,
    /// The origin that the subscription delivers; None if there are several.
    origin: Option<NodeId>,
    subscription_id: i32,
    subscription: String,
    /// The quarantine generation of this view.
    generation: Option<u64>,
    /// [`Self::refresh`] does not reload before this time.
    rests_until: Option<Instant>,
    waiting: Quarantine,
    /// The commit time of the oldest quarantined transaction, which holds back the applied watermark.
    oldest: Option<PgTimestamp>,
    /// The quarantine of other subscriptions that deliver the same origins.
    beside: Beside,
    /// The changes quarantined in the open transaction, under the ids of their blockers.
    fresh: Quarantine,
    aside: Option<Aside>,
    /// The open transaction holds the lock that excludes retries.
    locked: bool,
    reasons: Vec<Reason>,
    last_line: Option<Instant>,
    unsaid: u64,
}

/// The header of a transaction whose changes are quarantined.
pub(super) struct Head<'h> {
    pub(super) xid: u32,
    pub(super) commit_lsn: Lsn,
    pub(super) end_lsn: Lsn,
    pub(super) commit_ts: PgTimestamp,
    pub(super) origin: NodeId,
    pub(super) origin_lsn: Lsn,
    pub(super) lane: u16,
    pub(super) via: &'h [NodeId],
    /// Its writer's version vector.
    pub(super) seen: &'h [Seen],
    /// The applied watermark of its writer's node.
    pub(super) settled: PgTimestamp,
}

/// The extent and history of a transaction's quarantine.
pub(super) struct Why<'w> {
    /// All changes of the transaction are quarantined.
    pub(super) whole: bool,
    /// The transaction's size, if known in advance.
    pub(super) bytes: u64,
    pub(super) attempts: u32,
    pub(super) head: &'w Head<'w>,
}

impl Ward {
    pub(super) fn new(
        place: &'static layout::Subscription,
        subscription_id: i32,
        subscription: &str,
        origin: Option<NodeId>,
    ) -> Ward {
        let places = crate::shmem::area().map_or(&[][..], |area| &area.subscriptions);
        Ward {
            place,
            index: places
                .iter()
                .position(|known| core::ptr::eq(known, place))
                .unwrap_or(usize::MAX),
            origin,
            subscription_id,
            subscription: subscription.to_owned(),
            generation: None,
            rests_until: None,
            waiting: Quarantine::new(),
            oldest: None,
            beside: Beside::default(),
            fresh: Quarantine::new(),
            aside: None,
            locked: false,
            reasons: Vec::new(),
            last_line: None,
            unsaid: 0,
        }
    }

    /// Removes the files that a crash left behind. Called when the applier starts.
    pub(super) fn tidy(&self) -> Result<(), Report> {
        let known = bgworker::read(|| catalog::spooled(self.subscription_id))?;
        Ok(file::keep_only(self.subscription_id, &known)?)
    }

    /// Reloads the quarantine after retries or discards; otherwise one atomic load. Call between transactions.
    /// `others`: the subscriptions that deliver the same origins.
    ///
    /// A reload reads all pending changes, so it is throttled while many are retried in a row. A stale view is safe:
    /// only this process adds changes, so at worst it lists too many, and it is reloaded before that matters.
    pub(super) fn attend(&mut self, others: &[i32]) -> Result<(), Report> {
        if self.beside.set(others) {
            (self.generation, self.rests_until) = (None, None);
        }
        let current = self.current();
        if self.generation == Some(current) {
            return Ok(());
        }
        let started = Instant::now();
        if self.rests_until.is_some_and(|until| started < until) {
            return Ok(());
        }
        bgworker::read(|| self.learn(current))
            .map_err(|error| error.prefixed("could not read ha.exceptions"))?;
        let took = started.elapsed();
        self.rests_until = (took > SHORT).then(|| started + took * REST);
        Ok(())
    }

    /// Reloads without throttling, in the local transaction. Returns true if the quarantine had changed.
    fn look_again(&mut self) -> Result<bool, Failure> {
        let current = self.current();
        if self.generation == Some(current) {
            return Ok(false);
        }
        bgworker::with_latest_snapshot(|| self.learn(current))?;
        Ok(true)
    }

    /// Loads what other subscriptions have quarantined since the last load. This applier skips the changes that they
    /// delivered first, so nothing else would block the later changes of those rows. Call in the local transaction.
    pub(super) fn look_beside(&mut self) -> Result<(), Failure> {
        if watermarks::any_held().is_some() {
            bgworker::with_latest_snapshot(|| self.beside.learn_more())?;
        }
        Ok(())
    }

    /// The quarantine generation, which increases when a change of this or an overlapping subscription leaves it.
    fn current(&self) -> u64 {
        self.place
            .exceptions_generation
            .load(Acquire)
            .wrapping_add(self.beside.generation())
    }

    fn learn(&mut self, generation: u64) -> Result<(), crate::pg::spi::Error> {
        let changes = catalog::pending_changes(self.subscription_id, 0)?;
        let (bytes, oldest) = catalog::pending_size(self.subscription_id)?;
        self.beside.learn_anew()?;
        self.waiting = Quarantine::new();
        for change in changes {
            self.waiting.add(change.waiting());
        }
        self.waiting.set_bytes(bytes);
        self.oldest = oldest.map(PgTimestamp);
        watermarks::hold_back(self.index, self.oldest, self.origin);
        self.generation = Some(generation);
        Ok(())
    }

    /// Whether no change has to wait for another.
    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.fresh.is_empty() && self.beside.waiting().is_empty()
    }

    /// The pending change that this one has to wait for.
    pub(super) fn holds(&self, tables: &Tables, message: &Message<'_>) -> Result<Option<i64>, Failure> {
        let touched = touched(tables, message)?;
        let find = |quarantine: &Quarantine| match (message, touched.tables.as_slice()) {
            (Message::Truncate(_), tables) => quarantine.holds_tables(tables),
            (_, [table]) => quarantine.holds(*table, &touched.rows),
            _ => None,
        };
        Ok([&self.waiting, &self.fresh, self.beside.waiting()]
            .into_iter()
            .filter_map(find)
            .min())
    }

    /// Waits for running retries and excludes new ones, before a transaction's first blocked change. Call in the local
    /// transaction. Returns true if the quarantine had changed.
    pub(super) fn lock(&mut self) -> Result<bool, Failure> {
        // Lock in a fixed order, because the other appliers take the same locks.
        let all: BTreeSet<i32> = self.beside.ids().chain([self.subscription_id]).collect();
        all.into_iter().for_each(exec::lock_quarantine);
        self.locked = true;
        self.look_again()
    }

    /// Whether the open transaction has [`Self::lock`]ed it.
    pub(super) fn is_locked(&self) -> bool {
        self.locked
    }

    /// Whether another transaction failed for this reason a moment ago.
    pub(super) fn knows(&mut self, trouble: &Trouble, table: Option<&(String, String)>) -> bool {
        self.reasons.retain(|reason| reason.at.elapsed() < REMEMBERED);
        self.reasons
            .iter()
            .any(|known| known.sqlstate == trouble.sqlstate && known.table.as_ref() == table)
    }

    /// Quarantines one change of the open transaction, with its pre-image. `fault`: its error; `waits_for`: the
    /// exception that it must not overtake.
    pub(super) fn set_aside(
        &mut self,
        tables: &Tables,
        (message, told): (&Message<'_>, Option<&Kept>),
        fault: Option<Fault>,
        waits_for: Option<i64>,
        why: &Why<'_>,
    ) -> Result<(), Failure> {
        if self.aside.is_none() {
            // Changes that have left the quarantine must not count against its limits.
            self.look_again()?;
            self.aside = Some(self.begin(why)?);
        }
        let Some(aside) = &mut self.aside else {
            return Ok(());
        };
        let touched = touched(tables, message)?;
        let mut frame = Vec::new();
        for relation in relations(message) {
            if aside.described.insert(relation) {
                frame.extend_from_slice(tables.described(relation)?.0);
            }
        }
        // The retry needs the pre-image, above all to compute deltas.
        if let Some(told) = told {
            frame.extend_from_slice(told.message());
        }
        let mut encoder = Encoder::new();
        encoder.message(message)?;
        frame.extend_from_slice(encoder.as_bytes());
        aside.number += 1;
        aside.count += 1;
        aside.bytes += frame.len() as u64;
        let taken = self
            .waiting
            .room(aside.count, aside.bytes, guc::exception_limits());
        taken?;
        if aside.fault.is_none() {
            aside.fault.clone_from(&fault);
        }
        let mut change = NewChange {
            number: aside.number,
            fault,
            waits_for,
            table_digests: touched.tables,
            row_digests: touched.rows,
            ..shown(tables, message, aside.file.is_none())?
        };
        match &mut aside.file {
            Some(file) => file.append(&frame)?,
            None => {
                aside.gathered += frame.len();
                change.change = Some(frame);
            }
        }
        if !why.whole {
            // Later changes of these rows in this transaction wait for the same exception.
            self.fresh.add(Waiting {
                id: waits_for.unwrap_or(i64::MAX),
                tables: &change.table_digests,
                rows: &change.row_digests,
                empties: matches!(message, Message::Truncate(_)),
            });
        }
        aside.changes.push(change);
        if aside.changes.len() >= BATCH || aside.gathered >= BATCH_BYTES {
            aside.write()?;
        }
        Ok(())
    }

    fn begin(&self, why: &Why<'_>) -> Result<Aside, Failure> {
        let head = why.head;
        let mut frame = Encoder::new();
        frame.begin(&Begin {
            xid: head.xid,
            commit_lsn: head.commit_lsn,
            end_lsn: head.end_lsn,
            commit_ts: head.commit_ts,
            origin: head.origin,
            origin_lsn: head.origin_lsn,
            lane: head.lane,
            via: List::from(head.via),
            seen: List::from(head.seen),
        })?;
        let settled = Settled {
            // The message has no entries for other origins.
            at: head.settled.0,
            floor: 0,
            settled: head.settled.0,
            applied: BTreeMap::new(),
        };
        let settled = serde_json::to_vec(&settled).map_err(Failure::Message)?;
        frame.logical(&Logical {
            transactional: false,
            lsn: head.commit_lsn,
            prefix: messages::MESSAGE,
            content: &settled,
        })?;
        let spooled = why.whole && why.bytes > guc::exception_max_size();
        let nodes = crate::shmem::nodes();
        let origin = nodes
            .iter()
            .find(|view| view.node_id == u32::from(head.origin.get()))
            .map_or_else(
                || head.origin.to_string(),
                |view| view.node_name.as_str().to_owned(),
            );
        let transaction_id = bgworker::with_latest_snapshot(|| {
            catalog::insert(&NewTransaction {
                subscription_id: self.subscription_id,
                subscription: &self.subscription,
                xid: head.xid,
                lsn: head.origin_lsn.0,
                origin: &origin,
                commit_ts: head.commit_ts.0,
                head: frame.as_bytes(),
                whole: why.whole,
                spooled,
                attempts: why.attempts,
            })
        })?;
        Ok(Aside {
            transaction_id,
            commit_ts: head.commit_ts,
            described: HashSet::new(),
            changes: Vec::new(),
            gathered: 0,
            file: if spooled {
                Some(file::Writer::create(self.subscription_id, transaction_id)?)
            } else {
                None
            },
            written: Vec::new(),
            count: 0,
            bytes: 0,
            number: 0,
            fault: None,
        })
    }

    /// Writes all buffered changes. Call before the commit.
    pub(super) fn write(&mut self) -> Result<(), Failure> {
        let Some(aside) = &mut self.aside else {
            return Ok(());
        };
        aside.write()?;
        if let Some(file) = aside.file.take() {
            file.finish()?;
        }
        // Before any later change can count as applied, here or for subscribers that read the WAL.
        watermarks::hold_back(
            self.index,
            Some(
                self.oldest
                    .map_or(aside.commit_ts, |oldest| oldest.min(aside.commit_ts)),
            ),
            self.origin,
        );
        origin::as_local(|| messages::tell_gap(aside.commit_ts.0));
        let (id, count, bytes) = (aside.transaction_id, aside.count, aside.bytes);
        bgworker::with_latest_snapshot(|| catalog::set_size(id, count, bytes))?;
        Ok(())
    }

    /// The transaction is committed.
    pub(super) fn publish(&mut self) {
        self.locked = false;
        if !self.fresh.is_empty() {
            self.fresh = Quarantine::new();
        }
        let Some(aside) = self.aside.take() else { return };
        let first = self.waiting.is_empty();
        for (id, change) in &aside.written {
            self.waiting.add(Waiting {
                id: *id,
                tables: &change.table_digests,
                rows: &change.row_digests,
                empties: change.operation == TRUNCATE,
            });
        }
        self.waiting.add_bytes(aside.bytes);
        self.oldest = Some(
            self.oldest
                .map_or(aside.commit_ts, |oldest| oldest.min(aside.commit_ts)),
        );
        if let Some(fault) = &aside.fault {
            let failed = aside.written.iter().find(|(_, change)| change.fault.is_some());
            let table = failed.and_then(|(_, change)| change.table.clone());
            self.reasons
                .retain(|known| known.sqlstate != fault.sqlstate || known.table != table);
            self.reasons.push(Reason {
                sqlstate: fault.sqlstate.clone(),
                table,
                at: Instant::now(),
            });
        }
        self.tell(&aside, first);
    }

    fn tell(&mut self, aside: &Aside, first: bool) {
        if !first && self.last_line.is_some_and(|at| at.elapsed() < QUIET) {
            self.unsaid += 1;
            return;
        }
        self.last_line = Some(Instant::now());
        let why = match &aside.fault {
            Some(fault) => format!("{} [SQLSTATE {}]", fault.message, fault.sqlstate),
            None => "earlier changes of the same rows are in quarantine".to_owned(),
        };
        let number = aside.written.first().map_or(0, |(id, _)| *id);
        let more = match core::mem::take(&mut self.unsaid) {
            0 => String::new(),
            unsaid => format!(" (transactions quarantined since the last such message: {unsaid})"),
        };
        let what = format!(
            "subscription \"{}\" quarantined {}, starting at exception {number}: {why}{more}",
            self.subscription,
            count(aside.count, "change", "changes")
        );
        let mut report = Report::new(
            PgSqlErrorCode::ERRCODE_SUCCESSFUL_COMPLETION,
            format!("pg_ha {what}"),
        );
        if let Some(detail) = aside.fault.as_ref().and_then(|fault| fault.detail.as_deref()) {
            report = report.detail(detail);
        }
        report.hint("See ha.exceptions.").log();
        if first {
            events::record(
                "exception",
                Severity::Warning,
                &what,
                serde_json::json!({ "subscription": self.subscription, "exception_id": number }),
            );
        }
    }

    /// Resets the transaction's state after an abort.
    pub(super) fn forget(&mut self) {
        self.locked = false;
        if !self.fresh.is_empty() {
            self.fresh = Quarantine::new();
        }
        let Some(aside) = self.aside.take() else { return };
        watermarks::hold_back(self.index, self.oldest, self.origin);
        // The file may be closed already. If this fails, the next applier removes it.
        let _ = file::forget(self.subscription_id, aside.transaction_id);
    }
}

impl Aside {
    fn write(&mut self) -> Result<(), Failure> {
        let changes = core::mem::take(&mut self.changes);
        if changes.is_empty() {
            return Ok(());
        }
        self.gathered = 0;
        let numbers =
            bgworker::with_latest_snapshot(|| catalog::insert_changes(self.transaction_id, &changes))?;
        let written = numbers.into_iter().zip(changes).map(|(number, change)| {
            // Keep only what is needed after the write.
            let known = NewChange {
                change: None,
                row: None,
                old_key: None,
                omitted: None,
                ..change
            };
            (number, known)
        });
        self.written.extend(written);
        Ok(())
    }
}

const TRUNCATE: &str = "TRUNCATE";

/// Whether the message is a change that can be quarantined.
pub(super) fn is_change(message: &Message<'_>) -> bool {
    match message {
        Message::Insert(_) | Message::Update(_) | Message::Delete(_) | Message::Truncate(_) => true,
        // The applier ignores users' logical messages.
        Message::Logical(logical) => {
            logical.transactional && logical.prefix.starts_with("pg_ha.") && logical.prefix != RETRIED_MESSAGE
        }
        _ => false,
    }
}
