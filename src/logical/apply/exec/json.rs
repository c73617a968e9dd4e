//! JSON rendering of a conflict's rows, for the conflict history.
//!
//! Rows are rendered while the local row is still in its slot, and as the table owner: output functions and casts to
//! json of user-defined types are the owner's code. An error in that code must not stop a stream that would continue
//! without a history, so the code runs in a subtransaction. A value that cannot be rendered as JSON is rendered as
//! text, or omitted and listed. Built-in types need no subtransaction.
#![allow(unsafe_code)]

use std::ffi::CStr;
use std::panic::AssertUnwindSafe;

use pg_ha_replication::conflict::Plan;
use pg_ha_replication::conflict::types::{Conflict, ConflictType};
use pg_ha_replication::protocol::codec::{Column as Value, OldKind, Tuple};
use pgrx::{PgSqlErrorCode, PgTryBuilder, pg_sys};

use crate::logical::apply::exec::applying::Applying;
use crate::logical::apply::exec::build_tuple::datum_of;
use crate::logical::apply::exec::table::KeyChange;
use crate::logical::apply::exec::target::{LocalColumn, LookupKey, Target};
use crate::logical::apply::exec::{ApplyError, ConflictResolver, LookupResult, error_context};
use crate::pg::compat;
use crate::pg::xact;

/// The rows of a conflict: JSON objects in the server's encoding, by the names of the local columns.
pub(crate) struct ConflictRows {
    /// The search key.
    pub(crate) key: Vec<u8>,
    /// The local row; None if it did not exist.
    pub(crate) local: Option<Vec<u8>>,
    /// The remote row; None for a delete.
    pub(crate) remote: Option<Vec<u8>>,
    /// The omitted columns with their reasons, if any.
    pub(crate) omitted: Option<Vec<u8>>,
}

/// Renders a local row that is removed without a row change, as by TRUNCATE. `limit` is in bytes.
///
/// # Safety
/// As [`object`]; the slot holds a row of the target.
pub(crate) unsafe fn of_local(
    target: &Target,
    row: *mut pg_sys::TupleTableSlot,
    limit: usize,
) -> ConflictRows {
    let mut omitted = Vec::new();
    // SAFETY: the slot keeps its row until both objects are rendered.
    unsafe {
        let mut key = local_members(row);
        if let LookupKey::Index { columns, .. } = &target.key {
            let index = |member: &JsonColumn<'_, '_>| member.attribute.attnum as usize - 1;
            key.retain(|member| {
                columns
                    .iter()
                    .any(|col_idx| target.columns[*col_idx].index == index(member))
            });
        }
        ConflictRows {
            key: object(target, "key", key, limit, &mut omitted),
            local: Some(object(
                target,
                "local_row",
                local_members(row),
                limit,
                &mut omitted,
            )),
            remote: None,
            omitted: omitted_json(&omitted),
        }
    }
}

/// A value that does not fit `ha.conflict_max_row_size`.
pub(crate) const TOO_LARGE: &str = "too large";
/// An unchanged TOAST value, which the provider did not send.
pub(crate) const UNCHANGED: &str = "unchanged";
/// A value on which its type's input or output function fails.
pub(crate) const UNREADABLE: &str = "unreadable";

/// The limit for callers that need the whole row: PostgreSQL's MaxAllocSize.
const WHOLE: usize = 0x3FFF_FFFF;

/// One column of a row.
struct JsonColumn<'m, 'a> {
    attribute: &'m pg_sys::FormData_pg_attribute,
    value: ValueSource<'m, 'a>,
}

enum ValueSource<'m, 'a> {
    Null,
    Local(pg_sys::Datum),
    Remote(&'m LocalColumn, Value<'a>),
}

impl Applying<'_> {
    /// Reports the plan's conflict, if any, with its rows.
    pub(crate) fn report_conflict(
        &self,
        plan: &Plan,
        found: LookupResult,
        change: KeyChange<'_, '_, '_>,
        resolver: &mut dyn ConflictResolver,
    ) {
        let Some(conflict) = plan.conflict else { return };
        let rows = resolver
            .apply_context()
            .row_size_limit
            .map(|limit| self.rows(limit, found.exists(), change.search, change.new));
        resolver.report_conflict(change.kind, conflict, rows);
    }

    /// Reports a unique conflict with a row of another key, which is in the slot `conflicting`.
    ///
    /// # Safety
    /// That slot is of this table.
    pub(crate) unsafe fn report_unique_conflict(
        &mut self,
        conflict: Conflict,
        conflicting: *mut pg_sys::TupleTableSlot,
        change: KeyChange<'_, '_, '_>,
        resolver: &mut dyn ConflictResolver,
    ) {
        let local = core::mem::replace(&mut self.table.local_row, conflicting);
        let rows = resolver
            .apply_context()
            .row_size_limit
            .map(|limit| self.rows(limit, true, change.search, change.new));
        self.table.local_row = local;
        resolver.report_conflict(change.kind, conflict, rows);
    }

    /// Calls the table's resolver function for this conflict type. `resolver` keeps the result.
    pub(crate) fn call_resolver(
        &self,
        kind: ConflictType,
        found: LookupResult,
        change: KeyChange<'_, '_, '_>,
        resolver: &mut dyn ConflictResolver,
    ) -> Result<(), ApplyError> {
        let rows = self.rows(WHOLE, found.exists(), change.search, change.new);
        resolver.call_resolver(self.target, kind, rows)
    }

    fn rows(
        &self,
        limit: usize,
        found: bool,
        search: (OldKind, &Tuple<'_>),
        new: Option<&Tuple<'_>>,
    ) -> ConflictRows {
        let target = self.target;
        // SAFETY: the slot keeps its row while that is rendered.
        unsafe {
            let mut omitted = Vec::new();
            let mut write =
                |row, members: Vec<JsonColumn<'_, '_>>| object(target, row, members, limit, &mut omitted);
            let key = write("key", key_members(self, search));
            let local = found.then(|| write("local_row", local_members(self.found_row())));
            let remote = new.map(|new| write("remote_row", remote_members(self, search, new)));
            ConflictRows {
                key,
                local,
                remote,
                omitted: omitted_json(&omitted),
            }
        }
    }
}

/// # Safety
/// The slot holds a row for as long as they are used.
unsafe fn local_members<'m>(row: *mut pg_sys::TupleTableSlot) -> Vec<JsonColumn<'m, 'm>> {
    // SAFETY: the slot has as many values as its descriptor has columns.
    unsafe {
        let desc = (*row).tts_tupleDescriptor;
        pg_sys::slot_getallattrs(row);
        (0..(*desc).natts as usize)
            .map(|index| (index, compat::attribute(desc, index)))
            .filter(|(_, attribute)| !attribute.attisdropped)
            .map(|(index, attribute)| JsonColumn {
                attribute,
                value: if *(*row).tts_isnull.add(index) {
                    ValueSource::Null
                } else {
                    ValueSource::Local(*(*row).tts_values.add(index))
                },
            })
            .collect()
    }
}

fn key_members<'m, 'a>(
    change: &Applying<'m>,
    (kind, search): (OldKind, &Tuple<'a>),
) -> Vec<JsonColumn<'m, 'a>> {
    let target = change.target;
    let is_key = |col_idx: usize| match &target.key {
        LookupKey::Index { columns, .. } => columns.contains(&col_idx),
        LookupKey::Full | LookupKey::None => true,
    };
    search
        .columns()
        .enumerate()
        .filter_map(|(position, value)| {
            // A key row has the key columns alone.
            let col_idx = match kind {
                OldKind::Full => position,
                OldKind::Key => *target.key_columns.get(position)?,
            };
            let column = target.columns.get(col_idx).filter(|_| is_key(col_idx))?;
            Some(JsonColumn {
                // SAFETY: the target's columns are those of its open table.
                attribute: unsafe { compat::attribute((*change.relation).rd_att, column.index) },
                value: ValueSource::Remote(column, value),
            })
        })
        .collect()
}

fn remote_members<'m, 'a>(
    change: &Applying<'m>,
    (kind, search): (OldKind, &Tuple<'a>),
    new: &Tuple<'a>,
) -> Vec<JsonColumn<'m, 'a>> {
    let target = change.target;
    target
        .columns
        .iter()
        .zip(new.columns())
        .enumerate()
        .map(|(col_idx, (column, value))| JsonColumn {
            // SAFETY: the target's columns are those of its open table.
            attribute: unsafe { compat::attribute((*change.relation).rd_att, column.index) },
            value: ValueSource::Remote(
                column,
                match value {
                    // A full old row has the unchanged value.
                    Value::Unchanged if kind == OldKind::Full => {
                        search.columns().nth(col_idx).unwrap_or(Value::Unchanged)
                    }
                    value => value,
                },
            ),
        })
        .collect()
}

type Omitted = (&'static str, Vec<u8>, &'static str);

fn object(
    target: &Target,
    row: &'static str,
    members: Vec<JsonColumn<'_, '_>>,
    limit: usize,
    omitted: &mut Vec<Omitted>,
) -> Vec<u8> {
    xact::require();
    let mut text = vec![b'{'];
    for member in &members {
        // SAFETY: a name is nul-terminated.
        let name = unsafe { CStr::from_ptr(member.attribute.attname.data.as_ptr()) }.to_bytes();
        let start = text.len();
        if start > 1 {
            text.push(b',');
        }
        append_string(name, &mut text);
        text.push(b':');
        let mut written = member.write(target, limit, &mut text);
        if text.len() > limit {
            written = Err(TOO_LARGE);
        }
        if let Err(reason) = written {
            text.truncate(start);
            omitted.push((row, name.to_vec(), reason));
        }
    }
    text.push(b'}');
    text
}

/// Renders the omitted columns as JSON: for each row, the columns and their reasons.
fn omitted_json(omitted: &[Omitted]) -> Option<Vec<u8>> {
    let mut text = Vec::new();
    let mut open = "";
    for (row, column, reason) in omitted {
        if open == *row {
            text.push(b',');
        } else {
            let between: &[u8] = if open.is_empty() { b"{" } else { b"}," };
            text.extend_from_slice(between);
            append_string(row.as_bytes(), &mut text);
            text.extend_from_slice(b":{");
            open = row;
        }
        append_string(column, &mut text);
        text.push(b':');
        append_string(reason.as_bytes(), &mut text);
    }
    if text.is_empty() {
        return None;
    }
    text.extend_from_slice(b"}}");
    Some(text)
}

impl JsonColumn<'_, '_> {
    fn write(&self, target: &Target, limit: usize, text: &mut Vec<u8>) -> Result<(), &'static str> {
        if matches!(self.value, ValueSource::Remote(_, Value::Unchanged)) {
            return Err(UNCHANGED);
        }
        let start = text.len();

        if self.is_safe() {
            return self.write_as(target, limit, false, text);
        }
        for as_text in [false, true] {
            let mut value = Vec::new();
            let written = in_subtransaction(|| self.write_as(target, limit, as_text, &mut value));
            if let Some(written) = written {
                text.truncate(start);
                text.extend_from_slice(&value);
                return written;
            }
        }

        Err(UNREADABLE)
    }

    /// Whether the value can be rendered without running code that could raise an error.
    fn is_safe(&self) -> bool {
        let type_oid = self.attribute.atttypid;
        let safe_output = type_oid.to_u32() < pg_sys::FirstNormalObjectId
            // jsonb rejects some json values: numbers out of range, and characters that text cannot hold.
            && type_oid != pg_sys::JSONOID
            && type_oid != pg_sys::JSONARRAYOID;
        let safe_input = match &self.value {
            ValueSource::Null | ValueSource::Local(_) | ValueSource::Remote(_, Value::Null) => true,
            ValueSource::Remote(column, value) => matches!(value, Value::Plain(_)) && column.plain.is_some(),
        };
        safe_output && safe_input
    }

    fn write_as(
        &self,
        target: &Target,
        limit: usize,
        as_text: bool,
        text: &mut Vec<u8>,
    ) -> Result<(), &'static str> {
        // SAFETY: values are of the column's type.
        unsafe {
            let datum = match &self.value {
                ValueSource::Null => None,
                ValueSource::Local(datum) => Some(*datum),
                ValueSource::Remote(column, value) => {
                    datum_of(target, column, value).map_err(|_| UNREADABLE)?
                }
            };
            let Some(datum) = datum else {
                text.extend_from_slice(b"null");
                return Ok(());
            };
            if self.attribute.attlen == -1 && pg_sys::toast_raw_datum_size(datum) as usize > limit {
                return Err(TOO_LARGE);
            }
            if as_text {
                append_string(printed(self.attribute.atttypid, datum), text);
            } else {
                append_value(self.attribute.atttypid, datum, text);
            }
            Ok(())
        }
    }
}

/// Writes a value as the server's `to_jsonb` does.
///
/// # Safety
/// As [`object`].
pub(crate) unsafe fn append_value(type_oid: pg_sys::Oid, datum: pg_sys::Datum, text: &mut Vec<u8>) {
    // SAFETY: the datum is of that type.
    unsafe {
        match type_oid {
            pg_sys::BOOLOID => {
                let value: &[u8] = if datum.value() as u8 != 0 {
                    b"true"
                } else {
                    b"false"
                };
                text.extend_from_slice(value);
            }
            pg_sys::INT2OID => text.extend_from_slice((datum.value() as i16).to_string().as_bytes()),
            pg_sys::INT4OID => text.extend_from_slice((datum.value() as i32).to_string().as_bytes()),
            pg_sys::INT8OID => text.extend_from_slice((datum.value() as i64).to_string().as_bytes()),
            pg_sys::FLOAT4OID | pg_sys::FLOAT8OID | pg_sys::NUMERICOID => {
                let number = printed(type_oid, datum);
                let is_number = number.iter().all(|byte| b"0123456789+-.eE".contains(byte));
                if is_number {
                    text.extend_from_slice(number);
                } else {
                    append_string(number, text);
                }
            }
            pg_sys::TEXTOID | pg_sys::VARCHAROID => append_string(printed(type_oid, datum), text),
            _ => {
                // to_jsonb takes its argument type from the call expression.
                let argument = pg_sys::makeNullConst(type_oid, -1, pg_sys::InvalidOid);
                let mut function = pg_sys::FmgrInfo::default();
                let to_jsonb = pg_sys::Oid::from_u32(pg_sys::F_TO_JSONB);
                pg_sys::fmgr_info(to_jsonb, &mut function);
                let call = pg_sys::makeFuncExpr(
                    to_jsonb,
                    pg_sys::JSONBOID,
                    pg_sys::lappend(core::ptr::null_mut(), argument.cast()),
                    pg_sys::InvalidOid,
                    pg_sys::InvalidOid,
                    pg_sys::CoercionForm::COERCE_EXPLICIT_CALL,
                );
                function.fn_expr = call.cast();
                let value = pg_sys::FunctionCall1Coll(&mut function, pg_sys::InvalidOid, datum);
                text.extend_from_slice(printed(pg_sys::JSONBOID, value));
            }
        }
    }
}

/// A value as its type's output function writes it.
///
/// # Safety
/// The datum is of that type; the text lives as long as the current memory context.
unsafe fn printed<'t>(type_oid: pg_sys::Oid, datum: pg_sys::Datum) -> &'t [u8] {
    let (mut output, mut varlena) = (pg_sys::InvalidOid, false);
    // SAFETY: the caller's promise; output functions return nul-terminated text.
    unsafe {
        pg_sys::getTypeOutputInfo(type_oid, &mut output, &mut varlena);
        CStr::from_ptr(pg_sys::OidOutputFunctionCall(output, datum)).to_bytes()
    }
}

/// Writes a JSON string. In every encoding of a server, bytes of ASCII stand for themselves alone.
pub(crate) fn append_string(bytes: &[u8], text: &mut Vec<u8>) {
    text.push(b'"');
    for byte in bytes {
        match byte {
            b'"' | b'\\' => text.extend_from_slice(&[b'\\', *byte]),
            0..0x20 => text.extend_from_slice(format!("\\u{byte:04x}").as_bytes()),
            _ => text.push(*byte),
        }
    }
    text.push(b'"');
}

/// Runs `work` in a subtransaction. Returns None if it raised an error and was rolled back.
fn in_subtransaction<R>(work: impl FnOnce() -> R) -> Option<R> {
    xact::require();
    // SAFETY: as PL/pgSQL's blocks with EXCEPTION do it: memory context and resource owner are the caller's again.
    unsafe {
        let (memory, owner) = (pg_sys::CurrentMemoryContext, pg_sys::CurrentResourceOwner);
        pg_sys::BeginInternalSubTransaction(core::ptr::null());
        pg_sys::MemoryContextSwitchTo(memory);
        let result = PgTryBuilder::new(AssertUnwindSafe(|| Some(work())))
            .catch_others(|error| {
                if concerns_the_worker(&error) {
                    error.rethrow()
                }
                None
            })
            .execute();
        if result.is_some() {
            pg_sys::ReleaseCurrentSubTransaction();
        } else {
            pg_sys::RollbackAndReleaseCurrentSubTransaction();
            // The error is not reported, so discard its context.
            error_context::take_context();
        }
        pg_sys::MemoryContextSwitchTo(memory);
        pg_sys::CurrentResourceOwner = owner;
        result
    }
}

/// Whether an error concerns the transaction or the process rather than the value.
fn concerns_the_worker(error: &pg_sys::panic::CaughtError) -> bool {
    use pg_sys::panic::CaughtError;
    let (CaughtError::PostgresError(report)
    | CaughtError::ErrorReport(report)
    | CaughtError::RustPanic { ereport: report, .. }) = error;
    matches!(
        report.sql_error_code(),
        PgSqlErrorCode::ERRCODE_T_R_DEADLOCK_DETECTED
            | PgSqlErrorCode::ERRCODE_T_R_SERIALIZATION_FAILURE
            | PgSqlErrorCode::ERRCODE_LOCK_NOT_AVAILABLE
            | PgSqlErrorCode::ERRCODE_QUERY_CANCELED
            | PgSqlErrorCode::ERRCODE_ADMIN_SHUTDOWN
            | PgSqlErrorCode::ERRCODE_OUT_OF_MEMORY
    )
}
