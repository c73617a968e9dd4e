//! Stored values: input of a value that a table already holds, here or on another node, without its domains' constraints.
//!
//! PostgreSQL checks those when a value is made, and never again. A stored value may therefore violate one that is
//! `NOT VALID`, or that depends on the time or the session. The input functions of arrays and composite types would
//! check the domains inside, so such a value is first split into texts.

use std::ffi::{c_char, c_int};

use pgrx::pg_sys::{self, Datum, Oid};

use super::compat;

/// Whether values of a type are or contain those of a domain. A range over a domain does not count. In a transaction.
pub(crate) fn has_domain(type_oid: Oid) -> bool {
    // SAFETY: lookups of an existing type; the descriptor is a copy.
    unsafe {
        match pg_sys::get_typtype(type_oid) as u8 {
            pg_sys::TYPTYPE_DOMAIN => true,
            pg_sys::TYPTYPE_COMPOSITE => {
                let desc = pg_sys::lookup_rowtype_tupdesc_copy(type_oid, -1);
                let found = fields(desc).any(|field| has_domain(field.atttypid));
                pg_sys::FreeTupleDesc(desc);
                found
            }
            _ => element_of(type_oid).is_some_and(has_domain),
        }
    }
}

/// Whether [`has_domain`] is true, or could become so by a change of a composite type. In a transaction.
pub(crate) fn may_have_domain(type_oid: Oid) -> bool {
    // SAFETY: a lookup of an existing type.
    let kind = unsafe { pg_sys::get_typtype(type_oid) } as u8;
    matches!(kind, pg_sys::TYPTYPE_DOMAIN | pg_sys::TYPTYPE_COMPOSITE)
        || element_of(type_oid).is_some_and(may_have_domain)
}

/// Converts a value's text to a datum in the current memory context.
///
/// # Safety
/// In a transaction; the type exists, and the text is nul-terminated.
pub(crate) unsafe fn input(type_oid: Oid, mut typmod: i32, text: *mut c_char) -> Datum {
    // SAFETY: each function gets a type of the kind that it is for.
    unsafe {
        let base = pg_sys::getBaseTypeAndTypmod(type_oid, &mut typmod);
        if has_domain(base) {
            match element_of(base) {
                None => return input_record(base, text),
                Some(element) if layout_of(element).delimiter == b',' => {
                    return input_array(element, typmod, text);
                }
                Some(_) => {}
            }
        }
        let (mut function, mut parameter) = (pg_sys::InvalidOid, pg_sys::InvalidOid);
        pg_sys::getTypeInputInfo(base, &mut function, &mut parameter);
        pg_sys::OidInputFunctionCall(function, text, parameter, typmod)
    }
}

fn element_of(type_oid: Oid) -> Option<Oid> {
    // SAFETY: a catalog lookup.
    Some(unsafe { pg_sys::get_element_type(type_oid) }).filter(|element| *element != pg_sys::InvalidOid)
}

/// The fields that have not been dropped.
///
/// # Safety
/// The descriptor outlives the result.
unsafe fn fields<'a>(desc: pg_sys::TupleDesc) -> impl Iterator<Item = &'a pg_sys::FormData_pg_attribute> {
    // SAFETY: the descriptor is alive.
    let count = unsafe { (*desc).natts } as usize;
    // SAFETY: it has that many attributes.
    let all = (0..count).map(move |index| unsafe { compat::attribute(desc, index) });
    all.filter(|field| !field.attisdropped)
}

struct Layout {
    length: i16,
    by_value: bool,
    alignment: c_char,
    delimiter: u8,
}

fn layout_of(type_oid: Oid) -> Layout {
    let (mut length, mut by_value, mut alignment, mut delimiter) = (0, false, 0, 0);
    let (mut parameter, mut function) = (pg_sys::InvalidOid, pg_sys::InvalidOid);
    // SAFETY: a catalog lookup into local variables.
    unsafe {
        pg_sys::get_type_io_data(
            type_oid,
            pg_sys::IOFuncSelector::IOFunc_input,
            &mut length,
            &mut by_value,
            &mut alignment,
            &mut delimiter,
            &mut parameter,
            &mut function,
        );
    }
    Layout {
        length,
        by_value,
        alignment,
        delimiter: delimiter as u8,
    }
}

/// # Safety
/// As [`input`]; the text is that of an array with commas between its elements.
unsafe fn input_array(element: Oid, typmod: i32, text: *mut c_char) -> Datum {
    // SAFETY: the header of an array is followed by the lengths of its dimensions, and then by their lower bounds.
    unsafe {
        let texts: *mut pg_sys::ArrayType =
            pg_sys::OidInputFunctionCall(pg_sys::F_ARRAY_IN.into(), text, pg_sys::TEXTOID, -1).cast_mut_ptr();
        let (mut values, mut nulls, mut count) = (core::ptr::null_mut(), core::ptr::null_mut(), 0);
        let alignment = pg_sys::TYPALIGN_INT as c_char;
        pg_sys::deconstruct_array(
            texts,
            pg_sys::TEXTOID,
            -1,
            false,
            alignment,
            &mut values,
            &mut nulls,
            &mut count,
        );
        for index in (0..count as usize).filter(|index| !*nulls.add(*index)) {
            let value: *mut Datum = values.add(index);
            *value = input(element, typmod, pg_sys::text_to_cstring((*value).cast_mut_ptr()));
        }
        let (layout, dimensions, lengths) = (layout_of(element), (*texts).ndim, texts.add(1).cast::<c_int>());
        Datum::from(pg_sys::construct_md_array(
            values,
            nulls,
            dimensions,
            lengths,
            lengths.add(dimensions as usize),
            element,
            c_int::from(layout.length),
            layout.by_value,
            layout.alignment,
        ))
    }
}

/// # Safety
/// As [`input`]; the type is a composite one.
unsafe fn input_record(type_oid: Oid, text: *mut c_char) -> Datum {
    // SAFETY: the record of texts has a field for each of the type's; both descriptors are in the current memory context.
    unsafe {
        let desc = pg_sys::lookup_rowtype_tupdesc_copy(type_oid, -1);
        let of_texts = pg_sys::CreateTemplateTupleDesc(fields(desc).count() as c_int);
        for number in 1..=(*of_texts).natts as i16 {
            pg_sys::TupleDescInitEntry(of_texts, number, c"field".as_ptr(), pg_sys::TEXTOID, -1, 0);
        }
        compat::column::finalize(of_texts);
        let typmod = (*pg_sys::BlessTupleDesc(of_texts)).tdtypmod;
        let texts = pg_sys::OidInputFunctionCall(pg_sys::F_RECORD_IN.into(), text, pg_sys::RECORDOID, typmod);
        let count = (*desc).natts as usize;
        let (mut values, mut nulls) = (vec![Datum::null(); count], vec![true; count]);
        for (number, field) in (1..).zip(fields(desc)) {
            let index = field.attnum as usize - 1;
            let value = pg_sys::GetAttributeByNum(texts.cast_mut_ptr(), number, &mut nulls[index]);
            if !nulls[index] {
                values[index] = input(
                    field.atttypid,
                    field.atttypmod,
                    pg_sys::text_to_cstring(value.cast_mut_ptr()),
                );
            }
        }
        let row = pg_sys::heap_form_tuple(desc, values.as_mut_ptr(), nulls.as_mut_ptr());
        pg_sys::HeapTupleHeaderGetDatum((*row).t_data)
    }
}
