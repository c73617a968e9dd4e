//! The normal form of a key value: the same bytes for all values that the key's index treats as equal.
//!
//! The text of a value does not do for that: `Ann` equals `ann` in `citext`, and `1.0` equals `1.00`. Nor do the types'
//! hash functions, since some ignore part of the value (the sign of a `numeric`). Digests of normal forms are stored, and
//! copied between nodes, so the forms must never change.
#![allow(unsafe_code)]

use std::ffi::CStr;

use pg_ha_replication::conflict::key_text::normalize_numbers;
use pgrx::{IntoDatum, pg_sys};

use crate::pg::{compat, spi, xact};

/// How equal values of a type can differ.
enum Kind {
    /// They cannot, or pg_ha does not know the type; see [`KeyType::agrees_with`].
    Exact,
    /// In trailing zeros, or in the sign of zero.
    Numbers,
    /// A month equals 30 days, and a day 24 hours.
    Interval,
    Text {
        ignores_case: bool,
        ignores_padding: bool,
        nondeterministic: bool,
    },
    /// In their elements, which have this type.
    Array(pg_sys::Oid),
    Record,
}

/// What a B-tree operator class tells of its equality.
struct OperatorClass {
    is_built_in: bool,
    input: pg_sys::Oid,
    /// The name of its comparison function, if that is written in C.
    comparison: String,
    /// It declares that equal values have the same bytes.
    has_equal_images: bool,
}

impl OperatorClass {
    fn of(class: pg_sys::Oid) -> Result<Option<OperatorClass>, spi::Error> {
        let sql = "SELECT o.oid < 16384, opcintype, coalesce(min(prosrc) FILTER (WHERE amprocnum = 1), ''), \
                          coalesce(bool_or(amprocnum = 4 AND prosrc = 'btequalimage'), false) \
                     FROM pg_opclass o \
                     LEFT JOIN pg_amproc ON (amprocfamily, amproclefttype, amprocrighttype) = (opcfamily, opcintype, opcintype) \
                     LEFT JOIN pg_proc p ON p.oid = amproc \
                    WHERE o.oid = $1 GROUP BY 1, 2";
        spi::read_one(
            sql,
            &[class.into()],
            columns!(OperatorClass: is_built_in, input, comparison, has_equal_images),
        )
    }
}

/// A type, as an index compares it.
#[derive(Clone, Copy)]
pub(super) struct KeyType {
    /// Not a domain.
    oid: pg_sys::Oid,
    typmod: i32,
    collation: pg_sys::Oid,
}

impl KeyType {
    pub(super) fn new(oid: pg_sys::Oid, mut typmod: i32, collation: pg_sys::Oid) -> KeyType {
        xact::require();
        // SAFETY: a catalog lookup, which raises an error for an unknown type.
        let oid = unsafe { pg_sys::getBaseTypeAndTypmod(oid, &mut typmod) };
        KeyType {
            oid,
            typmod,
            collation,
        }
    }

    /// Whether equal values can have different texts.
    pub(super) fn has_variants(self) -> bool {
        xact::require();

        match self.kind() {
            Kind::Exact => false,
            Kind::Array(element) => KeyType::new(element, self.typmod, self.collation).has_variants(),
            Kind::Record => self.fields().iter().any(|(_, field)| field.has_variants()),
            Kind::Numbers | Kind::Interval | Kind::Text { .. } => true,
        }
    }

    /// Whether two values have one normal form exactly if they are equal for this B-tree operator class.
    pub(super) fn agrees_with(self, class: pg_sys::Oid) -> Result<bool, spi::Error> {
        let Some(class) = OperatorClass::of(class)? else {
            return Ok(false);
        };
        // An index may compare one type of string as another.
        if class.is_built_in && class.input == pg_sys::TEXTOID {
            return Ok(true);
        }
        if class.input == pg_sys::BPCHAROID && self.oid != pg_sys::BPCHAROID {
            return Ok(false);
        }
        if let Some((subtype, subtype_class)) = self.bounds()? {
            let has_form = !subtype.has_variants() || matches!(self.kind(), Kind::Numbers);
            return Ok(class.is_built_in && has_form && subtype.agrees_with(subtype_class)?);
        }
        let parts = match self.kind() {
            Kind::Text {
                ignores_case: true, ..
            } => return Ok(matches!(&*class.comparison, "citext_cmp" | "citext_pattern_cmp")),
            Kind::Numbers | Kind::Interval | Kind::Text { .. } => return Ok(class.is_built_in),
            // The comparison of `tsquery` ignores weights and prefixes.
            Kind::Exact if class.is_built_in => return Ok(self.oid != pg_sys::TSQUERYOID),
            Kind::Exact => {
                return Ok(class.has_equal_images || matches!(&*class.comparison, "ltree_cmp" | "hstore_cmp"));
            }
            Kind::Array(element) => vec![KeyType::new(element, self.typmod, self.collation)],
            Kind::Record if class.comparison == "btrecordimagecmp" => return Ok(!self.has_variants()),
            Kind::Record => self.fields().into_iter().map(|(_, field)| field).collect(),
        };
        for part in parts {
            // SAFETY: a catalog lookup of a type that exists.
            let default = unsafe { pg_sys::GetDefaultOpClass(part.oid, pg_sys::BTREE_AM_OID) };
            if !part.agrees_with(default)? {
                return Ok(false);
            }
        }
        Ok(class.is_built_in)
    }

    /// The type of the bounds of a range or multirange, and the operator class that compares them.
    fn bounds(self) -> Result<Option<(KeyType, pg_sys::Oid)>, spi::Error> {
        let sql =
            "SELECT rngsubtype, rngcollation, rngsubopc FROM pg_range WHERE $1 IN (rngtypid, rngmultitypid)";
        spi::read_one(sql, &[self.oid.into()], |row| {
            Ok((KeyType::new(row.get(1)?, -1, row.get(2)?), row.get(3)?))
        })
    }

    /// The normal form of a value.
    ///
    /// # Safety
    /// In a transaction, under the canonical output settings; `value` has this type.
    pub(super) unsafe fn normalize(self, value: pg_sys::Datum) -> Vec<u8> {
        // SAFETY: the caller's promise; each function gets arguments of its own types.
        unsafe {
            match self.kind() {
                Kind::Exact => self.print(value),
                Kind::Numbers => normalize_numbers(&self.print(value)),
                Kind::Interval => {
                    let interval = &*value.cast_mut_ptr::<pg_sys::Interval>();
                    let days = i128::from(interval.month) * 30 + i128::from(interval.day);
                    (days * 86_400_000_000 + i128::from(interval.time))
                        .to_string()
                        .into_bytes()
                }
                Kind::Text {
                    ignores_case,
                    ignores_padding,
                    nondeterministic,
                } => {
                    let mut text = self.print(value);
                    while ignores_padding && text.last() == Some(&b' ') {
                        text.pop();
                    }
                    if ignores_case {
                        text = lowercase(&text);
                    }
                    if nondeterministic {
                        text = collation_hash(&text, self.collation);
                    }
                    text
                }
                Kind::Array(element) => self.normalize_array(element, value),
                Kind::Record => {
                    let record = pg_sys::pg_detoast_datum(value.cast_mut_ptr()).cast();
                    let mut normal = Vec::new();
                    for (number, field) in self.fields() {
                        let mut null = false;
                        let value = pg_sys::GetAttributeByNum(record, number, &mut null);
                        append_part(&mut normal, (!null).then(|| field.normalize(value)).as_deref());
                    }
                    normal
                }
            }
        }
    }

    /// # Safety
    /// As [`Self::normalize`].
    unsafe fn normalize_array(self, element: pg_sys::Oid, value: pg_sys::Datum) -> Vec<u8> {
        let (mut length, mut by_value, mut align) = (0, false, 0);
        let (mut values, mut nulls, mut count) = (core::ptr::null_mut(), core::ptr::null_mut(), 0);
        // SAFETY: the caller's promise; an array's header is followed by its dimensions and then their lower bounds.
        unsafe {
            let array: *mut pg_sys::ArrayType = pg_sys::pg_detoast_datum(value.cast_mut_ptr()).cast();
            let shape = core::slice::from_raw_parts(array.add(1).cast::<i32>(), 2 * (*array).ndim as usize);
            let mut normal: Vec<u8> = shape
                .iter()
                .flat_map(|number| format!("{number},").into_bytes())
                .collect();
            pg_sys::get_typlenbyvalalign(element, &mut length, &mut by_value, &mut align);
            pg_sys::deconstruct_array(
                array,
                element,
                length.into(),
                by_value,
                align,
                &mut values,
                &mut nulls,
                &mut count,
            );
            let element = KeyType::new(element, self.typmod, self.collation);
            for index in 0..count as usize {
                let part = (!*nulls.add(index)).then(|| element.normalize(*values.add(index)));
                append_part(&mut normal, part.as_deref());
            }
            normal
        }
    }

    fn kind(self) -> Kind {
        xact::require();
        // SAFETY: catalog lookups of a type and a collation that exist.
        unsafe {
            let text = |ignores_case, ignores_padding| {
                let nondeterministic = self.collation != pg_sys::InvalidOid
                    && !pg_sys::get_collation_isdeterministic(self.collation);
                if ignores_case || ignores_padding || nondeterministic {
                    Kind::Text {
                        ignores_case,
                        ignores_padding,
                        nondeterministic,
                    }
                } else {
                    Kind::Exact
                }
            };
            match self.oid {
                // With a fixed scale or length, equal values have the same text.
                pg_sys::NUMERICOID if self.typmod >= 0 => Kind::Exact,
                pg_sys::BPCHAROID => text(false, self.typmod < 0),
                pg_sys::NUMERICOID | pg_sys::FLOAT4OID | pg_sys::FLOAT8OID | pg_sys::JSONBOID => {
                    Kind::Numbers
                }
                pg_sys::INTERVALOID => Kind::Interval,
                pg_sys::TEXTOID | pg_sys::VARCHAROID | pg_sys::NAMEOID => text(false, false),
                oid => match pg_sys::get_typtype(oid) as u8 {
                    pg_sys::TYPTYPE_COMPOSITE => Kind::Record,
                    pg_sys::TYPTYPE_RANGE => range_kind(oid),
                    pg_sys::TYPTYPE_MULTIRANGE => range_kind(pg_sys::get_multirange_range(oid)),
                    _ if CStr::from_ptr(pg_sys::get_func_name(self.output())) == c"citextout" => {
                        text(true, false)
                    }
                    _ => match pg_sys::get_element_type(oid) {
                        pg_sys::InvalidOid => Kind::Exact,
                        element => Kind::Array(element),
                    },
                },
            }
        }
    }

    /// The fields of a composite type, with their numbers.
    fn fields(self) -> Vec<(i16, KeyType)> {
        xact::require();
        // SAFETY: the copy of the descriptor is freed after its last use.
        unsafe {
            let descriptor = pg_sys::lookup_rowtype_tupdesc_copy(self.oid, -1);
            let fields = (0..(*descriptor).natts as usize)
                .map(|index| compat::attribute(descriptor, index))
                .filter(|field| !field.attisdropped)
                .map(|field| {
                    (
                        field.attnum,
                        KeyType::new(field.atttypid, field.atttypmod, field.attcollation),
                    )
                })
                .collect();
            pg_sys::FreeTupleDesc(descriptor);
            fields
        }
    }

    fn output(self) -> pg_sys::Oid {
        xact::require();
        let (mut output, mut varlena) = (pg_sys::InvalidOid, false);
        // SAFETY: a catalog lookup that writes to two local variables.
        unsafe { pg_sys::getTypeOutputInfo(self.oid, &mut output, &mut varlena) };
        output
    }

    /// # Safety
    /// As [`Self::normalize`].
    unsafe fn print(self, value: pg_sys::Datum) -> Vec<u8> {
        // SAFETY: the type's own output function, which returns nul-terminated text.
        unsafe { CStr::from_ptr(pg_sys::OidOutputFunctionCall(self.output(), value)) }
            .to_bytes()
            .to_vec()
    }
}

/// Appends one part of a key, or of a container, so that its end is unambiguous. None is a NULL.
pub(super) fn append_part(text: &mut Vec<u8>, part: Option<&[u8]>) {
    let Some(part) = part else { return text.push(b'-') };
    text.extend_from_slice(decimal(part.len() as i64, &mut [0; 20]));
    text.push(b':');
    text.extend_from_slice(part);
}

/// Prints a number at the end of `digits`, without allocating.
pub(super) fn decimal(number: i64, digits: &mut [u8; 20]) -> &[u8] {
    let (mut rest, mut start) = (number.unsigned_abs(), digits.len());
    loop {
        start -= 1;
        digits[start] = b'0' + (rest % 10) as u8;
        rest /= 10;
        if rest == 0 {
            break;
        }
    }
    if number < 0 {
        start -= 1;
        digits[start] = b'-';
    }
    &digits[start..]
}

fn range_kind(range: pg_sys::Oid) -> Kind {
    xact::require();
    // SAFETY: catalog lookups, which raise an error for an unknown type.
    match unsafe { pg_sys::getBaseType(pg_sys::get_range_subtype(range)) } {
        pg_sys::NUMERICOID | pg_sys::FLOAT4OID | pg_sys::FLOAT8OID => Kind::Numbers,
        _ => Kind::Exact,
    }
}

/// `text` as a datum of type `text`, which is laid out like `bytea`.
fn text_datum(text: &[u8]) -> pg_sys::Datum {
    text.into_datum().unwrap_or(pg_sys::Datum::null())
}

/// As `citext` does it: by the database's collation, whatever the column's.
///
/// # Safety
/// In a transaction; `text` is in the server's encoding.
unsafe fn lowercase(text: &[u8]) -> Vec<u8> {
    // SAFETY: lower(text) returns a text that is not toasted.
    unsafe {
        let function = pg_sys::F_LOWER_TEXT.into();
        let lower = pg_sys::OidFunctionCall1Coll(function, pg_sys::DEFAULT_COLLATION_OID, text_datum(text));
        pgrx::varlena_to_byte_slice(lower.cast_mut_ptr()).to_vec()
    }
}

/// 128 bits of hash of the text's sort key, which is all that the server exposes of it.
///
/// # Safety
/// As [`lowercase`]; the collation exists.
unsafe fn collation_hash(text: &[u8], collation: pg_sys::Oid) -> Vec<u8> {
    let (function, text) = (pg_sys::F_HASHTEXTEXTENDED.into(), text_datum(text));
    // SAFETY: hashtextextended(text, bigint) returns a bigint.
    let hash =
        |seed: i64| unsafe { pg_sys::OidFunctionCall2Coll(function, collation, text, seed.into()) }.value();
    format!("{:016x}{:016x}", hash(1), hash(2)).into_bytes()
}
