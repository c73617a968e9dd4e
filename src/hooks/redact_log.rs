//! The log hook that masks passwords, gives the true reason for an error that pg_ha has caused by a signal, and
//! tells the scrub of damaged pages.
//!
//! PostgreSQL logs each failed statement by default, and every statement with `log_statement`. Statements that pass a
//! connection string to pg_ha are logged without its secrets, as is a `primary_conninfo` changed by a reload.

use std::ffi::{CStr, CString, c_char};
use std::sync::OnceLock;

use pg_ha_model::conninfo::{mask, mask_literals, mask_statement};
use pgrx::{pg_guard, pg_sys};

use crate::logical::consistency::deadlock;
use crate::pg::warnings;

static PREVIOUS: OnceLock<pg_sys::emit_log_hook_type> = OnceLock::new();

/// Functions that take connection strings.
const CONNINFO_FUNCTIONS: &[&str] = &[
    "parameter_set",
    "node_create",
    "cluster_create",
    "standby_create",
    "witness_create",
    "node_set",
    "sub_create",
    "node_exchange",
    "node_join",
    "join_request",
    "import_login_set",
    "shard_group_add",
    "shard_group_attach",
];

/// The functions that can take a password in another form.
const PASSWORD_FUNCTIONS: [&str; 5] = [
    "shard_set_password",
    "access_add",
    "access_replace",
    "config_plan",
    "config_step",
];

/// The function through which controllers exchange packets. Its encoded parameter contains connection strings.
const CONTROL_CALL: &str = "ha.control(";

/// Called once, in the postmaster.
pub(crate) fn register() {
    // SAFETY: hooks are set while libraries are loaded, before any other process exists.
    unsafe {
        if PREVIOUS.set(pg_sys::emit_log_hook).is_ok() {
            pg_sys::emit_log_hook = Some(on_emit_log);
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn on_emit_log(data: *mut pg_sys::ErrorData) {
    // SAFETY: the server passes the message that it is about to write.
    unsafe {
        note_damage(&*data);
        explain_signal(&mut *data);
        hide_changed_conninfo(&mut *data);
        hide_secrets(&mut *data);
        warnings::note(&*data);
    }
    if let Some(Some(previous)) = PREVIOUS.get() {
        // SAFETY: the hook that was there before, called as the server would.
        unsafe { previous(data) };
    }
}

/// # Safety
///
/// As [`hide_secrets`].
unsafe fn note_damage(data: &pg_sys::ErrorData) {
    // The untranslated message of a base backup, which has no SQLSTATE of its own.
    const IN_BACKUP: &[u8] = b"checksum verification failed in file";
    // SAFETY: promised by the caller.
    unsafe {
        let is_damage = data.sqlerrcode == pgrx::PgSqlErrorCode::ERRCODE_DATA_CORRUPTED as i32
            || !data.message_id.is_null()
                && CStr::from_ptr(data.message_id).to_bytes().starts_with(IN_BACKUP);
        if is_damage && let Some(message) = text(data.message) {
            crate::group::scrub::suspect(&message);
        }
    }
}

/// A session that waits for a lock can only be woken by a cancel, and an idle one only be terminated.
fn explain_signal(data: &mut pg_sys::ErrorData) {
    if data.elevel >= pgrx::PgLogLevel::ERROR as i32
        && let Some(reason) = deadlock::reason_of_signal(data.sqlerrcode)
    {
        // SAFETY: the current context is the error's, which the server resets when it has sent the message.
        let copy = |text: Option<&str>| unsafe {
            copy_to_context(text.unwrap_or_default(), pg_sys::CurrentMemoryContext)
        };
        data.sqlerrcode = reason.code() as i32;
        (data.message, data.detail, data.hint) = (
            copy(Some(reason.message())),
            copy(reason.detail_text()),
            copy(reason.hint_text()),
        );
    }
}

/// After a reload the postmaster writes each setting that has changed, with its new value.
///
/// # Safety
///
/// As [`hide_secrets`].
unsafe fn hide_changed_conninfo(data: &mut pg_sys::ErrorData) {
    // The untranslated message, as in the server's source.
    const CHANGED: &CStr = c"parameter \"%s\" changed to \"%s\"";
    // SAFETY: promised by the caller; the setting's value stays valid until it is set again.
    unsafe {
        if data.message_id.is_null() || CStr::from_ptr(data.message_id) != CHANGED {
            return;
        }
        let conninfo = text(pg_sys::GetConfigOption(c"primary_conninfo".as_ptr(), true, false));
        if let Some(conninfo) = conninfo.filter(|conninfo| !conninfo.is_empty())
            && let Some(message) = text(data.message)
            && message.contains(&*conninfo)
        {
            let masked = message.replace(&*conninfo, &mask(&conninfo));
            pg_sys::pfree(data.message.cast());
            data.message = copy_to_context(&masked, pg_sys::CurrentMemoryContext);
        }
    }
}

/// # Safety
///
/// `data` is a message of the server's, whose texts are null or zero-terminated and palloc'ed.
unsafe fn hide_secrets(data: &mut pg_sys::ErrorData) {
    // SAFETY: null or the session's statement, which lives as long as it runs.
    let Some(statement) = (unsafe { text(pg_sys::debug_query_string) }) else {
        return;
    };
    let has_password = PASSWORD_FUNCTIONS.iter().any(|name| {
        let mut words = statement.as_bytes().windows(name.len());
        words.any(|word| word.eq_ignore_ascii_case(name.as_bytes()))
    });
    let mask_statement = if has_password {
        mask_literals
    } else {
        mask_statement
    };
    if has_password || statement.contains(CONTROL_CALL) {
        // SAFETY: `data` is still the report that the server is emitting.
        unsafe { hide_parameters(data) };
    }
    if !has_password && !CONNINFO_FUNCTIONS.iter().any(|name| statement.contains(name)) {
        return;
    }
    let mut fields = vec![&mut data.context, &mut data.internalquery];
    if data.elevel == pg_sys::LOG.cast_signed() {
        // The fields that `log_statement` and `log_min_duration_statement` write.
        fields.extend([&mut data.message, &mut data.detail]);
    }
    for field in fields {
        // SAFETY: promised by the caller; the server frees the new text as it would have freed the old one.
        unsafe {
            if let Some(masked) = text(*field).as_deref().and_then(mask_statement) {
                pg_sys::pfree(field.cast());
                *field = copy_to_context(&masked, pg_sys::CurrentMemoryContext);
            }
        }
    }
    if let Some(masked) = mask_statement(&statement) {
        // SAFETY: this context lives as long as the session's statement, and only the log reads the latter's text.
        unsafe {
            if pg_sys::MessageContext.is_null() {
                data.hide_stmt = true;
            } else {
                pg_sys::debug_query_string = copy_to_context(&masked, pg_sys::MessageContext);
            }
        }
    }
}

/// Removes statement parameters. They appear in the detail that `log_statement` and `log_min_duration_statement` write,
/// and in the context of errors.
///
/// # Safety
///
/// As [`hide_secrets`].
unsafe fn hide_parameters(data: &mut pg_sys::ErrorData) {
    let mut fields = vec![&mut data.context];
    if data.elevel == pg_sys::LOG.cast_signed() {
        fields.push(&mut data.detail);
    }
    for field in fields.into_iter().filter(|field| !field.is_null()) {
        // SAFETY: promised by the caller; no other code refers to this text.
        unsafe { pg_sys::pfree(field.cast()) };
        *field = std::ptr::null_mut();
    }
}

/// # Safety
///
/// `text` is null or zero-terminated.
unsafe fn text(text: *const c_char) -> Option<String> {
    // SAFETY: not null here, and a zero-terminated text that is copied at once.
    (!text.is_null()).then(|| pg_ha_model::raw_text::decode(unsafe { CStr::from_ptr(text) }.to_bytes()))
}

/// # Safety
///
/// `context` is a living memory context.
unsafe fn copy_to_context(text: &str, context: pg_sys::MemoryContext) -> *mut c_char {
    // Text that was read from a C string has no zero byte.
    let text = CString::new(pg_ha_model::raw_text::encode(text)).unwrap_or_default();
    // SAFETY: copies up to the zero byte.
    unsafe { pg_sys::MemoryContextStrdup(context, text.as_ptr()) }
}
