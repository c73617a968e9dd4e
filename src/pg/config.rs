//! The server's configuration: values that outrank every file and the command line, and what a reload would read.

use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ptr::{null, null_mut};
use std::sync::OnceLock;

use pgrx::guc::{GucSetting, GucValue};
use pgrx::pg_sys::{GucAction, GucContext, GucSource};
use pgrx::{PgMemoryContexts, pg_guard, pg_sys};

use super::compat::guc::{find, string_fields};
use super::server;

type Adapter = fn(&CStr) -> Option<CString>;

static RELOAD_CALLBACK: OnceLock<fn()> = OnceLock::new();
static PREVIOUS_CHECK: OnceLock<pg_sys::GucStringCheckHook> = OnceLock::new();
static ADAPTED_CHECK: OnceLock<(Adapter, pg_sys::GucStringCheckHook)> = OnceLock::new();
static STARTUP_CALLBACK: OnceLock<fn(i32)> = OnceLock::new();
static mut STARTUP_VALUE: c_int = 0;

/// The value of a setting that a hook reads in every statement. Unlike `get`, it needs no thread-local. Raises nothing.
#[inline(always)]
pub(crate) fn value<T: GucValue + Copy>(setting: &GucSetting<T>) -> T {
    super::thread::assert_main();
    // SAFETY: only the main thread reads it, and the server stores only valid values.
    unsafe { T::from_raw(setting.as_ptr().read()) }
}

/// Runs `callback` in every process at every reload, before the values from the files are applied. Call it once, in
/// `_PG_init`.
///
/// PostgreSQL has no hook for this, and calls a setting's own hooks only if a file mentions the setting. But each
/// reload reinstalls the default of `timezone_abbreviations`, whatever the files say, so its check hook serves.
pub(crate) fn on_reload(callback: fn()) {
    let Some((_, setting)) = string_setting(c"timezone_abbreviations") else {
        return;
    };
    // SAFETY: in `_PG_init`, in a process with one thread. The library is never unloaded.
    unsafe {
        if RELOAD_CALLBACK.set(callback).is_ok() && PREVIOUS_CHECK.set((*setting).check_hook).is_ok() {
            (*setting).check_hook = Some(check_hook);
        }
    }
}

/// Not guarded: an error of the server's own hook jumps over this frame, which has nothing to drop.
unsafe extern "C-unwind" fn check_hook(
    value: *mut *mut c_char,
    extra: *mut *mut c_void,
    source: GucSource::Type,
) -> bool {
    if source == GucSource::PGC_S_DYNAMIC_DEFAULT {
        run_reload_callback();
    }
    match PREVIOUS_CHECK.get() {
        // SAFETY: the hook that was there before, with the arguments that were meant for it.
        Some(Some(previous)) => unsafe { previous(value, extra, source) },
        _ => true,
    }
}

#[pg_guard]
extern "C-unwind" fn run_reload_callback() {
    // A parallel worker that copies its leader's settings passes here too.
    // SAFETY: reads the state of this process.
    let parallel = unsafe { pg_sys::InitializingParallelWorker || pg_sys::IsInParallelMode() };
    if let Some(callback) = RELOAD_CALLBACK.get().filter(|_| !parallel) {
        callback();
    }
}

/// Lets the check of a text setting see what `adapt` makes of a value, unless that is None. The setting keeps the value
/// itself. Call it for one setting, in `_PG_init`; its check must not replace the value.
pub(crate) fn adapt_check(name: &CStr, adapt: Adapter) {
    let Some((_, setting)) = string_setting(name) else {
        return;
    };
    // SAFETY: in `_PG_init`, in a process with one thread. The library is never unloaded.
    unsafe {
        if ADAPTED_CHECK.set((adapt, (*setting).check_hook)).is_ok() {
            (*setting).check_hook = Some(adapted_check);
        }
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn adapted_check(
    value: *mut *mut c_char,
    extra: *mut *mut c_void,
    source: GucSource::Type,
) -> bool {
    let Some((adapt, Some(check))) = ADAPTED_CHECK.get() else {
        return true;
    };
    // SAFETY: the server passes a pointer to null or to a zero-terminated text. Its own check only reads that text.
    unsafe {
        let adapted = (*value).as_ref().and_then(|text| adapt(CStr::from_ptr(text)));
        let mut seen = adapted.as_ref().map_or(*value, |text| text.as_ptr().cast_mut());
        pg_sys::ffi::pg_guard_ffi_boundary(|| check(&raw mut seen, extra, source))
    }
}

/// Masks the password in an overridden `primary_conninfo` for all but superusers: `pg_monitor` may read that setting. Call
/// it once, in `_PG_init`.
pub(crate) fn mask_primary_conninfo() {
    if let Some((_, setting)) = string_setting(c"primary_conninfo") {
        // SAFETY: in `_PG_init`, in a process with one thread. The setting has no such hook, and the library stays loaded.
        unsafe { (*setting).show_hook = Some(show_primary_conninfo) };
    }
}

#[pg_guard]
extern "C-unwind" fn show_primary_conninfo() -> *const c_char {
    let Some((common, setting)) = string_setting(c"primary_conninfo") else {
        return c"".as_ptr();
    };
    // SAFETY: the record lives as long as the process, and the setting is never null. The caller copies the result.
    unsafe {
        let value = *(*setting).variable;
        if (*common).source != GucSource::PGC_S_OVERRIDE
            || pg_sys::IsTransactionState() && pg_sys::superuser()
        {
            return value;
        }
        let masked = CString::new(pg_ha_model::conninfo::mask(&text(value))).unwrap_or_default();
        pg_sys::pstrdup(masked.as_ptr())
    }
}

/// The common fields of a text setting, and those of its kind.
fn string_setting(name: &CStr) -> Option<(*mut pg_sys::config_generic, *mut pg_sys::config_string)> {
    let setting = find(name);
    // SAFETY: null or a record of the server, whose tag says what kind it is.
    let is_string = unsafe { setting.as_ref() }?.vartype == pg_sys::config_type::PGC_STRING;
    // SAFETY: the record is of that kind.
    is_string.then(|| (setting, unsafe { string_fields(setting) }))
}

/// Overrides a reloadable text setting in this process. `None` returns it to [`configured_value`].
pub(crate) fn set_override(name: &CStr, value: Option<&str>) {
    let Some((common, setting)) = string_setting(name) else {
        return;
    };
    let set = |value: *const c_char| {
        // SAFETY: the server copies the value. At level LOG it reports a bad one and raises nothing.
        unsafe {
            pg_sys::set_config_option(
                name.as_ptr(),
                value,
                GucContext::PGC_SIGHUP,
                GucSource::PGC_S_OVERRIDE,
                GucAction::GUC_ACTION_SET,
                true,
                pg_sys::LOG.cast_signed(),
                false,
            );
        }
    };
    // SAFETY: the record lives as long as the process, which has one thread that uses it.
    unsafe {
        if value.is_none() && (*common).source != GucSource::PGC_S_OVERRIDE {
            return;
        }
        let text = match value {
            Some(value) => CString::new(value).unwrap_or_default(),
            None if (*setting).reset_val.is_null() => CString::default(),
            None => CStr::from_ptr((*setting).reset_val).to_owned(),
        };
        // An override would also become the value for RESET, unless that has a higher source. Left alone, the value for
        // RESET keeps following the files and the command line.
        let reset_source = (*common).reset_source;
        (*common).reset_source = GucSource::PGC_S_SESSION;
        set(text.as_ptr());
        (*common).reset_source = reset_source;
    }
    if value.is_none() {
        // RESET restores the source. It cannot restore the value as well, since an open transaction may roll it back.
        set(null());
    }
}

/// The value that the files or the command line give a text setting, whether or not it is overridden.
pub(crate) fn configured_value(name: &CStr) -> String {
    // SAFETY: the record lives as long as the process, and its text is copied at once.
    string_setting(name).map_or_else(String::new, |(_, setting)| unsafe { text((*setting).reset_val) })
}

/// Whether the running server took this setting from its command line.
pub(crate) fn comes_from_command_line(name: &CStr) -> bool {
    // SAFETY: null or a record that lives as long as the process.
    unsafe { find(name).as_ref() }.is_some_and(|setting| setting.source == GucSource::PGC_S_ARGV)
}

/// The configuration file from which a setting has its value.
pub(crate) fn source_file(name: &CStr) -> Option<std::path::PathBuf> {
    // SAFETY: null or a record that lives as long as the process. Its file's name is null or zero-terminated.
    let file = unsafe {
        let setting = find(name)
            .as_ref()
            .filter(|setting| setting.source == GucSource::PGC_S_FILE)?;
        CStr::from_ptr(setting.sourcefile.as_ref()?)
    };
    Some(<std::ffi::OsStr as std::os::unix::ffi::OsStrExt>::from_bytes(file.to_bytes()).into())
}

/// Reads the configuration files again, in a postmaster that is starting.
pub(crate) fn reread_at_start() {
    // SAFETY: what the postmaster itself did a moment ago. No child exists yet.
    unsafe { pg_sys::ProcessConfigFile(GucContext::PGC_POSTMASTER) };
}

/// The configuration files as they are on disk now.
#[derive(Debug, Default)]
pub(crate) struct Files {
    /// Errors that make the server ignore a reload as a whole, and refuse to start.
    pub(crate) errors: Vec<String>,
    /// The last value of each setting, by its name in lower case.
    pub(crate) values: BTreeMap<String, String>,
}

/// Parses the configuration files without applying them. Needs no database and no privilege.
pub(crate) fn read_files() -> Files {
    let auto = server::data_directory().join("postgresql.auto.conf");
    let auto = CString::new(auto.into_os_string().into_encoded_bytes()).unwrap_or_default();
    read_main_file_and(Some(&auto))
}

/// What [`read_files`] would find after `ALTER SYSTEM RESET ALL`.
pub(crate) fn read_files_without_auto_conf() -> Files {
    read_main_file_and(None)
}

fn read_main_file_and(optional: Option<&CStr>) -> Files {
    let mut files = Files::default();
    // SAFETY: below ERROR the parser records errors in the list and raises nothing. The list lives in a memory context
    // that is deleted after everything was copied out of it.
    unsafe {
        PgMemoryContexts::new("pg_ha configuration files").switch_to(|_| {
            let (mut item, mut tail) = (null_mut(), null_mut());
            let main = (pg_sys::ConfigFileName.cast_const(), true);
            for (file, required) in [main]
                .into_iter()
                .chain(optional.map(|file| (file.as_ptr(), false)))
            {
                let level = pg_sys::DEBUG3.cast_signed();
                pg_sys::ParseConfigFile(file, required, null(), 0, 0, level, &raw mut item, &raw mut tail);
            }
            while let Some(entry) = item.as_ref() {
                let name = text(entry.name).to_ascii_lowercase();
                let location = match text(entry.filename) {
                    file if file.is_empty() => file,
                    file => format!(" in file \"{file}\" line {}", entry.sourceline),
                };
                if !entry.errmsg.is_null() {
                    files.errors.push(format!("{}{location}", text(entry.errmsg)));
                } else if !entry.name.is_null() && !name.contains('.') && !is_known(entry.name) {
                    files
                        .errors
                        .push(format!("unrecognized parameter \"{name}\"{location}"));
                    // A newer minor release may know it at the next start.
                    files.values.insert(name, text(entry.value));
                } else {
                    files.values.insert(name, text(entry.value));
                }
                item = entry.next;
            }
        });
    }
    files
}

/// # Safety
/// `name` is zero-terminated.
unsafe fn is_known(name: *const c_char) -> bool {
    // SAFETY: the caller's promise. The second lookup also knows obsolete names, and returns 0 for an unknown one.
    unsafe { !find(CStr::from_ptr(name)).is_null() || pg_sys::GetConfigOptionFlags(name, true) != 0 }
}

/// # Safety
/// `text` is null or zero-terminated.
unsafe fn text(text: *const c_char) -> String {
    if text.is_null() {
        return String::new();
    }
    // SAFETY: the text is not null here, and is copied.
    unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned()
}

/// Defines a hidden integer setting that a client can give only in its startup packet. `callback` runs in a physical
/// walsender that was given a positive value. Call it once, in `_PG_init`.
pub(crate) fn define_walsender_option(name: &'static CStr, description: &'static CStr, callback: fn(i32)) {
    if STARTUP_CALLBACK.set(callback).is_err() {
        return;
    }
    let flags = pg_sys::GUC_NO_SHOW_ALL | pg_sys::GUC_NOT_IN_SAMPLE | pg_sys::GUC_DISALLOW_IN_FILE;
    // SAFETY: in `_PG_init`. The texts and the variable are static, and only the server touches the variable.
    unsafe {
        pg_sys::DefineCustomIntVariable(
            name.as_ptr(),
            description.as_ptr(),
            null(),
            &raw mut STARTUP_VALUE,
            0,
            0,
            c_int::MAX,
            GucContext::PGC_BACKEND,
            flags as c_int,
            None,
            Some(assign_walsender_option),
            None,
        );
    }
}

#[pg_guard]
unsafe extern "C-unwind" fn assign_walsender_option(value: c_int, _extra: *mut c_void) {
    // SAFETY: plain globals of this process.
    let physical = unsafe { pg_sys::am_walsender && !pg_sys::am_db_walsender };
    if let Some(callback) = STARTUP_CALLBACK.get().filter(|_| physical && value > 0) {
        callback(value);
    }
}
