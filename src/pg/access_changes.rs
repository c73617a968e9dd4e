//! The counter of commits that change roles, databases or their settings, in a page that other programs can map.
//!
//! [`pg_ha_router_api::changes`] describes its one word.

use std::ffi::c_int;
use std::ptr::null_mut;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};

use pg_ha_router_api::changes::{self, BEGIN, END};
use pgrx::pg_sys::{self, Oid, SharedInvalidationMessage};

use super::shared_word::SharedWord;
use super::utility::{AfterStep, Statement};

pub(crate) const DB_ROLE_SETTING: Oid = Oid::from_u32(2964);

static WORD: SharedWord = SharedWord::new(c"pg_ha access changes");
/// This process counts as one that is committing a change.
static HAS_BEGUN: AtomicBool = AtomicBool::new(false);

/// Called in the postmaster whenever it makes shared memory.
pub(crate) fn initialize() {
    if let Some(word) = WORD.get_or_create() {
        word.store(changes::after_crash(word.load(SeqCst)), SeqCst);
    }
}

/// Where a program of the same user finds the page while this process lives. None if the system has refused one.
pub(crate) fn path() -> Option<String> {
    WORD.path()
}

/// A number that differs after each such commit.
pub(crate) fn count() -> u64 {
    WORD.get().map_or(0, |word| word.load(SeqCst))
}

/// Counts this transaction as a change until [`end`].
pub(crate) fn begin() {
    if let Some(word) = WORD.get()
        && !HAS_BEGUN.swap(true, Relaxed)
    {
        word.fetch_add(BEGIN, SeqCst);
    }
}

/// Called once the transaction has sent its invalidations, or has aborted. Raises nothing.
pub(crate) fn end() {
    if HAS_BEGUN.load(Relaxed)
        && let Some(word) = WORD.get()
    {
        HAS_BEGUN.store(false, Relaxed);
        word.fetch_add(END, SeqCst);
    }
}

/// Looks at the invalidations that the commit will send. They cover every way to write a catalog, also a plain UPDATE.
///
/// # Safety
/// Just before a top-level commit. Running out of memory jumps over the callers' frames, which must have nothing to drop.
pub(crate) unsafe fn before_commit() {
    // Declared here to be called without the guard that pgrx puts around each call.
    unsafe extern "C-unwind" {
        fn xactGetCommittedInvalidationMessages(
            messages: *mut *mut SharedInvalidationMessage,
            has_init_file: *mut bool,
        ) -> c_int;
    }
    let (mut messages, mut has_init_file) = (null_mut(), false);
    // SAFETY: it returns a copy of so many messages, and `id` tells the kind of each.
    let is_change = unsafe {
        let count = xactGetCommittedInvalidationMessages(&raw mut messages, &raw mut has_init_file);
        (0..count as usize).any(|index| {
            let message = &*messages.add(index);
            match i32::from(message.id) {
                0.. => message.cc.dbId == pg_sys::InvalidOid,
                pg_sys::SHAREDINVALSNAPSHOT_ID => message.sn.relId == DB_ROLE_SETTING,
                _ => false,
            }
        })
    };
    if is_change {
        begin();
    }
}

/// What a prepared transaction has changed is not known to the session that commits it.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    if statement.node::<pg_sys::TransactionStmt>()?.kind
        == pg_sys::TransactionStmtKind::TRANS_STMT_COMMIT_PREPARED
    {
        begin();
    }
    None
}
