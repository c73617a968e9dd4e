//! JSON for a quarantined row, built without the local table, which may not exist.
#![allow(unsafe_code)]

use pg_ha_replication::protocol::codec::{Column as Value, Tuple};
use pgrx::pg_sys;

use crate::logical::apply::exec::json::{TOO_LARGE, UNCHANGED, UNREADABLE, append_string, append_value};
use crate::logical::apply::exec::target::{RemoteColumn, RemoteTable};
use crate::pg::datum::{Plain, to_server};
use crate::pg::subxact;
use crate::pg::xact;

/// Columns that a row lacks, and why.
pub(crate) type Omitted = Vec<(String, &'static str)>;

/// The columns that a tuple has, and those that are shown.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ShownColumns {
    /// All of a whole row.
    Row,
    /// The key of a whole row.
    KeyOfRow,
    /// A row that is the key alone.
    Key,
}

/// A row by the names of the provider's columns, as a JSON object in the server's encoding; with the columns that it
/// lacks. In a transaction with an active snapshot.
pub(crate) fn row(
    table: &RemoteTable,
    part: ShownColumns,
    row: &Tuple<'_>,
    limit: usize,
) -> (Vec<u8>, Omitted) {
    let has = |column: &&RemoteColumn| part != ShownColumns::Key || column.key;
    let (mut text, mut omitted) = (vec![b'{'], Omitted::new());
    for (column, value) in table.columns.iter().filter(has).zip(row.columns()) {
        if part == ShownColumns::KeyOfRow && !column.key {
            continue;
        }
        let start = text.len();
        if start > 1 {
            text.push(b',');
        }
        append_string(&to_server(&column.name), &mut text);
        text.push(b':');
        let mut written = append(column, value, &mut text);
        if text.len() > limit {
            written = Err(TOO_LARGE);
        }
        if let Err(reason) = written {
            text.truncate(start);
            omitted.push((column.name.clone(), reason));
        }
    }
    text.push(b'}');
    (text, omitted)
}

fn append(column: &RemoteColumn, value: Value<'_>, text: &mut Vec<u8>) -> Result<(), &'static str> {
    let bytes = match value {
        Value::Null => {
            text.extend_from_slice(b"null");
            return Ok(());
        }
        Value::Unchanged => return Err(UNCHANGED),
        Value::Text(bytes) => {
            append_string(bytes, text);
            return Ok(());
        }
        Value::Plain(bytes) | Value::Binary(bytes) => bytes,
    };
    let start = text.len();
    let mut append = || -> Result<(), &'static str> {
        // SAFETY: in a transaction with a snapshot; only built-in types come in these forms, and their functions get
        // values of their own. What they allocate goes with the subtransaction's caller.
        unsafe {
            let datum = match value {
                Value::Plain(_) => Plain::of(column.type_oid).and_then(|plain| plain.decode(bytes)),
                _ => receive_binary(column.type_oid, bytes),
            };
            append_value(column.type_oid, datum.ok_or(UNREADABLE)?, text);
        }
        Ok(())
    };
    // Fixed-width values and text raise nothing.
    let safe = matches!(value, Value::Plain(_)) && column.type_oid != pg_sys::JSONOID;
    let written = if safe {
        append()
    } else {
        subxact::run(append).unwrap_or(Err(UNREADABLE))
    };
    if written.is_err() {
        text.truncate(start);
    }
    written
}

/// A value of a built-in type from its binary form.
fn receive_binary(type_oid: pg_sys::Oid, bytes: &[u8]) -> Option<pg_sys::Datum> {
    xact::require();
    if type_oid.to_u32() >= pg_sys::FirstNormalObjectId {
        return None;
    }
    let (mut receive, mut io_param) = (pg_sys::InvalidOid, pg_sys::InvalidOid);
    let mut buffer = pg_sys::StringInfoData::default();
    // SAFETY: a built-in type; the function gets a buffer of its own.
    unsafe {
        pg_sys::getTypeBinaryInputInfo(type_oid, &mut receive, &mut io_param);
        pg_sys::initStringInfo(&mut buffer);
        pg_sys::appendBinaryStringInfo(
            &mut buffer,
            bytes.as_ptr().cast(),
            i32::try_from(bytes.len()).ok()?,
        );
        let datum = pg_sys::OidReceiveFunctionCall(receive, &mut buffer, io_param, -1);
        (buffer.cursor == buffer.len).then_some(datum)
    }
}

/// Whether the text is valid jsonb. A json value may have numbers or characters that jsonb rejects.
pub(crate) fn is_accepted(text: &[u8]) -> bool {
    let read = || -> Result<(), ()> {
        // SAFETY: in a transaction; the input function gets nul-terminated text of its own.
        unsafe {
            let copy: *mut u8 = pg_sys::palloc(text.len() + 1).cast();
            core::ptr::copy_nonoverlapping(text.as_ptr(), copy, text.len());
            *copy.add(text.len()) = 0;
            let input = pg_sys::Oid::from_u32(pg_sys::F_JSONB_IN);
            pg_sys::OidInputFunctionCall(input, copy.cast(), pg_sys::InvalidOid, -1);
        }
        Ok(())
    };
    matches!(subxact::run(read), Ok(Ok(())))
}
