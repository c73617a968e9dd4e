//! PL/pgSQL's cache of compiled functions.

use std::ptr::null_mut;

use pgrx::pg_sys::{self, FunctionCallInfo, PLpgSQL_function};

use super::compat;
use super::process_cell::ProcessCell;

/// The signature of `plpgsql_compile()`.
type Compile = unsafe extern "C-unwind" fn(FunctionCallInfo, bool) -> *mut PLpgSQL_function;

static COMPILE: ProcessCell<Option<Compile>> = ProcessCell::new(None);

/// An entry of the cache. It lives as long as the process.
pub(crate) struct Compiled(*mut PLpgSQL_function);

impl Compiled {
    /// Finds the entry for a call, or compiles it, as the call handler would.
    ///
    /// # Safety
    /// It is a call of a PL/pgSQL function.
    pub(crate) unsafe fn of(call: FunctionCallInfo) -> Compiled {
        // SAFETY: the library exports this function with this signature, and the lookup raises if it does not.
        let compile = COMPILE.get().unwrap_or_else(|| unsafe {
            let library = c"$libdir/plpgsql".as_ptr();
            let address =
                pg_sys::load_external_function(library, c"plpgsql_compile".as_ptr(), true, null_mut());
            std::mem::transmute::<*mut std::ffi::c_void, Compile>(address)
        });
        COMPILE.set(Some(compile));
        // SAFETY: the caller's promise.
        Compiled(unsafe { pg_sys::ffi::pg_guard_ffi_boundary(|| compile(call, false)) })
    }

    pub(crate) fn address(&self) -> usize {
        self.0.addr()
    }

    /// Has the next call compile the function again, as if its definition had been replaced.
    pub(crate) fn invalidate(&self) {
        // SAFETY: the entry is never freed, and the server only compares this field.
        unsafe { *compat::definition_xmin(&mut *self.0) = pg_sys::TransactionId::INVALID };
    }
}
