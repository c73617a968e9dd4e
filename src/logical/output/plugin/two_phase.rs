//! The callbacks for prepared transactions: called at PREPARE TRANSACTION and at COMMIT or ROLLBACK PREPARED where the
//! subscriber asked for it; else such a transaction comes like any other when it has committed.
#![allow(unsafe_code)]

use core::ffi::{CStr, c_char};

use pgrx::pg_sys;
use pgrx::prelude::*;

use super::{Origin, encode_or_raise, plugin, send, send_buffered, skip, transaction};
use crate::logical::catalog::messages::GID_PREFIX;
use crate::logical::output::session::Session;

pub(super) fn register(callbacks: &mut pg_sys::OutputPluginCallbacks) {
    callbacks.filter_prepare_cb = Some(filter_prepare);
    callbacks.begin_prepare_cb = Some(begin_prepare);
    callbacks.prepare_cb = Some(prepare);
    callbacks.stream_prepare_cb = Some(prepare);
    callbacks.commit_prepared_cb = Some(commit_prepared);
    callbacks.rollback_prepared_cb = Some(rollback_prepared);
}

/// Enables or disables two-phase decoding. Raises an error if the slot has used it and the subscriber disables it:
/// transactions that are already prepared would be sent again in full at their commit.
///
/// # Safety
/// In the startup callback of a session that streams from a slot.
pub(super) unsafe fn configure(ctx: *mut pg_sys::LogicalDecodingContext, wanted: bool) {
    // SAFETY: the caller's promise; the slot is this process's.
    unsafe {
        if wanted {
            // The server marks the slot: from the position at which this session starts on.
            (*ctx).twophase_opt_given = true;
            return;
        }
        (*ctx).twophase = false;
        if (*pg_sys::MyReplicationSlot).data.two_phase {
            report!(
                ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
                "cannot disable two-phase decoding for this replication slot"
            )
            .detail("Transactions that are already prepared would be sent again when they commit.")
            .hint(
                "Set the subscription option \"two_phase\" to true, or re-create the subscription and \
                 resynchronize its tables with ha.sub_resync_table().",
            )
            .raise();
        }
    }
}

/// # Safety
/// `txn` is a prepared transaction.
unsafe fn gid(txn: *mut pg_sys::ReorderBufferTXN) -> String {
    // SAFETY: the caller's promise; the name is nul-terminated and lives as long as the transaction.
    unsafe { crate::pg::datum::identifier((*txn).gid) }
}

/// Whether a prepared transaction is sent. It is not if another replication system prepared it under a withheld origin.
///
/// # Safety
/// `txn` is a prepared transaction.
unsafe fn is_sent(session: &Session, txn: *mut pg_sys::ReorderBufferTXN) -> bool {
    // SAFETY: the reorder buffer keeps a prepared transaction until its callback returns.
    unsafe {
        // Before 18, the server skips the PREPARE of a transaction without changes (only row locks, say), but not its
        // end.
        !(*txn).base_snapshot.is_null()
            && session.sends_prepared(crate::pg::origin::of_commit((*txn).origin_id))
    }
}

/// The GID prefix of native logical replication (TwoPhaseTransactionGid).
const NATIVE_GID_PREFIX: &[u8] = b"pg_gid_";

/// Returns true to decode the transaction at commit instead. That applies to transactions that pg_ha or native logical
/// replication prepared for another node, whose origin is known only then. Only the GID is the same in every call.
#[pg_guard]
unsafe extern "C-unwind" fn filter_prepare(
    _ctx: *mut pg_sys::LogicalDecodingContext,
    _xid: pg_sys::TransactionId,
    gid: *const c_char,
) -> bool {
    // SAFETY: a nul-terminated name.
    let gid = unsafe { CStr::from_ptr(gid) }.to_bytes();
    gid.starts_with(GID_PREFIX.as_bytes()) || gid.starts_with(NATIVE_GID_PREFIX)
}

#[pg_guard]
unsafe extern "C-unwind" fn begin_prepare(
    ctx: *mut pg_sys::LogicalDecodingContext,
    txn: *mut pg_sys::ReorderBufferTXN,
) {
    // SAFETY: a live context and transaction; origins are looked up under the historic snapshot that is set up here.
    unsafe {
        let plugin = plugin(ctx);
        skip::begin_replay(ctx, txn);
        encode_or_raise(plugin.session.write_hello());
        send_buffered(ctx, plugin);
        plugin.session.resolve_origins(|origin| Origin(origin).name());
        plugin.session.start_chunk((*txn).xid.into());
        if !is_sent(&plugin.session, txn) {
            plugin.session.withhold_chunk();
        }
    }
}

/// After the last chunk, also of one that was streamed while it was in progress.
#[pg_guard]
unsafe extern "C-unwind" fn prepare(
    ctx: *mut pg_sys::LogicalDecodingContext,
    txn: *mut pg_sys::ReorderBufferTXN,
    _prepare_lsn: pg_sys::XLogRecPtr,
) {
    // SAFETY: a live context in which a write is allowed.
    unsafe {
        let plugin = plugin(ctx);
        plugin.pre_images.reset((*txn).xid.into());
        skip::end_replay();
        plugin.session.stop_chunk();
        if !is_sent(&plugin.session, txn) {
            return;
        }
        encode_or_raise(plugin.session.write_hello());
        send_buffered(ctx, plugin);
        plugin.session.resolve_origins(|_| None);
        encode_or_raise(plugin.session.prepare(&gid(txn), &transaction(txn)));
        pg_sys::OutputPluginUpdateProgress(ctx, false);
        send(ctx, &mut plugin.session, true);
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn commit_prepared(
    ctx: *mut pg_sys::LogicalDecodingContext,
    txn: *mut pg_sys::ReorderBufferTXN,
    _commit_lsn: pg_sys::XLogRecPtr,
) {
    // SAFETY: a live context in which a write is allowed; there is no snapshot, so that no name can be looked up.
    unsafe {
        let plugin = plugin(ctx);
        if !is_sent(&plugin.session, txn) {
            return;
        }
        encode_or_raise(plugin.session.write_hello());
        send_buffered(ctx, plugin);
        plugin.session.resolve_origins(|_| None);
        encode_or_raise(plugin.session.commit_prepared(&gid(txn), &transaction(txn)));
        pg_sys::OutputPluginUpdateProgress(ctx, false);
        send(ctx, &mut plugin.session, true);
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn rollback_prepared(
    ctx: *mut pg_sys::LogicalDecodingContext,
    txn: *mut pg_sys::ReorderBufferTXN,
    _prepare_end_lsn: pg_sys::XLogRecPtr,
    _prepare_time: pg_sys::TimestampTz,
) {
    // SAFETY: a live context in which a write is allowed.
    unsafe {
        let plugin = plugin(ctx);
        if !is_sent(&plugin.session, txn) {
            return;
        }
        encode_or_raise(plugin.session.write_hello());
        send_buffered(ctx, plugin);
        encode_or_raise(plugin.session.rollback_prepared(&gid(txn), &transaction(txn)));
        pg_sys::OutputPluginUpdateProgress(ctx, false);
        send(ctx, &mut plugin.session, true);
    }
}
