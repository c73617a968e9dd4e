//! The test of a `pg_hba.conf` by the server's own parser, and the name by which it knows a client. Neither loads anything,
//! or needs a transaction.

use std::ffi::{CStr, c_char, c_int};
use std::net::{IpAddr, SocketAddr};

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

/// The one name with which the server compares a rule's host name, for a client at this address.
pub(crate) fn host_name(address: IpAddr) -> Option<String> {
    const SIZE: libc::socklen_t = libc::NI_MAXHOST;
    let socket = socket2::SockAddr::from(SocketAddr::new(address, 0));
    let mut name = [0_u8; SIZE as usize];
    let (from, into) = (socket.as_ptr().cast(), name.as_mut_ptr().cast());
    // SAFETY: the address and the buffer have these lengths and outlive the call.
    let status = unsafe {
        libc::getnameinfo(
            from,
            socket.len(),
            into,
            SIZE,
            std::ptr::null_mut(),
            0,
            libc::NI_NAMEREQD,
        )
    };
    let name = CStr::from_bytes_until_nul(&name).ok().filter(|_| status == 0)?;
    Some(name.to_string_lossy().into_owned())
}
