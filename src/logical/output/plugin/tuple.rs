//! Tuple encoding: converts WAL rows to columns of the stream.
#![allow(unsafe_code)]

use pg_ha_replication::protocol::codec::Encoder;
use pgrx::pg_sys;

use crate::logical::output::relation::{Column, Published};
use crate::logical::output::session::{ColumnForm, Session};
use crate::pg::datum;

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
        for column in &published.columns {
            let index = column.index;
            if key_only && !column.key {
                continue;
            }
            if nulls[index] {
                out.null();
                continue;
            }
            let datum = datums[index];
            if column.varlena && datum::is_external_ondisk(datum) {
                // The WAL holds no copy of a TOAST value that an update left alone.
                out.unchanged();
                continue;
            }
            write_value(column, datum, convert, out);
        }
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
