//! The search path: the one place that sets it for pg_ha's own work. `cargo xtask rules` refuses others.

use std::ffi::{CStr, CString};

use pg_ha_model::sql::search_path::{FIXED, PINNED, of_schemas};
use pgrx::pg_sys;

use super::server::{self, SettingsLevel};
use super::{datum, encoding};

const NAME: &CStr = c"search_path";

/// [`PINNED`] as an entry of a list of settings.
pub(super) const PINNED_SETTING: (&CStr, &CStr) = (NAME, c"pg_catalog,pg_temp");
const _: () = assert!(is_same(PINNED_SETTING.1.to_bytes(), PINNED.as_bytes()));

const fn is_same(one: &[u8], other: &[u8]) -> bool {
    match (one, other) {
        ([first, one @ ..], [second, other @ ..]) => *first == *second && is_same(one, other),
        _ => one.is_empty() && other.is_empty(),
    }
}

/// Pins the path of a connection. `SET` would add a space.
pub(super) fn pinning_statement() -> String {
    format!("SELECT pg_catalog.set_config('search_path', '{PINNED}', false);")
}

/// A value that ends with `pg_temp`.
pub(crate) struct Path(String);

impl Path {
    /// `schemas` are quoted where needed, and separated by commas.
    pub(crate) fn of(schemas: &str) -> Path {
        Path(of_schemas(schemas))
    }

    /// As an entry of a list of settings.
    pub(crate) fn setting(&self) -> (&'static str, &str) {
        ("search_path", &self.0)
    }

    /// Sets it in a new nest level of settings.
    pub(super) fn open(&self) -> SettingsLevel {
        SettingsLevel::open(&[(NAME, &to_setting(&self.0))])
    }
}

fn to_setting(text: &str) -> CString {
    encoding::c_string(text).unwrap_or_default()
}

fn is_current(path: &str) -> bool {
    // SAFETY: the setting is a nul-terminated string, which is compared at once.
    unsafe { CStr::from_ptr(pg_sys::namespace_search_path) }.to_bytes() == path.as_bytes()
}

/// Whether pg_ha has pinned the current path, rather than a user or a function's `SET` clause.
pub(super) fn is_pinned() -> bool {
    is_current(PINNED)
}

/// Whether the path is empty, as a dump makes it.
pub(super) fn is_empty() -> bool {
    is_current("")
}

/// Whether the current path finds only the server's own objects.
pub(crate) fn is_own() -> bool {
    is_pinned() || is_current(FIXED)
}

/// Runs `work` under `search_path = pg_catalog, pg_temp`, as a `SET` clause on the function would.
pub(crate) fn with_fixed<R>(work: impl FnOnce() -> R) -> R {
    let level = Path::of("").open();
    let result = work();
    level.close(true);
    result
}

/// Pins the path until the current nest level ends, after a user's function has changed it.
pub(super) fn pin_again() {
    set(
        PINNED_SETTING.1,
        pg_sys::GucSource::PGC_S_SESSION,
        pg_sys::GucAction::GUC_ACTION_LOCAL,
    );
}

/// Runs `work` under a path exactly as a user wrote it, so that `FROM CURRENT` stores that text. The path may search the
/// temporary schema first, so `work` must look up no unqualified name.
pub(crate) fn with_written<R>(path: Option<&str>, work: impl FnOnce() -> R) -> R {
    let path = path.map(to_setting);
    let setting = path.as_deref().map(|path| (NAME, path));
    server::with_settings_restored(|| server::with_settings(setting.as_slice(), work))
}

/// The default: the path that `RESET` gives, and that `pg_settings.reset_val` shows.
pub(crate) fn default() -> String {
    // SAFETY: the setting exists and any role may read it; its text is copied at once.
    unsafe { datum::identifier(pg_sys::GetConfigOptionResetString(NAME.as_ptr())) }
}

/// Runs `work` with another default, if this session's is pinned as in pg_ha's workers and peer connections. An extension's
/// script may build on the default, as that of `postgis_topology` does. The caller must have set the current path in a
/// nest level of settings.
pub(crate) fn with_default<R>(path: impl FnOnce() -> String, work: impl FnOnce() -> R) -> R {
    /// A guard that pins the default again, also after an error, since an abort does not restore defaults.
    struct Restore;
    impl Drop for Restore {
        fn drop(&mut self) {
            set_default(PINNED_SETTING.1);
        }
    }
    if default() != PINNED {
        return work();
    }
    let path = to_setting(&path());
    let _restore = Restore;
    set_default(&path);
    work()
}

/// A source below that of the current value changes just the default.
fn set_default(path: &CStr) {
    set(
        path,
        pg_sys::GucSource::PGC_S_OVERRIDE,
        pg_sys::GucAction::GUC_ACTION_SAVE,
    );
}

fn set(path: &CStr, source: pg_sys::GucSource::Type, action: pg_sys::GucAction::Type) {
    let (context, level) = (pg_sys::GucContext::PGC_SUSET, pg_sys::WARNING as i32);
    // SAFETY: copies the text, and only warns of a refusal.
    unsafe {
        pg_sys::set_config_option(
            NAME.as_ptr(),
            path.as_ptr(),
            context,
            source,
            action,
            true,
            level,
            false,
        )
    };
}
