//! Settings of backups.

use std::time::Duration;

settings! {
    CHECK_INTERVAL: int(100, 86_400_000) = 15_000, c"ha.backup_check_interval", Sighup | UNIT_MS,
        c"Sets the time between two checks of the backup repository.",
        c"The primary checks that the backups and their WAL are still there."
        => backup_check_interval: Duration;

    VERIFY_DIRECTORY: text = Some(c""), c"ha.backup_verify_directory", Sighup | SUPERUSER_ONLY,
        c"Sets the directory in which a backup is restored for verification.",
        c"It needs room for a copy of the data. An empty string means the state directory."
        => backup_verify_directory: Option<String>;
}
