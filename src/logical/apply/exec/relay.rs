//! Relay messages: WAL messages that carry the original change for subscribers with `forward_origins`.
//!
//! Those subscribers receive the WAL of an applied transaction, which usually equals the original change. It differs
//! when a counter was merged, a delete found no row, a row was parked, or a TRUNCATE spared newer rows. A [`Relay`]
//! then gives the output plugin the rest. It is written even if nothing is forwarded now, because a subscription may
//! later request forwarding from an earlier position.
//!
//! The row log of a table without a key (`catalog/row_identity.rs`) consists of the same messages.
#![allow(unsafe_code)]

use pg_ha_replication::conflict::types::Operation;
use pg_ha_replication::protocol::codec::{OldKind, PreImageKind, PreImageMessage, Relay, Tuple};
use pgrx::pg_sys;

use super::applying::Applying;
use super::target::{LookupKey, Target};
use super::{ApplyError, ConflictResolver, truncate};
use crate::logical::catalog::messages::{MAX_RELAYED_BYTES, RELAY_MESSAGE};
use crate::logical::conflict::row_versions;
use crate::pg::relation::label;
use crate::pg::{compat, datum, memory, origin};

// Exported by the server and not bound by pgrx.
unsafe extern "C-unwind" {
    fn detoast_external_attr(value: *mut pg_sys::varlena) -> *mut pg_sys::varlena;
}

/// Writes a relay message, unless this process's changes are never sent.
fn log(relay: &Relay<'_>) {
    if let Some(origin) = origin::of_changes() {
        log_as(origin.0, relay);
    }
}

fn log_as(origin: u16, relay: &Relay<'_>) {
    let mut content = Vec::with_capacity(64);
    if let Err(error) = relay.write(origin, &mut content) {
        report!(
            ERRCODE_PROGRAM_LIMIT_EXCEEDED,
            "could not encode change for forwarding: {error}"
        )
        .raise();
    }
    // The message is signed only when it is written as a local one.
    origin::as_local(|| compat::log_message(RELAY_MESSAGE, &content, true));
}

/// Writes an update or delete that has just been made to its table's row log.
///
/// # Safety
/// In a transaction that may write; the slots hold rows of the open relation, and `new` is null for a delete.
pub(crate) unsafe fn log_row(
    relation: pg_sys::Relation,
    old: *mut pg_sys::TupleTableSlot,
    new: *mut pg_sys::TupleTableSlot,
) {
    // SAFETY: the rows are copied into the message before their memory is freed.
    unsafe {
        if origin::is_unsent() || !compat::is_logically_logged(relation) {
            return;
        }
        memory::with_temporary(|| {
            let before = inlined(old, core::ptr::null_mut());
            let (operation, after) = if new.is_null() {
                (Operation::Delete, &[][..])
            } else {
                (Operation::Update, inlined(new, old))
            };
            if before.len() + after.len() > MAX_RELAYED_BYTES {
                report!(ERRCODE_PROGRAM_LIMIT_EXCEEDED, "row of table \"{}\" is too large to replicate", label((*relation).rd_id))
                .detail("The table has no primary key, so the old and the new row are logged. They exceed 1000 MB.")
                .hint("Add a primary key.")
                .raise();
            }
            let relay = Relay::Row {
                operation,
                relation: (*relation).rd_id.to_u32(),
                old: before,
                new: after,
            };
            log_as(origin::of_changes().map_or(0, |origin| origin.0), &relay);
        });
    }
}

/// A row with its TOAST values inside, as the server logs it for REPLICA IDENTITY FULL. Those that it shares with
/// `old`, unless that is null, stay pointers, and are sent as unchanged.
///
/// # Safety
/// The slots hold rows of one table; the bytes are not used after the current memory context is reset.
unsafe fn inlined<'a>(row: *mut pg_sys::TupleTableSlot, old: *mut pg_sys::TupleTableSlot) -> &'a [u8] {
    // SAFETY: the arrays have a member for each column; a TOAST pointer has the size that its header says.
    unsafe {
        pg_sys::slot_getallattrs(row);
        let desc = (*row).tts_tupleDescriptor;
        let count = (*desc).natts as usize;
        let (mut values, mut nulls) = (vec![pg_sys::Datum::null(); count], vec![true; count]);
        let pointer = |value: pg_sys::Datum| {
            datum::is_external_ondisk(value).then(|| {
                core::slice::from_raw_parts(
                    value.cast_mut_ptr::<u8>(),
                    pg_sys::VARSIZE_ANY!(value.cast_mut_ptr::<pg_sys::varlena>()).get() as usize,
                )
            })
        };
        for index in 0..count {
            let (column, mut value) = (compat::attribute(desc, index), *(*row).tts_values.add(index));
            if column.attisdropped || *(*row).tts_isnull.add(index) {
                continue;
            }
            if column.attlen == -1 && pg_sys::VARATT_IS_1B_E!(value.cast_mut_ptr::<pg_sys::varlena>()) {
                let mut null = true;
                let before = (!old.is_null()).then(|| pg_sys::slot_getattr(old, index as i32 + 1, &mut null));
                let before = before.filter(|_| !null).and_then(pointer);
                if before.is_none() || before != pointer(value) {
                    value =
                        pg_sys::ffi::pg_guard_ffi_boundary(|| detoast_external_attr(value.cast_mut_ptr()))
                            .into();
                }
            }
            (values[index], nulls[index]) = (value, false);
        }
        let tuple = &*pg_sys::heap_form_tuple(desc, values.as_mut_ptr(), nulls.as_mut_ptr());
        core::slice::from_raw_parts(tuple.t_data.cast(), tuple.t_len as usize)
    }
}

/// Runs `delete` in place of a TRUNCATE, but forwards the TRUNCATE: other nodes must also remove rows that have not
/// arrived here. `partial`: it spares newer rows. In an apply transaction.
pub(crate) fn as_truncate<T, E>(
    table: &Target,
    partial: bool,
    delete: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    // A table without a key has no tombstones, so the local deletes are the whole effect. But they bypass a row log.
    if !matches!(table.key, LookupKey::Index { .. }) && !table.is_mirrored {
        return delete();
    }
    log(&Relay::TruncateBegin {
        // SAFETY: in a transaction that may write.
        subtransaction: unsafe { pg_sys::GetCurrentTransactionId() }.into(),
        partial,
        relations: truncate::with_partitions(table)
            .iter()
            .map(|oid| oid.to_u32())
            .collect(),
    });
    let done = delete()?;
    log(&Relay::TruncateEnd);
    Ok(done)
}

/// Marks the start of a retried quarantined transaction, which ends at this origin LSN.
pub(crate) fn retried(position: u64) {
    log(&Relay::Retried { position });
}

impl Applying<'_> {
    /// Writes the pre-image that the merge trigger would have written, before the new row is written as the forwarded
    /// change. `replaces`: the new row replaces `local_row`.
    pub(super) fn relay_pre_image(&mut self, replaces: bool, resolver: &dyn ConflictResolver) {
        let target = self.target;
        if target.merges.is_empty() {
            return;
        }
        let updates = replaces || !self.null_columns.is_empty();
        let old = if updates {
            self.old_counter_values(replaces)
        } else {
            Vec::new()
        };
        log(&Relay::PreImage(PreImageMessage {
            kind: if updates {
                PreImageKind::Update
            } else {
                PreImageKind::Insert
            },
            relation: target.oid.to_u32(),
            after: resolver.generation_start(),
            old: old
                .iter()
                .map(|(number, value)| (*number, value.as_deref()))
                .collect(),
        }));
    }

    /// Relays the new row in place of a write to the table. Delta columns that are NULL in its newest version are
    /// relayed as NULL, whatever they hold.
    pub(super) fn relay_row(&mut self, replaces: bool, resolver: &dyn ConflictResolver) {
        let target = self.target;
        if origin::of_changes().is_none() {
            return;
        }
        // SAFETY: the slots hold rows of the table, and `log` copies the flat ones.
        unsafe {
            self.relay_pre_image(replaces, resolver);
            // An insert cannot carry both a delta and a NULL.
            let updates = replaces || !self.null_columns.is_empty();
            let before = if replaces { self.found_row() } else { self.new_row };
            let has_old = updates
                && (self.has_full_identity()
                    || row_versions::changes_key(target.oid, before, self.built_row()));
            log(&Relay::Row {
                operation: if updates {
                    Operation::Update
                } else {
                    Operation::Insert
                },
                relation: target.oid.to_u32(),
                old: if has_old { flat(before, &[]) } else { &[] },
                new: flat(self.built_row(), &self.null_columns),
            });
        }
    }

    /// Writes the update of `local_row` to `new`, or its delete if that is null, to the table's row log.
    ///
    /// # Safety
    /// The slots hold these rows.
    pub(super) unsafe fn relay_write(&self, new: *mut pg_sys::TupleTableSlot) {
        if self.has_row_log && origin::of_changes().is_some() {
            // SAFETY: the relation is open, and the slots are its own.
            unsafe { log_row(self.relation, self.local_row, new) };
        }
    }

    /// Relays the delete of a row that is not in the table.
    ///
    /// # Safety
    /// The slot holds the row, as far as its identity.
    pub(super) unsafe fn relay_delete(&self, row: *mut pg_sys::TupleTableSlot) {
        // SAFETY: the relation is open, and `log` copies the flat row.
        let (relation, old) = unsafe { ((*self.relation).rd_id.to_u32(), flat(row, &[])) };
        log(&Relay::Row {
            operation: Operation::Delete,
            relation,
            old,
            new: &[],
        });
    }

    /// Relays a delete that found no row, using the remote key. It wins over older changes that have not arrived here
    /// but may already be applied downstream.
    pub(super) fn relay_missed_delete(
        &mut self,
        (kind, row): (OldKind, &Tuple<'_>),
    ) -> Result<(), ApplyError> {
        let LookupKey::Index { oid, .. } = self.target.key else {
            return Ok(());
        };
        // SAFETY: the relation is open, and `fill_key` puts the identity into the slot.
        unsafe {
            // With another local replica identity, downstream nodes could not identify the row.
            let identity = pg_sys::RelationGetReplicaIndex(self.relation);
            if identity == oid || identity == pg_sys::InvalidOid {
                self.fill_key(kind, row)?;
                self.relay_delete(self.new_row);
            }
        }
        Ok(())
    }

    fn has_full_identity(&self) -> bool {
        // SAFETY: the relation is open.
        self.has_row_log
            || unsafe { (*(*self.relation).rd_rel).relreplident as u8 == pg_sys::REPLICA_IDENTITY_FULL }
    }
}

/// The row in a slot as one piece of the current memory context, with NULL in the columns of these numbers.
///
/// # Safety
/// The slot holds a row that has these columns; the bytes are not used after the context is reset.
unsafe fn flat<'a>(slot: *mut pg_sys::TupleTableSlot, null_columns: &[i16]) -> &'a [u8] {
    // SAFETY: the caller's promise; a row as a datum has nothing out of line, and begins with its length.
    unsafe {
        pg_sys::slot_getallattrs(slot);
        let desc = (*slot).tts_tupleDescriptor;
        let mut nulls = core::slice::from_raw_parts((*slot).tts_isnull, (*desc).natts as usize).to_vec();
        for number in null_columns {
            nulls[*number as usize - 1] = true;
        }
        let row = pg_sys::heap_form_tuple(desc, (*slot).tts_values, nulls.as_mut_ptr());
        let datum = pg_sys::heap_copy_tuple_as_datum(row, desc);
        core::slice::from_raw_parts(
            datum.cast_mut_ptr(),
            pg_sys::VARSIZE_ANY!(datum.cast_mut_ptr::<pg_sys::varlena>()).get() as usize,
        )
    }
}
