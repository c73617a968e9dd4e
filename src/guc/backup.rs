//! Settings of backups.

use std::ffi::CString;
use std::time::Duration;

use pgrx::guc::{GucContext, GucFlags, GucRegistry, GucSetting};

use super::{milliseconds, text};

static VERIFY_DIRECTORY: GucSetting<Option<CString>> = GucSetting::<Option<CString>>::new(Some(c""));
static CHECK_INTERVAL: GucSetting<i32> = GucSetting::<i32>::new(15_000);

pub(super) fn define() {
    GucRegistry::define_int_guc(
        c"ha.backup_check_interval",
        c"Sets the time between two checks of the backup repository.",
        c"The primary checks that the backups and their WAL are still there.",
        &CHECK_INTERVAL,
        100,
        86_400_000,
        GucContext::Sighup,
        GucFlags::UNIT_MS,
    );
    GucRegistry::define_string_guc(
        c"ha.backup_verify_directory",
        c"Sets the directory in which a backup is restored for verification.",
        c"It needs room for a copy of the data. An empty string means the state directory.",
        &VERIFY_DIRECTORY,
        GucContext::Sighup,
        GucFlags::SUPERUSER_ONLY,
    );
}

pub(crate) fn backup_check_interval() -> Duration {
    milliseconds(&CHECK_INTERVAL)
}

/// `ha.backup_verify_directory`, if set.
pub(crate) fn backup_verify_directory() -> Option<String> {
    text(&VERIFY_DIRECTORY)
}
