//! Settings of backups.

use std::ffi::CString;

use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting};

use super::text;

static VERIFY_DIRECTORY: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));

pub(super) fn define() {
    GucRegistry::define_string_guc(
        c"ha.backup_verify_directory",
        c"Sets the directory in which a backup is restored for verification.",
        c"It needs room for a copy of the data. An empty string means the state directory.",
        &VERIFY_DIRECTORY,
        GucContext::Sighup,
        GucFlags::SUPERUSER_ONLY,
    );
}

/// `ha.backup_verify_directory`, if set.
pub(crate) fn backup_verify_directory() -> Option<String> {
    text(&VERIFY_DIRECTORY)
}
