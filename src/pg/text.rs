//! `text`, `text[]`, `name` and `jsonb` as arguments and results of SQL functions, in any server encoding.
//!
//! Use these types in every `#[pg_extern]` signature. pgrx's `String`, `&str` and `JsonB` take the database to be UTF-8:
//! elsewhere they panic on the way in and store other characters on the way out.

use std::ffi::CStr;

use pgrx::callconv::{Arg, ArgAbi, BoxRet, FcInfo};
use pgrx::datum::{FromDatum, IntoDatum};
use pgrx::pg_sys::{self, Datum, Oid};
use pgrx::pgrx_sql_entity_graph::metadata::{
    ArgumentError, ReturnsError, ReturnsRef, SqlMappingRef, SqlTranslatable, TypeOrigin,
};

use super::encoding;

/// A value of type `text`.
pub(crate) struct Text(pub(crate) String);

/// A value of type `text[]`.
pub(crate) struct TextArray(pub(crate) Vec<Option<String>>);

/// A value of type `jsonb`.
pub(crate) struct Json(pub(crate) serde_json::Value);

/// A value of type `name`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Name(pub(crate) String);

impl Text {
    /// # Safety
    /// The datum is a text.
    unsafe fn read(datum: Datum) -> Text {
        // SAFETY: the caller's promise; a copy that detoasting made is freed after it was read.
        unsafe {
            let value = pg_sys::pg_detoast_datum_packed(datum.cast_mut_ptr());
            let text = encoding::decode(pgrx::varlena_to_byte_slice(value));
            if value != datum.cast_mut_ptr() {
                pg_sys::pfree(value.cast());
            }
            Text(text)
        }
    }

    fn write(self) -> Datum {
        let bytes = encoding::encode(&self.0);
        // SAFETY: copies that many bytes.
        Datum::from(unsafe { pg_sys::cstring_to_text_with_len(bytes.as_ptr().cast(), bytes.len() as i32) })
    }
}

impl TextArray {
    /// # Safety
    /// The datum is an array of text.
    unsafe fn read(datum: Datum) -> TextArray {
        // SAFETY: each element of the array is a text.
        TextArray(unsafe { elements(datum, |element| Text::read(element).0) })
    }

    fn write(self) -> Datum {
        let elements: Vec<Option<Text>> = self.0.into_iter().map(|element| element.map(Text)).collect();
        elements.into_datum().unwrap_or(Datum::null())
    }

    /// The elements that are not null.
    pub(crate) fn present(self) -> Vec<String> {
        self.0.into_iter().flatten().collect()
    }
}

/// Reads each element that is not null.
///
/// # Safety
/// The datum is an array of text.
unsafe fn elements<T>(array: Datum, read: impl Fn(Datum) -> T) -> Vec<Option<T>> {
    let (mut values, mut nulls, mut count) = (std::ptr::null_mut(), std::ptr::null_mut(), 0);
    // SAFETY: the caller's promise; the server fills both lists with `count` members.
    unsafe {
        pg_sys::deconstruct_array(
            pg_sys::pg_detoast_datum(array.cast_mut_ptr()).cast(),
            pg_sys::TEXTOID,
            -1,
            false,
            pg_sys::TYPALIGN_INT as _,
            &mut values,
            &mut nulls,
            &mut count,
        );
        (0..count as usize)
            .map(|index| (!*nulls.add(index)).then(|| read(*values.add(index))))
            .collect()
    }
}

impl Json {
    /// # Safety
    /// The datum is a jsonb.
    unsafe fn read(datum: Datum) -> Json {
        // SAFETY: the datum is a jsonb, whose text is copied.
        match serde_json::from_str(&encoding::decode(&unsafe { jsonb_text(datum) })) {
            Ok(value) => Json(value),
            Err(error) => report!(ERRCODE_INVALID_PARAMETER_VALUE, "cannot read JSON value")
                .detail(super::error::sentence(&error.to_string()))
                .hint("Use less deeply nested values, and numbers within the range of double precision.")
                .raise(),
        }
    }

    fn write(self) -> Datum {
        jsonb_of(&self.0.to_string())
    }
}

/// The bytes that jsonb's output function writes.
///
/// # Safety
/// The datum is a jsonb.
unsafe fn jsonb_text(datum: Datum) -> Vec<u8> {
    // SAFETY: the caller's promise; the function returns a palloc'd, zero-terminated text.
    unsafe {
        let text = pg_sys::OidOutputFunctionCall(Oid::from_u32(pg_sys::F_JSONB_OUT), datum);
        let bytes = CStr::from_ptr(text).to_bytes().to_vec();
        pg_sys::pfree(text.cast());
        bytes
    }
}

/// Parses JSON, which never has a zero byte.
fn jsonb_of(text: &str) -> Datum {
    let text = encoding::c_string(text).unwrap_or_default();
    let input = Oid::from_u32(pg_sys::F_JSONB_IN);
    // SAFETY: the function only reads the zero-terminated text.
    unsafe { pg_sys::OidInputFunctionCall(input, text.as_ptr().cast_mut(), pg_sys::InvalidOid, -1) }
}

impl Name {
    /// # Safety
    /// The datum is a name, which points to a zero-terminated string.
    unsafe fn read(datum: Datum) -> Name {
        // SAFETY: a name ends with a zero byte, and is copied.
        Name(encoding::decode(
            unsafe { CStr::from_ptr(datum.cast_mut_ptr()) }.to_bytes(),
        ))
    }

    fn write(self) -> Datum {
        const SIZE: usize = pg_sys::NAMEDATALEN as usize;
        let bytes = encoding::encode(&self.0);
        // SAFETY: palloc0 returns SIZE zeroed bytes or raises; the clipped length is less, so that a zero byte ends the
        // name.
        unsafe {
            let length = pg_sys::pg_mbcliplen(bytes.as_ptr().cast(), bytes.len() as i32, SIZE as i32 - 1);
            let target = pg_sys::palloc0(SIZE).cast::<u8>();
            std::ptr::copy_nonoverlapping(bytes.as_ptr(), target, length as usize);
            Datum::from(target)
        }
    }
}

impl From<Text> for String {
    fn from(Text(text): Text) -> String {
        text
    }
}

impl From<Name> for String {
    fn from(Name(text): Name) -> String {
        text
    }
}

impl From<Vec<String>> for TextArray {
    fn from(elements: Vec<String>) -> TextArray {
        TextArray(elements.into_iter().map(Some).collect())
    }
}

/// Implements the traits that pgrx needs for a type that has `read` and `write`.
macro_rules! sql_type {
    ($type:ident, $oid:expr, $sql:literal) => {
        impl IntoDatum for $type {
            fn into_datum(self) -> Option<Datum> {
                Some(self.write())
            }

            fn type_oid() -> Oid {
                $oid
            }
        }

        impl FromDatum for $type {
            unsafe fn from_polymorphic_datum(datum: Datum, is_null: bool, _type: Oid) -> Option<Self> {
                // SAFETY: the caller promises a datum of this type.
                (!is_null).then(|| unsafe { Self::read(datum) })
            }
        }

        // SAFETY: unboxes exactly what FromDatum does, from the argument's own datum.
        unsafe impl<'fcx> ArgAbi<'fcx> for $type {
            unsafe fn unbox_arg_unchecked(arg: Arg<'_, 'fcx>) -> Self {
                let index = arg.index();
                // SAFETY: our handwritten SQL declares the argument with this type.
                unsafe { arg.unbox_arg_using_from_datum() }
                    .unwrap_or_else(|| unreachable!("argument {index} is null, though it is not an Option"))
            }
        }

        // SAFETY: hands the datum to the function call that it is the result of.
        unsafe impl BoxRet for $type {
            unsafe fn box_into<'fcx>(self, fcinfo: &mut FcInfo<'fcx>) -> pgrx::datum::Datum<'fcx> {
                // SAFETY: a datum of the declared type, allocated in the current memory context.
                unsafe { fcinfo.return_raw_datum(self.write()) }
            }
        }

        // SAFETY: the type is built into SQL under this name.
        unsafe impl SqlTranslatable for $type {
            const TYPE_IDENT: &'static str = concat!("pg_ha::", stringify!($type));
            const TYPE_ORIGIN: TypeOrigin = TypeOrigin::External;
            const ARGUMENT_SQL: Result<SqlMappingRef, ArgumentError> = Ok(SqlMappingRef::literal($sql));
            const RETURN_SQL: Result<ReturnsRef, ReturnsError> =
                Ok(ReturnsRef::One(SqlMappingRef::literal($sql)));
        }
    };
}

sql_type!(Text, pg_sys::TEXTOID, "text");
sql_type!(TextArray, pg_sys::TEXTARRAYOID, "text[]");
sql_type!(Json, pg_sys::JSONBOID, "jsonb");
sql_type!(Name, pg_sys::NAMEOID, "name");

/// Converts a datum that pgrx made of a string, of strings or of JSON, and whose bytes are therefore UTF-8. Other datums
/// come back as they are.
///
/// # Safety
/// The datum is of this type, and not toasted.
pub(super) unsafe fn from_utf8_datum(datum: Datum, type_oid: Oid) -> Datum {
    // SAFETY: the datum is a varlena in line, so its header gives its length.
    unsafe {
        let string = |text: Datum| {
            String::from_utf8_lossy(pgrx::varlena_to_byte_slice(text.cast_mut_ptr())).into_owned()
        };
        match type_oid {
            pg_sys::TEXTOID => Text(string(datum)).write(),
            pg_sys::TEXTARRAYOID => TextArray(elements(datum, string)).write(),
            pg_sys::JSONBOID => jsonb_of(&String::from_utf8_lossy(&jsonb_text(datum))),
            _ => datum,
        }
    }
}
