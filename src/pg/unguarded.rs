//! Several calls of PostgreSQL's under one guard.
//!
//! pgrx puts a guard (sigsetjmp) around each call, so that an error of the server's becomes a panic before it passes Rust
//! frames that have something to drop. Around the short calls that every row and every transaction needs, that costs
//! more than they do. So runs of them are declared here without it, and stand together in one [`guarded`].

use pgrx::pg_sys;

unsafe extern "C-unwind" {
    pub(crate) fn GetTransactionSnapshot() -> pg_sys::Snapshot;
    pub(crate) fn PushActiveSnapshot(snapshot: pg_sys::Snapshot);
    pub(crate) fn PopActiveSnapshot();
    pub(crate) fn GetCurrentCommandId(used: bool) -> pg_sys::CommandId;
    pub(crate) fn CommandCounterIncrement();
    pub(crate) fn MemoryContextReset(context: pg_sys::MemoryContext);
    pub(crate) fn MemoryContextMemAllocated(context: pg_sys::MemoryContext, recurse: bool) -> pg_sys::Size;
    pub(crate) fn MakePerTupleExprContext(estate: *mut pg_sys::EState) -> *mut pg_sys::ExprContext;
    pub(crate) fn AfterTriggerBeginQuery();
    pub(crate) fn AfterTriggerEndQuery(estate: *mut pg_sys::EState);
    pub(crate) fn table_open(relation: pg_sys::Oid, lock: pg_sys::LOCKMODE) -> pg_sys::Relation;
    pub(crate) fn table_close(relation: pg_sys::Relation, lock: pg_sys::LOCKMODE);
    pub(crate) fn index_open(relation: pg_sys::Oid, lock: pg_sys::LOCKMODE) -> pg_sys::Relation;
    pub(crate) fn index_close(relation: pg_sys::Relation, lock: pg_sys::LOCKMODE);
    pub(crate) fn RelationGetIndexList(relation: pg_sys::Relation) -> *mut pg_sys::List;
    pub(crate) fn list_free(list: *mut pg_sys::List);
    pub(crate) fn pfree(pointer: *mut core::ffi::c_void);
    pub(crate) fn heap_freetuple(tuple: pg_sys::HeapTuple);
    pub(crate) fn ExecOpenIndices(result: *mut pg_sys::ResultRelInfo, speculative: bool);
    pub(crate) fn ExecSimpleRelationInsert(
        result: *mut pg_sys::ResultRelInfo,
        estate: *mut pg_sys::EState,
        slot: *mut pg_sys::TupleTableSlot,
    );
    pub(crate) fn NewGUCNestLevel() -> core::ffi::c_int;
    pub(crate) fn AtEOXact_GUC(commit: bool, level: core::ffi::c_int);
    pub(crate) fn SetCurrentStatementStartTimestamp();
    pub(crate) fn StartTransactionCommand();
    pub(crate) fn CommitTransactionCommand();
    pub(crate) fn AfterTriggerFireDeferred();
    pub(crate) fn ExecStoreVirtualTuple(slot: *mut pg_sys::TupleTableSlot) -> *mut pg_sys::TupleTableSlot;
    pub(crate) fn ReleaseBuffer(buffer: pg_sys::Buffer);
    pub(crate) fn ConditionalLockRelationOid(relation: pg_sys::Oid, lock: pg_sys::LOCKMODE) -> bool;
    pub(crate) fn GetTopTransactionIdIfAny() -> pg_sys::TransactionId;
}

/// Runs calls that may raise, with nothing of Rust's between them and the guard that would have to be dropped.
///
/// # Safety
/// `calls` owns nothing and makes nothing that has a destructor, since an error jumps over its frame; it calls back into
/// nothing that does.
#[inline(always)]
pub(crate) unsafe fn guarded<T: Copy>(calls: impl Fn() -> T) -> T {
    // SAFETY: the caller's promise, and a worker or backend has one thread.
    unsafe { pg_sys::ffi::pg_guard_ffi_boundary(calls) }
}

/// ExecClearTuple, which is inline in C.
///
/// # Safety
/// A slot; within [`guarded`], unless it is a virtual one.
#[inline(always)]
pub(crate) unsafe fn clear_slot(slot: *mut pg_sys::TupleTableSlot) {
    // SAFETY: every slot has operations, and these have all members.
    unsafe {
        if let Some(clear) = (*(*slot).tts_ops).clear {
            clear(slot);
        }
    }
}
