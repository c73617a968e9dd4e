//! The settings of a pooled backend: reading them for the router, and taking on another client's.
#![allow(unsafe_code)]

use std::cell::RefCell;
use std::ffi::{CStr, CString};
use std::hash::BuildHasher;
use std::ptr::null;

use pg_ha_router_api::backend::{SessionState, Setting};
use pgrx::pg_sys::{self, GucContext, GucSource};
use rustc_hash::FxBuildHasher;

use crate::pg::{compat, server};

/// A session with more encoded settings is pinned.
const MAX_STATE: usize = 64 << 10;
/// RESET ALL leaves these alone. They are set last and in this order, because they give up privileges.
const IDENTITIES: [&CStr; 2] = [c"session_authorization", c"role"];

/// A setting's default before a client's startup packet replaced it.
struct Replaced {
    name: CString,
    value: Option<CString>,
    context: GucContext::Type,
    source: GucSource::Type,
}

/// The settings of the present client's startup packet.
#[derive(Default)]
struct Startup {
    settings: Vec<Setting>,
    replaced: Vec<Replaced>,
    /// When the configuration file had last been read as they were applied.
    reload_time: i64,
}

thread_local! {
    static STARTUP: RefCell<Startup> = RefCell::default();
}

/// The result of [`read`].
pub(super) struct Settings {
    /// None if they cannot move to another backend.
    pub(super) state: Option<String>,
    /// Equal for sessions that differ only in `application_name`.
    pub(super) digest: u64,
    /// The session has set the seed of `random()`.
    pub(super) has_seed: bool,
}

/// A setting's present value.
pub(super) fn value(name: &CStr) -> Option<CString> {
    // SAFETY: null or a text that is valid until the next call.
    unsafe {
        pg_sys::GetConfigOption(name.as_ptr(), true, false)
            .as_ref()
            .map(|text| CStr::from_ptr(text).to_owned())
    }
}

/// Sets a setting, or without a value resets it.
///
/// # Safety
/// In a transaction.
unsafe fn set(name: &CStr, value: Option<&CStr>, context: GucContext::Type, source: GucSource::Type) {
    // It only tunes, and cannot change once an earlier client has used a temporary table.
    // SAFETY: a plain global of this process.
    if unsafe { pg_sys::NLocBuffer } > 0 && name.to_bytes().eq_ignore_ascii_case(b"temp_buffers") {
        return;
    }
    let (value, action) = (
        value.map_or(null(), CStr::as_ptr),
        pg_sys::GucAction::GUC_ACTION_SET,
    );
    // SAFETY: the caller's promise; the server copies both texts.
    unsafe {
        pg_sys::set_config_option(
            name.as_ptr(),
            value,
            context,
            source,
            action,
            true,
            pgrx::PgLogLevel::ERROR as i32,
            false,
        )
    };
}

/// # Safety
/// In a transaction.
unsafe fn is_superuser_login() -> bool {
    // SAFETY: a catalog lookup in a transaction.
    unsafe { pg_sys::superuser_arg(pg_sys::GetAuthenticatedUserId()) }
}

/// Reads the session's settings.
///
/// # Safety
/// In a transaction that has changed none.
pub(super) unsafe fn read() -> Settings {
    let (mut session, mut is_movable, mut has_seed) = (Vec::new(), true, false);
    // SAFETY: the caller's promise; each record lives as long as the process.
    unsafe {
        for record in compat::session::all_settings().iter().map(|record| &**record) {
            if record.source != GucSource::PGC_S_SESSION {
                continue;
            }
            let name = CStr::from_ptr(record.name);
            has_seed |= name == c"seed";
            // What RESET ALL leaves alone belongs to one transaction, or follows from the identities.
            if record.flags & pg_sys::GUC_NO_RESET_ALL as i32 == 0 || IDENTITIES.contains(&name) {
                // A SECURITY DEFINER function, say, has set what the role could not set again.
                is_movable &= record.context == GucContext::PGC_USERSET || is_superuser_login();
                session.push((
                    name.to_bytes().to_vec(),
                    value(name).unwrap_or_default().into_bytes(),
                ));
            }
        }
    }
    let state = SessionState {
        startup: STARTUP.with_borrow(|startup| startup.settings.clone()),
        session,
    };
    let all = state.startup.iter().chain(&state.session);
    let relevant = Vec::from_iter(all.filter(|(name, _)| name != b"application_name"));
    Settings {
        digest: FxBuildHasher.hash_one(relevant),
        state: Some(state.encode()).filter(|state| is_movable && state.len() <= MAX_STATE),
        has_seed,
    }
}

/// Replaces all of the session's settings, with the privileges of the role that logged in. Any error ends the process.
/// For a login the startup values are checked again even if the last client had the same.
///
/// # Safety
/// In a transaction.
pub(super) unsafe fn adopt(state: &str, is_login: bool) {
    let Some(state) = SessionState::decode(state) else {
        report!(
            ERRCODE_PROTOCOL_VIOLATION,
            "invalid session state from the router"
        )
        .raise();
    };
    // Decoding has refused zero bytes.
    let text = |bytes: &[u8]| CString::new(bytes).unwrap_or_default();
    // SAFETY: the caller's promise; these are the steps of DISCARD ALL, of a login, and of SET.
    unsafe {
        pg_sys::ExitOnAnyError = true;
        for name in IDENTITIES {
            set(name, None, GucContext::PGC_USERSET, GucSource::PGC_S_SESSION);
        }
        pg_sys::ResetAllOptions();
        let context = if is_superuser_login() {
            GucContext::PGC_SUSET
        } else {
            GucContext::PGC_USERSET
        };
        let mut startup = STARTUP.take();
        if is_login || startup.settings != state.startup {
            restore_defaults(&startup);
            startup = Startup {
                settings: state.startup,
                replaced: Vec::new(),
                reload_time: server::reloaded_at(),
            };
            for (name, new) in &startup.settings {
                let name = text(name);
                let record = compat::guc::find(&name).as_ref();
                if record.is_some_and(|record| {
                    matches!(
                        record.context,
                        GucContext::PGC_BACKEND | GucContext::PGC_SU_BACKEND
                    )
                }) {
                    refuse_fixed(&name);
                }
                let origin = record.map(|record| (record.scontext, record.source));
                let (old_context, source) =
                    origin.unwrap_or((GucContext::PGC_USERSET, GucSource::PGC_S_DEFAULT));
                let old = value(&name);
                set(&name, Some(&text(new)), context, GucSource::PGC_S_CLIENT);
                startup.replaced.push(Replaced {
                    name,
                    value: old,
                    context: old_context,
                    source,
                });
            }
        }
        STARTUP.set(startup);
        let mut session: Vec<_> = state
            .session
            .iter()
            .map(|(name, value)| (text(name), text(value)))
            .collect();
        session.sort_by_key(|(name, _)| IDENTITIES.iter().position(|identity| **identity == **name));
        for (name, value) in session {
            set(&name, Some(&value), context, GucSource::PGC_S_SESSION);
            if name.as_c_str() == c"session_authorization" {
                // That has set the role to none. If the session's role is still none, it is the next in the list.
                set(c"role", None, context, GucSource::PGC_S_SESSION);
            }
        }
        pg_sys::ExitOnAnyError = false;
    }
}

/// Refuses a setting that is fixed for the life of a backend. The server would not take it back for the next client.
fn refuse_fixed(name: &CStr) -> ! {
    report!(
        ERRCODE_CANT_CHANGE_RUNTIME_PARAM,
        "parameter \"{}\" cannot be set through the router",
        name.to_string_lossy()
    )
    .detail("It is fixed when a backend starts, and backends are shared.")
    .hint("Connect to the server's own port.")
    .raise()
}

/// Takes back a startup packet's settings, in the way that the server takes back a line of its configuration file.
///
/// # Safety
/// In a transaction that has reset all settings.
unsafe fn restore_defaults(startup: &Startup) {
    // SAFETY: the caller's promise. A record belongs to this process.
    unsafe {
        for old in startup.replaced.iter().rev() {
            let Some(record) = compat::guc::find(&old.name).as_mut() else {
                continue;
            };
            // The server ignores a value from a source that ranks below the present one.
            compat::guc::forget_source(record);
            let source = if old.value.is_some() {
                old.source
            } else {
                GucSource::PGC_S_DEFAULT
            };
            set(&old.name, old.value.as_deref(), old.context, source);
        }
        // A reload skipped the settings while they were replaced.
        if !startup.replaced.is_empty() && server::reloaded_at() != startup.reload_time {
            pg_sys::ConfigReloadPending = 1;
        }
    }
}
