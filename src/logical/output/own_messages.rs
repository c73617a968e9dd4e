//! Keeps pg_ha's logical messages from other output plugins. The messages carry passwords of user mappings, verifiers, and
//! rows of any table, and a plugin passes on whatever message it gets.
//!
//! No hook runs between the WAL and a plugin, so the function that decodes a message's record is wrapped.
#![allow(unsafe_code)]

use std::sync::OnceLock;

use pgrx::pg_sys::{self, LogicalDecodingContext, XLogRecordBuffer};

use super::plugin::{self, RM_LOGICALMSG_ID};
use super::session::MESSAGE_PREFIX;

type Decode = unsafe extern "C-unwind" fn(*mut LogicalDecodingContext, *mut XLogRecordBuffer);

static SERVERS_DECODE: OnceLock<Decode> = OnceLock::new();

/// Called once, in `_PG_init`.
pub(crate) fn register() {
    // SAFETY: in _PG_init, in a process with one thread. The table has an entry for each resource manager, and is writable
    // because extensions add theirs. The library is never unloaded.
    unsafe {
        let table = (&raw mut pg_sys::RmgrTable).cast::<pg_sys::RmgrData>();
        let entry = &mut *table.add(RM_LOGICALMSG_ID as usize);
        if entry
            .rm_decode
            .is_some_and(|present| SERVERS_DECODE.set(present).is_ok())
        {
            entry.rm_decode = Some(decode);
        }
    }
}

/// Not guarded: an ERROR jumps over this frame, which has nothing to drop.
unsafe extern "C-unwind" fn decode(ctx: *mut LogicalDecodingContext, buffer: *mut XLogRecordBuffer) {
    // Declared here to be called without the guard that pgrx puts around each call.
    unsafe extern "C-unwind" {
        fn ReorderBufferProcessXid(
            reorder: *mut pg_sys::ReorderBuffer,
            xid: pg_sys::TransactionId,
            lsn: pg_sys::XLogRecPtr,
        );
    }
    // SAFETY: the server passes a live context, and a buffer whose reader is on a decoded record.
    unsafe {
        let reader = (*buffer).record;
        let is_own = plugin::message_at(reader)
            .is_some_and(|(prefix, _)| prefix.to_bytes().starts_with(MESSAGE_PREFIX.as_bytes()));
        // A context that only moves its slot forward has no plugin.
        if is_own && !(*ctx).fast_forward && !plugin::serves(ctx) {
            // The reorder buffer must know each transaction from its first record on.
            ReorderBufferProcessXid(
                (*ctx).reorder,
                (*(*reader).record).header.xl_xid,
                (*buffer).origptr,
            );
        } else if let Some(decode) = SERVERS_DECODE.get() {
            decode(ctx, buffer);
        }
    }
}
