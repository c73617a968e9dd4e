//! The token worker: one per database that has write sets, started by the supervisor.
//!
//! It asks for the tokens that sessions wait for, admits writers to those that are here, and hands them over. It renews
//! and grants the read [`leases`]. It talks to other groups only through the change streams. A [`TokenPolicy`] decides; nothing that it knows must survive.

mod contact;
mod handover;
mod leases;
mod observe;

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release, SeqCst};
use std::time::{Duration, Instant};

use pg_ha_replication::consistency::followers::Followers;
use pg_ha_replication::consistency::handover::Handover;
use pg_ha_replication::consistency::policy::{Action, TokenPolicy};
use pg_ha_replication::consistency::succession::{Choice, Succession};
use pg_ha_replication::consistency::token::GroupId;

use self::contact::Contact;
use self::leases::Lessor;
use self::observe::{Appliers, Catalog, Row};
use super::deadlock;
use crate::logical::catalog::tokens::{self as catalog, TokenRequest};
use crate::logical::catalog::{ddl_locks, write_sets};
use crate::pg::error::{LastLogged, SqlResult};
use crate::pg::lock_table::{self, LockTable};
use crate::pg::{bgworker, boottime, latch, server};
use crate::shmem::tokens::{self, Tokens};
use crate::shmem::{self, freeze};

/// The time between two readings of the catalog that nothing has asked for: when idle, and while anyone waits.
const READ_INTERVALS: (Duration, Duration) = (Duration::from_secs(60), Duration::from_millis(250));

/// The pause after an error.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// How long a freezer may wait for its locks while a token is awaited.
const FREEZER_TURN: Duration = Duration::from_millis(100);

/// What the worker remembers of a write set.
#[derive(Default)]
struct Kept {
    policy: TokenPolicy,
    /// The token's number when it was last seen here.
    held_number: i64,
    /// The writers that have outlasted an attempt to hand it over, and their processes.
    long_writers: (Vec<[u32; 2]>, Vec<i32>),
    succession: Succession,
    handover: Handover,
    is_confirming: bool,
}

struct Worker {
    shared: &'static Tokens,
    here: GroupId,
    /// With the time, the catalog generation and the count of moves at which it was read.
    catalog: Option<(Catalog, Instant, (u64, u64))>,
    kept: HashMap<i64, Kept>,
    freezer_since: Option<Instant>,
    lessor: Lessor,
    followers: Followers,
    appliers: Appliers,
    contact: Contact,
}

pub(crate) fn run() {
    let (Some(shared), Some(local)) = (tokens::get(), shmem::local_node()) else {
        bgworker::exit(0)
    };
    if shared
        .worker_pid
        .compare_exchange(0, bgworker::process_id(), AcqRel, Acquire)
        .is_err()
    {
        bgworker::exit(0);
    }
    bgworker::at_exit(at_exit, 0);
    bgworker::connect(local.database_oid);
    bgworker::at_exit(handover::before_shutdown, 0);
    let mut worker = Worker {
        shared,
        here: local.origin_id.cast_signed(),
        catalog: None,
        kept: HashMap::new(),
        freezer_since: None,
        lessor: Lessor::default(),
        followers: Followers::default(),
        appliers: Appliers::default(),
        contact: Contact::new(),
    };
    let mut last_logged = LastLogged::default();
    loop {
        bgworker::handle_interrupts(0);
        latch::wait(worker.step().unwrap_or_else(|error| {
            last_logged.log("pg_ha could not move a token", error);
            RETRY_INTERVAL
        }));
    }
}

fn at_exit(_: usize) {
    let Some(shared) = tokens::get() else { return };
    shared
        .slots
        .iter()
        .for_each(|slot| slot.open_for.store(0, SeqCst));
    shared.database_holder.store(0, Release);
    shared.worker_pid.store(0, Release);
    shmem::wake_supervisor();
}

impl Worker {
    /// Returns the time until the next step. After an error the catalog is read again, since a handover may have committed.
    fn step(&mut self) -> SqlResult<Duration> {
        // Before the catalog, which says whether the writes before these grants were applied.
        let granted = self
            .shared
            .slots
            .each_ref()
            .map(|slot| slot.granted_until.load(Acquire));
        let generation = shmem::database().map_or(0, |database| database.catalog_generation.load(Acquire));
        let version = (generation, self.shared.moves.load(Acquire));
        let interval = |catalog: &Catalog| {
            if catalog.is_wanted() {
                READ_INTERVALS.1
            } else {
                READ_INTERVALS.0
            }
        };
        let (mut catalog, read_at) = match self.catalog.take() {
            Some((catalog, at, of)) if of == version && at.elapsed() < interval(&catalog) => (catalog, at),
            _ => (bgworker::read(|| Catalog::read(self.here))?, Instant::now()),
        };
        if catalog.rows.is_empty() || shmem::local_node().is_none() {
            bgworker::exit(0);
        }
        self.contact.step(self.shared, &catalog)?;
        catalog.set_contact(self.shared.has_contact.load(Acquire), self.here);
        let whole = catalog.rows.iter().find(|row| row.covers_database);
        let holder = whole.map_or(0, |row| row.token.holder);
        self.shared.database_holder.store(holder, Release);
        self.kept
            .retain(|id, _| catalog.rows.iter().any(|row| row.id == *id));
        let mut next = interval(&catalog).saturating_sub(read_at.elapsed());
        for row in &catalog.rows {
            // A predecessor may have written, and granted leases.
            if let Entry::Vacant(entry) = self.kept.entry(row.id) {
                self.shared.leases.assume_all();
                bgworker::in_transaction(|| handover::forget_last_write(row))?;
                entry.insert(Kept::default());
            }
        }
        self.appliers.observe(&catalog, boottime::now_ms());
        self.followers.observe(catalog.reports(), boottime::now_ms());
        next = next.min(self.lessor.step(
            &self.shared.leases,
            &catalog,
            &self.followers,
            self.here,
            &granted,
        )?);
        for row in &catalog.rows {
            next = next.min(self.keep(&catalog, row)?.unwrap_or(next));
        }
        if self
            .followers
            .wants_probe(catalog.is_wanted(), boottime::now_ms())
        {
            bgworker::in_transaction(|| handover::probe(self.shared, &mut self.followers))?;
        }
        next = next.min(self.interrupt_freezer(&catalog)?.unwrap_or(next));
        self.catalog = Some((catalog, read_at, version));
        Ok(next)
    }

    fn keep(&mut self, catalog: &Catalog, row: &Row) -> SqlResult<Option<Duration>> {
        let (slot, kept) = (row.shared, self.kept.entry(row.id).or_default());
        let tag = write_sets::lock_of(row.slot).tag();
        if !kept.long_writers.0.is_empty() {
            let running = bgworker::in_transaction(|| lock_table::transactions_holding(&tag))?;
            if !kept.long_writers.0.iter().all(|writer| running.contains(writer)) {
                kept.long_writers.0.clear();
            }
        }
        // Writers that wait for the requester's DDL never end by themselves.
        let is_for_ddl = slot.is_asked_for_ddl.load(Acquire);
        let has_long_writer = !kept.long_writers.0.is_empty()
            && (!is_for_ddl || bgworker::in_transaction(|| frozen_writers(&tag))?.is_empty());
        let choice = if row.token.holder == self.here {
            let candidates = catalog.candidates(row, &self.followers);
            kept.succession
                .step(row.token, &candidates, &self.followers, boottime::now_ms())
        } else {
            Choice::default()
        };
        let facts = catalog.facts(
            row,
            self.here,
            choice.successor,
            has_long_writer,
            std::mem::take(&mut kept.is_confirming),
        );
        let step = kept.policy.step(&facts);

        if row.token.holder == self.here
            && std::mem::replace(&mut kept.held_number, row.token.number) != row.token.number
        {
            slot.arrivals
                .fetch_add(u64::from(row.token.giver != self.here), AcqRel);
        }
        slot.arrival.store(row.arrival, Release);
        let open_for = if kept.policy.is_open() { row.id } else { 0 };
        if slot.open_for.swap(open_for, SeqCst) != open_for && open_for != 0 {
            self.shared.opened.wake_all();
        }
        let long_writers = if kept.long_writers.0.is_empty() {
            &[][..]
        } else {
            &kept.long_writers.1
        };
        let mut held_back = long_writers.iter().filter(|_| facts.successor.is_some());
        for pid in &slot.held_back {
            pid.store(held_back.next().copied().unwrap_or(0), Release);
        }
        let blocked_by = catalog.blocked_by(row, &facts, &self.followers, &self.appliers, long_writers);
        slot.blocked_by.write(|text| text.set(&blocked_by));

        // After the write set is open, so that waiting sessions need not wait for this flush.
        if choice.wants_probe {
            let position = bgworker::in_transaction(|| handover::probe(self.shared, &mut self.followers))?;
            kept.succession.probed(position, boottime::now_ms());
        }
        self.perform(catalog, row, step.action, is_for_ddl)?;
        Ok(step.again_in.map(Duration::from_millis))
    }

    fn perform(
        &mut self,
        catalog: &Catalog,
        row: &Row,
        action: Option<Action>,
        is_for_ddl: bool,
    ) -> SqlResult<()> {
        let (slot, kept) = (row.shared, self.kept.entry(row.id).or_default());
        let tag = write_sets::lock_of(row.slot).tag();
        match action {
            Some(action @ (Action::Request | Action::Withdraw)) => {
                let request = TokenRequest {
                    write_set: row.id,
                    is_wanted: action == Action::Request,
                    for_ddl: slot.delays_ddl.load(Acquire),
                    is_without_locks: !slot.is_awaited_with_locks.load(Acquire),
                };
                bgworker::in_transaction(|| {
                    server::flush_wal(catalog::emit(catalog::REQUEST_MESSAGE, &request, false))
                })?;
            }
            Some(Action::HandOver(next)) => {
                bgworker::read(|| match write_sets::lock_of(row.slot).try_lock() {
                    true => {
                        kept.is_confirming =
                            !handover::is_confirmed(&mut kept.handover, catalog, &self.followers, row, next);
                        if kept.is_confirming {
                            return Ok(());
                        }
                        let (last_write, now) = (handover::last_write(row), boottime::now_ms());
                        let unheard = kept.succession.unheard(next, last_write, &self.followers, now);
                        handover::give(row, next, catalog.applied_of(&unheard), false)
                    }
                    false if is_for_ddl => {
                        frozen_writers(&tag)
                            .into_iter()
                            .for_each(|pid| self.shared.cancel_as_victim(pid));
                        Ok(())
                    }
                    false => Ok(()),
                })?
            }
            Some(Action::NoteWriters) => {
                kept.long_writers = bgworker::in_transaction(|| {
                    (
                        lock_table::transactions_holding(&tag),
                        LockTable::read().holders(&tag),
                    )
                })?;
            }
            None => {}
        }
        Ok(())
    }

    /// A freezer applies nothing while it waits for a table, and a session may keep that table locked while it waits for a
    /// token in the freezer's stream. A cancel only makes the freezer try again.
    fn interrupt_freezer(&mut self, catalog: &Catalog) -> SqlResult<Option<Duration>> {
        let is_awaited = |row: &Row| row.token.holder != self.here && row.shared.waiting.load(Acquire) > 0;
        let is_awaited = catalog.rows.iter().any(is_awaited);
        let freezer = freeze::appliers().find(|(_, part)| is_awaited && part.locking.load(Acquire) != 0);
        self.freezer_since = freezer.map(|_| self.freezer_since.unwrap_or_else(Instant::now));
        if let Some((stream, _)) = freezer
            && self
                .freezer_since
                .take_if(|since| since.elapsed() >= FREEZER_TURN)
                .is_some()
        {
            bgworker::read(|| ddl_locks::cancel(stream.applier_pid.load(Acquire)))?;
        }
        Ok(is_awaited.then_some(FREEZER_TURN / 2))
    }
}

/// The writers that wait for an applier. In a transaction.
fn frozen_writers(tag: &pgrx::pg_sys::LOCKTAG) -> Vec<i32> {
    let table = LockTable::read();
    let behind = table.behind(deadlock::appliers());
    table
        .holders(tag)
        .into_iter()
        .filter(|pid| behind.contains(pid))
        .collect()
}
