//! Column values between PostgreSQL's datums and the stream's forms.
//!
//! The common built-in types travel in the stream's own *plain* form (see the codec's documentation): little-endian
//! fixed-width numbers and raw text, which costs a copy and no function call on either side, and which all versions
//! and architectures understand. Other built-in types go in their binary send form between servers of one major
//! version, everything else as text.

use pg_ha_replication::protocol::codec::Encoder;
use pgrx::pg_sys;

use super::{compat, encoding};

/// Built-in types that have a plain form.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Plain {
    Bool,
    Char,
    Int2,
    Int4,
    Int8,
    Oid,
    Uuid,
    /// Variable-length types whose content is what it is: text, varchar, bpchar, json in the session's encoding.
    Text,
    Bytea,
    Name,
}

impl Plain {
    /// The plain form of a type, if it has one.
    pub(crate) fn of(type_oid: pg_sys::Oid) -> Option<Plain> {
        Some(match type_oid {
            pg_sys::BOOLOID => Plain::Bool,
            pg_sys::CHAROID => Plain::Char,
            pg_sys::INT2OID => Plain::Int2,
            // Floats, dates and times are their integer images: IEEE bits, days or microseconds since 2000.
            pg_sys::INT4OID | pg_sys::FLOAT4OID | pg_sys::DATEOID => Plain::Int4,
            pg_sys::INT8OID
            | pg_sys::FLOAT8OID
            | pg_sys::TIMEOID
            | pg_sys::TIMESTAMPOID
            | pg_sys::TIMESTAMPTZOID
            | pg_sys::MONEYOID => Plain::Int8,
            pg_sys::OIDOID => Plain::Oid,
            pg_sys::UUIDOID => Plain::Uuid,
            pg_sys::TEXTOID | pg_sys::VARCHAROID | pg_sys::BPCHAROID | pg_sys::JSONOID => Plain::Text,
            pg_sys::BYTEAOID => Plain::Bytea,
            pg_sys::NAMEOID => Plain::Name,
            _ => return None,
        })
    }

    /// Appends the plain form of a non-null value.
    ///
    /// # Safety
    /// `datum` is a value of the type, not an out-of-line TOAST pointer whose table cannot be read now.
    pub(crate) unsafe fn encode(self, datum: pg_sys::Datum, convert: bool, out: &mut Encoder) {
        match self {
            Plain::Bool | Plain::Char => out.plain(&[datum.value() as u8]),
            Plain::Int2 => out.plain(&(datum.value() as i16).to_le_bytes()),
            Plain::Int4 => out.plain(&(datum.value() as i32).to_le_bytes()),
            Plain::Int8 => out.plain(&(datum.value() as i64).to_le_bytes()),
            Plain::Oid => out.plain(&(datum.value() as u32).to_le_bytes()),
            Plain::Uuid => {
                // SAFETY: a uuid datum points to 16 bytes.
                out.plain(unsafe { core::slice::from_raw_parts(datum.cast_mut_ptr::<u8>(), 16) });
            }
            Plain::Text | Plain::Bytea => {
                // SAFETY: the datum is a varlena; detoasting gives one whose bytes can be read, and copies only
                // where the value was compressed or out of line.
                unsafe {
                    let value = pg_sys::pg_detoast_datum_packed(datum.cast_mut_ptr());
                    let bytes = pgrx::varlena_to_byte_slice(value);
                    if convert && self == Plain::Text {
                        out.plain(to_client(bytes));
                    } else {
                        out.plain(bytes);
                    }
                }
            }
            Plain::Name => {
                // SAFETY: a name datum points to a nul-terminated array of NAMEDATALEN bytes.
                let bytes = unsafe { core::ffi::CStr::from_ptr(datum.cast_mut_ptr()).to_bytes() };
                if convert {
                    // SAFETY: `bytes` is text in the server's encoding.
                    out.plain(unsafe { to_client(bytes) });
                } else {
                    out.plain(bytes);
                }
            }
        }
    }

    /// The datum of a plain form, allocated in the current memory context; None when the length does not fit.
    pub(crate) fn decode(self, bytes: &[u8]) -> Option<pg_sys::Datum> {
        Some(match self {
            Plain::Bool => pg_sys::Datum::from(*single(bytes)? != 0),
            // The server extends the sign only where C's `char` has one, and it compares whole datums.
            Plain::Char => pg_sys::Datum::from(*single(bytes)? as core::ffi::c_char),
            Plain::Int2 => pg_sys::Datum::from(i16::from_le_bytes(bytes.try_into().ok()?)),
            Plain::Int4 => pg_sys::Datum::from(i32::from_le_bytes(bytes.try_into().ok()?)),
            Plain::Int8 => pg_sys::Datum::from(i64::from_le_bytes(bytes.try_into().ok()?)),
            Plain::Oid => pg_sys::Datum::from(u32::from_le_bytes(bytes.try_into().ok()?)),
            Plain::Uuid => {
                if bytes.len() != 16 {
                    return None;
                }
                // SAFETY: palloc gives 16 writable bytes.
                unsafe { copy(bytes, pg_sys::palloc(16).cast()) }
            }
            Plain::Text | Plain::Bytea => {
                let size = bytes.len() + pg_sys::VARHDRSZ as usize;
                // SAFETY: palloc gives `size` writable, aligned bytes: header, then content.
                unsafe {
                    let value: *mut pg_sys::varlena = pg_sys::palloc(size).cast();
                    pg_sys::SET_VARSIZE_4B!(value, size as i32).get();
                    copy(bytes, value.cast::<u8>().add(pg_sys::VARHDRSZ as usize));
                    pg_sys::Datum::from(value)
                }
            }
            Plain::Name => {
                const NAME: usize = pg_sys::NAMEDATALEN as usize;
                if bytes.len() >= NAME {
                    return None;
                }
                // SAFETY: palloc0 gives NAMEDATALEN zeroed bytes, more than the name is long.
                unsafe { copy(bytes, pg_sys::palloc0(NAME).cast()) }
            }
        })
    }
}

fn single(bytes: &[u8]) -> Option<&u8> {
    (bytes.len() == 1).then(|| bytes.first()).flatten()
}

/// # Safety
/// `to` has room for `bytes`.
unsafe fn copy(bytes: &[u8], to: *mut u8) -> pg_sys::Datum {
    // SAFETY: the caller's promise; fresh memory does not overlap the input.
    unsafe { core::ptr::copy_nonoverlapping(bytes.as_ptr(), to, bytes.len()) };
    pg_sys::Datum::from(to)
}

/// Whether a datum is a pointer to a value that stands in a TOAST table.
///
/// # Safety
/// `datum` is a varlena.
pub(crate) unsafe fn is_external_ondisk(datum: pg_sys::Datum) -> bool {
    // SAFETY: the first bytes of every varlena give its kind (postgres.h: VARATT_IS_EXTERNAL_ONDISK).
    unsafe {
        let value = datum.cast_mut_ptr::<pg_sys::varlena>();
        pg_sys::VARATT_IS_1B_E!(value)
            && (*value.cast::<pg_sys::varattrib_1b_e>()).va_tag as u32
                == pg_sys::vartag_external::VARTAG_ONDISK
    }
}

/// Replaces values of a decoded row that the WAL holds no copy of by those of the old row, where that has them: an
/// update logs a TOAST value that it left alone with the old key only.
///
/// # Safety
/// Both arrays hold a row with this descriptor; `old` is another one, and outlives the use of the arrays.
pub(crate) unsafe fn complete_from(
    desc: pg_sys::TupleDesc,
    datums: *mut pg_sys::Datum,
    nulls: *mut bool,
    old: pg_sys::HeapTuple,
) {
    // SAFETY: all arrays have an element for each column of the descriptor.
    unsafe {
        for index in 0..(*desc).natts as usize {
            if *nulls.add(index)
                || compat::attribute(desc, index).attlen != -1
                || !is_external_ondisk(*datums.add(index))
            {
                continue;
            }
            let mut null = true;
            let datum = pg_sys::heap_getattr(old, index as i32 + 1, desc, &mut null);
            if !null {
                *datums.add(index) = datum;
            }
        }
    }
}

/// Text of the server's encoding in the session's.
///
/// # Safety
/// In a process with a database; the result lives as long as the current memory context.
pub(crate) unsafe fn to_client(bytes: &[u8]) -> &[u8] {
    // SAFETY: the conversion returns its input, or nul-terminated memory of the current context.
    unsafe {
        let converted = pg_sys::pg_server_to_client(bytes.as_ptr().cast(), bytes.len() as i32);
        if converted.cast_const().cast() == bytes.as_ptr() {
            bytes
        } else {
            core::ffi::CStr::from_ptr(converted).to_bytes()
        }
    }
}

/// Text in the server's encoding.
pub(crate) fn to_server(text: &str) -> Vec<u8> {
    encoding::encode(text).into_owned()
}

/// Text of the server (an identifier, say) in UTF-8.
///
/// # Safety
/// `name` is nul-terminated text in the server's encoding.
pub(crate) unsafe fn identifier(name: *const core::ffi::c_char) -> String {
    // SAFETY: the text ends with a zero byte, and is copied.
    encoding::decode(unsafe { core::ffi::CStr::from_ptr(name) }.to_bytes())
}

/// Whether the type has an equality operator, which `json` and `point` lack. In a transaction.
pub(crate) fn has_equality(type_oid: pg_sys::Oid) -> bool {
    // SAFETY: the look-up raises an error, or returns an entry that lives as long as the process.
    unsafe {
        (*pg_sys::lookup_type_cache(type_oid, pg_sys::TYPECACHE_EQ_OPR as i32)).eq_opr != pg_sys::InvalidOid
    }
}

/// Whether values of the type may travel in PostgreSQL's binary form: a built-in type (only those have the same number
/// everywhere, and binary forms name types by number; what initdb makes by SQL has not) with functions both ways. In a
/// transaction.
pub(crate) fn has_binary_form(type_oid: pg_sys::Oid) -> bool {
    if type_oid.to_u32() >= pg_sys::FirstGenbkiObjectId
        || is_oid_alias(type_oid)
        || has_incomplete_receive(type_oid)
    {
        return false;
    }
    // SAFETY: a catalog look-up, released again.
    unsafe {
        let tuple = pg_sys::SearchSysCache1(
            pg_sys::SysCacheIdentifier::TYPEOID as _,
            pg_sys::Datum::from(type_oid),
        );
        if tuple.is_null() {
            return false;
        }
        let form: *const pg_sys::FormData_pg_type = pg_sys::GETSTRUCT!(tuple).get().cast();
        let both = (*form).typsend != pg_sys::InvalidOid && (*form).typreceive != pg_sys::InvalidOid;
        let is_composite = (*form).typtype as u8 == pg_sys::TYPTYPE_COMPOSITE;
        pg_sys::ReleaseSysCache(tuple);
        // The functions of arrays and of the catalogs' row types call those of their parts, which may have none.
        let element = pg_sys::get_element_type(type_oid);
        both && !is_composite && (element == pg_sys::InvalidOid || has_binary_form(element))
    }
}

/// The type whose functions read the values of a type. A copy of a catalog can have columns of `pg_node_tree`, which
/// is stored and written as text, and which refuses all input.
pub(crate) fn read_as(type_oid: pg_sys::Oid) -> pg_sys::Oid {
    match type_oid {
        pg_sys::PG_NODE_TREEOID => pg_sys::TEXTOID,
        other => other,
    }
}

/// Types whose receive function rejects some output of their send function: empty vectors and, in recent minor
/// releases, empty text search queries.
fn has_incomplete_receive(type_oid: pg_sys::Oid) -> bool {
    matches!(
        type_oid,
        pg_sys::INT2VECTOROID | pg_sys::OIDVECTOROID | pg_sys::TSQUERYOID
    )
}

/// OID alias types. Their numbers differ between servers, while their text form is a name.
pub(crate) fn is_oid_alias(type_oid: pg_sys::Oid) -> bool {
    matches!(
        type_oid,
        pg_sys::REGPROCOID
            | pg_sys::REGPROCEDUREOID
            | pg_sys::REGOPEROID
            | pg_sys::REGOPERATOROID
            | pg_sys::REGCLASSOID
            | pg_sys::REGCOLLATIONOID
            | pg_sys::REGTYPEOID
            | pg_sys::REGROLEOID
            | pg_sys::REGNAMESPACEOID
            | pg_sys::REGCONFIGOID
            | pg_sys::REGDICTIONARYOID
            | pg_sys::REGPROCARRAYOID
            | pg_sys::REGPROCEDUREARRAYOID
            | pg_sys::REGOPERARRAYOID
            | pg_sys::REGOPERATORARRAYOID
            | pg_sys::REGCLASSARRAYOID
            | pg_sys::REGCOLLATIONARRAYOID
            | pg_sys::REGTYPEARRAYOID
            | pg_sys::REGROLEARRAYOID
            | pg_sys::REGNAMESPACEARRAYOID
            | pg_sys::REGCONFIGARRAYOID
            | pg_sys::REGDICTIONARYARRAYOID
    ) || super::compat::column::NEWER_OID_ALIASES.contains(&type_oid)
}

// Exported by the server and not bound by pgrx.
unsafe extern "C-unwind" {
    /// utils/datum.h: whether two values are the same bytes, TOAST aside.
    fn datum_image_eq(
        first: pg_sys::Datum,
        second: pg_sys::Datum,
        by_value: bool,
        length: core::ffi::c_int,
    ) -> bool;
}

/// Whether two values are the same bytes, TOAST aside.
///
/// # Safety
/// Both are values of a type of this length.
pub(crate) unsafe fn same_image(
    first: pg_sys::Datum,
    second: pg_sys::Datum,
    by_value: bool,
    length: i16,
) -> bool {
    if by_value {
        return first.value() == second.value();
    }
    // SAFETY: both datums point to values of this length.
    unsafe { pg_sys::ffi::pg_guard_ffi_boundary(|| datum_image_eq(first, second, false, i32::from(length))) }
}

/// The place of a row.
pub(crate) fn item_pointer(
    block: pg_sys::BlockNumber,
    offset: pg_sys::OffsetNumber,
) -> pg_sys::ItemPointerData {
    let mut place = pg_sys::ItemPointerData::default();
    pgrx::itemptr::u64_to_item_pointer(u64::from(block) << 32 | u64::from(offset), &mut place);
    place
}
