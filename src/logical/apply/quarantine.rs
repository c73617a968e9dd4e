//! What cannot be applied is set aside, in the local transaction that moves the progress past it; and later changes of
//! the same rows join it, rather than overtake it.
//!
//! What is kept of a change is a frame of the stream, with the descriptions of its tables where they are needed for the
//! first time in its transaction: enough to apply it at any later time.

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

/// How many changes are written at once, and how many bytes of them are gathered at most.
const BATCH: usize = 1000;
const BATCH_BYTES: usize = 4 << 20;

/// At most one line in the log per this time; the view tells of all.
const QUIET: Duration = Duration::from_secs(1);

/// Time from one look at what waits to the next, in multiples of what the first one took,
const REST: u32 = 10;

/// and how long that may be without a rest.
const SHORT: Duration = Duration::from_millis(2);

/// For how long nothing is expected of another attempt where one failed for the same reason.
const REMEMBERED: Duration = Duration::from_secs(60);

/// All messages of one remote transaction, which can be gone through any number of times.
pub(crate) trait Replay {
    fn each(&self, show: &mut dyn FnMut(&Message<'_>) -> Result<(), Failure>) -> Result<(), Failure>;

    /// It is set aside: in the local transaction of that, before its commit.
    fn leave(&self) -> Result<(), Failure> {
        Ok(())
    }
}

/// What is being set aside in the open transaction.
struct Aside {
    transaction_id: i64,
    commit_ts: PgTimestamp,
    /// Tables whose description stands in a frame.
    described: HashSet<u32>,
    changes: Vec<NewChange>,
    gathered: usize,
    file: Option<file::Writer>,
    /// As far as written, and with them what later changes have to know.
    written: Vec<(i64, NewChange)>,
    count: u64,
    bytes: u64,
    number: i32,
    /// What the first one failed of.
    fault: Option<Fault>,
}

/// Why transactions were set aside lately.
struct Reason {
    sqlstate: String,
    /// Schema and name of the table whose change failed.
    table: Option<(String, String)>,
    at: Instant,
}

/// The quarantine of one subscription, as its applier knows it.
pub(super) struct Ward {
    place: &'static layout::Subscription,
    /// Of the place.
    index: usize,
    /// Whose transactions come; None: several nodes'.
    origin: Option<NodeId>,
    subscription_id: i32,
    subscription: String,
    /// As of which generation.
    generation: Option<u64>,
    /// Until then [`Self::attend`] does not look again.
    rests_until: Option<Instant>,
    waiting: Quarantine,
    /// When the oldest transaction of it was committed. Until it is applied, nothing behind it counts as settled.
    oldest: Option<PgTimestamp>,
    /// What waits of other subscriptions that bring the same origins.
    beside: Beside,
    /// What joined in the open transaction, by what it waits for.
    fresh: Quarantine,
    aside: Option<Aside>,
    /// The open transaction keeps retries away.
    locked: bool,
    reasons: Vec<Reason>,
    last_line: Option<Instant>,
    unsaid: u64,
}

/// What the transaction is whose changes are set aside.
pub(super) struct Head<'h> {
    pub(super) xid: u32,
    pub(super) commit_lsn: Lsn,
    pub(super) end_lsn: Lsn,
    pub(super) commit_ts: PgTimestamp,
    pub(super) origin: NodeId,
    pub(super) origin_lsn: Lsn,
    pub(super) lane: u16,
    pub(super) via: &'h [NodeId],
    /// All that its writer is known to have seen.
    pub(super) seen: &'h [Seen],
    /// Up to when its node had everything of everybody.
    pub(super) settled: PgTimestamp,
}

/// Which changes are set aside, and how they fared.
pub(super) struct Why<'w> {
    /// All changes of the transaction.
    pub(super) whole: bool,
    /// Its size where it is known before.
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

    /// Removes what a crash left, when the applier starts.
    pub(super) fn tidy(&self) -> Result<(), Report> {
        let known = bgworker::read(|| catalog::spooled(self.subscription_id))?;
        Ok(file::keep_only(self.subscription_id, &known)?)
    }

    /// Learns what was retried or discarded. One load where nothing was. Between two transactions. `others`: the
    /// subscriptions that bring the same origins.
    ///
    /// All that waits is read anew. While much of it is retried, one after the other, that must not be all that this
    /// process does, so it may lag behind: since nobody else adds to what waits, too much is known at worst, and before
    /// that matters there is another look.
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

    /// The same in the local transaction, at once; true if that changed what waits.
    fn look_again(&mut self) -> Result<bool, Failure> {
        let current = self.current();
        if self.generation == Some(current) {
            return Ok(false);
        }
        bgworker::with_latest_snapshot(|| self.learn(current))?;
        Ok(true)
    }

    /// Learns what others have set aside since the last look: of a transaction that they have brought, say, whose changes are
    /// left out here, so that nothing else would hold those that follow. In the local transaction.
    pub(super) fn look_beside(&mut self) -> Result<(), Failure> {
        if watermarks::any_held().is_some() {
            bgworker::with_latest_snapshot(|| self.beside.learn_more())?;
        }
        Ok(())
    }

    /// Grows when anything that may be known here waits no more.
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

    /// Before the first change of a transaction joins: what is retried meanwhile is waited for. In the local
    /// transaction; true if that changed what waits.
    pub(super) fn lock(&mut self) -> Result<bool, Failure> {
        // In one order, since their appliers do the same.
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

    /// Sets aside one change of the open transaction, with what was told before it. `fault`: what it failed of;
    /// `waits_for`: the exception that it must not overtake.
    pub(super) fn set_aside(
        &mut self,
        tables: &Tables,
        (message, told): (&Message<'_>, Option<&Kept>),
        fault: Option<Fault>,
        waits_for: Option<i64>,
        why: &Why<'_>,
    ) -> Result<(), Failure> {
        if self.aside.is_none() {
            // What does not wait any more takes no room.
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
        // What the change is told from goes with it: a counter's difference, above all.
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
            // Within this transaction, whatever follows it waits for the same.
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
            // Nothing is told of others.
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

    /// Before the commit: all that was set aside is written.
    pub(super) fn write(&mut self) -> Result<(), Failure> {
        let Some(aside) = &mut self.aside else {
            return Ok(());
        };
        aside.write()?;
        if let Some(file) = aside.file.take() {
            file.finish()?;
        }
        // Before anything behind it can count as applied, also to those who read of it in the WAL.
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

    /// The transaction did not happen.
    pub(super) fn forget(&mut self) {
        self.locked = false;
        if !self.fresh.is_empty() {
            self.fresh = Quarantine::new();
        }
        let Some(aside) = self.aside.take() else { return };
        watermarks::hold_back(self.index, self.oldest, self.origin);
        // (It may have been closed already.) What cannot be removed now is when the applier starts again.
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
            // What is needed of it from here on.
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

/// Whether the message is a change that can be set aside.
pub(super) fn is_change(message: &Message<'_>) -> bool {
    match message {
        Message::Insert(_) | Message::Update(_) | Message::Delete(_) | Message::Truncate(_) => true,
        // Those of users are nobody's concern here.
        Message::Logical(logical) => {
            logical.transactional && logical.prefix.starts_with("pg_ha.") && logical.prefix != RETRIED_MESSAGE
        }
        _ => false,
    }
}
