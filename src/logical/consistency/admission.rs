//! The admission of writers: a transaction shares a write set's lock before it changes or locks one of its tables.
//!
//! It keeps the lock to its end, and gets it only while the token is here. Otherwise it waits for the token worker.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::ffi::c_int;
use std::rc::Rc;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release, SeqCst};
use std::time::{Duration, Instant};

use pgrx::PgSqlErrorCode as Code;
use pgrx::pg_sys::{self, CommandDest, Oid};

use super::deadlock::{Awaited, DeadlockCheck};
use super::{is_session, isolation};
use crate::guc;
use crate::logical::catalog::write_sets::{self, WriteSet};
use crate::logical::ddl;
use crate::node::identity;
use crate::pg::error::{Report, SqlResult, or_raise};
use crate::pg::utility::{AfterStep, Statement, find_table, members};
use crate::pg::{compat, lock, origin, relation, session, snapshot, spi};
use crate::shmem::tokens::{self, TokenSlot, Tokens};

/// The longest time between two looks at the timeouts and for a deadlock.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

thread_local! {
    /// The slot that counts this session as waiting.
    static WAITING_AT: Cell<Option<&'static TokenSlot>> = const { Cell::new(None) };
}

/// Whether [`before_query`] may have anything to do. Raises nothing.
#[inline]
pub(crate) fn must_check(plan: &pg_sys::PlannedStmt, flags: c_int) -> bool {
    (!plan.resultRelations.is_null()
        || !plan.rowMarks.is_null()
        || ddl::lock::is_due()
        || snapshot::is_serializable())
        && flags & pg_sys::EXEC_FLAG_EXPLAIN_ONLY as c_int == 0
        && write_sets::may_exist()
}

/// Admits a query that changes or locks rows, and makes it see what the previous holder has written.
///
/// All groups get the result of `CREATE TABLE AS` and `REFRESH MATERIALIZED VIEW`, so it must not be stale either. They
/// wait for the tokens of the tables that they read, but do not keep them. A user's function may read any table.
///
/// # Safety
/// The executor is about to start this query.
pub(crate) unsafe fn before_query(query: &mut pg_sys::QueryDesc) -> SqlResult<()> {
    // SAFETY: a query has a receiver, and a plan whose range table is a list of its entries.
    let (receiver, plan) = unsafe { ((*query.dest).mydest, &*query.plannedstmt) };
    let (entries, calls_functions) = (plan.rtable, !plan.invalItems.is_null());
    let tables = |are_locked: bool| {
        // SAFETY: as above.
        unsafe { members(entries).map(|entry| &*entry.cast::<pg_sys::RangeTblEntry>()) }
            .filter(|entry| entry.rtekind == pg_sys::RTEKind::RTE_RELATION)
            .filter(move |entry| are_locked == (entry.rellockmode > pg_sys::AccessShareLock as c_int))
            .map(|entry| entry.relid)
    };
    if isolation::notes_reads() {
        isolation::note_reads(tables(false));
    }
    let mut admitted = admit(tables(true))?;
    if matches!(receiver, CommandDest::DestIntoRel | CommandDest::DestTransientRel) && ddl::lock::is_due() {
        let read = || match calls_functions {
            true => write_sets::all().to_vec(),
            false => tables(false).filter_map(write_sets::of).collect(),
        };
        for (set, arrival) in enter(read)? {
            set.lock().unshare(false);
            admitted.push((set, arrival));
        }
    }
    if admitted
        .iter()
        .any(|(_, arrival)| snapshot::query_began_before(query, *arrival))
    {
        // SAFETY: the query locks a table for more than reading, or fills one.
        unsafe { snapshot::renew(query) };
    }
    Ok(())
}

/// The feature of the utility hook: `COPY FROM` and `LOCK TABLE` do not pass the executor, and a retry fetches its tokens
/// at `BEGIN`.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    if let Some(copy) = statement
        .node::<pg_sys::CopyStmt>()
        .filter(|copy| copy.is_from && write_sets::may_exist() && applies())
    {
        let (lock, missing_ok) = (
            pg_sys::RowExclusiveLock as c_int,
            pg_sys::RVROption::RVR_MISSING_OK,
        );
        // SAFETY: COPY FROM names a table. With the lock that it is about to take, the table keeps its level.
        let table = unsafe {
            pg_sys::RangeVarGetRelidExtended(copy.relation, lock, missing_ok, None, std::ptr::null_mut())
        };
        or_raise(admit(Some(table).filter(|table| *table != Oid::INVALID)));
    }
    if let Some(transaction) = statement.node::<pg_sys::TransactionStmt>() {
        use pg_sys::TransactionStmtKind::{TRANS_STMT_BEGIN, TRANS_STMT_START};
        let begins = matches!(transaction.kind, TRANS_STMT_BEGIN | TRANS_STMT_START);
        let sets = begins.then(isolation::take_retry)??;
        // A failure is left to the first write. After a failed BEGIN, a script's statements would commit one by one.
        return Some(AfterStep::new(move || drop(enter(|| isolation::with_ids(&sets)))));
    }
    let lock = statement.node::<pg_sys::LockStmt>()?;
    if lock.mode > pg_sys::AccessShareLock as c_int && write_sets::may_exist() {
        // SAFETY: the grammar makes `relations` a list of table names.
        let named = unsafe { members(lock.relations).filter_map(|name| find_table(name.cast())) };
        or_raise(admit(relation::through_views(named.collect())));
    }
    None
}

/// This module's part of the object access hook.
pub(crate) fn before_truncate(table: Oid) {
    if write_sets::may_exist() {
        or_raise(admit([table]));
    }
}

/// pg_ha's own statements in a session are repairs, or run under a freeze. The server refuses a read-only transaction.
fn applies() -> bool {
    is_session() && !spi::is_running() && !origin::is_unsent() && !session::is_read_only()
}

/// The write sets whose locks were taken, each with its [`TokenSlot::arrival`].
type Admitted = Vec<(Rc<WriteSet>, u32)>;

/// Admits a statement that changes or locks these tables.
fn admit(tables: impl IntoIterator<Item = Oid>) -> SqlResult<Admitted> {
    let tables: Vec<Oid> = tables.into_iter().collect();
    let mut admitted = enter(|| tables.iter().filter_map(|table| write_sets::of(*table)).collect())?;
    // The server cannot see what another group writes to a write set that a serializable writer has only read.
    if isolation::notes_reads() && write_sets::all().iter().any(|set| set.lock().is_shared_here()) {
        let read = isolation::note_reads([]);
        admitted.extend(enter(|| isolation::with_ids(&read))?);
    }
    Ok(admitted)
}

/// `wanted` is asked again after each wait: a freeze lets row locks through, so a table can change its write set.
fn enter(wanted: impl Fn() -> Vec<Rc<WriteSet>>) -> SqlResult<Admitted> {
    let mut admitted = Vec::new();
    if !applies() {
        return Ok(admitted);
    }
    let is_missing = |set: &Rc<WriteSet>| !set.lock().is_shared_here() && !write_sets::is_new(set);
    while let Some(set) = wanted().into_iter().filter(is_missing).min_by_key(|set| set.id) {
        let Some((tokens, slot)) = tokens::get().zip(tokens::slot(set.slot)) else {
            break;
        };
        if !try_enter(&set, slot) {
            // A restored copy has the catalog of a node, but no other group.
            if identity::here()?.is_none() {
                break;
            }
            let has_entered = wait(&set, tokens, slot);
            stop_waiting();
            if !has_entered? {
                continue;
            }
        }
        let arrival = slot.arrival.load(Acquire);
        isolation::require_snapshot_after(&set, arrival)?;
        admitted.push((set, arrival));
    }
    Ok(admitted)
}

/// The worker closes the slot before it takes the lock, so the second look is final.
fn try_enter(set: &WriteSet, slot: &TokenSlot) -> bool {
    let is_open = || slot.open_for.load(SeqCst) == set.id;
    if !is_open() || !set.lock().try_share() {
        return false;
    }
    is_open() || {
        set.lock().unshare(false);
        false
    }
}

/// Returns false if the write set has lost its last table meanwhile.
fn wait(set: &WriteSet, tokens: &Tokens, slot: &'static TokenSlot) -> SqlResult<bool> {
    let wait_event = compat::activity::wait_event(c"PgHaWriteToken");
    let limit = guc::token_timeout().into_iter().chain(lock::timeout()).min();
    let (started, mut deadlocks) = (Instant::now(), DeadlockCheck::new());
    stop_waiting();
    WAITING_AT.set(Some(slot));
    slot.waiting.fetch_add(1, AcqRel);
    tokens::wake_worker();
    while !try_enter(set, slot) {
        let left = limit.map(|limit| limit.saturating_sub(started.elapsed()));
        if left == Some(Duration::ZERO) {
            return Err(timeout(set, slot));
        }
        if deadlocks.run(Awaited::Token(set))? {
            slot.delays_ddl.store(true, Release);
        }
        tokens.opened.wait(
            left.unwrap_or(POLL_INTERVAL)
                .clamp(Duration::from_millis(1), POLL_INTERVAL),
            wait_event,
        );
        session::accept_catalog_changes();
        if !write_sets::all().iter().any(|known| known.id == set.id) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether [`stop_waiting`] has anything to do. Raises nothing.
pub(crate) fn is_waiting() -> bool {
    WAITING_AT.get().is_some()
}

/// Also called at an abort, which is how a cancel or the end of the session leaves the wait.
pub(crate) fn stop_waiting() {
    let Some(slot) = WAITING_AT.take() else { return };
    tokens::get().inspect(|tokens| tokens.opened.stop_waiting());
    if slot.waiting.fetch_sub(1, AcqRel) == 1 {
        slot.delays_ddl.store(false, Release);
        tokens::wake_worker();
    }
}

fn timeout(set: &WriteSet, slot: &TokenSlot) -> Report {
    let blocked_by = match tokens::get().is_some_and(|tokens| tokens.worker_pid.load(Acquire) != 0) {
        true => slot.blocked_by.read(|text| text.to_option()),
        false => Some("the token worker, which is not running".to_owned()),
    };
    let message = format!("could not obtain the token of write set \"{}\"", set.name);
    Report::new(Code::ERRCODE_LOCK_NOT_AVAILABLE, match blocked_by {
        Some(blocked_by) => format!("{message}: timed out waiting for {blocked_by}"),
        None => message,
    })
    .detail("Only the group that holds the token can change or lock the strict tables of a write set.")
    .hint("Run ha.doctor() on both groups. An open transaction on the holder is in ha.status_write_sets there, and one that delays its changes in ha.status_subscriptions here. Only if that group is gone for good, remove it with ha.node_part(..., force => true).")
}
