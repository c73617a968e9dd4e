//! Lookup in the server's table of settings.

use std::ffi::CStr;

use pgrx::pg_sys;

/// The server's record of a setting, or null if there is none. It lives as long as the process.
pub(crate) fn find(name: &CStr) -> *mut pg_sys::config_generic {
    #[cfg(feature = "pg15")]
    // SAFETY: the array has as many elements as the server says, each with a zero-terminated name. The server keeps it in
    // this order.
    unsafe {
        let count = usize::try_from(pg_sys::GetNumConfigOptions()).unwrap_or_default();
        let settings = std::slice::from_raw_parts(pg_sys::get_guc_variables(), count);
        let folded = |byte: &u8| byte.to_ascii_lowercase() as std::ffi::c_char;
        let found = settings.binary_search_by(|setting| {
            let known = CStr::from_ptr((**setting).name).to_bytes();
            known.iter().map(folded).cmp(name.to_bytes().iter().map(folded))
        });
        found.map_or(std::ptr::null_mut(), |index| settings[index])
    }
    #[cfg(not(feature = "pg15"))]
    // SAFETY: a hash lookup that creates no placeholder and raises nothing.
    unsafe {
        pg_sys::find_option(name.as_ptr(), false, true, pg_sys::DEBUG5 as i32)
    }
}

/// Marks a setting's value as the built-in default, so that a value of any source can replace it.
///
/// # Safety
/// The record is the server's own.
pub(crate) unsafe fn forget_source(record: &mut pg_sys::config_generic) {
    // From 16 on the settings with another source are in a list. One that stayed there would be linked again by its next
    // change, and RESET ALL would then loop forever.
    #[cfg(not(feature = "pg15"))]
    if record.source != pg_sys::GucSource::PGC_S_DEFAULT {
        let (previous, next) = (record.nondef_link.prev, record.nondef_link.next);
        // SAFETY: the record is in that circular list, so it has both neighbours.
        unsafe {
            (*previous).next = next;
            (*next).prev = previous;
        }
    }
    record.source = pg_sys::GucSource::PGC_S_DEFAULT;
    record.reset_source = pg_sys::GucSource::PGC_S_DEFAULT;
}

/// Whether the record of any setting passes `test`.
pub(crate) fn any(test: impl Fn(&pg_sys::config_generic) -> bool) -> bool {
    // SAFETY: the array has as many records as the server says. From 16 on it is a copy, which is freed here.
    unsafe {
        #[cfg(feature = "pg15")]
        let (settings, count) = (pg_sys::get_guc_variables(), pg_sys::GetNumConfigOptions());
        #[cfg(not(feature = "pg15"))]
        let (settings, count) = {
            let mut count = 0;
            (pg_sys::get_guc_variables(&raw mut count), count)
        };
        let found = (0..usize::try_from(count).unwrap_or_default()).any(|index| test(&**settings.add(index)));
        #[cfg(not(feature = "pg15"))]
        pg_sys::pfree(settings.cast());
        found
    }
}

/// The fields that only a text setting has.
///
/// # Safety
/// The record is the server's own, and of that kind.
pub(crate) unsafe fn string_fields(record: *mut pg_sys::config_generic) -> *mut pg_sys::config_string {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
    {
        record.cast()
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
    // SAFETY: only an address within the record is computed.
    unsafe {
        &raw mut (*record).__bindgen_anon_1._string
    }
}

/// The built-in default of an integer setting.
pub(crate) fn integer_default(name: &CStr) -> Option<i32> {
    let record = find(name);
    // SAFETY: the record is null or the server's own, and its kind says which fields it has.
    unsafe {
        if record.as_ref()?.vartype != pg_sys::config_type::PGC_INT {
            return None;
        }
        #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
        return Some((*record.cast::<pg_sys::config_int>()).boot_val);
        #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
        return Some((*record).__bindgen_anon_1._int.boot_val);
    }
}

/// The value of `standard_conforming_strings`, which cannot be turned off from 19 on.
pub(crate) fn has_conforming_strings() -> bool {
    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
    // SAFETY: a variable of this process.
    unsafe {
        pg_sys::standard_conforming_strings
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
    true
}

/// The place of a setting's present value. It hashes as that value.
#[derive(Clone, Copy)]
pub(crate) enum Variable {
    Boolean(*const bool),
    Integer(*const i32),
    Real(*const f64),
    Text(*const *mut std::ffi::c_char),
}

impl std::hash::Hash for Variable {
    #[inline]
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        // SAFETY: only `variables` makes one, from a variable that lives as long as the process. A text is null or ends with
        // a zero byte.
        unsafe {
            match *self {
                Variable::Boolean(value) => (*value).hash(state),
                Variable::Integer(value) => (*value).hash(state),
                Variable::Real(value) => (*value).to_bits().hash(state),
                Variable::Text(text) => (*text).as_ref().map(|text| CStr::from_ptr(text)).hash(state),
            }
        }
    }
}

/// The variables of the settings that are `wanted`, by their name and flags.
pub(crate) fn variables(wanted: impl Fn(&CStr, u32) -> bool) -> Vec<Variable> {
    use pg_sys::config_type::{PGC_BOOL, PGC_ENUM, PGC_INT, PGC_REAL};

    #[cfg(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18"))]
    macro_rules! variable {
        ($record:ident, $kind:ident, $member:ident) => {
            (*std::ptr::from_ref($record).cast::<pg_sys::$kind>()).variable
        };
    }
    #[cfg(not(any(feature = "pg15", feature = "pg16", feature = "pg17", feature = "pg18")))]
    macro_rules! variable {
        ($record:ident, $kind:ident, $member:ident) => {
            $record.__bindgen_anon_1.$member.variable
        };
    }
    let found = std::cell::RefCell::new(Vec::new());
    any(|record| {
        // SAFETY: the record is the server's own, and its kind says which fields it has.
        unsafe {
            if wanted(CStr::from_ptr(record.name), record.flags.cast_unsigned()) {
                found.borrow_mut().push(match record.vartype {
                    PGC_BOOL => Variable::Boolean(variable!(record, config_bool, _bool)),
                    PGC_INT => Variable::Integer(variable!(record, config_int, _int)),
                    PGC_ENUM => Variable::Integer(variable!(record, config_enum, _enum)),
                    PGC_REAL => Variable::Real(variable!(record, config_real, _real)),
                    _ => Variable::Text(variable!(record, config_string, _string)),
                });
            }
        }
        false
    });
    found.into_inner()
}
