//! The test of a `pg_hba.conf` by the server's own parser. It loads nothing, and needs no transaction.

use std::ffi::{CStr, c_char, c_int};

use pg_ha_model::raw_text;
use pgrx::pg_sys::ffi::pg_guard_ffi_boundary;

unsafe extern "C-unwind" {
    fn pg_ha_check_hba(text: *const c_char, length: usize, message: *mut c_char, size: usize) -> c_int;
}

/// Why the server would not load a file.
pub(crate) struct ParseError {
    /// None if it is in an included file, or in no line.
    pub(crate) line: Option<usize>,
    pub(crate) message: String,
}

/// Tests a text as if it were the server's file, from whose directory it may include others.
pub(crate) fn check(text: &str) -> Result<(), ParseError> {
    let bytes = [&*raw_text::encode(text), b"\n"].concat();
    let mut message = [0_u8; 512];
    let (text, length) = (bytes.as_ptr(), bytes.len());
    let (buffer, size) = (message.as_mut_ptr(), message.len());
    // SAFETY: both buffers have these lengths and outlive the call, which only reads the first.
    let number =
        unsafe { pg_guard_ffi_boundary(|| pg_ha_check_hba(text.cast(), length, buffer.cast(), size)) };
    if number == 0 {
        return Ok(());
    }
    Err(ParseError {
        line: usize::try_from(number).ok(),
        message: CStr::from_bytes_until_nul(&message)
            .unwrap_or_default()
            .to_string_lossy()
            .into_owned(),
    })
}
