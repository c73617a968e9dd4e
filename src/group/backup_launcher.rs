//! The controller's part in backups: it starts the backup worker, which therefore takes a worker slot only in groups
//! that have configured backups.

use std::collections::BTreeMap;
use std::time::Duration;

use pg_ha_backup_policy::config::{self, Config};

use super::membership;
use crate::node::entries;
use crate::node::state_dir;
use crate::pg::wal::files::archiver;
use crate::pg::{bgworker, server, wal};

/// The lock file that the running worker holds.
pub(crate) const LOCK: &str = "backup.lock";

/// The entry with the options of backups that wait for `archive_mode`.
pub(crate) const AWAITED_ENTRY: &str = "awaited_backups";

/// As a document has them. None resets one.
pub(crate) type AwaitedOptions = BTreeMap<String, Option<String>>;

pub(crate) fn awaited() -> Option<AwaitedOptions> {
    serde_json::from_str(&entries::get(AWAITED_ENTRY)?).ok()
}

/// Whether this server is to begin the awaited backups now.
pub(crate) fn are_due() -> bool {
    archiver::is_enabled() && !server::in_recovery() && awaited().is_some()
}

/// Starts the worker if it should run and does not. Without a free slot, the next call tries again.
pub(super) fn launch_if_missing() {
    let has_data = || matches!(membership::load(), Ok(Some(member)) if member.witness.is_none());
    if (entries::get(config::ENTRY).is_some() || are_due())
        && (!server::in_recovery() || wal::is_consistent())
        && !server::is_stopping()
        && has_data()
        && state_dir::lock(LOCK, Duration::ZERO).is_ok()
    {
        bgworker::start_backup_worker();
    }
}

/// The command that probes the archive, if `archive_command` is the one of the group's backups.
pub(super) fn restore_command(archive_command: &str) -> Option<String> {
    let Config { repository, .. } = serde_json::from_str(&entries::get(config::ENTRY)?).ok()?;
    (repository.archive_command() == archive_command).then(|| repository.probe_command())
}
