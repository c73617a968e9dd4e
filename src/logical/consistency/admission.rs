//! The admission of writers: a transaction shares a write set's lock before it changes or locks one of its tables.
//!
//! It keeps the lock to its end, and gets it only while the token is here. Otherwise it waits for the token worker.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::ffi::c_int;
use std::rc::Rc;
use std::sync::atomic::Ordering::{AcqRel, Acquire, Release, SeqCst};
use std::time::{Duration, Instant};

use pg_ha_model::marker::FIRST_CONTACT;
use pg_ha_replication::consistency::confirmation::CommitGroups;
use pgrx::pg_sys::{self, CommandDest, Oid};

use super::deadlock::{Awaited, DeadlockCheck};
use super::{is_session, isolation, key_checks, stale_reads, writer};
use crate::guc;
use crate::logical::catalog::tokens as catalog;
use crate::logical::catalog::write_sets::{self, WriteSet};
use crate::logical::ddl;
use crate::node::identity;
use crate::pg::compat::executor::has_targets;
use crate::pg::error::{Report, SqlResult, or_raise};
use crate::pg::large_object::AccessChange;
use crate::pg::plan_tables::PlanTables;
use crate::pg::utility::{AfterStep, Statement, find_table, members};
use crate::pg::{self, compat, lock, origin, relation, server, session, snapshot, spi};
use crate::shmem::tokens::{self, TokenSlot, Tokens};
use crate::shmem::{self, Status, leases};

/// The longest time between two looks at the timeouts and for a deadlock.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

thread_local! {
    /// The slot that counts this session as waiting.
    static WAITING_AT: Cell<Option<&'static TokenSlot>> = const { Cell::new(None) };
}

/// Whether [`before_query`] may have anything to do. Raises nothing.
#[inline]
pub(crate) fn must_check(plan: &pg_sys::PlannedStmt, flags: c_int) -> bool {
    write_sets::may_exist()
        && flags & pg_sys::EXEC_FLAG_EXPLAIN_ONLY as c_int == 0
        && (has_targets(plan)
            || !plan.rowMarks.is_null()
            || ddl::lock::is_due()
            || snapshot::is_per_transaction()
            || guc::refuses_stale_reads()
            || !has_all_leases())
}

fn has_all_leases() -> bool {
    leases::get().is_some_and(|leases| leases.own.has_held_since(session::start_times().1))
}

/// Whether a read must be checked if its transaction goes on to write.
fn may_miss_commits() -> bool {
    !has_all_leases() && guc::commit_groups() == CommitGroups::Live
}

fn sets_of(tables: &[Oid]) -> Vec<Rc<WriteSet>> {
    tables.iter().filter_map(|table| write_sets::of(*table)).collect()
}

/// Admits a query that changes or locks rows, and makes it see what the previous holders have written.
///
/// A query that may write to a strict table waits for the tokens of the tables that it only reads too, but does not keep
/// them. So do `CREATE TABLE AS` and `REFRESH MATERIALIZED VIEW`, whose result all groups get.
///
/// # Safety
/// The executor is about to start this query.
pub(crate) unsafe fn before_query(query: &mut pg_sys::QueryDesc) -> SqlResult<()> {
    if !applies() {
        return Ok(());
    }
    // SAFETY: a query has a receiver and a plan.
    let (receiver, tables) = unsafe { ((*query.dest).mydest, PlanTables::of(&*query.plannedstmt)) };
    if !tables.targets.is_empty() {
        key_checks::install()?;
    }
    // The trigger of a view writes what is behind it, with values from this query.
    let mut written = tables.locked.clone();
    written.extend(relation::through_views(tables.target_views.clone()));
    let may_write = !session::is_read_only()
        && (!sets_of(&written).is_empty()
            || !tables.target_views.is_empty()
            || !sets_of(&tables.read).is_empty()
                && tables.targets.iter().copied().any(relation::has_user_triggers));
    let fills =
        matches!(receiver, CommandDest::DestIntoRel | CommandDest::DestTransientRel) && ddl::lock::is_due();
    if !may_write && !fills && stale_reads::apply() {
        let sets = stale_reads::await_leases(&tables.read)?;
        // SAFETY: the caller's promise; a query that changes or locks rows has a snapshot of its own.
        let is_complete = sets.is_empty()
            || unsafe {
                if tables.locked.is_empty() {
                    snapshot::renew_in_portal(query)
                } else {
                    snapshot::renew(query)
                }
            };
        if !is_complete {
            stale_reads::verify(&sets, &tables.read, |xid| {
                snapshot::query_began_before(query, xid)
            })?;
        }
    }
    let needs_lease = !may_write && !fills && may_miss_commits();
    isolation::note_reads(&tables.read, snapshot::horizon_of(query).filter(|_| needs_lease));
    if !tables.only_inserts {
        isolation::note_reads(&tables.locked, None);
    }
    let mut admitted = admit(&written)?;
    // Only the holder has the predicate locks of the writers.
    if snapshot::is_serializable() && write_sets::is_database_synchronous() {
        enter(|| sets_of(&tables.read))?;
    }
    if may_write || fills {
        // A user's function may read any table.
        let reads_any =
            tables.calls_functions && (fills || !tables.target_views.is_empty() && !writer::is_active());
        if reads_any {
            isolation::note_any_read(&write_sets::all());
        }
        let read = || {
            if reads_any {
                write_sets::all().to_vec()
            } else {
                sets_of(&tables.read)
            }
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

/// The feature of the utility hook: `COPY`, `LOCK TABLE` and statements on large objects do not pass the executor.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    if !write_sets::may_exist() {
        return None;
    }
    if let Some(copy) = statement.node::<pg_sys::CopyStmt>() {
        return or_raise(before_copy(copy));
    }
    if let Some(AccessChange(Some(_))) = AccessChange::of(statement) {
        before_large_object_write();
    }
    let lock = statement.node::<pg_sys::LockStmt>()?;
    if lock.mode > pg_sys::AccessShareLock as c_int {
        // SAFETY: the grammar makes `relations` a list of table names.
        let named = unsafe { members(lock.relations).filter_map(|name| find_table(name.cast())) };
        or_raise(admit(&relation::through_views(named.collect())));
    }
    None
}

/// The feature of the utility hook that follows the capture of DDL.
pub(crate) fn before_captured_ddl(_: &mut Statement) -> Option<AfterStep> {
    if guc::refuses_stale_reads() && ddl::lock::is_due() && applies() && stale_reads::apply() {
        or_raise(stale_reads::before_ddl());
    }
    None
}

/// Admits `COPY FROM`, and checks the lease of `COPY TO`. The server has taken the statement's snapshot before the wait,
/// and defaults, checks and triggers read with it.
fn before_copy(copy: &pg_sys::CopyStmt) -> SqlResult<Option<AfterStep>> {
    if copy.relation.is_null() || !applies() || copy.is_from && session::is_read_only() {
        return Ok(None);
    }
    let lock = if copy.is_from {
        pg_sys::RowExclusiveLock
    } else {
        pg_sys::AccessShareLock
    };
    let missing_ok = pg_sys::RVROption::RVR_MISSING_OK;
    // SAFETY: it names a table. With the lock that COPY is about to take, the table keeps its level.
    let table = unsafe {
        pg_sys::RangeVarGetRelidExtended(
            copy.relation,
            lock as c_int,
            missing_ok,
            None,
            std::ptr::null_mut(),
        )
    };
    if table == Oid::INVALID {
        return Ok(None);
    }
    if !copy.is_from {
        return before_read(table, snapshot::renew_for_statement);
    }
    key_checks::install()?;
    let admitted = admit(&relation::through_views(vec![table]))?;
    let is_outdated = admitted
        .iter()
        .any(|(_, arrival)| snapshot::active_began_before(*arrival));
    Ok(is_outdated.then(snapshot::renew_for_statement).flatten())
}

/// Checks a read of a table with the active snapshot, which `renew` may replace after a wait.
fn before_read(table: Oid, renew: fn() -> Option<AfterStep>) -> SqlResult<Option<AfterStep>> {
    let mut step = None;
    if stale_reads::apply() {
        let sets = stale_reads::await_leases(&[table])?;
        step = (!sets.is_empty()).then(renew).flatten();
        if step.is_none() {
            stale_reads::verify(&sets, &[table], snapshot::active_began_before)?;
        }
    }
    isolation::note_reads(
        &[table],
        snapshot::active_horizon().filter(|_| may_miss_commits()),
    );
    Ok(step)
}

/// A function is about to change large objects. They count as rows of the table through which they are replicated.
pub(crate) fn before_large_object_write() {
    if write_sets::may_exist() {
        or_raise(admit(write_sets::large_objects().as_slice()));
    }
}

/// A function is about to open or read a large object.
pub(crate) fn before_large_object_read() {
    if write_sets::may_exist()
        && applies()
        && !spi::is_in_own_statement()
        && let Some(table) = write_sets::large_objects()
    {
        or_raise(before_read(table, || None));
    }
}

/// The check of a foreign key is about to lock a row of this table, with a snapshot that it takes afterwards.
pub(super) fn before_key_check(parent: Oid) {
    if write_sets::may_exist() && write_sets::of(parent).is_some() && applies() {
        isolation::note_reads(&[parent], None);
        or_raise(admit(&[parent]));
    }
}

/// This module's part of the object access hook.
pub(crate) fn before_truncate(table: Oid) {
    if write_sets::may_exist() {
        or_raise(admit(&[table]));
    }
}

/// Whether the current statement needs admission.
///
/// pg_ha's own statements in a session are repairs, or run under a freeze. The leader of a parallel query is admitted.
fn applies() -> bool {
    is_session() && !spi::is_running() && !origin::is_unsent() && !server::is_parallel_worker()
}

/// The write sets whose locks were taken, each with its [`TokenSlot::arrival`].
type Admitted = Vec<(Rc<WriteSet>, u32)>;

/// Admits a statement that changes or locks these tables. The server refuses one of a read-only transaction.
fn admit(tables: &[Oid]) -> SqlResult<Admitted> {
    if !applies() || session::is_read_only() {
        return Ok(Vec::new());
    }
    let mut admitted = enter(|| sets_of(tables))?;
    let written = sets_of(tables);
    written.iter().for_each(|set| writer::note(set.slot));
    if !written.is_empty() {
        admitted.extend(enter(isolation::needed_to_write)?);
    } else if writer::is_active() && snapshot::is_serializable() {
        enter(isolation::needed_to_write)?;
    }
    Ok(admitted)
}

/// `wanted` is asked again after each wait: a freeze lets row locks through, so a table can change its write set.
fn enter(wanted: impl Fn() -> Vec<Rc<WriteSet>>) -> SqlResult<Admitted> {
    let (mut admitted, mut waits_since) = (Vec::new(), None);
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
            waits_since.get_or_insert_with(pg::now);
            let has_entered = wait(&set, tokens, slot);
            stop_waiting();
            if !has_entered? {
                continue;
            }
        }
        admitted.push((set, slot.arrival.load(Acquire)));
    }
    isolation::verify(waits_since)?;
    Ok(admitted)
}

/// The worker closes the slot before it takes the lock, so the second look is final.
fn try_enter(set: &WriteSet, slot: &TokenSlot) -> bool {
    let is_open = || slot.open_for.load(SeqCst) == set.id;
    let is_held_back = slot
        .held_back
        .iter()
        .any(|pid| pid.load(Acquire) == server::process_id());
    if !is_open() || is_held_back || !set.lock().try_share() {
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
        let delays_ddl = deadlocks.run(Awaited::Token(set))?;
        slot.delays_ddl.fetch_or(delays_ddl, AcqRel);
        slot.is_awaited_with_locks
            .fetch_or(delays_ddl || deadlocks.has_locks, AcqRel);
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

/// Ends this session's wait for a token. Also called at an abort, which is how a cancel or the end of the session
/// leaves the wait.
pub(crate) fn stop_waiting() {
    let Some(slot) = WAITING_AT.take() else { return };
    tokens::get().inspect(|tokens| tokens.opened.stop_waiting());
    if slot.waiting.fetch_sub(1, AcqRel) == 1 {
        slot.delays_ddl.store(false, Release);
        slot.is_awaited_with_locks.store(false, Release);
        tokens::wake_worker();
    }
}

/// The provider of a subscription that has failed is there, and may have the only good copy.
fn may_be_gone(group: i32) -> bool {
    let stream = shmem::database().and_then(|database| database.subscription_from(group.cast_unsigned()));
    stream.is_none_or(|stream| stream.status() != Status::Failed)
}

fn timeout(set: &WriteSet, slot: &TokenSlot) -> Report {
    let blocked_by = if tokens::get().is_some_and(|tokens| tokens.worker_pid.load(Acquire) != 0) {
        slot.blocked_by.read(|text| text.to_option())
    } else {
        Some("the token worker, which is not running".to_owned())
    };
    if blocked_by.as_deref() == Some(FIRST_CONTACT) {
        return write_sets::awaits_contact(format!(
            "could not obtain the token of write set \"{}\"",
            set.name
        ));
    }
    let names_link = blocked_by
        .as_ref()
        .is_some_and(|text| text.contains(tokens::NAMES_LINK));
    let part = catalog::holder_name(set.id)
        .filter(|_| names_link && catalog::current(set.id).is_some_and(|token| may_be_gone(token.holder)))
        .map(|holder| write_sets::part_hint(&holder));
    let advice = if names_link {
        "Check that both are up, the network between them, and ha.status_subscriptions at the end of that link."
    } else {
        "An open transaction on the holder is in ha.status_write_sets there, and one that delays its changes in ha.status_subscriptions here."
    };
    let message = format!("could not obtain the token of write set \"{}\"", set.name);
    report!(
        ERRCODE_LOCK_NOT_AVAILABLE,
        match blocked_by {
            Some(blocked_by) => format!("{message}: timed out waiting for {blocked_by}"),
            None => message,
        }
    )
    .detail("Only the group that holds the token can change or lock the strict tables of a write set.")
    .hint(
        format!(
            "Run ha.doctor() on both groups. {advice} {}",
            part.unwrap_or_default()
        )
        .trim_end(),
    )
}
