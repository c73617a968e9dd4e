//! Portals: the cursors of this session, and who runs the current query.

use std::ffi::{CStr, CString};

use pgrx::pg_sys;

/// A portal that has a name. A later one of the same name is another.
#[derive(Clone, PartialEq)]
pub(crate) struct Cursor {
    name: CString,
    created_at: i64,
}

impl Cursor {
    /// The cursor whose query is starting or running.
    pub(crate) fn running() -> Option<Cursor> {
        // SAFETY: the active portal is null or alive, and its name is a nul-terminated text.
        let (name, created_at) = unsafe {
            let portal = pg_sys::ActivePortal.as_ref()?;
            (CStr::from_ptr(portal.name), portal.creation_time)
        };
        (!name.is_empty()).then(|| Cursor {
            name: name.to_owned(),
            created_at,
        })
    }

    pub(crate) fn is_open(&self) -> bool {
        // SAFETY: a look-up in this process's table of portals, which gives null or a portal that is alive.
        unsafe { pg_sys::GetPortalByName(self.name.as_ptr()).as_ref() }
            .is_some_and(|portal| portal.creation_time == self.created_at)
    }

    pub(crate) fn name(&self) -> String {
        super::encoding::decode(self.name.as_bytes())
    }
}

/// Whether a function or a DO block is running. Each adds a line to the context of errors.
pub(crate) fn is_within_function() -> bool {
    // SAFETY: a variable of this process.
    unsafe { !pg_sys::error_context_stack.is_null() }
}
