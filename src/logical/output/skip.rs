//! The way past a transaction that cannot be decoded: its error names it, and `ha.skip_transactions` leaves out its rows.
//!
//! The rows are dropped as their records are read, which also avoids errors of the server's reorder buffer, and works for
//! streamed and prepared transactions. Messages are still sent, so that the subscriber misses no DDL.
#![allow(unsafe_code)]

use std::cell::Cell;
use std::ffi::{CStr, CString, c_int};
use std::mem::offset_of;
use std::sync::OnceLock;

use pgrx::pg_sys::{self, ReorderBufferTXN};
use pgrx::{PgLogLevel, pg_guard};
use serde_json::json;

use super::failures;
use crate::guc;
use crate::node::events::{self, Severity};
use crate::pg::error::sqlstate_text;
use crate::pg::{server, slot, xact};

/// Errors that do not come from a transaction's rows: a lost connection, a subscriber that is too old for some DDL, a
/// conflict, and a cancel request.
const UNRELATED: [&str; 4] = ["08", "0A", "40", "57"];

static PREVIOUS_HOOK: OnceLock<pg_sys::emit_log_hook_type> = OnceLock::new();

thread_local! {
    /// The transaction that is being replayed, and how far the WAL has been read.
    static REPLAYED: Cell<Option<(u32, u64)>> = const { Cell::new(None) };
}

/// The transactions whose rows a session leaves out.
pub(super) struct Skipped {
    xids: Vec<u64>,
    reported: Vec<u64>,
}

impl Skipped {
    /// Reads the setting, and starts to watch this walsender's errors.
    pub(super) fn start() -> Skipped {
        // SAFETY: this process's own hook.
        unsafe {
            if server::is_walsender() && PREVIOUS_HOOK.set(pg_sys::emit_log_hook).is_ok() {
                pg_sys::emit_log_hook = Some(on_emit_log);
            }
        }
        Skipped {
            xids: guc::skip_transactions(),
            reported: Vec::new(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.xids.is_empty()
    }

    /// Whether the record of a transaction or subtransaction is left out.
    ///
    /// # Safety
    /// The record is being decoded into `buffer`.
    pub(super) unsafe fn covers(&mut self, buffer: *mut pg_sys::ReorderBuffer, xid: u32) -> bool {
        // SAFETY: the server has assigned a subtransaction to its transaction before it decodes the record.
        let is_within = |top: u32| top == xid || unsafe { is_subtransaction(buffer, top, xid) };
        let is_meant = |top: &u64| is_within(*top as u32) && xact::full_id(*top as u32) == *top;
        let Some(top) = self.xids.iter().copied().find(is_meant) else {
            return false;
        };
        if !self.reported.contains(&top) {
            self.reported.push(top);
            let slot = slot::own_name();
            let what = format!(
                "slot \"{slot}\" skips the rows of transaction {top}, as \"ha.skip_transactions\" requests"
            );
            report!(ERRCODE_WARNING, "pg_ha: {what}").log();
            events::record(
                "transaction_skipped",
                Severity::Warning,
                &what,
                json!({"slot": slot, "xid": top}),
            );
        }
        true
    }
}

/// # Safety
/// `buffer` is a live reorder buffer.
unsafe fn is_subtransaction(buffer: *mut pg_sys::ReorderBuffer, top: u32, xid: u32) -> bool {
    // SAFETY: both lists hold transactions.
    unsafe {
        find(&raw mut (*buffer).toplevel_by_lsn, top)
            .is_some_and(|top| find(&raw mut (*top).subtxns, xid).is_some())
    }
}

/// Searches from the end, where the latest transactions are.
///
/// # Safety
/// `list` is a circular list of transactions, linked by their field `node`.
unsafe fn find(list: *mut pg_sys::dlist_head, xid: u32) -> Option<*mut ReorderBufferTXN> {
    // SAFETY: each node but the head lies within a transaction, and the list is circular.
    unsafe {
        let head = &raw mut (*list).head;
        std::iter::successors(Some((*head).prev), |node| Some((**node).prev))
            .take_while(|node| *node != head)
            .map(|node| {
                node.byte_sub(offset_of!(ReorderBufferTXN, node))
                    .cast::<ReorderBufferTXN>()
            })
            .find(|txn| u32::from((**txn).xid) == xid)
    }
}

/// Changes of this transaction follow.
///
/// # Safety
/// In a callback of `ctx` for `txn`.
pub(super) unsafe fn begin_replay(ctx: *mut pg_sys::LogicalDecodingContext, txn: *mut ReorderBufferTXN) {
    // SAFETY: in the callback, the transaction and the context's reader are valid.
    REPLAYED.set(Some(unsafe { ((*txn).xid.into(), (*(*ctx).reader).EndRecPtr) }));
}

/// No more changes of it follow for now.
pub(super) fn end_replay() {
    REPLAYED.set(None);
}

/// An ERROR that is caught is never logged, so every one that comes here ends the stream. The subscriber gets it next.
#[pg_guard]
unsafe extern "C-unwind" fn on_emit_log(data: *mut pg_sys::ErrorData) {
    // SAFETY: the server passes the message that it is about to write, in a memory context that lasts as long. The
    // previous hook is called as the server would.
    unsafe {
        if let Some(Some(previous)) = PREVIOUS_HOOK.get() {
            pg_sys::ffi::pg_guard_ffi_boundary(|| previous(data));
        }
        if (*data).elevel != PgLogLevel::ERROR as c_int {
            return;
        }
        let sqlstate = sqlstate_text((*data).sqlerrcode.into());
        let is_related = !UNRELATED.iter().any(|class| sqlstate.starts_with(class));
        let Some((xid, lsn)) = REPLAYED.take().filter(|_| is_related) else {
            return;
        };
        let xid = xact::full_id(xid);
        failures::stream_stopped(slot::own_name(), xid, lsn, &sqlstate);
        let mut hint = if (*data).hint.is_null() {
            Vec::new()
        } else {
            [CStr::from_ptr((*data).hint).to_bytes(), b" "].concat()
        };
        hint.extend(advice(xid).bytes());
        (*data).hint = pg_sys::pstrdup(CString::new(hint).unwrap_or_default().as_ptr());
    }
}

/// What to do about a transaction that cannot be decoded.
pub(crate) fn advice(xid: u64) -> String {
    format!(
        "If the cause cannot be removed, add {xid} to \"ha.skip_transactions\" on the provider, and reload its configuration. \
         The stream then goes on without the rows of that transaction; send them with ha.table_repair()."
    )
}
