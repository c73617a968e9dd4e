//! The tokens of a database's write sets. The catalog says who holds one; this says whether sessions may use it now.

use std::sync::atomic::Ordering::{AcqRel, Acquire, SeqCst};
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicI64, AtomicU32, AtomicU64};

use pg_ha_replication::consistency::handover::Relay;
use pg_ha_replication::consistency::token::GroupId;

use super::layout::MAX_NODES;
use super::leases::{Leases, OwnLease};
use super::text::Text;
use crate::pg::condition::Condition;
use crate::pg::shmem::Guarded;
use crate::pg::{latch, server};

pub(crate) const MAX_WRITE_SETS: usize = 256;

/// The words of [`TokenSlot::blocked_by`] before the names of a link that has stopped.
pub(crate) const NAMES_LINK: &str = "on the link from";

#[repr(C)]
pub(crate) struct Tokens {
    /// Process id of the token worker, 0 while there is none.
    pub(crate) worker_pid: AtomicI32,
    /// One more than a catalog generation at which the supervisor has found no write set.
    pub(crate) none_at: AtomicU64,
    /// Grows when a move of a token is committed.
    pub(crate) moves: AtomicU64,
    /// The end of the token worker's last probe. A group's first confirmation of it wakes the worker.
    pub(crate) last_probe: AtomicU64,
    /// This group knows that it was not removed while it was down, or an administrator says so.
    pub(crate) has_contact: AtomicBool,
    /// The group that has the token of a strict database; 0 if the database is not strict.
    pub(crate) database_holder: AtomicI32,
    /// Wakes the sessions that wait for a token.
    pub(crate) opened: Condition,
    /// The sessions whose statements were canceled to end a deadlock, by their process id modulo the length.
    victims: [AtomicI32; 64],
    pub(crate) leases: Leases,
    /// By `ha.write_sets.slot`.
    pub(crate) slots: [TokenSlot; MAX_WRITE_SETS],
}

#[repr(C)]
pub(crate) struct TokenSlot {
    /// The id of the write set while it admits writers, otherwise 0. Written by the token worker.
    pub(crate) open_for: AtomicI64,
    /// The transaction that brought the token; 0 if that was long ago.
    pub(crate) arrival: AtomicU32,
    /// The transaction that last gave it away.
    pub(crate) departure: AtomicU32,
    /// The end of the last commit of a writer here. It may be too low unless `knows_last_write`.
    pub(crate) last_write: AtomicU64,
    pub(crate) knows_last_write: AtomicBool,
    /// The end of the last read lease that an applier has received, and the lease that sessions go by.
    pub(crate) granted_until: AtomicU64,
    pub(crate) lease: OwnLease,
    /// When the retry of a transaction that has failed for want of the token is expected at the latest.
    pub(crate) retry_by: AtomicU64,
    /// Processes whose running transactions keep the token from another group. Their next ones must wait.
    pub(crate) held_back: [AtomicI32; 8],
    /// How often the token has come here.
    pub(crate) arrivals: AtomicU64,
    /// The sessions that wait, and whether this group's DDL waits for one of them.
    pub(crate) waiting: AtomicU32,
    pub(crate) delays_ddl: AtomicBool,
    /// One of them has locks that others may wait for.
    pub(crate) is_awaited_with_locks: AtomicBool,
    /// Until when that counts as true of another group.
    pub(crate) asked_with_locks_until: AtomicU64,
    /// A bit for each group that has asked, and whether its DDL waits. Written by the appliers.
    requesters: [AtomicU64; (MAX_NODES + 1) / 64],
    pub(crate) is_asked_for_ddl: AtomicBool,
    /// When the token was last handed over, and how long its receipt took to come back, in milliseconds.
    pub(crate) handed_at: AtomicU64,
    pub(crate) round_trip: AtomicU64,
    /// Written by the appliers.
    pub(crate) relay: Guarded<Relay>,
    /// Why it does not move, for people.
    pub(crate) blocked_by: Guarded<Text<320>>,
}

pub(crate) fn get() -> Option<&'static Tokens> {
    super::database().map(|database| &database.tokens)
}

pub(crate) fn slot(number: usize) -> Option<&'static TokenSlot> {
    get()?.slots.get(number)
}

pub(crate) fn wake_worker() {
    get().inspect(|tokens| latch::wake(tokens.worker_pid.load(Acquire)));
}

/// Call it after the commit of a token's move.
pub(crate) fn note_move() {
    if let Some(tokens) = get() {
        tokens.moves.fetch_add(1, AcqRel);
    }
    wake_worker();
}

/// Whether this database is known to have no write set. Raises nothing.
#[inline]
pub(crate) fn are_absent() -> bool {
    super::database().is_none_or(|database| {
        database.tokens.none_at.load(Acquire) == database.catalog_generation.load(Acquire) + 1
    })
}

impl Tokens {
    fn victim(&self, pid: i32) -> &AtomicI32 {
        &self.victims[pid.unsigned_abs() as usize % self.victims.len()]
    }

    pub(crate) fn cancel_as_victim(&self, pid: i32) {
        self.victim(pid).store(pid, SeqCst);
        latch::cancel(pid);
    }

    /// Whether this process was named by [`Self::cancel_as_victim`] since it last asked.
    pub(crate) fn take_victim(&self) -> bool {
        let pid = server::process_id();
        self.victim(pid).compare_exchange(pid, 0, SeqCst, SeqCst).is_ok()
    }
}

impl TokenSlot {
    pub(crate) fn set_requester(&self, group: GroupId, is_asking: bool) {
        let (word, bit) = (
            group.unsigned_abs() as usize / 64,
            1 << (group.unsigned_abs() % 64),
        );
        match self.requesters.get(word) {
            Some(word) if is_asking => word.fetch_or(bit, AcqRel),
            Some(word) => word.fetch_and(!bit, AcqRel),
            None => 0,
        };
    }

    pub(crate) fn is_requested_by(&self, group: GroupId) -> bool {
        let word = self.requesters.get(group.unsigned_abs() as usize / 64);
        word.is_some_and(|word| word.load(Acquire) >> (group.unsigned_abs() % 64) & 1 == 1)
    }

    pub(crate) fn is_requested(&self) -> bool {
        self.requesters.iter().any(|word| word.load(Acquire) != 0)
    }
}

/// Lets every database use its tokens without [`Tokens::has_contact`]. Returns whether one was waiting.
pub(crate) fn assume_contact() -> bool {
    let mut was_waiting = false;
    for tokens in super::databases::all().map(|database| &database.tokens) {
        let worker = tokens.worker_pid.load(Acquire);
        if worker != 0 && !tokens.has_contact.swap(true, std::sync::atomic::Ordering::AcqRel) {
            was_waiting = true;
            crate::pg::latch::wake(worker);
        }
    }
    was_waiting
}
