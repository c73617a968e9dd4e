//! Removal of the group's settings from a `postgresql.auto.conf` that pg_ha 0.1.0 wrote.
//!
//! This runs at every start, on members and others alike: backups of such a file outlive the upgrade.

use pg_ha_model::auto_conf;

use crate::group::{rejoin, settings};
use crate::node::state_dir;
use crate::pg::error::SqlResult;
use crate::pg::{config, encoding, server};

/// Cleans the file and rereads the configuration, in a postmaster that starts.
pub(super) fn clean() -> SqlResult<()> {
    let text = encoding::read_file(server::data_directory().join("postgresql.auto.conf")).unwrap_or_default();
    // That release saved the administrator's restore_command here while it had emptied the setting.
    let saved_path = state_dir::directory().join("restore_command");
    let saved = state_dir::read_sealed(&saved_path).ok().flatten();
    let saved = saved.and_then(|command| String::from_utf8(command).ok());
    let is_member = settings::member_name()?.is_some_and(|name| settings::may_be(&name));
    let changes = auto_conf::legacy_cleanup(&text, is_member, saved.as_deref());
    if changes.is_empty() {
        return Ok(());
    }
    // Stored settings may be older than this file. The controller restores the stream from the Raft log.
    settings::detach()?;
    let changes: Vec<_> = changes
        .iter()
        .map(|(name, value)| (*name, value.as_deref()))
        .collect();
    rejoin::change_settings(&changes)?;
    if saved.is_some() {
        state_dir::remove(&saved_path)?;
    }
    config::reread_at_start();
    let names: Vec<&str> = changes.iter().map(|(name, _)| *name).collect();
    report!(
        ERRCODE_SUCCESSFUL_COMPLETION,
        "removed the settings of an earlier release of pg_ha from \"postgresql.auto.conf\""
    )
    .detail(format!("Changed parameters: {}.", names.join(", ")))
    .log();
    Ok(())
}
