//! Tuple building: converts remote values to datums and fills local slots with them.
#![allow(unsafe_code)]

use pg_ha_replication::protocol::codec::{Column as Value, OMITTED_VALUE, OldKind, Tuple};
use pgrx::pg_sys;

use super::ApplyError;
use super::applying::Applying;
use super::error_context::{ContextGuard, abbreviate};
use super::table::per_tuple_context;
use super::target::{LocalColumn, Target};
use crate::pg::datum::identifier;
use crate::pg::{stored_value, unguarded, xact};

impl Applying<'_> {
    /// Builds the new row in its slot. With `over` it starts from the local row, which preserves unsent columns and
    /// unchanged TOAST values. `missing_column` then identifies a column with such a value.
    pub(crate) fn build_row(&mut self, row: &Tuple<'_>, over: bool) -> Result<(), ApplyError> {
        self.missing_column = None;
        // SAFETY: the slots belong to the open table.
        unsafe {
            self.fill(row, self.new_row, over)?;
            if !over {
                let context = per_tuple_context(self.estate);
                for (column, expression) in &self.defaults {
                    let mut null = true;
                    let value = pg_sys::ExecEvalExpr(*expression, context, &mut null);
                    *(*self.new_row).tts_values.add(*column) = value;
                    *(*self.new_row).tts_isnull.add(*column) = null;
                }
            }
            Ok(())
        }
    }

    /// Builds a row that has only its key columns.
    pub(super) fn fill_key(&mut self, kind: OldKind, row: &Tuple<'_>) -> Result<(), ApplyError> {
        let target = self.target;
        // SAFETY: the slot has as many columns as the table.
        unsafe {
            let slot = self.new_row;
            clear(slot);
            for (position, value) in row.columns().enumerate() {
                let position = match kind {
                    OldKind::Full => position,
                    OldKind::Key => target.key_columns.get(position).copied().unwrap_or(usize::MAX),
                };
                if let Some(column) = target.columns.get(position) {
                    let datum = datum_of(target, column, &value)?;
                    *(*slot).tts_isnull.add(column.index) = datum.is_none();
                    *(*slot).tts_values.add(column.index) = datum.unwrap_or(pg_sys::Datum::from(0));
                }
            }
            pg_sys::ExecStoreVirtualTuple(slot);
            Ok(())
        }
    }

    /// # Safety
    /// `slot` is a virtual slot of this table.
    pub(crate) unsafe fn fill(
        &mut self,
        row: &Tuple<'_>,
        slot: *mut pg_sys::TupleTableSlot,
        over: bool,
    ) -> Result<(), ApplyError> {
        let target = self.target;
        // SAFETY: both arrays have as many members as the table has columns; by-reference values copied from the
        // local row stay pinned with it.
        unsafe {
            let natts = (*(*slot).tts_tupleDescriptor).natts as usize;
            let (values, nulls) = ((*slot).tts_values, (*slot).tts_isnull);
            if over {
                pg_sys::ExecClearTuple(slot);
                pg_sys::slot_getallattrs(self.found_row());
                core::ptr::copy_nonoverlapping((*self.local_row).tts_values, values, natts);
                core::ptr::copy_nonoverlapping((*self.local_row).tts_isnull, nulls, natts);
            } else {
                clear(slot);
            }
            for (col_idx, (column, value)) in target.columns.iter().zip(row.columns()).enumerate() {
                if matches!(value, Value::Unchanged) {
                    // A merge column does not need an unchanged value.
                    if !target.is_merged(col_idx) {
                        self.missing_column = Some(col_idx);
                    }
                    continue;
                }
                // Most values are of this kind.
                let plain = match (value, column.plain) {
                    (Value::Plain(bytes), Some(plain)) => plain.decode(bytes),
                    _ => None,
                };
                let datum = match plain {
                    None => datum_of(target, column, &value)?,
                    datum => datum,
                };
                *nulls.add(column.index) = datum.is_none();
                *values.add(column.index) = datum.unwrap_or(pg_sys::Datum::from(0));
            }
            for (column, value) in &target.late {
                let value = value
                    .as_ref()
                    .map_or(Value::Null, |text| Value::Text(text.as_bytes()));
                let datum = datum_of(target, column, &value)?;
                *nulls.add(column.index) = datum.is_none();
                *values.add(column.index) = datum.unwrap_or(pg_sys::Datum::from(0));
            }
            // It raises nothing.
            unguarded::ExecStoreVirtualTuple(slot);
            Ok(())
        }
    }
}

/// Makes all columns of a virtual slot null; ExecStoreVirtualTuple is still to come.
///
/// # Safety
/// `slot` is a virtual slot.
pub(crate) unsafe fn clear(slot: *mut pg_sys::TupleTableSlot) {
    // SAFETY: both arrays have as many members as the descriptor has columns.
    unsafe {
        // Of a virtual slot it raises nothing.
        unguarded::clear_slot(slot);
        let count = (*(*slot).tts_tupleDescriptor).natts as usize;
        core::slice::from_raw_parts_mut((*slot).tts_values, count).fill(pg_sys::Datum::from(0));
        core::slice::from_raw_parts_mut((*slot).tts_isnull, count).fill(true);
    }
}

/// Converts a remote value to a datum in the current memory context; None is null.
pub(crate) fn datum_of(
    target: &Target,
    column: &LocalColumn,
    value: &Value<'_>,
) -> Result<Option<pg_sys::Datum>, ApplyError> {
    xact::require();
    let bad = |length| ApplyError::BadValue {
        table: target.name.clone(),
        column: column.name.clone(),
        length,
    };
    // SAFETY: text is copied and nul-terminated before the input function sees it; the receive function gets a
    // buffer of its own.
    unsafe {
        match value {
            Value::Null | Value::Unchanged => Ok(None),
            Value::Text(OMITTED_VALUE) | Value::Binary(OMITTED_VALUE) => omitted(target, column),
            Value::Plain(OMITTED_VALUE) if column.plain.is_none() => omitted(target, column),
            Value::Plain(bytes) => {
                if let Some(plain) = column.plain {
                    return plain.decode(bytes).map(Some).ok_or_else(|| bad(bytes.len()));
                }
                let Some((plain, foreign)) = column.foreign.as_ref().and_then(|foreign| {
                    let plain = foreign.plain?;
                    Some((plain, foreign))
                }) else {
                    return Err(bad(bytes.len()));
                };
                let datum = plain.decode(bytes).ok_or_else(|| bad(bytes.len()))?;
                let text = output_text(foreign.output, datum);
                Ok(Some(input(target, column, text)))
            }
            Value::Text(bytes) => {
                let text: *mut core::ffi::c_char = pg_sys::palloc(bytes.len() + 1).cast();
                core::ptr::copy_nonoverlapping(bytes.as_ptr().cast(), text, bytes.len());
                *text.add(bytes.len()) = 0;
                Ok(Some(input(target, column, text)))
            }
            Value::Binary(bytes) => {
                let _context = ContextGuard(|| {
                    let length = bytes.len();
                    format!(
                        "{}, binary value of length {length}",
                        column_context(target, column)
                    )
                });
                if let Some(receive) = column.receive {
                    let datum = receive_binary(receive, column.io_param, column.typmod, bytes);
                    return datum.map(Some).ok_or_else(|| bad(bytes.len()));
                }
                let Some((receive, foreign)) = column.foreign.as_ref().and_then(|foreign| {
                    let receive = foreign.receive?;
                    Some((receive, foreign))
                }) else {
                    return Err(bad(bytes.len()));
                };
                let datum =
                    receive_binary(receive, foreign.io_param, -1, bytes).ok_or_else(|| bad(bytes.len()))?;
                let text = output_text(foreign.output, datum);
                Ok(Some(input(target, column, text)))
            }
        }
    }
}

/// Converts a remote value to the text form of the local column's type.
pub(super) fn text_of(
    target: &Target,
    column: &LocalColumn,
    value: &Value<'_>,
) -> Result<Option<String>, ApplyError> {
    // SAFETY: the output function is the type's own.
    unsafe {
        let datum = datum_of(target, column, value)?;
        Ok(datum.map(|datum| identifier(output_text(column.output, datum))))
    }
}

/// Converts a value of the provider's type to text. Timestamps use GMT, as they do in a table copy.
///
/// # Safety
/// The function is the type's output function.
unsafe fn output_text(output: pg_sys::Oid, datum: pg_sys::Datum) -> *mut core::ffi::c_char {
    /// The session's time zone, put back when an error unwinds too.
    struct Local(*mut pg_sys::pg_tz);
    impl Drop for Local {
        fn drop(&mut self) {
            // SAFETY: a variable of this process; time zones live as long as it does.
            unsafe { pg_sys::session_timezone = self.0 };
        }
    }
    // SAFETY: as above.
    unsafe {
        let greenwich = pg_sys::pg_tzset(c"GMT".as_ptr());
        let _local = Local(pg_sys::session_timezone);
        if !greenwich.is_null() {
            pg_sys::session_timezone = greenwich;
        }
        pg_sys::OidOutputFunctionCall(output, datum)
    }
}

/// Decodes a value from its binary form; None if the receive function leaves bytes unread.
///
/// # Safety
/// The function is a type's receive function, with its own parameter.
unsafe fn receive_binary(
    receive: *mut pg_sys::FmgrInfo,
    io_param: pg_sys::Oid,
    typmod: i32,
    bytes: &[u8],
) -> Option<pg_sys::Datum> {
    let mut buffer = pg_sys::StringInfoData::default();
    // SAFETY: the function gets a buffer of its own.
    unsafe {
        pg_sys::initStringInfo(&mut buffer);
        pg_sys::appendBinaryStringInfo(&mut buffer, bytes.as_ptr().cast(), bytes.len() as i32);
        let datum = pg_sys::ReceiveFunctionCall(receive, &mut buffer, io_param, typmod);
        (buffer.cursor == buffer.len).then_some(datum)
    }
}

/// For messages.
fn column_context(target: &Target, column: &LocalColumn) -> String {
    format!("column \"{}\" of table \"{}\"", column.name, target.name)
}

/// # Safety
/// `text` is nul-terminated.
unsafe fn input(target: &Target, column: &LocalColumn, text: *mut core::ffi::c_char) -> pg_sys::Datum {
    let _context = ContextGuard(|| {
        // SAFETY: the text is there for as long as it is read.
        let value = unsafe { identifier(text) };
        format!(
            "{}, value \"{}\"",
            column_context(target, column),
            abbreviate(&value)
        )
    });
    if let Some(type_oid) = column
        .with_domains
        .filter(|type_oid| stored_value::has_domain(*type_oid))
    {
        // SAFETY: the column's own type, and nul-terminated text.
        return unsafe { stored_value::input(type_oid, column.typmod, text) };
    }
    // SAFETY: the type's own input function with its own parameters, kept in the target's memory.
    unsafe { pg_sys::InputFunctionCall(column.input, text, column.io_param, column.typmod) }
}

/// Rejects a change whose row the provider could not send whole.
#[cold]
fn omitted(target: &Target, column: &LocalColumn) -> ! {
    report!(ERRCODE_PROGRAM_LIMIT_EXCEEDED, "provider could not send a row of table {}", target.name)
    .detail(format!(
        "It omitted the value of column \"{}\", because the row is larger than 1 GB or the type's output function failed. \
         Its server log has the cause.",
        column.name
    ))
    .hint("Discard the change with ha.exception_discard(). Then change the value on the provider, and run ha.table_repair() or ha.sub_resync_table().")
    .raise()
}
