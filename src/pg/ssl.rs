//! The server's own TLS set-up.

use std::ffi::c_int;

use super::server;
use super::unguarded::guarded;

// Exported by the server and not bound by pgrx.
unsafe extern "C-unwind" {
    fn secure_initialize(is_server_start: bool) -> c_int;
}

/// Whether a reload would take the certificate, the key and the other TLS files as they are now. If not, the reason is
/// logged, and the postmaster would keep those that it has.
pub(crate) fn files_would_load() -> bool {
    // That command could take any time.
    if server::setting("ssl_passphrase_command_supports_reload").is_some_and(|value| value == "on") {
        return true;
    }
    // SAFETY: it replaces only this process's TLS context, which a worker does not use.
    unsafe { guarded(|| secure_initialize(false)) == 0 }
}
