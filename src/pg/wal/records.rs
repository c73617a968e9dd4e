//! WAL records: writing one that replay ignores, and reading a primary's own along its timeline history.

use std::ffi::{CStr, c_char, c_int, c_void};
use std::ops::ControlFlow;

use pgrx::pg_sys;

use crate::pg::compat;

/// `RM_XLOG_ID`, and the bits of `xl_info` that belong to a resource manager.
const XLOG_MANAGER: u8 = 0;
const MANAGERS_BITS: u8 = 0xF0;

// Declared here to be handed on as they are, or called under one guard: pgrx makes other functions of them.
unsafe extern "C-unwind" {
    fn read_local_xlog_page_no_wait(
        reader: *mut pg_sys::XLogReaderState,
        page: pg_sys::XLogRecPtr,
        length: c_int,
        record: pg_sys::XLogRecPtr,
        buffer: *mut c_char,
    ) -> c_int;
    fn wal_segment_open(
        reader: *mut pg_sys::XLogReaderState,
        segment: pg_sys::XLogSegNo,
        timeline: *mut pg_sys::TimeLineID,
    );
    fn wal_segment_close(reader: *mut pg_sys::XLogReaderState);
    fn XLogBeginInsert();
    /// The length is an `int` in PostgreSQL 15, which is passed in the same way.
    fn XLogRegisterData(data: *const c_void, length: u32);
    fn XLogInsert(manager: pg_sys::RmgrId, info: pg_sys::uint8) -> pg_sys::XLogRecPtr;
}

/// Writes an `XLOG_NOOP` record. Its header has the id of the open transaction. Raises during recovery.
pub(crate) fn write_noop(data: &[u8]) {
    // SAFETY: the server's own sequence for a record, which copies the data before it returns.
    unsafe {
        pg_sys::ffi::pg_guard_ffi_boundary(|| {
            XLogBeginInsert();
            XLogRegisterData(data.as_ptr().cast(), data.len() as u32);
            XLogInsert(XLOG_MANAGER, pg_sys::XLOG_NOOP as u8);
        });
    }
}

/// The record that a reader has just read.
pub(crate) struct Record(*mut pg_sys::XLogReaderState);

impl Record {
    pub(crate) fn reader(&self) -> *mut pg_sys::XLogReaderState {
        self.0
    }

    /// The transaction id and the data, if it is an `XLOG_NOOP`.
    pub(crate) fn as_noop(&self) -> Option<(pg_sys::TransactionId, &[u8])> {
        // SAFETY: the reader has a decoded record, with as much data as it says, until it reads the next.
        unsafe {
            let record = &*(*self.0).record;
            let (header, length) = (&record.header, record.main_data_len as usize);
            let is_noop =
                header.xl_rmid == XLOG_MANAGER && header.xl_info & MANAGERS_BITS == pg_sys::XLOG_NOOP as u8;
            let data = || std::slice::from_raw_parts(record.main_data.cast::<u8>(), length);
            (is_noop && length > 0).then(|| (header.xl_xid, data()))
        }
    }
}

/// Visits the records that begin from `start` on and before `end`, up to which the WAL is flushed. Returns the value with
/// which `visit` has stopped, or why a record is unreadable. A missing segment raises.
pub(crate) fn each<T>(
    start: u64,
    end: u64,
    mut visit: impl FnMut(&Record) -> ControlFlow<T>,
) -> Result<Option<T>, String> {
    if start >= end {
        return Ok(None);
    }
    let mut at_end = pg_sys::ReadLocalXLogPageNoWaitPrivate::default();
    let mut routine = pg_sys::XLogReaderRoutine {
        page_read: Some(read_local_xlog_page_no_wait),
        segment_open: Some(wal_segment_open),
        segment_close: Some(wal_segment_close),
    };
    // SAFETY: the reader copies the routine, and is freed before what it points to goes; an ERROR frees it with its memory
    // context. A record that was read lives until the next one is.
    unsafe {
        let private: *mut c_void = (&raw mut at_end).cast();
        let segment = super::segment_size() as c_int;
        let reader = pg_sys::XLogReaderAllocate(segment, std::ptr::null(), &raw mut routine, private);
        if reader.is_null() {
            return Err("out of memory".to_owned());
        }
        let mut message: *mut c_char = std::ptr::null_mut();
        let is_positioned = compat::wal::find_next_record(reader, start) != 0;
        let result = loop {
            // Each record that is read moves it.
            if is_positioned && (*reader).EndRecPtr >= end {
                break Ok(None);
            }
            pgrx::check_for_interrupts();
            if !is_positioned || pg_sys::XLogReadRecord(reader, &raw mut message).is_null() {
                break Err(if message.is_null() {
                    "unexpected end of WAL".to_owned()
                } else {
                    CStr::from_ptr(message).to_string_lossy().into_owned()
                });
            }
            if let ControlFlow::Break(found) = visit(&Record(reader)) {
                break Ok(Some(found));
            }
        };
        pg_sys::XLogReaderFree(reader);
        result
    }
}
