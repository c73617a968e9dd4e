//! The commit check: no session commits a write to a table whose freeze is sealed.
//!
//! The freezer's locks normally keep sessions from getting this far. It has none just after a restart or failover, and
//! while its stream is down.

use std::cell::RefCell;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::PgSqlErrorCode as Code;
use pgrx::pg_sys::Oid;
use pgrx::pg_sys::XactEvent::{Type as Event, XACT_EVENT_PRE_COMMIT, XACT_EVENT_PRE_PREPARE};

use crate::logical::catalog::ddl_freeze;
use crate::logical::ddl::privileged;
use crate::logical::ddl::waits::{BLOCKER_CHECK_INTERVAL, Deadline};
use crate::pg::error::{Report, SqlResult, or_raise};
use crate::pg::{bgworker, latch, lock, relation, server, xact};
use crate::shmem::freeze;

/// The value of [`freeze::seals`] at which this process found no frozen table.
static CLEAR_AT: AtomicU64 = AtomicU64::new(u64::MAX);

thread_local! {
    /// The frozen tables, and the value of [`freeze::seals`] before they were read.
    static FROZEN: RefCell<(u64, Vec<Oid>)> = const { RefCell::new((u64::MAX, Vec::new())) };
}

/// Whether [`check`] has anything to do. Raises nothing.
pub(crate) fn awaits(event: Event) -> bool {
    matches!(event, XACT_EVENT_PRE_COMMIT | XACT_EVENT_PRE_PREPARE)
        && freeze::seals() != CLEAR_AT.load(Relaxed)
        && xact::wrote()
}

pub(crate) fn check() {
    if bgworker::is_own() || !server::is_ordinary() {
        return CLEAR_AT.store(freeze::seals(), Relaxed);
    }
    let is_unaffected =
        FROZEN.with_borrow(|(seals, tables)| *seals == freeze::seals() && written(tables).is_none());
    if !is_unaffected {
        or_raise(await_thaw());
    }
}

fn written(tables: &[Oid]) -> Option<Oid> {
    tables
        .iter()
        .copied()
        .find(|table| lock::is_held_for_writing(*table))
}

/// Reads the frozen tables, and returns one that this transaction has written to.
fn refresh() -> Option<Oid> {
    let seals = freeze::seals();
    // In this order: the row is committed before it replaces the other.
    let mut tables: Vec<Oid> = freeze::read(|freeze| {
        let sealed = if freeze.is_sealed() { freeze.tables() } else { &[] };
        sealed.iter().map(|table| Oid::from_u32(table.oid)).collect()
    });
    tables.extend(ddl_freeze::tables(None).iter().map(|lock| lock.table));
    if tables.is_empty() {
        CLEAR_AT.store(seals, Relaxed);
    }
    let found = written(&tables);
    FROZEN.set((seals, tables));
    found
}

/// Waits in case the freeze ends without its DDL. The DDL itself would have to wait for this transaction.
fn await_thaw() -> SqlResult<()> {
    let deadline = Deadline::configured();
    while let Some(table) = refresh() {
        let refusal = |code| {
            let message = format!(
                "could not commit because table \"{}\" is frozen for DDL of another group",
                relation::label(table)
            );
            Report::new(code, message)
                .detail("This node has not applied that DDL yet, and the change might not fit it.")
        };
        if privileged(|| Ok(lock::waiter_for_this_process()?))?.is_some() {
            return Err(refusal(Code::ERRCODE_T_R_SERIALIZATION_FAILURE).hint("Retry the transaction."));
        }
        if deadline.left().is_zero() {
            return Err(refusal(Code::ERRCODE_LOCK_NOT_AVAILABLE).hint(
                "See ha.ddl_freeze and ha.status_subscriptions. Remove a group that is permanently lost with \
                 ha.node_part().",
            ));
        }
        latch::pause(BLOCKER_CHECK_INTERVAL);
    }
    Ok(())
}
