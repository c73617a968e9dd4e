//! Tuple encoding: converts WAL rows to columns of the stream.
#![allow(unsafe_code)]

use pg_ha_replication::protocol::codec::{Encoder, MAX_BODY_BYTES, OMITTED_VALUE};
use pgrx::pg_sys;

use crate::logical::output::relation::{Column, Published};
use crate::logical::output::session::{ColumnForm, Session};
use crate::pg::datum::{self, Plain};
use crate::pg::error::sentence;
use crate::pg::subxact;

/// The largest frame, with room for the headers that the walsender and the subscriber add.
const MAX_FRAME_BYTES: usize = MAX_BODY_BYTES - (1 << 20);

const TOO_LARGE: &str = "The row is larger than 1 GB.";

/// Writes the columns of one row; `key_only`: of its identity columns alone. Values that the row lacks are taken from
/// `complete`, where that is not null.
///
/// # Safety
/// `row` is a row of a table with descriptor `desc`, which `published` describes.
#[allow(
    clippy::too_many_arguments,
    reason = "the buffers are passed one by one, to be borrowed beside the session"
)]
pub(super) unsafe fn write_row(
    session: &mut Session,
    published: &Published,
    desc: pg_sys::TupleDesc,
    row: pg_sys::HeapTuple,
    complete: pg_sys::HeapTuple,
    key_only: bool,
    datums: &mut Vec<pg_sys::Datum>,
    nulls: &mut Vec<bool>,
) {
    // SAFETY: the buffers have room for every column; by-reference datums point into the row.
    unsafe {
        let natts = (*desc).natts as usize;
        datums.resize(natts, pg_sys::Datum::from(0));
        nulls.resize(natts, true);
        pg_sys::heap_deform_tuple(row, desc, datums.as_mut_ptr(), nulls.as_mut_ptr());
        if !complete.is_null() {
            datum::complete_from(desc, datums.as_mut_ptr(), nulls.as_mut_ptr(), complete);
        }
        let convert = session.converts_text();
        let out = session.encoder();
        // Only values that are stored out of line, or were in an old row, can add up to that.
        let is_large = u32::from((*(*row).t_data).t_infomask) & pg_sys::HEAP_HASEXTERNAL != 0
            || (*row).t_len > pg_sys::BLCKSZ;
        let is_oversized =
            is_large && out.len() + stored_bytes(published, key_only, datums, nulls) > MAX_FRAME_BYTES;
        let write = |column: &Column, out: &mut Encoder| {
            let datum = datums[column.index];
            if nulls[column.index] {
                out.null();
            } else if column.varlena && datum::is_external_ondisk(datum) {
                // The WAL holds no copy of a TOAST value that an update left alone.
                out.unchanged();
            } else if !(is_large && column.varlena) {
                write_value(column, datum, convert, out);
            } else if is_oversized && pg_sys::toast_raw_datum_size(datum) > pg_sys::BLCKSZ as usize {
                omit(published, column, TOO_LARGE, out);
            } else {
                // A value may be larger as text, or in the subscriber's encoding.
                let before = out.mark();
                write_value(column, datum, convert, out);
                if out.len() > MAX_FRAME_BYTES {
                    out.truncate_to(before);
                    omit(published, column, TOO_LARGE, out);
                }
            }
        };
        let sent = published.columns.iter().filter(|column| column.key || !key_only);
        if !(published.may_fail_output || is_large || convert) {
            return sent.for_each(|column| write(column, out));
        }
        // One subtransaction for the row, and one for each column only after an error.
        let before = out.mark();
        if subxact::catch_permanent(|| sent.clone().for_each(|column| write(column, out))).is_ok() {
            return;
        }
        out.truncate_to(before);
        for column in sent {
            let before = out.mark();
            if let Err(error) = subxact::catch_permanent(|| write(column, out)) {
                out.truncate_to(before);
                omit(published, column, &sentence(&error.describe()), out);
            }
        }
    }
}

/// The uncompressed size of the variable-length values that are sent of a row.
///
/// # Safety
/// The slices hold a row of the table.
unsafe fn stored_bytes(
    published: &Published,
    key_only: bool,
    datums: &[pg_sys::Datum],
    nulls: &[bool],
) -> usize {
    let sent = published.columns.iter().filter(|column| column.key || !key_only);
    sent.filter(|column| column.varlena && !nulls[column.index])
        .map(|column| datums[column.index])
        // SAFETY: the caller's promise; only headers are read.
        .filter(|value| !unsafe { datum::is_external_ondisk(*value) })
        // SAFETY: as above.
        .map(|value| unsafe { pg_sys::toast_raw_datum_size(value) })
        .sum()
}

/// Sends [`OMITTED_VALUE`] instead of a value, so that the subscriber quarantines the change and the stream goes on.
#[cold]
fn omit(published: &Published, column: &Column, reason: &str, out: &mut Encoder) {
    report!(
        ERRCODE_PROGRAM_LIMIT_EXCEEDED,
        "cannot send column \"{}\" of a row of table \"{}.{}\"",
        column.name,
        published.namespace,
        published.name
    )
    .detail(format!("{reason} The subscriber cannot apply this change."))
    .warn();
    match column.form {
        ColumnForm::Plain(Plain::Bytea) => out.text(OMITTED_VALUE),
        ColumnForm::Plain(_) => out.binary(OMITTED_VALUE),
        ColumnForm::Binary(_) | ColumnForm::Text(_) => out.plain(OMITTED_VALUE),
    }
}

/// Writes a non-null value.
///
/// # Safety
/// `datum` is a value of the column.
#[inline]
pub(super) unsafe fn write_value(column: &Column, datum: pg_sys::Datum, convert: bool, out: &mut Encoder) {
    // SAFETY: the caller's promise; functions are those of the column's type.
    unsafe {
        match column.form {
            ColumnForm::Plain(plain) => plain.encode(datum, convert, out),
            ColumnForm::Binary(function) => {
                let bytes = pg_sys::OidSendFunctionCall(function, datum);
                out.binary(pgrx::varlena_to_byte_slice(bytes.cast()));
            }
            ColumnForm::Text(function) => {
                let text = pg_sys::OidOutputFunctionCall(function, datum);
                let bytes = core::ffi::CStr::from_ptr(text).to_bytes();
                out.text(if convert { datum::to_client(bytes) } else { bytes });
            }
        }
    }
}
