//! An exemption that keeps CREATE INDEX CONCURRENTLY from waiting for a session which waits for the building process.
//!
//! The index may then lack rows that the session's snapshots see. So the exemption is only given where no query can be
//! planned under one of those snapshots. It is needed only on a catalog from before 0.4.0, where appliers build indexes.

use std::ffi::CStr;

use pgrx::pg_sys::{self, Oid};

use super::utility::members;
use super::{redirect, snapshot};

/// The extension's functions that wait for an applier, with their argument types.
const WAITING: &[(&CStr, &[Oid])] = {
    use pg_sys::{INT4ARRAYOID, INT4OID, INT8OID, INTERVALOID, NAMEOID, OIDOID, PG_LSNOID, TEXTOID};
    &[
        (c"advisory_call", &[OIDOID, INT8OID]),
        (c"advisory_call", &[OIDOID, INT4OID, INT4OID]),
        (c"advisory_test", &[OIDOID, INT8OID]),
        (c"advisory_test", &[OIDOID, INT4OID, INT4OID]),
        (c"wait_for_position", &[TEXTOID, INTERVALOID]),
        (c"wait_for_sync_event", &[NAMEOID, PG_LSNOID, INTERVALOID]),
        (
            c"pass_sync_event",
            &[NAMEOID, PG_LSNOID, INTERVALOID, INT4ARRAYOID],
        ),
    ]
};

/// This session's exemption, which lasts until it is dropped.
pub(crate) struct Exemption(());

impl Exemption {
    /// None if it would be unsafe. In a transaction.
    pub(crate) fn take() -> Option<Exemption> {
        (!snapshot::is_per_transaction() && plans_nothing_further()).then(|| {
            set_flag(true);
            Exemption(())
        })
    }
}

impl Drop for Exemption {
    fn drop(&mut self) {
        set_flag(false);
    }
}

/// Whether the client's own statement is running, as a query that calls no user's function, and no cursor is open.
fn plans_nothing_further() -> bool {
    let cache: i32 = pg_sys::SysCacheIdentifier::PROCOID as _;
    let none = pg_sys::Datum::null();
    // SAFETY: the active portal has a text and a list of plans, each with a list of the functions that it calls. The key
    // of the cache is an oid.
    unsafe {
        let (Some(portal), Some(text)) = (pg_sys::ActivePortal.as_ref(), pg_sys::debug_query_string.as_ref())
        else {
            return false;
        };
        let is_waiting = |item: &pg_sys::PlanInvalItem| {
            let mut functions = WAITING
                .iter()
                .filter_map(|(name, types)| redirect::extension_function(name, types));
            item.cacheId == cache
                && functions.any(|oid| {
                    pg_sys::GetSysCacheHashValue(cache, oid.into(), none, none, none) == item.hashValue
                })
        };
        let is_plain = |plan: &pg_sys::PlannedStmt| {
            plan.commandType == pg_sys::CmdType::CMD_SELECT
                && !plan.hasModifyingCTE
                && members(plan.invalItems).all(|item| is_waiting(&*item.cast()))
        };
        CStr::from_ptr(portal.sourceText) == CStr::from_ptr(text)
            && pg_sys::ThereAreNoReadyPortals()
            && members(portal.stmts).all(|plan| is_plain(&*plan.cast()))
    }
}

fn set_flag(is_set: bool) {
    /// Its position in lwlocknames.h.
    const PROC_ARRAY_LOCK: usize = 4;
    const FLAG: u8 = pg_sys::PROC_IN_SAFE_IC as u8;
    // SAFETY: as set_indexsafe_procflags() does, under the lock that guards both copies of the flags.
    unsafe {
        let (lock, own) = (
            &raw mut (*pg_sys::MainLWLockArray.add(PROC_ARRAY_LOCK)).lock,
            pg_sys::MyProc,
        );
        pg_sys::LWLockAcquire(lock, pg_sys::LWLockMode::LW_EXCLUSIVE);
        (*own).statusFlags = (*own).statusFlags & !FLAG | if is_set { FLAG } else { 0 };
        *(*pg_sys::ProcGlobal).statusFlags.add((*own).pgxactoff as usize) = (*own).statusFlags;
        pg_sys::LWLockRelease(lock);
    }
}
