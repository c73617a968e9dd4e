//! Any of the server's parameters by name: validation as by `ALTER SYSTEM`, and pending restarts.

use std::ffi::{CStr, CString};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys::{self, GucAction, GucContext, GucSource};

use super::compat::guc;
use super::encoding;
use super::error::SqlResult;

fn record(name: &str) -> Option<&'static pg_sys::config_generic> {
    // SAFETY: null or a record that lives as long as the process. Callers read it before they call the server again.
    unsafe { guc::find(&CString::new(name).ok()?).as_ref() }
}

static IS_VALIDATING: AtomicBool = AtomicBool::new(false);

/// Whether a check hook is called by [`validate`], and not for a file that is being read.
pub(crate) fn is_validating() -> bool {
    IS_VALIDATING.load(Relaxed)
}

/// Lasts for the call of a check hook, which may raise an error.
struct Validation;

impl Validation {
    fn begin() -> Validation {
        IS_VALIDATING.store(true, Relaxed);
        Validation
    }
}

impl Drop for Validation {
    fn drop(&mut self) {
        IS_VALIDATING.store(false, Relaxed);
    }
}

/// Checks a name and a value as a configuration file would give them. The server raises the error for a bad value.
pub(crate) fn validate(name: &str, value: Option<&str>) -> SqlResult<()> {
    let in_file = |known: &pg_sys::config_generic| {
        known.context != GucContext::PGC_INTERNAL && known.flags & pg_sys::GUC_DISALLOW_IN_FILE as i32 == 0
    };
    // SAFETY: a record's name is zero-terminated. The lookup also knows obsolete names, which would be second lines.
    let is_named = |known: &&pg_sys::config_generic| unsafe {
        CStr::from_ptr(known.name)
            .to_bytes()
            .eq_ignore_ascii_case(name.as_bytes())
    };
    let is_word = |part: &str| {
        part.starts_with(|c: char| c.is_ascii_lowercase() || c == '_')
            && part.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
    };
    match record(name).filter(is_named).map(in_file) {
        Some(true) => {}
        Some(false) => {
            let message = format!("parameter \"{name}\" cannot be changed");
            return Err(report!(ERRCODE_CANT_CHANGE_RUNTIME_PARAM, message));
        }
        // A configuration file accepts a custom name only with exactly one dot.
        None if name
            .split_once('.')
            .is_some_and(|(prefix, rest)| is_word(prefix) && is_word(rest)) => {}
        None => {
            let message = format!("unrecognized configuration parameter \"{name}\"");
            return Err(report!(ERRCODE_UNDEFINED_OBJECT, message).hint("See pg_settings for the names."));
        }
    }
    let Some(value) = value else { return Ok(()) };
    let (Ok(name), Ok(value), false) = (
        CString::new(name),
        encoding::c_string(value),
        value.contains(['\n', '\r']),
    ) else {
        return Err(report!(
            ERRCODE_INVALID_PARAMETER_VALUE,
            "a parameter's value must not contain a line break"
        ));
    };
    let _validation = Validation::begin();
    // SAFETY: zero-terminated texts. Without `changeVal` the server only parses and checks the value.
    unsafe {
        pg_sys::set_config_option(
            name.as_ptr(),
            value.as_ptr(),
            GucContext::PGC_POSTMASTER,
            GucSource::PGC_S_FILE,
            GucAction::GUC_ACTION_SET,
            false,
            pg_sys::PGERROR.cast_signed(),
            false,
        );
    }
    Ok(())
}

/// Whether a change takes effect only at the next start.
pub(crate) fn requires_restart(name: &str) -> bool {
    record(name).is_some_and(|known| known.context == GucContext::PGC_POSTMASTER)
}

/// Whether a setting needs a privilege that the role lacks. Not known for one whose library is not loaded. In a transaction.
pub(crate) fn is_denied(name: &str, role: pg_sys::Oid) -> bool {
    let (text, set) = (
        encoding::c_string(name).unwrap_or_default(),
        pg_sys::AclMode::from(pg_sys::ACL_SET),
    );
    record(name).is_some_and(|known| known.context != GucContext::PGC_USERSET)
        // SAFETY: catalog lookups by a terminated name.
        && unsafe { pg_sys::pg_parameter_aclcheck(text.as_ptr(), role, set) } != pg_sys::AclResult::ACLCHECK_OK
}

/// Whether the last reload found a change that needs a restart.
///
/// The server also flags a value that the command line outranks, and keeps the flag of a line that was added and removed
/// again. A restart would change neither.
pub(crate) fn is_restart_pending() -> bool {
    guc::any(|known| {
        let has = |flag: u32| known.status & flag.cast_signed() != 0;
        let is_configured = has(pg_sys::GUC_IS_IN_FILE) || known.reset_source == GucSource::PGC_S_FILE;
        has(pg_sys::GUC_PENDING_RESTART) && is_configured && known.source != GucSource::PGC_S_ARGV
    })
}

/// Runs `work` under the lock that `ALTER SYSTEM` takes, unless that is held. `work` must not raise.
pub(crate) fn with_auto_conf_lock<R>(work: impl FnOnce() -> R) -> Option<R> {
    /// AutoFileLock of storage/lwlocknames.h, in all supported versions.
    const AUTO_FILE_LOCK: usize = 35;
    // SAFETY: the array of individual locks is in shared memory and has this element. The lock is released here, or by
    // the exit of the process.
    unsafe {
        let lock = &raw mut (*pg_sys::MainLWLockArray.add(AUTO_FILE_LOCK)).lock;
        pg_sys::LWLockConditionalAcquire(lock, pg_sys::LWLockMode::LW_EXCLUSIVE).then(|| {
            let result = work();
            pg_sys::LWLockRelease(lock);
            result
        })
    }
}
