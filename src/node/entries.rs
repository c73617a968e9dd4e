//! The group's [entries](pg_ha_model::group::Entries), for every process of a member.
//!
//! The controller mirrors them from the Raft state into the file `entries` of the state directory. Reading them
//! therefore needs neither a database nor a running controller.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use pg_ha_model::group::{Entries, passwords};

use super::identity;
use super::state_dir::{self, read_json, write_json};
use crate::pg::error::{Report, SqlResult};
use crate::pg::{latch, server, xact};
use crate::shmem::mailbox::request::{self, Request};

/// How long a writer waits for the group's quorum.
const TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(50);

fn path() -> PathBuf {
    state_dir::directory().join(pg_ha_backup_policy::config::ENTRIES_FILE)
}

/// All entries; none on a server that is in no group.
pub(crate) fn all() -> BTreeMap<String, String> {
    read_json(&path()).ok().flatten().unwrap_or_default()
}

/// The value of an entry.
pub(crate) fn get(key: &str) -> Option<String> {
    all().remove(key)
}

/// Sets an entry, or removes it with `None`. A rollback does not undo this. Not for the controller.
pub(crate) fn set(key: &str, value: Option<&str>) -> SqlResult<()> {
    let start = Instant::now();
    while !compare_and_set(key, get(key).as_deref(), value)? {
        if start.elapsed() > TIMEOUT {
            return Err(report!(
                ERRCODE_T_R_SERIALIZATION_FAILURE,
                "could not change \"{key}\" due to concurrent changes"
            )
            .hint("Try again."));
        }
        latch::wait(RETRY_DELAY);
    }
    Ok(())
}

/// Like [`set`], but returns false if the entry has neither the `expected` value nor the new one.
pub(crate) fn compare_and_set(key: &str, expected: Option<&str>, value: Option<&str>) -> SqlResult<bool> {
    let request = Request::SetEntry {
        key: key.to_owned(),
        expected: expected.map(str::to_owned),
        value: value.map(str::to_owned),
    };
    await_controller();
    Ok(request::call_controller(&request, TIMEOUT)?.as_bool() == Some(true))
}

/// [`set`] in the transaction that creates the node, whose group will begin with the file's entries.
pub(super) fn set_before_bootstrap(key: String, value: Option<String>) -> SqlResult<()> {
    let mut stored = all();
    stored.remove(&key);
    stored.extend(value.clone().map(|value| (key.clone(), value)));
    state_dir::ensure_directory()?;
    write_json(&path(), &stored)?;
    // The controller still has the group of a node that was dropped a moment ago, and will replace or remove the file.
    if request::members().is_ok() {
        xact::after_commit(move || set(&key, value.as_deref()).unwrap_or_else(Report::warn));
    }
    Ok(())
}

/// Waits for the controller of a node that has only just been created or started.
pub(crate) fn await_controller() {
    let start = Instant::now();
    let is_node = matches!(identity::on_disk(), Ok(Some(_))) && !server::in_recovery();
    while is_node && request::members().is_err() && start.elapsed() < TIMEOUT {
        latch::wait(RETRY_DELAY);
    }
}

/// Makes the file agree with the Raft state. For the controller.
pub(crate) fn mirror(entries: &Entries) -> Result<(), state_dir::Error> {
    let stored = all();
    if entries
        .iter()
        .eq(stored.iter().map(|(key, value)| (&**key, &**value)))
    {
        return Ok(());
    }
    write_json(&path(), &entries.iter().collect::<BTreeMap<_, _>>())
}

/// The entries with which a group of one is bootstrapped: those that it had before it lost its log or was restored.
pub(crate) fn recovered() -> Entries {
    match all() {
        stored if stored.is_empty() => Entries::default(),
        stored => Entries::of(stored).unwrap_or_default(),
    }
}

/// Forgets the entries, when this server leaves its group. A standby keeps the passwords that its data knows, because
/// the group must log in with them to take it back.
pub(crate) fn forget() -> Result<(), state_dir::Error> {
    let mut kept = all();
    kept.retain(|key, _| server::in_recovery() && key.starts_with(passwords::PREFIX));
    if kept.is_empty() {
        state_dir::remove(&path())
    } else {
        write_json(&path(), &kept)
    }
}
