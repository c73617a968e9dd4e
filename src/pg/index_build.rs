//! The phases of CREATE INDEX CONCURRENTLY, one by one: so that one process can create the catalog entry, another can
//! build, and a later transaction can make the index valid.

use pgrx::pg_sys::{self, IndexStateFlagsAction as Flags, LOCKMODE, Oid};

use super::error::{Report, SqlResult};
use super::{bgworker, datum, encoding, lock, server, session, xact};

/// The table of an index that exists.
pub(crate) fn table_of(index: Oid) -> Option<Oid> {
    // SAFETY: a catalog lookup, which gives 0 for an unknown index.
    let table = unsafe { pg_sys::IndexGetRelation(index, true) };
    (table != pg_sys::InvalidOid).then_some(table)
}

/// Whether an index exists, and queries do not use it.
pub(crate) fn is_invalid(index: Oid) -> bool {
    // SAFETY: a catalog lookup of an index that was just found.
    table_of(index).is_some() && unsafe { !pg_sys::get_index_isvalid(index) }
}

/// Lets queries use an index that is built, or stops them. Takes no lock.
pub(crate) fn set_valid(index: Oid, is_valid: bool) {
    session::next_command();
    let Some(table) = table_of(index).filter(|_| is_invalid(index) == is_valid) else {
        return;
    };
    let action = if is_valid {
        Flags::INDEX_CREATE_SET_VALID
    } else {
        Flags::INDEX_DROP_CLEAR_VALID
    };
    // SAFETY: a transactional update of the index's catalog row.
    bgworker::with_latest_snapshot(|| unsafe { pg_sys::index_set_state_flags(index, action) });
    server::invalidate_relation(table);
    session::next_command();
}

/// The CREATE INDEX of an index, with its tablespace, for the current search path.
pub(crate) fn definition(index: Oid) -> String {
    let exact = [(c"datestyle", c"ISO"), (c"extra_float_digits", c"3")];
    // SAFETY: in a transaction; the server returns a terminated text, or raises.
    server::with_settings(&exact, || unsafe {
        encoding::decode(std::ffi::CStr::from_ptr(pg_sys::pg_get_indexdef_string(index)).to_bytes())
    })
}

/// An invalid index that has been rebuilt, and is valid now.
pub(crate) struct Rebuilt {
    pub(crate) before: Oid,
    /// A change of a column's type drops the index, and creates another under its name.
    pub(crate) now: Oid,
    pub(crate) is_unique: bool,
}

/// The number of the transaction's current command.
pub(crate) fn current_command() -> pg_sys::CommandId {
    // SAFETY: reads this process's transaction state.
    unsafe { pg_sys::GetCurrentCommandId(false) }
}

/// The invalid indexes that this transaction has made valid, from this command on. No hook reports that, but the row versions
/// that it has replaced in `pg_index` do.
pub(crate) fn rebuilt_since(command: pg_sys::CommandId) -> Vec<Rebuilt> {
    let mut replaced: Vec<(Oid, Oid, bool)> = Vec::new();
    if !xact::wrote() {
        return Vec::new();
    }
    session::next_command();
    // SAFETY: each row begins with the fixed part of its catalog. Only a version that this transaction has replaced is asked
    // for its command.
    unsafe {
        each_version(pg_sys::IndexRelationId, None, |row| {
            let (index, header) = (
                &*pg_sys::GETSTRUCT!(row).get().cast::<pg_sys::FormData_pg_index>(),
                (*row).t_data,
            );
            let is_no_writer = pg_sys::HEAP_XMAX_INVALID | pg_sys::HEAP_XMAX_IS_MULTI;
            if !index.indisvalid
                && u32::from((*header).t_infomask) & is_no_writer == 0
                && pg_sys::TransactionIdIsCurrentTransactionId((*header).t_choice.t_heap.t_xmax)
                && pg_sys::HeapTupleHeaderGetCmax(header) >= command
                && replaced.iter().all(|(known, ..)| *known != index.indexrelid)
            {
                replaced.push((index.indexrelid, index.indrelid, index.indisunique));
            }
        });
    }
    let rebuilt = |(before, table, is_unique): (Oid, Oid, bool)| {
        let now = table_of(before)
            .map(|_| before)
            .or_else(|| successor(before, table))?;
        (!is_invalid(now)).then_some(Rebuilt {
            before,
            now,
            is_unique,
        })
    };
    replaced.into_iter().filter_map(rebuilt).collect()
}

/// The index of a table that has the name of one which this transaction has dropped.
fn successor(dropped: Oid, table: Oid) -> Option<Oid> {
    let mut name = None;
    // SAFETY: the row begins with the fixed part of pg_class, whose name is terminated.
    unsafe {
        each_version(pg_sys::RelationRelationId, Some(dropped), |row| {
            if pg_sys::TransactionIdIsCurrentTransactionId((*(*row).t_data).t_choice.t_heap.t_xmax) {
                let class = &*pg_sys::GETSTRUCT!(row).get().cast::<pg_sys::FormData_pg_class>();
                name = Some(datum::identifier(class.relname.data.as_ptr()));
            }
        });
    }
    session::find_relation(&server::relation_name(table)?.0, &name?)
        .filter(|index| table_of(*index) == Some(table))
}

/// Visits all row versions of a catalog, or with `class` those of one relation in pg_class.
///
/// # Safety
/// In a transaction. `visit` reads no value that may be stored out of line.
unsafe fn each_version(catalog: Oid, class: Option<Oid>, mut visit: impl FnMut(pg_sys::HeapTuple)) {
    let (mode, mut key) = (
        pg_sys::AccessShareLock as LOCKMODE,
        pg_sys::ScanKeyData::default(),
    );
    // SAFETY: the server's own way to scan a catalog. The key counts only with `class`.
    unsafe {
        let (equal, value) = (
            pg_sys::BTEqualStrategyNumber as u16,
            class.unwrap_or_default().into(),
        );
        pg_sys::ScanKeyInit(&raw mut key, 1, equal, pg_sys::F_OIDEQ.into(), value);
        let (relation, snapshot) = (
            pg_sys::table_open(catalog, mode),
            &raw mut pg_sys::SnapshotAnyData,
        );
        let (index, has_key) = (pg_sys::ClassOidIndexId.into(), class.is_some());
        let scan =
            pg_sys::systable_beginscan(relation, index, has_key, snapshot, has_key.into(), &raw mut key);
        while let Some(row) = pg_sys::systable_getnext(scan).as_mut() {
            visit(row);
        }
        pg_sys::systable_endscan(scan);
        pg_sys::table_close(relation, mode);
    }
}

/// Waits until no concurrent index statement runs on a table, and keeps them out until the transaction ends.
pub(crate) fn exclude_builds(table: Oid) {
    // SAFETY: in a transaction; locking an OID that is gone is harmless. A running build would wait for the snapshot.
    unsafe {
        pg_sys::InvalidateCatalogSnapshot();
        pg_sys::LockRelationOid(table, pg_sys::ShareUpdateExclusiveLock as LOCKMODE);
    }
}

/// Runs a CREATE INDEX CONCURRENTLY up to its first commit, and cancels it there. That leaves an index which is neither
/// ready nor valid; no other statement creates one without blocking writers. `before_commit` runs in that transaction.
/// In a worker, outside a transaction.
pub(crate) fn create_entry(
    run_statement: impl FnOnce(&dyn Fn()),
    before_commit: impl FnOnce() -> SqlResult<()> + Clone + 'static,
) -> SqlResult<()> {
    let has_committed = std::rc::Rc::new(std::cell::Cell::new(false));
    let in_first_transaction = || {
        let has_committed = std::rc::Rc::clone(&has_committed);
        xact::before_commit(before_commit.clone());
        xact::after_commit(move || {
            has_committed.set(true);
            server::cancel_own_statement();
            // The build of an empty table may not look at the request.
            let code = pgrx::PgSqlErrorCode::ERRCODE_QUERY_CANCELED;
            xact::before_commit(move || Err(Report::new(code, "the index is built later")));
        });
    };
    let outcome = bgworker::catch(|| run_statement(&in_first_transaction));
    if !has_committed.get() {
        return Ok(outcome?);
    }
    // With IF NOT EXISTS the first commit may have been the last.
    xact::forget_closures();
    server::forget_cancel_request();
    Ok(())
}

/// Brings an invalid index to where it may be made valid, wherever an earlier attempt has ended. Blocks no reader or
/// writer. `evaluating` wraps the phases that evaluate expressions, and `finish` runs in the last transaction. In a worker,
/// outside a transaction; after an error the caller must abort.
pub(crate) fn build(index: Oid, evaluating: impl Fn(&dyn Fn()), finish: impl FnOnce()) {
    // SAFETY: in a worker, outside a transaction.
    unsafe { pg_sys::StartTransactionCommand() };
    let table = table_of(index);
    table.into_iter().for_each(exclude_builds);
    table.into_iter().for_each(lock::hold_against_ddl);
    if let Some(table) = table.filter(|_| is_invalid(index)) {
        // SAFETY: the table's lock keeps the index, and each phase has a transaction of its own.
        unsafe { run_phases(table, index, evaluating) };
    }
    bgworker::with_latest_snapshot(finish);
    table.into_iter().for_each(lock::release_at_commit);
    // SAFETY: ends the transaction that is open.
    unsafe { pg_sys::CommitTransactionCommand() };
}

/// DROP INDEX CONCURRENTLY by OID, without event triggers. In a worker that exits afterwards, outside a transaction; after an
/// error the caller must abort.
pub(crate) fn drop(index: Oid) {
    let address = pg_sys::ObjectAddress {
        classId: pg_sys::RelationRelationId,
        objectId: index,
        objectSubId: 0,
    };
    // SAFETY: as RemoveRelations() calls it: the table is locked first, there is one snapshot, which the server pops, and
    // the memory context outlives the commits.
    unsafe {
        pg_sys::StartTransactionCommand();
        table_of(index).into_iter().for_each(exclude_builds);
        if table_of(index).is_some() {
            pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
            pg_sys::MemoryContextSwitchTo(pg_sys::TopMemoryContext);
            let flags = pg_sys::PERFORM_DELETION_CONCURRENTLY.cast_signed();
            let objects = pg_sys::new_object_addresses();
            pg_sys::add_exact_object_address(&raw const address, objects);
            pg_sys::performMultipleDeletions(objects, pg_sys::DropBehavior::DROP_RESTRICT, flags);
        }
        pg_sys::CommitTransactionCommand();
    }
}

/// The steps that DefineIndex() takes after its first commit.
///
/// # Safety
/// In a transaction of a worker, which holds the table by [`lock::hold_against_ddl`].
unsafe fn run_phases(table: Oid, index: Oid, evaluating: impl Fn(&dyn Fn())) {
    let begin_phase = |phase: u32| {
        xact::commit_and_begin();
        // SAFETY: writes this process's own status.
        unsafe {
            pg_sys::pgstat_progress_update_param(pg_sys::PROGRESS_CREATEIDX_PHASE as i32, phase.into())
        };
    };
    let await_writers = |phase| {
        begin_phase(phase);
        // SAFETY: in a transaction.
        unsafe { pg_sys::WaitForLockers(lock::relation_tag(table), pg_sys::ShareLock as LOCKMODE, true) };
    };
    // SAFETY: the caller's promise. Nobody reads or writes the file of an index that is not ready.
    unsafe {
        pg_sys::pgstat_progress_start_command(
            pg_sys::ProgressCommandType::PROGRESS_COMMAND_CREATE_INDEX,
            table,
        );
        let command = pg_sys::PROGRESS_CREATEIDX_COMMAND_CREATE_CONCURRENTLY;
        pg_sys::pgstat_progress_update_param(pg_sys::PROGRESS_CREATEIDX_COMMAND as i32, command.into());
        pg_sys::pgstat_progress_update_param(
            pg_sys::PROGRESS_CREATEIDX_INDEX_OID.to_u32().cast_signed(),
            index.to_u32().into(),
        );
        let relation = pg_sys::index_open(index, pg_sys::RowExclusiveLock as LOCKMODE);
        let is_ready = (*(*relation).rd_index).indisready;
        if !is_ready
            && pg_sys::RelationGetNumberOfBlocksInFork(relation, pg_sys::ForkNumber::MAIN_FORKNUM) > 0
        {
            pg_sys::RelationTruncate(relation, 0);
        }
        pg_sys::index_close(relation, pg_sys::NoLock as LOCKMODE);
        if !is_ready {
            await_writers(pg_sys::PROGRESS_CREATEIDX_PHASE_WAIT_1);
            bgworker::with_latest_snapshot(|| evaluating(&|| pg_sys::index_concurrently_build(table, index)));
        }
        await_writers(pg_sys::PROGRESS_CREATEIDX_PHASE_WAIT_2);
        let snapshot = pg_sys::RegisterSnapshot(pg_sys::GetTransactionSnapshot());
        pg_sys::PushActiveSnapshot(snapshot);
        evaluating(&|| pg_sys::validate_index(table, index, snapshot));
        let limit = (*snapshot).xmin;
        pg_sys::PopActiveSnapshot();
        pg_sys::UnregisterSnapshot(snapshot);
        begin_phase(pg_sys::PROGRESS_CREATEIDX_PHASE_WAIT_3);
        pg_sys::WaitForOlderSnapshots(limit, true);
        pg_sys::pgstat_progress_end_command();
    }
}
