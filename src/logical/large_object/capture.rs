//! The capture of large objects in the session that changes them: it notes each object, and stores it in the chunk table
//! before the commit.

use std::cell::RefCell;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pg_ha_replication::large_object::candidate_oid;
use pgrx::pg_sys::XactEvent::{
    Type as Event, XACT_EVENT_ABORT, XACT_EVENT_PRE_COMMIT, XACT_EVENT_PRE_PREPARE,
};
use pgrx::pg_sys::{Oid, SubTransactionId};
use rustc_hash::FxHashSet;

use super::{chunks, storage};
use crate::logical::catalog::choices;
use crate::logical::sequence;
use crate::node::peer::groups;
use crate::pg::error::{Report, SqlResult, or_raise};
use crate::pg::large_object::{self as native, AccessChange};
use crate::pg::utility::{AfterStep, Statement, as_extension_owner};
use crate::pg::{bgworker, memory, server, spi, subxact};
use crate::shmem;

/// The objects that this transaction has changed.
#[derive(Default)]
struct Changed {
    /// Each with the subtransaction that changed it first.
    in_order: Vec<(Oid, SubTransactionId)>,
    all: FxHashSet<Oid>,
}

thread_local! {
    // No catalog is read while it is borrowed.
    static CHANGED: RefCell<Changed> = RefCell::default();
}

/// Whether `CHANGED` may have entries.
static IS_PENDING: AtomicBool = AtomicBool::new(false);

/// Whether this process's changes are captured. The answer holds until the transaction ends.
pub(crate) fn is_active() -> bool {
    // What a worker changes, it does on behalf of a node that has captured it.
    if chunks::is_syncing() || bgworker::is_own() || server::in_recovery() {
        return false;
    }
    // Replication is switched on and off under a conflicting lock.
    native::lock_pages();
    chunks::is_replicated()
}

/// Refuses a change that would stay in one of several writable groups, unless the owner has asked for that.
pub(crate) fn require_choice() {
    let is_shared = shmem::database().is_some_and(|database| database.subscription_count() > 0);
    if !is_shared
        || bgworker::is_own()
        || spi::is_running()
        || server::in_recovery()
        || chunks::is_replicated()
    {
        return;
    }
    if choices::of_writable_groups().is_some_and(|choices| !choices.has_local_large_objects) {
        report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, "cannot write large objects, because they are not replicated")
        .detail("Other groups would not get the change, and would give the same OIDs to other objects.")
        .hint("As a superuser, turn their replication on with ha.replicate_large_objects(), or declare them local with ha.replicate_large_objects(false).")
        .raise();
    }
}

fn is_noted(object: Oid) -> bool {
    CHANGED.with_borrow(|changed| changed.all.contains(&object))
}

fn note(object: Oid) {
    let subtransaction = subxact::current();
    IS_PENDING.store(true, Relaxed);
    CHANGED.with_borrow_mut(|changed| {
        if changed.all.insert(object) {
            changed.in_order.push((object, subtransaction));
        }
    });
}

/// A free OID that no other group chooses. None if the server may choose.
pub(crate) fn choose_oid() -> SqlResult<Option<Oid>> {
    let Some(slot) = as_extension_owner(sequence::own_slot)? else {
        return if as_extension_owner(groups::others)?.is_empty() {
            Ok(None)
        } else {
            Err(no_slot())
        };
    };
    loop {
        let candidate = candidate_oid(native::next_oid(), slot.slot, slot.stride).ok_or_else(no_slot)?;
        if !native::exists(candidate.into()) {
            return Ok(Some(candidate.into()));
        }
        server::check_for_interrupts();
    }
}

fn no_slot() -> Report {
    report!(
        ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        "cannot choose an OID for a replicated large object"
    )
    .detail("This group has no sequence slot, so another group could choose the same OID.")
    .hint("Run as a superuser: SELECT ha.replicate_large_objects();")
}

/// The server has created an object.
pub(crate) fn created(object: Oid) {
    if is_active() {
        note(object);
    }
}

/// Locks and notes an object that is about to change, if capture [`is_active`]. `is_open`: through a descriptor.
///
/// The lock keeps other sessions and the appliers from changing it too, so the pages that are stored at the commit are
/// all of one state.
pub(crate) fn before_change(object: Oid, is_open: bool) -> SqlResult<()> {
    if is_noted(object) {
        return Ok(());
    }
    let lock = |query| spi::write(query, &[object.into()], |_| Ok(())).map(|rows| !rows.is_empty());
    let is_locked = as_extension_owner(|| -> SqlResult<bool> {
        Ok(
            lock("SELECT FROM ha.large_object_chunks WHERE large_object = $1 AND chunk = 0 FOR UPDATE")?
                || lock("SELECT FROM pg_largeobject_metadata WHERE oid = $1 FOR UPDATE")?,
        )
    })?;
    if is_locked {
        note(object);
    } else if is_open || native::exists(object) {
        return Err(chunks::concurrent_update(object));
    }
    Ok(())
}

/// The feature of the utility hook: notes the objects whose owner, privileges or comment a statement changes.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    let AccessChange(among) = AccessChange::of(statement)?;
    if among.is_some() {
        require_choice();
    }
    is_active().then(|| {
        AfterStep::new(move || {
            let changed = or_raise(as_extension_owner(|| chunks::with_other_access(among)));
            or_raise(
                changed
                    .into_iter()
                    .try_for_each(|object| before_change(object, false)),
            );
        })
    })
}

/// Notes an object unless the chunk table has its present state. Returns whether it did. As a superuser.
pub(crate) fn adopt(object: Oid) -> SqlResult<bool> {
    let stored = chunks::stored_digest(object)?;
    if !native::exists(object) {
        // Rows without a header stay: their delete could win against the chunks of a write that is in transit.
        if stored.is_some() {
            before_change(object, false)?;
        }
        return Ok(false);
    }
    let is_stored = match stored {
        Some(digest) => {
            digest == chunks::contents(object)?.digest
                && chunks::with_other_access(Some(vec![object]))?.is_empty()
        }
        None => false,
    };
    if !is_stored {
        before_change(object, false)?;
    }
    Ok(!is_stored)
}

/// [`adopt`]s all objects, and returns how many were noted.
pub(crate) fn adopt_all() -> SqlResult<i64> {
    let mut count = 0;
    let mut each = |object| adopt(object).map(|is_noted| count += i64::from(is_noted));
    storage::for_each(storage::ALL, &mut each)?;
    let removed = format!(
        "{} AND NOT EXISTS (SELECT FROM pg_largeobject_metadata m WHERE m.oid = large_object)",
        chunks::OBJECTS
    );
    storage::for_each(&removed, &mut each)?;
    Ok(count)
}

/// Whether [`on_transaction_event`] has anything to do. Cannot raise or panic.
pub(crate) fn awaits(event: Event) -> bool {
    IS_PENDING.load(Relaxed)
        && matches!(
            event,
            XACT_EVENT_PRE_COMMIT | XACT_EVENT_PRE_PREPARE | XACT_EVENT_ABORT
        )
}

pub(crate) fn on_transaction_event(event: Event) {
    IS_PENDING.store(false, Relaxed);
    let changed = CHANGED.take().in_order;
    // This transaction may have switched replication off.
    if event == XACT_EVENT_ABORT || !chunks::is_replicated() {
        return;
    }
    let store = |(object, _)| memory::with_temporary(|| chunks::store(object));
    or_raise(bgworker::with_latest_snapshot(|| {
        as_extension_owner(|| chunks::syncing(|| changed.into_iter().try_for_each(store)))
    }));
}

/// Forgets what only this subtransaction and its children, which have higher ids, have changed. Sending such an object
/// would undo a concurrent write on another node.
pub(crate) fn on_subtransaction_abort(aborted: SubTransactionId) {
    if IS_PENDING.load(Relaxed) {
        CHANGED.with_borrow_mut(|changed| {
            while let Some((object, _)) = changed.in_order.pop_if(|(_, writer)| *writer >= aborted) {
                changed.all.remove(&object);
            }
        });
    }
}
