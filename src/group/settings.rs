//! The PostgreSQL settings that a group controls: `primary_conninfo`, `primary_slot_name`, `synchronous_standby_names`
//! and, on a standby, the recovery commands.
//!
//! They are stored in the file `settings` of the state directory. Every process applies them as overrides at the start
//! and at each reload. So no backup carries them away, no configuration file or command line outranks them, and the
//! administrator's own values apply again when the membership ends.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::SeqCst;

use pg_ha_failover::recovery_commands;
use serde::{Deserialize, Serialize};

use super::archive::CLONE_LABEL;
use super::{membership, restart, run_id, sharded};
use crate::node::state_dir;
use crate::node::state_dir::{read_json, write_json};
use crate::pg::error::{Report, SqlResult};
use crate::pg::{config, encoding, server};
use crate::{guc, shmem};

/// The content of `settings`. A value of `None` is left to the administrator.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Stored {
    /// The member that these settings are for.
    node_name: String,
    /// The data directory that it last ran on.
    data_directory: String,
    /// Without the run id. Empty: the standby is detached.
    primary_conninfo: Option<String>,
    primary_slot_name: Option<String>,
    synchronous_standby_names: Option<String>,
    /// The standby needs WAL that its upstream has removed.
    uses_archive: bool,
}

fn path() -> PathBuf {
    state_dir::directory().join("settings")
}

/// Whether `ha.node_name` allows this server to be that member. A clone of a whole machine has the member's files.
pub(crate) fn may_be(node_name: &str) -> bool {
    guc::node_name().is_none_or(|name| encoding::is_spelling_of(&name, node_name))
}

/// `None` if the file is missing or cannot be read.
fn load() -> Option<Stored> {
    let stored: Stored = read_json(&path()).ok()??;
    Some(if may_be(&stored.node_name) {
        stored
    } else {
        Stored::default()
    })
}

/// The name of the member that the state directory belongs to, if it has data and its group has other members.
pub(crate) fn member_name() -> Result<Option<String>, state_dir::Error> {
    let member = match membership::load() {
        // The controller reports this and removes the file.
        Err(state_dir::Error::Damaged { .. }) => None,
        member => member?,
    };
    Ok(member
        .filter(|member| member.several && member.witness.is_none())
        .map(|member| member.node_name))
}

/// Changes the file durably. It takes effect at the next reload or start. Does nothing on a server that is no member.
fn change(edit: impl FnOnce(&mut Stored)) -> SqlResult<()> {
    let Some(node_name) = member_name()?.filter(|name| may_be(name)) else {
        return Ok(());
    };
    let before = load().unwrap_or_default();
    let mut stored = Stored {
        node_name,
        data_directory: server::data_directory().to_string_lossy().into_owned(),
        ..before.clone()
    };
    edit(&mut stored);
    if stored != before {
        write_json(&path(), &stored)?;
    }
    Ok(())
}

/// Makes this standby stream from another member. `settings` has `primary_conninfo` and `primary_slot_name`, in the form
/// in which a rejoin records them in its journal.
pub(crate) fn follow(settings: &[(String, Option<String>)]) -> SqlResult<()> {
    let value = |name: &str| settings.iter().find(|(known, _)| known == name)?.1.clone();
    change(|stored| {
        stored.primary_conninfo = Some(value("primary_conninfo").unwrap_or_default());
        stored.primary_slot_name = value("primary_slot_name");
    })
}

/// Keeps this standby from receiving WAL, by a stream or from the archive.
pub(crate) fn detach() -> SqlResult<()> {
    change(|stored| stored.primary_conninfo = Some(String::new()))
}

/// Puts `restore_command` in force on a standby that is not detached, or ends that. Returns whether this is a change.
pub(crate) fn use_archive(wanted: bool) -> SqlResult<bool> {
    let differs = load().is_some_and(|stored| stored.uses_archive != wanted);
    if differs {
        change(|stored| stored.uses_archive = wanted)?;
    }
    Ok(differs)
}

/// Makes a primary start as a detached standby, with one write.
pub(crate) fn step_down() -> SqlResult<()> {
    change(|stored| {
        stored.primary_conninfo = Some(String::new());
        stored.synchronous_standby_names = Some(String::new());
    })
}

/// Whether the startup process has applied [`detach`], and so starts no walreceiver. False if that is not known. Ask
/// this after the change and before looking for a walreceiver.
pub(crate) fn is_startup_detached() -> bool {
    shmem::area().is_some_and(|area| area.startup_detached.load(SeqCst) != 0)
}

/// Sets `synchronous_standby_names`.
pub(crate) fn set_synchronous_standby_names(names: &str) -> SqlResult<()> {
    change(|stored| stored.synchronous_standby_names = Some(names.to_owned()))
}

/// Returns all settings to the administrator, and reloads the configuration.
pub(crate) fn release() -> Result<(), state_dir::Error> {
    let Some(stored) = load().filter(|stored| *stored != Stored::default()) else {
        return Ok(());
    };
    // The file stays, since a process that finds none keeps its overrides.
    let released = Stored {
        node_name: stored.node_name,
        ..Stored::default()
    };
    write_json(&path(), &released)?;
    restart::reload();
    Ok(())
}

/// The stored `primary_conninfo`. The value in force also has the run id, see [`run_id::add_to`].
pub(crate) fn stored_conninfo() -> Option<String> {
    load()?.primary_conninfo
}

/// Whether recovery has yet to read the first checkpoint of a backup. That may be in the archive alone, and the controller
/// can do nothing before. After a rejoin it is on the source.
fn is_restored_backup() -> bool {
    fs::read(server::data_directory().join("backup_label")).is_ok_and(|label| {
        !String::from_utf8_lossy(&label).lines().any(|line| {
            line == "BACKUP METHOD: pg_rewind" || line.strip_prefix("LABEL: ") == Some(CLONE_LABEL)
        })
    })
}

/// Applies the file to this process. If it cannot be read, the overrides stay as they are.
fn apply() {
    sharded::apply();
    let flag = server::is_startup_process()
        .then(shmem::area)
        .flatten()
        .map(|area| &area.startup_detached);
    // Cleared before the file is read: while the flag is set, the next values are those of a later read.
    flag.inspect(|flag| flag.store(0, SeqCst));
    // On arm64, that store alone is not ordered before the kernel's plain reads.
    std::sync::atomic::fence(SeqCst);
    let Some(stored) = load() else { return };
    let is_standby = stored.primary_conninfo.is_some()
        && server::data_directory().join("standby.signal").exists()
        && !is_restored_backup();
    let detached = is_standby && stored.primary_conninfo.as_deref() == Some("");
    let without_archive = detached || is_standby && !stored.uses_archive;
    let at_end = Some(config::configured_value(c"recovery_end_command"))
        .filter(|command| detached && !command.is_empty())
        .map(|command| recovery_commands::in_background(&command));
    let conninfo = stored.primary_conninfo.as_deref().map(run_id::add_to);
    for (name, value) in [
        (c"primary_conninfo", conninfo.as_deref()),
        (c"primary_slot_name", stored.primary_slot_name.as_deref()),
        (c"restore_command", without_archive.then_some("")),
        (c"archive_cleanup_command", detached.then_some("")),
        (c"recovery_end_command", at_end.as_deref()),
        (
            c"synchronous_standby_names",
            stored.synchronous_standby_names.as_deref(),
        ),
    ] {
        config::set_override(name, value);
    }
    flag.inspect(|flag| flag.store(u32::from(detached), SeqCst));
}

/// Puts the settings in force in a postmaster that starts, and at every reload from then on.
pub(crate) fn register() {
    run_id::register();
    config::mask_primary_conninfo();
    let prepared = match member_name() {
        // A member without stored settings waits for its controller to name a primary.
        Ok(Some(_)) => change(|stored| {
            stored.uses_archive = false;
            stored.primary_conninfo.get_or_insert_default();
            stored.synchronous_standby_names.get_or_insert_default();
        }),
        Ok(None) if path().exists() => state_dir::remove(&path()).map_err(Report::from),
        Ok(None) => Ok(()),
        Err(error) => Err(error.into()),
    };
    if let Err(report) = prepared {
        report.log();
    }
    apply();
    config::on_reload(|| {
        apply();
        if server::is_startup_process() {
            super::lost_commits::locks::release_if_requested();
        }
    });
}

/// Refuses to start on the state directory of a member that is running. A copy of the member on the same machine
/// inherits `ha.state_directory` with the configuration files, and would vote and confirm commits in its name.
pub(crate) fn reject_shared_state_directory() -> SqlResult<()> {
    let Ok(Some(stored)) = read_json::<Stored>(&path()) else {
        return Ok(());
    };
    let other = Path::new(&stored.data_directory);
    let file_id = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    if guc::state_directory().is_none()
        || file_id(other).is_none_or(|id| Some(id) == file_id(&server::data_directory()))
    {
        return Ok(());
    }
    let lock_file = fs::read_to_string(other.join("postmaster.pid")).unwrap_or_default();
    let pid = lock_file.lines().next().unwrap_or_default();
    // A postmaster works in its data directory. A process that has merely inherited the number does not.
    if file_id(Path::new(&format!("/proc/{pid}/cwd"))) != file_id(other) {
        return Ok(());
    }
    Err(report!(
        ERRCODE_OBJECT_IN_USE,
        "state directory \"{}\" is in use by another server",
        state_dir::directory().display()
    )
    .detail(format!(
        "Member \"{}\" is running with PID {pid} in data directory \"{}\".",
        stored.node_name, stored.data_directory
    ))
    .hint("If this server is a copy of that member, set \"ha.state_directory\" to a directory of its own."))
}
