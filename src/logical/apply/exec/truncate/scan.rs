//! The scan before a TRUNCATE: visits each row, to find those that must stay and to report those that are lost.
#![allow(unsafe_code)]

use pgrx::pg_sys;

use crate::logical::apply::exec::json::{self, ConflictRows};
use crate::logical::apply::exec::target::Target;
use crate::logical::apply::exec::{ApplyError, CommitInfo, truncate};
use crate::logical::conflict::commit_info;
use crate::logical::conflict::row_versions::{self, KeyDigest};
use crate::pg::compat;
use crate::pg::stored_row::StoredRow;

/// A row of a table or of one of its partitions.
pub(crate) struct ScannedRow<'r> {
    table: &'r Target,
    slot: *mut pg_sys::TupleTableSlot,
}

impl ScannedRow<'_> {
    /// The table or partition that has it.
    pub(crate) fn table(&self) -> pg_sys::Oid {
        self.table.oid
    }

    /// Its true version.
    pub(crate) fn commit_info(&self) -> CommitInfo {
        // SAFETY: the slot holds a row that was read from the table.
        self.as_owner(|| unsafe { commit_info::version_of(StoredRow::new(self.slot)) })
    }

    /// Its `xmin`.
    pub(crate) fn writer(&self) -> u32 {
        // SAFETY: as above.
        unsafe { StoredRow::new(self.slot) }.writer().into()
    }

    /// The digest of its key.
    pub(crate) fn key(&self) -> Option<KeyDigest> {
        // SAFETY: as above.
        let name = self.as_owner(|| unsafe { row_versions::name_of_slot(self.table.oid, self.slot) });
        name.map(|(_, key)| key)
    }

    /// The row for the conflict history, in at most `limit` bytes.
    pub(crate) fn to_json(&self, limit: usize) -> ConflictRows {
        // SAFETY: as above; `each_row` has set a snapshot, and memory that it resets.
        self.as_owner(|| unsafe { json::of_local(self.table, self.slot, limit) })
    }

    /// Output functions are the owner's code.
    fn as_owner<T>(&self, work: impl FnOnce() -> T) -> T {
        let scope = self.table.apply_user.enter();
        let done = work();
        scope.leave();
        done
    }
}

/// Visits each row of a table that [`truncate::lock_to_truncate`] has locked, until `visit` fails.
pub(crate) fn each_row<E: From<ApplyError>>(
    target: &Target,
    mut visit: impl FnMut(&ScannedRow<'_>) -> Result<(), E>,
) -> Result<(), E> {
    if !target.partitioned {
        return scan(target, &mut visit);
    }
    for oid in truncate::with_partitions(target) {
        // SAFETY: a look-up of a relation that is locked.
        if unsafe { pg_sys::get_rel_relkind(oid) } as u8 == pg_sys::RELKIND_RELATION {
            scan(&*target.partition(oid)?, &mut visit)?;
        }
    }
    Ok(())
}

fn scan<E>(table: &Target, visit: &mut impl FnMut(&ScannedRow<'_>) -> Result<(), E>) -> Result<(), E> {
    // SAFETY: in a transaction that has the table locked, and whose abort releases what an error leaves of this. Only
    // what is made of one row lives in the memory that is reset.
    unsafe {
        let snapshot = pg_sys::RegisterSnapshot(pg_sys::GetLatestSnapshot());
        pg_sys::PushActiveSnapshot(snapshot);
        let relation = pg_sys::table_open(table.oid, pg_sys::NoLock as i32);
        let slot = pg_sys::table_slot_create(relation, core::ptr::null_mut());
        let scan = compat::heap::begin_scan(relation, snapshot);
        let context = pg_sys::CreateStandaloneExprContext();
        let memory = (*context).ecxt_per_tuple_memory;
        let mut outcome = Ok(());
        while outcome.is_ok()
            && pg_sys::table_scan_getnextslot(scan, pg_sys::ScanDirection::ForwardScanDirection, slot)
        {
            let previous = pg_sys::MemoryContextSwitchTo(memory);
            outcome = visit(&ScannedRow { table, slot });
            pg_sys::MemoryContextSwitchTo(previous);
            pg_sys::MemoryContextReset(memory);
        }
        pg_sys::FreeExprContext(context, true);
        pg_sys::ExecDropSingleTupleTableSlot(slot);
        pg_sys::table_endscan(scan);
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        pg_sys::PopActiveSnapshot();
        pg_sys::UnregisterSnapshot(snapshot);
        outcome
    }
}
