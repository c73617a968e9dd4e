//! The freezer: the applier that locks tables for the DDL of its provider.
//!
//! Its locks are ordinary session locks, so sessions wait as they would for a local `ALTER TABLE`, while the freezer
//! applies its stream and replays the DDL. The other appliers take part only by *pinning* a table on request.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::time::{Duration, Instant};

use pg_ha_replication::apply::quarantine::{self, ErrorClass};
use pg_ha_replication::ddl::freeze::attempt_key;
use pgrx::pg_sys::{self, Oid};

use crate::logical::catalog::ddl_freeze;
use crate::logical::catalog::ddl_locks::FREEZE_ROW;
use crate::logical::ddl::links::{self, REQUEST_WAIT};
use crate::logical::ddl::protocol::Request;
use crate::logical::ddl::waits;
use crate::pg::error::{Report, SqlResult, sqlstate_text};
use crate::pg::lock::{self, TableLock};
use crate::pg::{bgworker, latch, spi, subxact, xact};
use crate::shmem::freeze::{self, ApplierPart};
use crate::shmem::layout::Subscription;

/// The time between two looks at `ha.ddl_freeze`, and that a busy stream gets between two waits for locks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The time that an idle stream gets between two waits for locks.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

thread_local! {
    /// The subscription of this process, if it is an applier.
    static OWN: Cell<Option<(&'static Subscription, &'static ApplierPart)>> = const { Cell::new(None) };
    /// Its session locks for a freeze. Every abort releases them, and empties this.
    static LOCKS: RefCell<BTreeSet<TableLock>> = const { RefCell::new(BTreeSet::new()) };
}

/// Whether this process has locks of a freeze, or a pin. It is set before it keeps one, so false is always certain.
static HAS_LOCKS: AtomicBool = AtomicBool::new(false);

/// Whether an abort would release locks of a freeze. The applier then avoids what is likely to need one.
pub(crate) fn has_locks() -> bool {
    HAS_LOCKS.load(Relaxed)
}

/// Reports that this process is about to lose its session locks: at an abort, or at its exit.
pub(crate) fn note_unlocked() {
    let Some((subscription, part)) = OWN.get() else {
        return;
    };
    HAS_LOCKS.store(false, Relaxed);
    LOCKS.take();
    part.pinned.store(0, Release);
    let id = subscription.id.load(Acquire);
    latch::terminate(freeze::update(|freeze| freeze.note_unlocked(id)).unwrap_or(0));
}

fn at_exit(_: usize) {
    note_unlocked();
    lock::release_session_locks();
    if let Some((_, part)) = OWN.take() {
        part.is_freezer.store(false, Release);
        part.has_row.store(false, Release);
        part.locking.store(0, Release);
    }
}

/// An applier's part in freezes.
pub(crate) struct Freezer {
    /// The value of [`freeze::changes`] that it has acted on.
    seen: Option<u64>,
    /// It holds or lacks locks, and so must look again even if no order changes. `lacks_locks` implies it.
    is_active: bool,
    /// Its last try did not get all the locks that are wanted.
    lacks_locks: bool,
    /// When it last followed its order and its row.
    checked_at: Instant,
    /// When it last asked for the end of the attempt, or had no stored freeze.
    asked_at: Instant,
}

/// What the backend of a freeze wants of one applier.
#[derive(Default)]
struct Order {
    version: u64,
    tables: Vec<TableLock>,
    pin: Option<Oid>,
    /// The longest wait for the tables.
    limit: Duration,
}

impl Freezer {
    /// Call it after connecting to the database, so that an exit is reported before its abort releases the locks.
    pub(crate) fn new(subscription: &'static Subscription) -> Freezer {
        OWN.set(freeze::part_of(subscription).map(|part| (subscription, part)));
        bgworker::at_exit(at_exit, 0);
        let now = Instant::now();
        Freezer {
            seen: None,
            is_active: false,
            lacks_locks: false,
            checked_at: now,
            asked_at: now,
        }
    }

    /// The longest time until the next call of [`Self::maintain`].
    pub(crate) fn interval(&self) -> Duration {
        match (self.lacks_locks, self.is_active) {
            (true, _) => RETRY_INTERVAL,
            (false, true) => CHECK_INTERVAL,
            (false, false) => Duration::MAX,
        }
    }

    /// Takes and releases locks as ordered. `is_idle`: the last look at the queue found no message.
    pub(crate) fn maintain(&mut self, in_transaction: bool, is_idle: bool) -> SqlResult<()> {
        let changes = Some(freeze::changes());
        if changes == self.seen && !self.is_active {
            return Ok(());
        }
        let Some((subscription, part)) = OWN.get() else {
            return Ok(());
        };
        let id = subscription.id.load(Acquire);
        exit_if_silent(subscription);
        let is_due = self.checked_at.elapsed() >= CHECK_INTERVAL || self.lacks_locks && is_idle;
        if in_transaction || changes == self.seen && !is_due {
            return Ok(());
        }
        self.seen = changes;
        let outcome = follow(id, part);
        part.locking.store(0, Release);
        self.lacks_locks = match outcome {
            Ok(is_complete) => !is_complete,
            Err(error) if is_transient(&error) => true,
            Err(error) => return Err(error),
        };
        self.is_active = self.lacks_locks || has_locks();
        self.checked_at = Instant::now();
        if !part.has_row.load(Acquire) {
            self.asked_at = self.checked_at;
        } else if is_idle
            && self.asked_at.elapsed() >= CHECK_INTERVAL
            && subscription.stream_pause().is_none()
        {
            ask_for_end(id);
            self.asked_at = Instant::now();
        }
        Ok(())
    }
}

/// Ends a freeze that is not sealed, and the stream with it, if the origin has hung or vanished.
fn exit_if_silent(subscription: &Subscription) {
    let Some(silence) = subscription.stream_pause() else {
        return;
    };
    let id = subscription.id.load(Acquire);
    let has_expired = freeze::read(|freeze| {
        let owner = freeze.owner();
        let is_open = !freeze.tables().is_empty() && !freeze.is_sealed();
        is_open && owner.subscription == id && silence >= Duration::from_millis(owner.timeout_ms)
    });
    if has_expired {
        let reason = "the provider has been silent for ha.ddl_lock_timeout while tables were frozen for it";
        pgrx::log!("pg_ha ends a freeze: {reason}");
        subscription.set_error(reason);
        bgworker::exit(0);
    }
}

fn is_transient(error: &Report) -> bool {
    quarantine::classify(&sqlstate_text(error.code())) == ErrorClass::Transient
}

fn order_for(id: i32) -> Order {
    freeze::read(|freeze| {
        let is_freezer = freeze.owner().subscription == id;
        let tables = if is_freezer { freeze.tables() } else { &[] };
        Order {
            version: freeze.version(),
            tables: tables.iter().map(|table| TableLock::from(*table)).collect(),
            pin: freeze.pinned().filter(|_| !is_freezer).map(Oid::from_u32),
            // To leave the queue of a pinned table would let the sessions behind it in.
            limit: match freeze.pinned() {
                Some(_) => Duration::from_millis(freeze.owner().timeout_ms),
                None => REQUEST_WAIT,
            },
        }
    })
}

/// Makes this process's locks those of the order and of its row. Returns whether it got them all.
fn follow(id: i32, part: &ApplierPart) -> SqlResult<bool> {
    // Read first: the order ends after the commit of the row that replaces it.
    let order = order_for(id);
    let is_complete = bgworker::in_transaction(|| {
        let stored = ddl_freeze::tables(Some(id));
        if part.has_row.swap(!stored.is_empty(), Release) && stored.is_empty() {
            freeze::note_thawed();
        }
        let wanted: Vec<TableLock> = order.tables.iter().copied().chain(stored).collect();
        if !part.is_freezer.swap(!wanted.is_empty(), Release) && !wanted.is_empty() {
            crate::shmem::wake_supervisor();
        }
        lock_only(&wanted, &order, part) & pin(order.pin, part)
    });
    let has_any = part.pinned.load(Acquire) != 0 || LOCKS.with_borrow(|locks| !locks.is_empty());
    HAS_LOCKS.store(has_any, Relaxed);
    let is_news = || freeze::read(|freeze| !freeze.is_locked() && freeze.version() == order.version);
    if is_complete.as_ref().is_ok_and(|all| *all) && !order.tables.is_empty() && is_news() {
        freeze::update(|freeze| freeze.note_locked(order.version, order.tables.len()));
    }
    Ok(is_complete?)
}

/// Holds the wanted locks and no others. Returns false if one is busy.
fn lock_only(wanted: &[TableLock], order: &Order, part: &ApplierPart) -> bool {
    let held = LOCKS.with_borrow(Clone::clone);
    let mut distinct = BTreeSet::new();
    let mut missing: Vec<TableLock> = wanted
        .iter()
        .copied()
        .filter(|lock| distinct.insert(*lock))
        .collect();
    missing.retain(|lock| !held.contains(lock));
    for lock in held.difference(&distinct) {
        LOCKS.with_borrow_mut(|locks| locks.remove(lock));
        lock.unlock_for_session();
    }
    if missing.is_empty() {
        return true;
    }
    part.locking.store(order.version + 1, Release);
    // An error is a deadlock, or a cancel by the deadlock watch.
    let is_locked = matches!(waits::lock_tables(&mut missing, order.limit), Ok(None));
    part.locking.store(0, Release);
    for lock in missing.into_iter().filter(|_| is_locked) {
        HAS_LOCKS.store(true, Relaxed);
        lock.keep_for_session();
        LOCKS.with_borrow_mut(|locks| locks.insert(lock));
    }
    is_locked
}

/// Holds ROW EXCLUSIVE on this table and no other, so that this applier passes the freezer's place in its queue.
fn pin(wanted: Option<Oid>, part: &ApplierPart) -> bool {
    let held = Some(Oid::from_u32(part.pinned.load(Acquire))).filter(|table| *table != pg_sys::InvalidOid);
    if held == wanted {
        return true;
    }
    part.pinned.store(0, Release);
    held.into_iter().for_each(lock::unpin);
    let Some(table) = wanted else { return true };
    HAS_LOCKS.store(true, Relaxed);
    let attempt = || {
        lock::pin(table, REQUEST_WAIT / 4);
        SqlResult::Ok(())
    };
    let is_pinned = subxact::run(attempt).is_ok();
    if is_pinned {
        part.pinned.store(table.to_u32(), Release);
    }
    is_pinned
}

/// Has the provider write the end of its attempt again. A crash on either side may have lost it.
fn ask_for_end(id: i32) {
    // The next request follows in a moment.
    let _ = bgworker::read(|| {
        links::with_current(|links| {
            let mut own = links.iter_mut().filter(|link| link.subscription_id == id);
            own.try_for_each(|link| link.ask(&Request::End).map(drop))
        })
    });
}

/// Handles the end of an attempt, which the stream has at this LSN. The freeze ends with the commit of the current
/// transaction.
pub(crate) fn end(attempt: &str, lsn: u64) -> Result<(), spi::Error> {
    let Some((subscription, _)) = OWN.get() else {
        return Ok(());
    };
    FREEZE_ROW.lock(false);
    // The provider runs one attempt at a time, so the end of a later one is proof too.
    ddl_freeze::delete_before(subscription.id.load(Acquire), lsn.cast_signed())?;
    let attempt = attempt_key(attempt);
    xact::after_commit(move || freeze::update(|freeze| freeze.end(attempt)));
    Ok(())
}

/// Ends the freeze of a stream that has stopped and needs an administrator. Its DDL will be marked `unfrozen`.
pub(crate) fn give_up(error: &Report) {
    let Some((subscription, _)) = OWN.get().filter(|_| !is_transient(error)) else {
        return;
    };
    let id = subscription.id.load(Acquire);
    xact::abort();
    let deleted = bgworker::read(|| {
        FREEZE_ROW.lock(false);
        ddl_freeze::delete_before(id, i64::MAX)
    });
    freeze::update(|freeze| {
        if freeze.owner().subscription == id && freeze.is_sealed() {
            freeze.end(freeze.owner().attempt);
        }
    });
    if deleted.unwrap_or(false) {
        freeze::note_thawed();
        pgrx::log!("pg_ha ends the freeze for DDL that a stopped subscription cannot apply");
    }
}

/// Tells standbys that the current transaction has the freeze's locks, before it alters or truncates those tables. The
/// server does that only for a lock that the process does not hold yet.
pub(crate) fn lock_on_standbys() {
    if has_locks() {
        LOCKS
            .with_borrow(Clone::clone)
            .iter()
            .for_each(|lock| lock.log_for_standbys());
    }
}

/// Prepares the current transaction for the DDL of an attempt. Returns whether that attempt's freeze stands.
pub(super) fn begin_replay(attempt: &str) -> bool {
    lock_on_standbys();
    let key = attempt_key(attempt);
    // In this order: the row is committed before it replaces the other.
    let is_shared = freeze::read(|freeze| freeze.owner().attempt == key && !freeze.tables().is_empty());
    is_shared || !ddl_freeze::tables(None).is_empty()
}
