//! The state of a transaction that runs DDL, on its origin.
//!
//! Whatever is added to it goes through [`extend`], so that [`roll_back`] removes it when its subtransaction aborts.

use pg_ha_replication::ddl::ballot::Attempt;
use pgrx::pg_sys::Oid;

use super::frame::{Captured, Frame};
use super::observed::{Access, Observed};
use super::protocol::Requirement;
use crate::logical::catalog::ddl_log::Entry;
use crate::pg::error::SqlResult;
use crate::pg::lock::TableLock;
use crate::pg::process_cell::ProcessRefCell;
use crate::pg::xact;

/// It is empty between transactions, except for `concurrent`.
struct State {
    lock: Option<Held>,
    /// What the other groups have confirmed since the lock was taken. Empty without the lock.
    confirmed: Vec<Requirement>,
    /// The logged entries, with the parts that the log does not store, for their trial. Empty without the lock.
    entries: Vec<Entry>,
    /// The captured statements that are running, the outermost first.
    frames: Vec<Frame>,
    /// The running statement that commits by itself. It outlasts those commits, but no abort, and has no frame.
    concurrent: Option<Concurrent>,
}

/// The DDL lock that this transaction holds.
#[derive(Clone)]
pub(super) struct Held {
    pub(super) attempt: Attempt,
    /// The cluster's DDL position when it was taken.
    pub(super) position: i64,
    /// The number of other groups at that time.
    pub(super) groups: usize,
    /// The tables that are frozen in all other groups; none if there is no other. They stay frozen while the lock is held,
    /// even if their statement is rolled back.
    pub(super) frozen: Vec<TableLock>,
    /// The transaction may commit only while they are all frozen. It never becomes false again.
    pub(super) needs_freeze: bool,
    /// The groups that try its DDL before it commits.
    pub(super) differing: Vec<String>,
}

/// CREATE or DROP INDEX CONCURRENTLY.
#[derive(Default)]
pub(super) struct Concurrent {
    /// Its index, and the functions that it has called.
    pub(super) observed: Observed,
    /// Its table, from its first commit on. A session lock keeps that until the entry is logged.
    pub(super) locked: Option<Oid>,
    /// What a drop does once the server has locked its index and made all checks.
    pub(super) before_drop: Option<Box<dyn FnOnce(Oid) -> SqlResult<()>>>,
    /// The entry of a drop.
    pub(super) logged: Option<i64>,
}

/// How much of each part of the [`State`] there was. The default is the empty state.
#[derive(Clone, Copy, Default)]
struct Savepoint {
    has_lock: bool,
    entries: usize,
    frames: usize,
    /// The statements that had run within the innermost frame.
    nested: usize,
    is_concurrent: bool,
}

static STATE: ProcessRefCell<State> = ProcessRefCell::new(State {
    lock: None,
    confirmed: Vec::new(),
    entries: Vec::new(),
    frames: Vec::new(),
    concurrent: None,
});

/// Adds to the state, until the current subtransaction aborts.
fn extend(change: impl FnOnce(&mut State)) {
    STATE.with_borrow_mut(|state| {
        let before = Savepoint {
            has_lock: state.lock.is_some(),
            entries: state.entries.len(),
            frames: state.frames.len(),
            nested: state.frames.last().map_or(0, |frame| frame.nested.len()),
            is_concurrent: state.concurrent.is_some(),
        };
        xact::on_abort(move || roll_back(before));
        change(state);
    });
}

fn roll_back(to: Savepoint) {
    STATE.with_borrow_mut(|state| {
        if !to.has_lock {
            state.lock = None;
            state.confirmed.clear();
        }
        state.entries.truncate(to.entries);
        state.frames.truncate(to.frames);
        if let Some(frame) = state.frames.get_mut(to.frames.wrapping_sub(1)) {
            frame.nested.truncate(to.nested);
        }
        state.concurrent.take_if(|_| !to.is_concurrent);
    });
}

/// Records the lock, until the transaction ends.
pub(super) fn hold(held: Held) {
    extend(|state| state.lock = Some(held));
    xact::after_commit(|| {
        STATE.with_borrow_mut(|state| (state.lock, state.confirmed, state.entries) = Default::default());
    });
}

pub(super) fn held() -> Option<Held> {
    STATE.with_borrow(|state| state.lock.clone())
}

/// Whether the transaction holds the DDL lock. Raises nothing.
pub(crate) fn is_held() -> bool {
    STATE.with_borrow(|state| state.lock.is_some())
}

/// Whether the transaction holds the lock, or runs a statement that will take it. Raises nothing.
pub(crate) fn is_due() -> bool {
    is_held() || with_frames(|frames| frames.iter().any(|frame| frame.runs_query))
}

/// Changes what lasts as long as the lock.
pub(super) fn update_held(change: impl FnOnce(&mut Held)) {
    STATE.with_borrow_mut(|state| state.lock.as_mut().map(change));
}

/// The requirements that the other groups have not confirmed yet.
pub(super) fn unconfirmed(mut requirements: Vec<Requirement>) -> Vec<Requirement> {
    STATE.with_borrow(|state| requirements.retain(|requirement| !state.confirmed.contains(requirement)));
    requirements
}

/// Under the lock.
pub(super) fn confirm(requirements: Vec<Requirement>) {
    STATE.with_borrow_mut(|state| state.confirmed.extend(requirements));
}

/// Keeps an entry for the trial before the commit. Under the lock.
pub(super) fn remember(entry: Entry) {
    extend(|state| state.entries.push(entry));
}

pub(super) fn take_entries() -> Vec<Entry> {
    STATE.with_borrow_mut(|state| std::mem::take(&mut state.entries))
}

pub(super) fn push_frame(frame: Frame) {
    extend(|state| state.frames.push(frame));
}

pub(super) fn pop_frame() -> Frame {
    STATE.with_borrow_mut(|state| state.frames.pop().unwrap_or_default())
}

/// Moves statements that have run to the statement that they ran in, if there is one.
pub(super) fn leave_to_outer(all: &mut Vec<Captured>) {
    if !is_capturing() {
        return;
    }
    extend(|state| {
        if let Some(outer) = state.frames.last_mut() {
            all.iter_mut()
                .for_each(|done| done.is_early = !outer.observed.has_begun);
            outer.nested.append(all);
        }
    });
}

pub(super) fn begin_concurrent() {
    /// The closures of a transaction end with it, and the statement may fail in a later one.
    fn renew_after_commit() {
        xact::after_commit(|| {
            if STATE.with_borrow(|state| state.concurrent.is_some()) {
                xact::on_abort(|| roll_back(Savepoint::default()));
                renew_after_commit();
            }
        });
    }
    let observed = Observed::begin();
    extend(|state| {
        state.concurrent = Some(Concurrent {
            observed,
            ..Concurrent::default()
        })
    });
    renew_after_commit();
}

pub(super) fn with_concurrent<R>(work: impl FnOnce(&mut Concurrent) -> R) -> Option<R> {
    STATE.with_borrow_mut(|state| state.concurrent.as_mut().map(work))
}

pub(super) fn end_concurrent() -> Concurrent {
    STATE.with_borrow_mut(|state| state.concurrent.take().unwrap_or_default())
}

/// Whether a statement is running that [`note`] passes reports to.
#[inline]
pub(super) fn has_statement() -> bool {
    STATE.with_borrow(|state| !state.frames.is_empty() || state.concurrent.is_some())
}

/// Passes a report of the object access hook to the innermost statement.
pub(super) fn note(access: Access) {
    STATE.with_borrow_mut(|state| match (state.frames.last_mut(), &mut state.concurrent) {
        (Some(frame), _) => frame.observed.note(access),
        (None, Some(Concurrent { observed, .. }))
            if observed.relations.is_empty() || matches!(access, Access::Called(_)) =>
        {
            observed.note(access);
        }
        _ => {}
    });
}

fn with_frames<R>(look: impl FnOnce(&[Frame]) -> R) -> R {
    STATE.with_borrow(|state| look(&state.frames))
}

/// Whether a captured statement is running.
pub(super) fn is_capturing() -> bool {
    with_frames(|frames| !frames.is_empty())
}

/// The relations that the innermost captured statement has created so far.
pub(super) fn created_relations() -> Vec<Oid> {
    with_frames(|frames| {
        frames
            .last()
            .map(|frame| frame.observed.relations.clone())
            .unwrap_or_default()
    })
}

/// Whether a statement that is not logged yet has created this relation.
pub(super) fn has_created(table: Oid) -> bool {
    let has = |frame: &Frame| {
        frame.observed.relations.contains(&table)
            || frame
                .nested
                .iter()
                .any(|done| done.rows.assigned.contains(&(table, true)))
    };
    with_frames(|frames| frames.iter().any(has))
}

/// Whether a captured statement is running that names this table or may create a partition of it.
pub(super) fn is_altering(table: Oid) -> bool {
    with_frames(|frames| frames.iter().any(|frame| frame.tables.contains(&table)))
}

/// Whether a statement that is not logged yet has created a table, or changed the form of its rows.
pub(super) fn has_pending_change_of(table: Oid) -> bool {
    let has_changed = |frame: &Frame| {
        frame.changed_tables().contains(&table)
            || frame.nested.iter().any(|done| done.changed.contains(&table))
    };
    with_frames(|frames| frames.iter().any(has_changed))
}

/// Whether the running ATTACH PARTITION attaches a table whose rows the other nodes have, and attach too.
pub(crate) fn attaches_replicated_table() -> bool {
    with_frames(|frames| frames.last().is_some_and(|frame| frame.has_replicated_tables))
}
