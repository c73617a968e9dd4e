//! Compatibility layer for PostgreSQL 15 to 19. Every function has the same signature on all versions.
//!
//! The newest code is for "not the older versions". A further version then gets it too, and fails to compile where it differs.

pub(crate) mod abi;
pub(crate) mod activity;
pub(crate) mod column;
pub(crate) mod executor;
pub(crate) mod fast_path;
pub(crate) mod guc;
pub(crate) mod heap;
pub(crate) mod lock;
pub(crate) mod origin;
pub(crate) mod partition;
pub(crate) mod permissions;
pub(crate) mod planner;
pub(crate) mod repack;
pub(crate) mod session;
pub(crate) mod slot;
pub(crate) mod storage;
pub(crate) mod subscription;
pub(crate) mod wal;

use pgrx::pg_sys;
#[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17"))]
use pgrx::pg_sys::pqsignal;
#[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17")))]
use pgrx::pg_sys::pqsignal_be as pqsignal;

/// Column `index` (from 0) of a tuple descriptor.
///
/// # Safety
/// `desc` is a valid descriptor with more than `index` columns.
pub(crate) unsafe fn attribute<'a>(
    desc: pg_sys::TupleDesc,
    index: usize,
) -> &'a pg_sys::FormData_pg_attribute {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17"))]
    // SAFETY: the flexible array at the end of the descriptor has natts members.
    unsafe {
        let natts = (*desc).natts as usize;
        &(*desc).attrs.as_slice(natts)[index]
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17")))]
    // SAFETY: TupleDescAttr computes the address of a member that exists.
    unsafe {
        &*pg_sys::TupleDescAttr(desc, index as i32)
    }
}

/// The `xmin` of the row in `pg_proc` from which a function was compiled.
pub(crate) fn definition_xmin(function: &mut pg_sys::PLpgSQL_function) -> &mut pg_sys::TransactionId {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17"))]
    return &mut function.fn_xmin;
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17")))]
    return &mut function.cfunc.fn_xmin;
}

/// The old and the new row of a decoded change; null where the change has none.
///
/// # Safety
/// `change` is an insert, update or delete of the reorder buffer.
pub(crate) unsafe fn change_rows(
    change: *mut pg_sys::ReorderBufferChange,
) -> (pg_sys::HeapTuple, pg_sys::HeapTuple) {
    // SAFETY: for these actions the union holds `tp`.
    let tp = unsafe { (*change).data.tp };
    #[cfg(any(feature = "pg15", feature = "pg16"))]
    {
        let row = |buffer: *mut pg_sys::ReorderBufferTupleBuf| {
            if buffer.is_null() {
                core::ptr::null_mut()
            } else {
                // SAFETY: a non-null buffer is alive for as long as its change.
                unsafe { &raw mut (*buffer).tuple }
            }
        };
        (row(tp.oldtuple), row(tp.newtuple))
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16")))]
    {
        (tp.oldtuple, tp.newtuple)
    }
}

/// Makes the current process the user of a replication origin.
///
/// # Safety
/// Not within a replication origin session already; in a transaction or with no need of one.
pub(crate) unsafe fn origin_session_setup(origin: u16) {
    #[cfg(feature = "pg15")]
    // SAFETY: this process has no origin session yet.
    unsafe {
        pg_sys::replorigin_session_setup(origin);
    }
    #[cfg(not(feature = "pg15"))]
    // SAFETY: the caller's promise; 0 = no other process's session is joined.
    unsafe {
        pg_sys::replorigin_session_setup(origin, 0);
    }
}

/// Starts an index scan for a fixed set of keys.
///
/// # Safety
/// Both relations are open and locked, the snapshot lives as long as the scan.
pub(crate) unsafe fn index_beginscan(
    heap: pg_sys::Relation,
    index: pg_sys::Relation,
    snapshot: pg_sys::Snapshot,
    keys: i32,
) -> pg_sys::IndexScanDesc {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17"))]
    // SAFETY: the relations and the snapshot outlive the scan.
    unsafe {
        pg_sys::index_beginscan(heap, index, snapshot, keys, 0)
    }
    #[cfg(feature = "pg18")]
    // SAFETY: the caller's promise; no instrumentation wanted.
    unsafe {
        pg_sys::index_beginscan(heap, index, snapshot, core::ptr::null_mut(), keys, 0)
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
    // SAFETY: the caller's promise; no instrumentation and no flags wanted.
    unsafe {
        pg_sys::index_beginscan(heap, index, snapshot, core::ptr::null_mut(), keys, 0, 0)
    }
}

/// Runs a query to its end.
///
/// # Safety
/// After ExecutorStart, once.
pub(crate) unsafe fn run_executor(query: *mut pg_sys::QueryDesc) {
    let forward = pg_sys::ScanDirection::ForwardScanDirection;
    // SAFETY: the query has been started, and has not run yet.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17"))]
        pg_sys::ExecutorRun(query, forward, 0, true);
        #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17")))]
        pg_sys::ExecutorRun(query, forward, 0);
    }
}

/// An executor state with a one-entry range table for `relation`, as PostgreSQL's own apply worker makes it.
///
/// # Safety
/// In a transaction, with the relation open; the state is freed by FreeExecutorState.
pub(crate) unsafe fn executor_state(relation: pg_sys::Relation) -> *mut pg_sys::EState {
    // SAFETY: nodes are made in the current memory context and owned by the state.
    unsafe {
        let estate = pg_sys::CreateExecutorState();
        let previous = pg_sys::MemoryContextSwitchTo((*estate).es_query_cxt);
        let entry =
            pgrx::PgBox::<pg_sys::RangeTblEntry>::alloc_node(pg_sys::NodeTag::T_RangeTblEntry).into_pg();
        (*entry).rtekind = pg_sys::RTEKind::RTE_RELATION;
        (*entry).relid = (*relation).rd_id;
        (*entry).relkind = (*(*relation).rd_rel).relkind;
        (*entry).rellockmode = pg_sys::AccessShareLock as i32;
        let table = pg_sys::lappend(core::ptr::null_mut(), entry.cast());
        #[cfg(feature = "pg15")]
        pg_sys::ExecInitRangeTable(estate, table);
        #[cfg(any(feature = "pg16", feature = "pg17"))]
        {
            let mut permissions = core::ptr::null_mut();
            pg_sys::addRTEPermissionInfo(&mut permissions, entry);
            pg_sys::ExecInitRangeTable(estate, table, permissions);
        }
        #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17")))]
        {
            let mut permissions = core::ptr::null_mut();
            pg_sys::addRTEPermissionInfo(&mut permissions, entry);
            pg_sys::ExecInitRangeTable(estate, table, permissions, pg_sys::bms_make_singleton(1));
        }
        pg_sys::MemoryContextSwitchTo(previous);
        estate
    }
}

/// Initialises an EvalPlanQual state that is never used for rechecks.
///
/// # Safety
/// `epq` points to writable memory that outlives its use, `estate` is valid.
pub(crate) unsafe fn eval_plan_qual_init(epq: *mut pg_sys::EPQState, estate: *mut pg_sys::EState) {
    #[cfg(feature = "pg15")]
    // SAFETY: the caller's promise; no plan, no auxiliary row marks.
    unsafe {
        pg_sys::EvalPlanQualInit(epq, estate, core::ptr::null_mut(), core::ptr::null_mut(), -1);
    }
    #[cfg(not(feature = "pg15"))]
    // SAFETY: the caller's promise; no plan, no auxiliary row marks, no result relations to track.
    unsafe {
        pg_sys::EvalPlanQualInit(
            epq,
            estate,
            core::ptr::null_mut(),
            core::ptr::null_mut(),
            -1,
            core::ptr::null_mut(),
        );
    }
}

/// When a decoded transaction committed (TimestampTz).
///
/// # Safety
/// `txn` is a transaction whose commit is being replayed.
pub(crate) unsafe fn commit_time(txn: *mut pg_sys::ReorderBufferTXN) -> i64 {
    // SAFETY: for a commit the union holds `commit_time`.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
        return (*txn).xact_time.commit_time;
        #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
        return (*txn).__bindgen_anon_1.commit_time;
    }
}

/// The primary key's index, if rows can be found by it; InvalidOid if not (none, deferrable, invalid).
///
/// # Safety
/// `relation` is open.
pub(crate) unsafe fn primary_key_index(relation: pg_sys::Relation) -> pg_sys::Oid {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17"))]
    // SAFETY: the relation is open.
    unsafe {
        pg_sys::RelationGetPrimaryKeyIndex(relation)
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17")))]
    // SAFETY: the relation is open.
    unsafe {
        pg_sys::RelationGetPrimaryKeyIndex(relation, false)
    }
}

/// Whether [`truncate`] can run triggers as the tables' owners by itself. In 16 and 17 it does so only for BEFORE triggers.
pub(crate) const TRUNCATES_AS_OWNER: bool = RECORDS_DEFERRED_TRIGGER_ROLE;

/// Truncates open relations (ExecuteTruncateGuts); `as_owner`: their triggers run as their owners, from 16 on.
///
/// # Safety
/// Matching lists of open relations and their oids, in a transaction.
pub(crate) unsafe fn truncate(
    relations: *mut pg_sys::List,
    oids: *mut pg_sys::List,
    logged: *mut pg_sys::List,
    behavior: pg_sys::DropBehavior::Type,
    restart_sequences: bool,
    as_owner: bool,
) {
    #[cfg(feature = "pg15")]
    // SAFETY: the lists name the same open relations in the same order.
    unsafe {
        let _ = as_owner;
        pg_sys::ExecuteTruncateGuts(relations, oids, logged, behavior, restart_sequences);
    }
    #[cfg(not(feature = "pg15"))]
    // SAFETY: the lists name the same open relations in the same order.
    unsafe {
        pg_sys::ExecuteTruncateGuts(relations, oids, logged, behavior, restart_sequences, as_owner);
    }
}

/// Whether changes of the table carry what logical decoding needs (RelationIsLogicallyLogged).
///
/// # Safety
/// `relation` is open and no system catalog.
pub(crate) unsafe fn is_logically_logged(relation: pg_sys::Relation) -> bool {
    // SAFETY: reads a setting and the relation's own row.
    unsafe {
        pg_sys::wal_level >= pg_sys::WalLevel::WAL_LEVEL_LOGICAL as i32
            && (*(*relation).rd_rel).relpersistence as u8 == pg_sys::RELPERSISTENCE_PERMANENT
    }
}

/// The signal handlers of a worker: SIGTERM asks it to end (at the next check for interrupts), SIGHUP to read its
/// configuration again.
///
/// # Safety
/// At the start of a worker, with signals blocked.
pub(crate) unsafe fn install_worker_signals() {
    // pgrx wraps these in functions that guard against errors, which cannot be handlers.
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
    unsafe extern "C-unwind" {
        fn die(signal: core::ffi::c_int);
        fn SignalHandlerForConfigReload(signal: core::ffi::c_int);
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
    unsafe extern "C-unwind" {
        fn die(signal: core::ffi::c_int, sender: *const pg_sys::pg_signal_info);
        fn SignalHandlerForConfigReload(signal: core::ffi::c_int, sender: *const pg_sys::pg_signal_info);
    }
    // SAFETY: both handlers only set flags and the latch.
    unsafe {
        pqsignal(libc::SIGTERM, Some(die));
        pqsignal(libc::SIGHUP, Some(SignalHandlerForConfigReload));
    }
}

/// Whether the server installs its signal handlers with `SA_SIGINFO`, to log who has sent a signal.
pub(crate) const HANDLERS_TAKE_SENDER: bool = cfg!(not(any(
    feature = "pg15",
    feature = "pg16",
    feature = "pg17",
    feature = "pg18"
)));

/// Makes `handler` this process's handler of `signal`.
///
/// # Safety
/// The handler does what is allowed in a signal handler and never unwinds.
pub(crate) unsafe fn install_signal_handler(
    signal: core::ffi::c_int,
    handler: unsafe extern "C-unwind" fn(core::ffi::c_int),
) {
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
    // SAFETY: only C code calls it, and in the C calling convention a function may ignore further arguments.
    let handler = unsafe {
        core::mem::transmute::<
            unsafe extern "C-unwind" fn(core::ffi::c_int),
            unsafe extern "C-unwind" fn(core::ffi::c_int, *const pg_sys::pg_signal_info),
        >(handler)
    };
    // SAFETY: the handler is async-signal-safe.
    unsafe { pqsignal(signal, Some(handler)) };
}

/// Installs `show` as the show hook of a built-in boolean setting. The setting's value does not change.
///
/// # Safety
/// In `_PG_init`; `show` raises nothing and returns a static text.
pub(crate) unsafe fn set_bool_show_hook(
    name: &core::ffi::CStr,
    show: unsafe extern "C-unwind" fn() -> *const core::ffi::c_char,
) {
    // SAFETY: the array has as many elements as the server says, each a setting of the kind that its tag names, alive
    // for as long as the process.
    unsafe {
        #[cfg(feature = "pg15")]
        let (settings, count) = (pg_sys::get_guc_variables(), pg_sys::GetNumConfigOptions());
        #[cfg(not(feature = "pg15"))]
        let (settings, count) = {
            let mut count = 0;
            (pg_sys::get_guc_variables(&mut count), count)
        };
        for index in 0..usize::try_from(count).unwrap_or_default() {
            let setting = *settings.add(index);
            if (*setting).vartype == pg_sys::config_type::PGC_BOOL
                && core::ffi::CStr::from_ptr((*setting).name) == name
            {
                #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
                let of_kind = setting.cast::<pg_sys::config_bool>();
                #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
                let of_kind = &raw mut (*setting).__bindgen_anon_1._bool;
                (*of_kind).show_hook = Some(show);
            }
        }
    }
}

/// A set of things to wait for, which lives until it is freed.
///
/// # Safety
/// To be freed with FreeWaitEventSet.
pub(crate) unsafe fn create_wait_event_set(events: core::ffi::c_int) -> *mut pg_sys::WaitEventSet {
    #[cfg(any(feature = "pg15", feature = "pg16"))]
    // SAFETY: the caller's promise; the context lives as long as the process.
    unsafe {
        pg_sys::CreateWaitEventSet(pg_sys::TopMemoryContext, events)
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16")))]
    // SAFETY: the caller's promise; without an owner it is not freed by anybody else.
    unsafe {
        pg_sys::CreateWaitEventSet(core::ptr::null_mut(), events)
    }
}

/// The index maintenance that a successful update needs.
#[derive(Clone, Copy)]
pub(crate) struct Updated {
    /// None: the new row version needs no entries of its own (heap-only tuple).
    pub(crate) new_index_entries: Option<IndexEntries>,
}

/// Which indexes need an entry for a new row version.
#[derive(Clone, Copy)]
pub(crate) enum IndexEntries {
    All,
    /// Only block-range ones and the like (16 and later).
    #[cfg_attr(
        feature = "pg15",
        allow(dead_code, reason = "15 knows no summarizing indexes")
    )]
    Summarizing,
}

/// Updates the row in `old`; None if that version is no longer current. Waits for concurrent writers.
///
/// # Safety
/// In a transaction with an active snapshot; both slots belong to the open table.
pub(crate) unsafe fn update_tuple(
    relation: pg_sys::Relation,
    old: *mut pg_sys::TupleTableSlot,
    new: *mut pg_sys::TupleTableSlot,
) -> Option<Updated> {
    let mut failure = pg_sys::TM_FailureData::default();
    let mut lock_mode = pg_sys::LockTupleMode::LockTupleExclusive;
    // SAFETY: the caller's promise; the access method was checked to offer updates by being a table's.
    unsafe {
        #[cfg(feature = "pg15")]
        let mut indexes = false;
        #[cfg(not(feature = "pg15"))]
        let mut indexes = pg_sys::TU_UpdateIndexes::TU_None;
        let result = pg_sys::table_tuple_update(
            relation,
            &raw mut (*old).tts_tid,
            new,
            pg_sys::GetCurrentCommandId(true),
            #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
            0,
            core::ptr::null_mut(),
            core::ptr::null_mut(),
            true,
            &mut failure,
            &mut lock_mode,
            &mut indexes,
        );
        #[cfg(feature = "pg15")]
        let new_index_entries = indexes.then_some(IndexEntries::All);
        #[cfg(not(feature = "pg15"))]
        let new_index_entries = match indexes {
            pg_sys::TU_UpdateIndexes::TU_None => None,
            pg_sys::TU_UpdateIndexes::TU_Summarizing => Some(IndexEntries::Summarizing),
            _ => Some(IndexEntries::All),
        };
        (result == pg_sys::TM_Result::TM_Ok).then_some(Updated { new_index_entries })
    }
}

/// Pins a buffer if it holds this page of the table.
///
/// # Safety
/// In a transaction; the relation is open, and `buffer` the number of a shared one.
pub(crate) unsafe fn pin_recent_buffer(
    relation: pg_sys::Relation,
    block: pg_sys::BlockNumber,
    buffer: pg_sys::Buffer,
) -> bool {
    // SAFETY: the buffer number is in range; the server checks that it still holds this block.
    unsafe {
        #[cfg(feature = "pg15")]
        let file = (*relation).rd_node;
        #[cfg(not(feature = "pg15"))]
        let file = (*relation).rd_locator;
        pg_sys::ReadRecentBuffer(file, pg_sys::ForkNumber::MAIN_FORKNUM, block, buffer)
    }
}

/// Makes index entries for an updated row.
///
/// # Safety
/// The indexes of `result` are open, `row` is its new version.
pub(crate) unsafe fn insert_index_entries(
    result: *mut pg_sys::ResultRelInfo,
    row: *mut pg_sys::TupleTableSlot,
    estate: *mut pg_sys::EState,
    which: IndexEntries,
) {
    // SAFETY: the indexes are open, and the slot has the TID of the new version.
    unsafe {
        #[cfg(feature = "pg15")]
        {
            let IndexEntries::All = which else { return };
            pg_sys::ExecInsertIndexTuples(
                result,
                row,
                estate,
                true,
                false,
                core::ptr::null_mut(),
                core::ptr::null_mut(),
            );
        }
        #[cfg(any(feature = "pg16", feature = "pg17", feature = "pg18"))]
        pg_sys::ExecInsertIndexTuples(
            result,
            row,
            estate,
            true,
            false,
            core::ptr::null_mut(),
            core::ptr::null_mut(),
            matches!(which, IndexEntries::Summarizing),
        );
        #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
        {
            let flags = match which {
                IndexEntries::All => pg_sys::EIIT_IS_UPDATE,
                IndexEntries::Summarizing => pg_sys::EIIT_IS_UPDATE | pg_sys::EIIT_ONLY_SUMMARIZING,
            };
            let (arbiters, conflict) = (core::ptr::null_mut(), core::ptr::null_mut());
            pg_sys::ExecInsertIndexTuples(result, estate, flags, row, arbiters, conflict);
        }
    }
}

/// Whether `REINDEX`, `REFRESH` and `ANALYZE` run functions with only `pg_catalog` in the search path.
pub(crate) const RESTRICTS_MAINTENANCE_PATH: bool = cfg!(not(any(feature = "pg15", feature = "pg16")));

/// Whether each asynchronous commit wakes the WAL writer, see [`super::walwriter`].
pub(crate) const COMMITS_WAKE_WAL_WRITER: bool = cfg!(any(feature = "pg15", feature = "pg16"));

/// The latch by which commits wake the WAL writer; null where they do so by other means, or it does not run.
pub(crate) fn wal_writer_latch() -> *mut pg_sys::Latch {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17"))]
    // SAFETY: shared memory that is there for as long as this process is.
    unsafe {
        (*pg_sys::ProcGlobal).walwriterLatch
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17")))]
    core::ptr::null_mut()
}

/// Time-outs that only some versions know and that must not end a worker's work.
#[cfg(any(feature = "pg15", feature = "pg16"))]
pub(crate) const OTHER_TIMEOUTS: &[&core::ffi::CStr] = &[];
#[cfg(not(any(feature = "pg15", feature = "pg16")))]
pub(crate) const OTHER_TIMEOUTS: &[&core::ffi::CStr] = &[c"transaction_timeout"];

/// Ends this process. (The bindings of 18 do not say that the server's function never returns.)
///
/// # Safety
/// In a process of the server, with nothing left that must be dropped.
pub(crate) unsafe fn exit_process(code: i32) -> ! {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17"))]
    // SAFETY: no Rust value needs to be dropped before the process ends.
    unsafe {
        pg_sys::proc_exit(code)
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17")))]
    // SAFETY: no Rust value needs to be dropped before the process ends.
    unsafe {
        pg_sys::proc_exit(code);
        unreachable!("proc_exit never returns")
    }
}

/// Acquires a replication slot. Raises if it is active.
///
/// # Safety
/// The name is nul-terminated; this process holds no slot.
pub(crate) unsafe fn slot_acquire(name: *const core::ffi::c_char) {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17"))]
    // SAFETY: the name outlives the call, and no other slot is held.
    unsafe {
        pg_sys::ReplicationSlotAcquire(name, true);
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17")))]
    // SAFETY: the caller's promise; an invalid slot is no error here.
    unsafe {
        pg_sys::ReplicationSlotAcquire(name, true, false);
    }
}

/// Marks a slot as one whose WAL was removed.
///
/// # Safety
/// This process holds the slot.
pub(crate) unsafe fn mark_slot_lost(slot: *mut pg_sys::ReplicationSlot) {
    // SAFETY: only the process that holds a slot writes its data.
    let data = unsafe { &mut (*slot).data };
    #[cfg(feature = "pg15")]
    {
        data.invalidated_at = data.restart_lsn;
    }
    #[cfg(not(feature = "pg15"))]
    {
        data.invalidated = pg_sys::ReplicationSlotInvalidationCause::RS_INVAL_WAL_REMOVED;
    }
    data.restart_lsn = 0;
}

/// Whether the server records the role as which a deferred trigger must fire.
pub(crate) const RECORDS_DEFERRED_TRIGGER_ROLE: bool =
    cfg!(not(any(feature = "pg15", feature = "pg16", feature = "pg17")));

/// Whether a role could take on another by SET ROLE.
///
/// # Safety
/// In a transaction; both roles exist.
pub(crate) unsafe fn can_set_role(member: pg_sys::Oid, role: pg_sys::Oid) -> bool {
    #[cfg(feature = "pg15")]
    // SAFETY: a catalog lookup in a transaction.
    unsafe {
        pg_sys::is_member_of_role(member, role)
    }
    #[cfg(not(feature = "pg15"))]
    // SAFETY: a catalog lookup in a transaction.
    unsafe {
        pg_sys::member_can_set_role(member, role)
    }
}

/// Writes a logical message, transactional or not, with pg_ha's signature (`origin::signed`). Returns its end LSN.
/// Raises if WAL cannot be written.
pub(crate) fn log_message(prefix: &core::ffi::CStr, content: &[u8], transactional: bool) -> u64 {
    #[cfg(any(feature = "pg15", feature = "pg16"))]
    unsafe extern "C-unwind" {
        fn LogLogicalMessage(
            prefix: *const core::ffi::c_char,
            message: *const core::ffi::c_char,
            size: usize,
            transactional: bool,
        ) -> pg_sys::XLogRecPtr;
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16")))]
    unsafe extern "C-unwind" {
        fn LogLogicalMessage(
            prefix: *const core::ffi::c_char,
            message: *const core::ffi::c_char,
            size: usize,
            transactional: bool,
            flush: bool,
        ) -> pg_sys::XLogRecPtr;
    }
    let (prefix, message, size) = (prefix.as_ptr(), content.as_ptr().cast(), content.len());
    // SAFETY: sessions and workers write within transactions; the content is copied into the WAL. Nothing here waits,
    // so no process exits with the signature set, which it would mistake for its own origin.
    super::origin::signed(|| unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16"))]
        return pg_sys::ffi::pg_guard_ffi_boundary(|| {
            LogLogicalMessage(prefix, message, size, transactional)
        });
        #[cfg(not(any(feature = "pg15", feature = "pg16")))]
        return pg_sys::ffi::pg_guard_ffi_boundary(|| {
            LogLogicalMessage(prefix, message, size, transactional, false)
        });
    })
}

/// The oldest transaction whose commit time the server keeps; 0 if it keeps none.
pub(crate) fn oldest_commit_timestamp_xid() -> pg_sys::TransactionId {
    // SAFETY: a number in shared memory that is read at once; it only grows.
    unsafe {
        #[cfg(any(feature = "pg15", feature = "pg16"))]
        let variables = pg_sys::ShmemVariableCache;
        #[cfg(not(any(feature = "pg15", feature = "pg16")))]
        let variables = pg_sys::TransamVariables;
        (&raw const (*variables).oldestCommitTsXid).read_volatile()
    }
}

/// Whether the checkpointer has found names in synchronous_standby_names.
///
/// # Safety
/// `control` is null or the walsenders' area in shared memory.
pub(crate) unsafe fn synchronous_standbys_defined(control: *const pg_sys::WalSndCtlData) -> bool {
    if control.is_null() {
        return false;
    }
    // A bool up to 15.12, 16.8 and 17.4; later a set of flags whose second bit is that value. The field was renamed
    // then, and the build headers may have either name.
    let bits_since = match super::server::running_version() / 10_000 {
        15 => 150_013,
        16 => 160_009,
        17 => 170_005,
        _ => 0,
    };
    let defined: u8 = if super::server::running_version() >= bits_since {
        2
    } else {
        1
    };
    // SAFETY: the caller's promise; on all versions the byte follows directly on the positions.
    let status = unsafe { core::ptr::read_volatile((&raw const (*control).lsn).add(1).cast::<u8>()) };
    status & defined != 0
}

/// Makes a physical replication slot and takes it.
///
/// # Safety
/// In a process with access to shared memory and without a slot; `name` is zero-terminated.
pub(crate) unsafe fn create_physical_slot(name: *const core::ffi::c_char) {
    let persistent = pg_sys::ReplicationSlotPersistency::RS_PERSISTENT;
    #[cfg(any(feature = "pg15", feature = "pg16"))]
    // SAFETY: the name outlives the call, and no other slot is held.
    unsafe {
        pg_sys::ReplicationSlotCreate(name, false, persistent, false);
    }
    #[cfg(any(feature = "pg17", feature = "pg18"))]
    // SAFETY: the name outlives the call, and no other slot is held.
    unsafe {
        pg_sys::ReplicationSlotCreate(name, false, persistent, false, false, false);
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
    // SAFETY: the name outlives the call, and no other slot is held.
    unsafe {
        pg_sys::ReplicationSlotCreate(name, false, persistent, false, false, false, false);
    }
}
