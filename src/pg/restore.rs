//! A session that restores a dump: how it is recognized, and the rows of its COPY.

use std::cell::Cell;
use std::ffi::CStr;
use std::ptr::null_mut;

use pgrx::pg_sys::{self, Oid};

use super::utility::members;
use super::{datum, encoding, server, xact};

thread_local! {
    static IS_REPLAYED: Cell<bool> = const { Cell::new(false) };
}

/// Whether the session has the settings with which pg_dump begins every script, and pg_restore every connection.
///
/// Migrations turn `check_function_bodies` off too, so that alone is not enough. `--enable-row-security` is the only option
/// that changes one of these settings.
#[inline]
pub(crate) fn is_running() -> bool {
    may_be_running() && has_other_settings()
}

/// False if [`is_running`] is. Raises nothing.
#[inline]
pub(crate) fn may_be_running() -> bool {
    // SAFETY: a variable of this process.
    !unsafe { pg_sys::check_function_bodies }
}

#[cold]
fn has_other_settings() -> bool {
    let is = |name, value| server::setting(name).as_deref() == Some(value);
    !server::runs_extension_script()
        && (is("row_security", "off")
            || super::search_path::is_empty() && is("client_min_messages", "warning"))
}

/// Whether the running statement is one of a restore, in this session or on the node that has sent it.
pub(crate) fn is_origin_of_statement() -> bool {
    IS_REPLAYED.get() || is_running()
}

/// Runs a statement of another node, which a restore may have run there.
pub(crate) fn replay<R>(is_restored: bool, work: impl FnOnce() -> R) -> R {
    struct Reset(bool);
    impl Drop for Reset {
        fn drop(&mut self) {
            IS_REPLAYED.set(self.0);
        }
    }
    let _reset = Reset(IS_REPLAYED.replace(is_restored));
    work()
}

/// Whether a statement has the form in which dumps load rows: `COPY table (columns) FROM stdin`.
pub(crate) fn is_plain_copy(copy: &pg_sys::CopyStmt) -> bool {
    copy.is_from
        && copy.filename.is_null()
        && copy.options.is_null()
        && copy.whereClause.is_null()
        && !copy.attlist.is_null()
}

/// Receives the rows of a [plain](is_plain_copy) COPY as objects of texts, and stores none. None if a row has too few or
/// too many fields.
pub(crate) fn receive_rows(copy: &pg_sys::CopyStmt, table: Oid) -> Option<Vec<serde_json::Value>> {
    xact::require();
    let mut rows: Vec<Option<serde_json::Value>> = Vec::new();
    // SAFETY: the grammar makes `attlist` a list of strings. The table is open until the copy has ended. Each row has as
    // many fields as are reported, each null or nul-terminated, and they are copied before the next row is read.
    unsafe {
        let names =
            members(copy.attlist).map(|name| datum::identifier((*name.cast::<pg_sys::String>()).sval));
        let names: Vec<String> = names.collect();
        let open = pgrx::PgRelation::with_lock(table, pg_sys::RowExclusiveLock as i32);
        let state = pg_sys::BeginCopyFrom(
            pg_sys::make_parsestate(null_mut()),
            open.as_ptr(),
            null_mut(),
            std::ptr::null(),
            false,
            None,
            copy.attlist,
            null_mut(),
        );
        let (mut fields, mut count) = (null_mut(), 0);
        while pg_sys::NextCopyFromRawFields(state, &mut fields, &mut count) {
            let field = |(index, name): (usize, &String)| {
                let text = (*fields.add(index)).as_ref().map(|text| CStr::from_ptr(text));
                let value = text.map(|text| encoding::decode(text.to_bytes()));
                (name.clone(), serde_json::Value::from(value))
            };
            let is_complete = usize::try_from(count) == Ok(names.len());
            rows.push(is_complete.then(|| names.iter().enumerate().map(field).collect()));
        }
        pg_sys::EndCopyFrom(state);
    }
    rows.into_iter().collect()
}
