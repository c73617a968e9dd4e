//! Relay decoding: sends a relay message (see `apply/exec/relay.rs`) as the change that it represents.
#![allow(unsafe_code)]

use pg_ha_replication::conflict::types::Operation;
use pg_ha_replication::protocol::codec::{Relay, Truncate};
use pgrx::pg_sys;

use super::{Source, encode_or_raise, plugin, row_change, truncated};
use crate::logical::catalog::messages::RETRIED_MESSAGE;
use crate::logical::output::session::Change;

/// # Safety
/// In the callback for a signed message of transaction `xid`, which is wanted.
pub(super) unsafe fn take(ctx: *mut pg_sys::LogicalDecodingContext, xid: u32, content: &[u8]) {
    // SAFETY: the caller's promise. Rows were formed by the table's definition as of this WAL position.
    unsafe {
        match Relay::read(content).unwrap_or_else(|fault| unreadable(&fault.to_string())) {
            Relay::PreImage(pre_image) => plugin(ctx).pre_images.store(xid, pre_image, true),
            Relay::Row {
                operation,
                relation,
                old,
                new,
            } => {
                let kind = match operation {
                    Operation::Insert => Change::Insert,
                    Operation::Update => Change::Update,
                    Operation::Delete => Change::Delete,
                };
                let (relation, memory) = (open(relation), plugin(ctx).scratch);
                row_change(
                    ctx,
                    xid,
                    relation,
                    kind,
                    (row(old, memory), row(new, memory)),
                    Source::Message,
                );
                pg_sys::RelationClose(relation);
            }
            Relay::TruncateBegin {
                subtransaction,
                partial,
                relations,
            } => {
                let opened: Vec<_> = relations.iter().map(|oid| open(*oid)).collect();
                truncated(plugin(ctx), &opened, if partial { Truncate::PARTIAL } else { 0 });
                opened
                    .into_iter()
                    .for_each(|relation| pg_sys::RelationClose(relation));
                plugin(ctx)
                    .pre_images
                    .begin_truncate(xid, subtransaction, relations);
            }
            Relay::TruncateEnd => plugin(ctx).pre_images.end_truncate(xid),
            Relay::Retried { position } => {
                encode_or_raise(plugin(ctx).session.message(
                    true,
                    0,
                    RETRIED_MESSAGE,
                    &position.to_le_bytes(),
                ));
            }
        }
    }
}

/// As the server opens the table of a change: without a lock, by the catalogs as they were.
///
/// # Safety
/// While a transaction is decoded.
unsafe fn open(oid: u32) -> pg_sys::Relation {
    // SAFETY: decoding runs in a transaction with a historic snapshot, which needs no lock.
    let relation = unsafe { pg_sys::RelationIdGetRelation(oid.into()) };
    if relation.is_null() {
        unreadable(&format!("relation with OID {oid} does not exist"));
    }
    relation
}

/// An aligned copy of a row; null for none.
///
/// # Safety
/// `memory` is a live context.
unsafe fn row(bytes: &[u8], memory: pg_sys::MemoryContext) -> pg_sys::HeapTuple {
    if bytes.is_empty() {
        return core::ptr::null_mut();
    }
    // SAFETY: both allocations are as large as what is written to them.
    unsafe {
        let row: pg_sys::HeapTuple =
            pg_sys::MemoryContextAllocZero(memory, size_of::<pg_sys::HeapTupleData>()).cast();
        (*row).t_len = bytes.len() as u32;
        (*row).t_data = pg_sys::MemoryContextAlloc(memory, bytes.len()).cast();
        core::ptr::copy_nonoverlapping(bytes.as_ptr(), (*row).t_data.cast(), bytes.len());
        row
    }
}

/// Raises an error: ending the stream is better than omitting a change.
fn unreadable(why: &str) -> ! {
    report!(ERRCODE_DATA_CORRUPTED, "could not forward change")
        .detail(format!("Its relay message in the WAL is invalid: {why}."))
        .hint("If a newer version of pg_ha has run on this server, reinstall that version.")
        .raise()
}
