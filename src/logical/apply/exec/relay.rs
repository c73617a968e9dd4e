//! What subscribers with `forward_origins` need to know of a change beyond what it did here.
//!
//! They are sent what the WAL has of an applied transaction, and mostly that is the change as it came. It is not where a
//! counter was merged, a delete found no row, a row waits, or a TRUNCATE spared newer rows: then a [`Relay`] in the WAL
//! tells the output plugin the rest. It is written whether or not anybody forwards: a subscription may begin to ask for
//! that at a position which is long past.
#![allow(unsafe_code)]

use pg_ha_replication::conflict::types::Operation;
use pg_ha_replication::protocol::codec::{Note, NoteKind, OldKind, Relay, Tuple};
use pgrx::{PgSqlErrorCode, pg_sys};

use super::table::OpenTable;
use super::target::{Key, Target};
use super::{ApplyError, Judge, truncate};
use crate::logical::apply::conflict::row_versions;
use crate::logical::catalog::messages::RELAY_MESSAGE;
use crate::pg::error::Report;
use crate::pg::{compat, origin};

/// Does nothing where what this process writes is sent to nobody.
fn log(relay: &Relay<'_>) {
    let Some(origin) = origin::of_changes() else {
        return;
    };
    let mut content = Vec::with_capacity(64);
    if let Err(error) = relay.write(origin.0, &mut content) {
        Report::new(
            PgSqlErrorCode::ERRCODE_PROGRAM_LIMIT_EXCEEDED,
            format!("pg_ha cannot forward a change: {error}"),
        )
        .raise();
    }
    // Only so it is signed.
    origin::as_local(|| compat::log_message(RELAY_MESSAGE, &content, true));
}

/// Lets `delete` remove rows of a table in place of a TRUNCATE, which is what is forwarded: rows that are not here
/// yet have to go elsewhere too. `partial`: it spares newer ones. In a transaction that applies.
pub(crate) fn as_truncate<T, E>(
    table: &Target,
    partial: bool,
    delete: impl FnOnce() -> Result<T, E>,
) -> Result<T, E> {
    // Without a key nothing is remembered of it, and what went here is all that it means.
    if !matches!(table.key, Key::Index { .. }) {
        return delete();
    }
    log(&Relay::Emptying {
        // SAFETY: in a transaction that may write.
        subtransaction: unsafe { pg_sys::GetCurrentTransactionId() }.into(),
        partial,
        relations: truncate::with_partitions(table)
            .iter()
            .map(|oid| oid.to_u32())
            .collect(),
    });
    let done = delete()?;
    log(&Relay::Emptied);
    Ok(done)
}

/// At the beginning of a transaction that had been set aside, and ends at this position of its origin.
pub(crate) fn retried(position: u64) {
    log(&Relay::Retried { position });
}

impl OpenTable {
    /// Before the composed row is written as the change that is forwarded: what its writer's trigger would tell, had it
    /// been written here. `replaces`: it takes the place of `local_row`.
    ///
    /// # Safety
    /// Within [`Self::apply`]; the slots hold these rows.
    pub(super) unsafe fn relay_note(&mut self, target: &Target, replaces: bool, judge: &dyn Judge) {
        if target.merges.is_empty() {
            return;
        }
        let updates = replaces || !self.null_columns.is_empty();
        let old = match updates {
            // SAFETY: the caller's promise.
            true => unsafe { self.counted_from(target, replaces) },
            false => Vec::new(),
        };
        log(&Relay::Note(Note {
            kind: if updates {
                NoteKind::Update
            } else {
                NoteKind::Insert
            },
            relation: target.oid.to_u32(),
            after: judge.life(),
            old: old
                .iter()
                .map(|(number, value)| (*number, value.as_deref()))
                .collect(),
        }));
    }

    /// Tells of the composed row in place of a write to the table. Counters that its newest version has as NULL are told
    /// so, whatever they show.
    ///
    /// # Safety
    /// As [`Self::relay_note`].
    pub(super) unsafe fn relay_row(&mut self, target: &Target, replaces: bool, judge: &dyn Judge) {
        if origin::of_changes().is_none() {
            return;
        }
        // SAFETY: the caller's promise.
        unsafe {
            self.relay_note(target, replaces, judge);
            // An insert cannot tell a difference beside a NULL.
            let updates = replaces || !self.null_columns.is_empty();
            let before = if replaces { self.local_row } else { self.new_row };
            let has_old = updates
                && (self.has_full_identity() || row_versions::changes_key(target.oid, before, self.new_row));
            log(&Relay::Row {
                operation: if updates {
                    Operation::Update
                } else {
                    Operation::Insert
                },
                relation: target.oid.to_u32(),
                old: if has_old { flat(before, &[]) } else { &[] },
                new: flat(self.new_row, &self.null_columns),
            });
        }
    }

    /// Tells of the delete of a row that does not stand in the table.
    ///
    /// # Safety
    /// Within [`Self::apply`]; the slot holds the row, as far as its identity.
    pub(super) unsafe fn relay_delete(&self, row: *mut pg_sys::TupleTableSlot) {
        // SAFETY: the caller's promise; the relation is open.
        let (relation, old) = unsafe { ((*self.relation).rd_id.to_u32(), flat(row, &[])) };
        log(&Relay::Row {
            operation: Operation::Delete,
            relation,
            old,
            new: &[],
        });
    }

    /// The same where no more of it is known than what came. It beats older changes that are still to come here, which
    /// may stand already where it is forwarded to.
    ///
    /// # Safety
    /// Within [`Self::apply`]; nothing is composed that is still needed.
    pub(super) unsafe fn relay_missed_delete(
        &mut self,
        target: &Target,
        (kind, row): (OldKind, &Tuple<'_>),
    ) -> Result<(), ApplyError> {
        let Key::Index { oid, .. } = target.key else {
            return Ok(());
        };
        // SAFETY: the caller's promise; the relation is open.
        unsafe {
            // Where rows are sent on by other columns than they come by, nobody could tell which one is meant.
            let identity = pg_sys::RelationGetReplicaIndex(self.relation);
            if identity == oid || identity == pg_sys::InvalidOid {
                self.fill_key(target, kind, row)?;
                self.relay_delete(self.new_row);
            }
        }
        Ok(())
    }

    fn has_full_identity(&self) -> bool {
        // SAFETY: the relation is open.
        unsafe { (*(*self.relation).rd_rel).relreplident as u8 == pg_sys::REPLICA_IDENTITY_FULL }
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
        core::slice::from_raw_parts(datum.cast_mut_ptr(), pgrx::varsize_any(datum.cast_mut_ptr()))
    }
}
