//! The data copy: the provider's COPY TO feeds the local COPY FROM.
#![allow(unsafe_code)]

use std::cell::{Cell, RefCell};
use std::ffi::CString;

use pgrx::pg_sys;
use pgrx::prelude::*;

use crate::logical::apply::exec::ApplyError;
use crate::logical::apply::exec::target::Target;
use crate::pg::bulk_insert::TupleBatch;
use crate::pg::compat;
use crate::pg::run_as::Operation;
use crate::pg::walreceiver::{Connection, StreamError};

/// The format of the copied values.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub(crate) enum Format {
    Text,
    Binary,
}

impl Format {
    /// For COPY's option `FORMAT`.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Format::Text => "text",
            Format::Binary => "binary",
        }
    }
}

/// Bytes that are valid until the next chunk is requested.
type Chunk = (*const u8, usize);

/// The data source of this process's COPY. Only one runs at a time.
struct Source<'a> {
    next: &'a mut dyn FnMut() -> Option<Chunk>,
    /// The unread part of the last chunk.
    rest: Chunk,
}

/// The next chunk of the connection's started COPY: a row, or the trailer of a binary copy. `on_chunk` gets its size.
fn receive(connection: &mut Connection, on_chunk: &mut dyn FnMut(usize)) -> Option<Chunk> {
    let chunk = connection
        .next_copy_chunk()
        .unwrap_or_else(|error| raise(&error))?;
    on_chunk(chunk.1);
    Some(chunk)
}

thread_local! {
    // Set while `with_source` runs; the callback has no argument that could carry it.
    static SOURCE: Cell<*mut Source<'static>> = const { Cell::new(core::ptr::null_mut()) };
}

thread_local! {
    static CONTEXT: RefCell<Option<String>> = const { RefCell::new(None) };
    static READING_CONTEXT: Cell<bool> = const { Cell::new(false) };
}

/// The line, column and value at which the last copy failed. The server reports them as error context, which a caught
/// error does not carry.
pub(crate) fn take_error_context() -> Option<String> {
    CONTEXT.take()
}

/// Keeps [`save_error_context`] on the server's error context stack until it is dropped, including by unwinding.
struct ErrorContextGuard {
    // The server keeps its address.
    callback: Box<pg_sys::ErrorContextCallback>,
}

impl ErrorContextGuard {
    fn new() -> ErrorContextGuard {
        CONTEXT.take();
        // SAFETY: the callback stays where it is until `drop` takes it off the stack.
        unsafe {
            let mut callback = Box::new(pg_sys::ErrorContextCallback {
                previous: pg_sys::error_context_stack,
                callback: Some(save_error_context),
                arg: core::ptr::null_mut(),
            });
            pg_sys::error_context_stack = &raw mut *callback;
            ErrorContextGuard { callback }
        }
    }
}

impl Drop for ErrorContextGuard {
    fn drop(&mut self) {
        // SAFETY: nothing that was pushed later is in use any more.
        unsafe { pg_sys::error_context_stack = self.callback.previous };
    }
}

/// Saves the innermost context, which is COPY's, while an error or notice is being built.
#[pg_guard]
unsafe extern "C-unwind" fn save_error_context(_argument: *mut core::ffi::c_void) {
    if READING_CONTEXT.replace(true) {
        return;
    }
    // SAFETY: calls all context callbacks again, including this one, which then does nothing; the text is copied at
    // once.
    let text = unsafe {
        let text = pg_sys::GetErrorContextStack();
        (!text.is_null()).then(|| crate::pg::datum::identifier(text))
    };
    READING_CONTEXT.set(false);
    let line = text.and_then(|text| text.lines().next().map(str::to_owned));
    CONTEXT.set(line.filter(|line| !line.is_empty()));
}

/// Loads the connection's started COPY into the target's columns, as the table owner and in the current transaction.
/// Returns the number of rows.
///
/// # Errors
/// Missing privileges of the apply user. PostgreSQL's errors are panics: an invalid value, a constraint violation, a
/// lost connection.
pub(crate) fn into(
    target: &Target,
    format: Format,
    connection: &mut Connection,
    on_chunk: &mut dyn FnMut(usize),
) -> Result<u64, ApplyError> {
    target.check(Operation::Insert)?;
    let columns: Vec<usize> = target.columns.iter().map(|column| column.index).collect();
    // The table's own code runs as its owner.
    let scope = target.apply_user.enter();
    let rows = into_columns(target.oid, &columns, format, connection, on_chunk);
    scope.leave();
    Ok(rows)
}

/// Loads the connection's started COPY into these columns (from 0) of any table, as the worker itself.
///
/// # Errors
/// PostgreSQL's own, as panics.
pub(crate) fn into_columns(
    table: pg_sys::Oid,
    columns: &[usize],
    format: Format,
    connection: &mut Connection,
    on_chunk: &mut dyn FnMut(usize),
) -> u64 {
    load(table, columns, format, &mut || receive(connection, on_chunk))
}

/// Like [`into_columns`], for rows in the text format and the database's encoding.
pub(super) fn text_into_columns(table: pg_sys::Oid, columns: &[usize], rows: &[u8]) -> u64 {
    let mut chunk = Some((rows.as_ptr(), rows.len()));
    load(table, columns, Format::Text, &mut || chunk.take())
}

fn load(
    table: pg_sys::Oid,
    columns: &[usize],
    format: Format,
    next: &mut dyn FnMut() -> Option<Chunk>,
) -> u64 {
    // SAFETY: in a transaction; the lists and nodes live in its memory. The relation is closed with its lock kept until
    // the end of the transaction, after the copy that uses it.
    with_source(next, || unsafe {
        let relation = pg_sys::table_open(table, pg_sys::RowExclusiveLock as i32);
        pg_sys::PushActiveSnapshot(pg_sys::GetTransactionSnapshot());
        // The server refuses to defer a trigger in a restricted operation, and must not fire one outside the scope.
        pg_sys::AfterTriggerSetState(&mut pg_sys::ConstraintsSetStmt {
            type_: pg_sys::NodeTag::T_ConstraintsSetStmt,
            constraints: core::ptr::null_mut(),
            deferred: false,
        });
        let (state, copy) = begin(relation, columns, format);
        let noted = ErrorContextGuard::new();
        let rows = pg_sys::CopyFrom(copy);
        drop(noted);
        pg_sys::EndCopyFrom(copy);
        pg_sys::free_parsestate(state);
        pg_sys::PopActiveSnapshot();
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
        pg_sys::CommandCounterIncrement();
        rows
    })
}

/// Parses the connection's started COPY and checks the table's constraints, but inserts nothing. Passes the rows to
/// `on_batch` as heap tuples, never in an empty batch. `columns` must include every column of the table.
///
/// # Errors
/// PostgreSQL's own, as panics.
pub(super) fn into_batches(
    table: pg_sys::Oid,
    columns: &[usize],
    format: Format,
    connection: &mut Connection,
    on_chunk: &mut dyn FnMut(usize),
    on_batch: &mut dyn FnMut(&TupleBatch),
) {
    /// As much as COPY FROM buffers for one multi-insert.
    const BATCH_BYTES: usize = 64 * 1024;
    let mut batch = TupleBatch::default();
    let mut next = || receive(connection, on_chunk);
    // SAFETY: in a transaction. Everything is allocated in the executor state's memory, and each row in its per-tuple
    // memory, from which the batch copies it. Input functions return no external values.
    with_source(&mut next, || unsafe {
        let relation = pg_sys::table_open(table, pg_sys::RowExclusiveLock as i32);
        let descriptor = (*relation).rd_att;
        let estate = compat::executor_state(relation);
        let previous = pg_sys::MemoryContextSwitchTo((*estate).es_query_cxt);
        let result = PgBox::<pg_sys::ResultRelInfo>::alloc_node(pg_sys::NodeTag::T_ResultRelInfo).into_pg();
        pg_sys::InitResultRelInfo(result, relation, 1, core::ptr::null_mut(), 0);
        let slot = pg_sys::MakeSingleTupleTableSlot(descriptor, &raw const pg_sys::TTSOpsVirtual);
        (*slot).tts_tableOid = table;
        let context = pg_sys::MakePerTupleExprContext(estate);
        let (_, copy) = begin(relation, columns, format);
        pg_sys::MemoryContextSwitchTo((*context).ecxt_per_tuple_memory);
        while pg_sys::NextCopyFrom(copy, context, (*slot).tts_values, (*slot).tts_isnull) {
            if !(*descriptor).constr.is_null() {
                pg_sys::ExecStoreVirtualTuple(slot);
                pg_sys::ExecConstraints(result, slot, estate);
                pg_sys::ExecClearTuple(slot);
            }
            batch.push(&*pg_sys::heap_form_tuple(
                descriptor,
                (*slot).tts_values,
                (*slot).tts_isnull,
            ));
            pg_sys::MemoryContextReset((*context).ecxt_per_tuple_memory);
            if batch.bytes().len() >= BATCH_BYTES {
                on_batch(&batch);
                batch.clear();
                pgrx::check_for_interrupts();
            }
        }
        pg_sys::MemoryContextSwitchTo(previous);
        pg_sys::EndCopyFrom(copy);
        pg_sys::ExecDropSingleTupleTableSlot(slot);
        pg_sys::FreeExecutorState(estate);
        pg_sys::table_close(relation, pg_sys::NoLock as i32);
    });
    if !batch.bytes().is_empty() {
        on_batch(&batch);
    }
}

/// Runs `work` with the source that [`read`] uses.
fn with_source<R>(next: &mut dyn FnMut() -> Option<Chunk>, work: impl FnOnce() -> R) -> R {
    let mut source = Source {
        next,
        rest: (core::ptr::null(), 0),
    };
    // On an error the pointer stays behind, but the callback that would use it runs within this function only.
    SOURCE.set((&raw mut source).cast());
    let result = work();
    SOURCE.set(core::ptr::null_mut());
    result
}

/// Begins a COPY FROM that takes its data from [`read`].
///
/// # Safety
/// Within [`with_source`], with the relation open. The result lives in the current memory context.
unsafe fn begin(
    relation: pg_sys::Relation,
    columns: &[usize],
    format: Format,
) -> (*mut pg_sys::ParseState, pg_sys::CopyFromState) {
    // SAFETY: the relation is open, and `with_source` has set what the data callback reads.
    unsafe {
        let state = pg_sys::make_parsestate(core::ptr::null_mut());
        pg_sys::addRangeTableEntryForRelation(
            state,
            relation,
            pg_sys::RowExclusiveLock as i32,
            core::ptr::null_mut(),
            false,
            false,
        );
        let mut names = core::ptr::null_mut();
        for column in columns {
            // The name as this database has it, in its own encoding.
            let attribute = compat::attribute((*relation).rd_att, *column);
            let name = pg_sys::pstrdup(attribute.attname.data.as_ptr());
            names = pg_sys::lappend(names, pg_sys::makeString(name).cast());
        }
        let options = [
            ("format", format.as_str().to_owned()),
            ("encoding", crate::pg::server::encoding()),
        ];
        let mut list = core::ptr::null_mut();
        for (name, value) in options {
            let name = CString::new(name).unwrap_or_default();
            let option = pg_sys::makeDefElem(pg_sys::pstrdup(name.as_ptr()), string_node(&value).cast(), -1);
            list = pg_sys::lappend(list, option.cast());
        }
        let copy = pg_sys::BeginCopyFrom(
            state,
            relation,
            core::ptr::null_mut(),
            core::ptr::null(),
            false,
            Some(read),
            names,
            list,
        );
        (state, copy)
    }
}

/// A String node, of text without zero bytes.
///
/// # Safety
/// In a memory context that outlives its use.
unsafe fn string_node(text: &str) -> *mut pg_sys::String {
    let text = CString::new(text).unwrap_or_default();
    // SAFETY: copies the text.
    unsafe { pg_sys::makeString(pg_sys::pstrdup(text.as_ptr())) }
}

/// Fills COPY FROM's buffer with at least `min_bytes` bytes, fewer only at the end.
#[pg_guard]
unsafe extern "C-unwind" fn read(buffer: *mut core::ffi::c_void, min_bytes: i32, max_bytes: i32) -> i32 {
    // SAFETY: set by `with_source`, whose frame is still there while the server calls this.
    let Some(source) = (unsafe { SOURCE.get().as_mut() }) else {
        return 0;
    };
    let (min_bytes, max_bytes) = (min_bytes.max(0) as usize, max_bytes.max(0) as usize);
    let mut filled = 0;
    while filled < min_bytes {
        if source.rest.1 == 0 {
            let Some(chunk) = (source.next)() else { break };
            source.rest = chunk;
        }
        let take = source.rest.1.min(max_bytes - filled);
        // SAFETY: the buffer holds `max_bytes` bytes; the chunk is valid until the next one is requested.
        unsafe {
            core::ptr::copy_nonoverlapping(source.rest.0, buffer.cast::<u8>().add(filled), take);
            source.rest = (source.rest.0.add(take), source.rest.1 - take);
        }
        filled += take;
    }
    filled as i32
}

/// Raises the error of a connection that fails during a COPY.
pub(super) fn raise(error: &StreamError) -> ! {
    report!(ERRCODE_CONNECTION_FAILURE, error.to_string()).raise()
}
