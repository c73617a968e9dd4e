//! Origin progress: the remote transactions that this node has applied since a WAL position.
//!
//! PostgreSQL tracks each origin's current progress, but not its progress at an earlier moment such as a snapshot. The
//! commit records after that moment provide it.
#![allow(unsafe_code)]

use std::ffi::{c_char, c_int, c_void};

use pgrx::pg_sys;
use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;

use super::plugin;
use crate::pg::error::{Report, SqlResult, sentence};
use crate::pg::{compat, server, wal};

// Declared here to be handed on as they are: pgrx makes other functions of them.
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
}

/// The origin and origin LSN of each remote transaction that committed here after `start`, in order. Reads all WAL from
/// there, so `start` should be recent.
pub(crate) fn all(start: u64) -> SqlResult<Vec<(u16, u64)>> {
    let end = wal::end_of_records();
    server::flush_wal(end);
    let mut found = Vec::new();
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
        let segment = wal::segment_size() as c_int;
        let reader = pg_sys::XLogReaderAllocate(segment, std::ptr::null(), &raw mut routine, private);
        if reader.is_null() {
            return Err(unreadable(start, "out of memory"));
        }
        let first = compat::wal::find_next_record(reader, start);
        let mut message: *mut c_char = std::ptr::null_mut();
        loop {
            // Each record that is read moves it.
            if first == 0 || (*reader).EndRecPtr >= end {
                break;
            }
            pgrx::check_for_interrupts!();
            if pg_sys::XLogReadRecord(reader, &raw mut message).is_null() {
                break;
            }
            let origin = (*(*reader).record).record_origin;
            if origin != 0
                && let Some((position, _)) = plugin::applied_origin_position(reader)
            {
                found.push((origin, position));
            }
        }
        // There may be no record after `start`.
        let is_whole = (*reader).EndRecPtr >= end || first == 0 && start >= end;
        let why = match message.is_null() {
            true => "unexpected end of WAL".to_owned(),
            false => std::ffi::CStr::from_ptr(message).to_string_lossy().into_owned(),
        };
        pg_sys::XLogReaderFree(reader);
        if !is_whole {
            return Err(unreadable(start, &why));
        }
    }
    Ok(found)
}

fn unreadable(start: u64, why: &str) -> Report {
    Report::new(
        Code::ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE,
        format!("could not read WAL starting at {}", pg_ha_model::Lsn(start)),
    )
    .detail(sentence(why))
    .hint("Retry with a more recent LSN.")
}
