//! The table of functions through which a backend sends messages to its client.

use std::ffi::{c_char, c_int};

/// PQcommMethods of libpq.h.
#[derive(Clone, Copy)]
#[repr(C)]
pub(crate) struct CommMethods {
    pub(crate) comm_reset: unsafe extern "C-unwind" fn(),
    pub(crate) flush: unsafe extern "C-unwind" fn() -> c_int,
    pub(crate) flush_if_writable: unsafe extern "C-unwind" fn() -> c_int,
    pub(crate) is_send_pending: unsafe extern "C-unwind" fn() -> bool,
    pub(crate) put_message: unsafe extern "C-unwind" fn(c_char, *const c_char, usize) -> c_int,
    pub(crate) put_message_noblock: unsafe extern "C-unwind" fn(c_char, *const c_char, usize),
}

unsafe extern "C" {
    /// The table in use.
    #[link_name = "PqCommMethods"]
    pub(crate) static mut METHODS: *const CommMethods;
}
