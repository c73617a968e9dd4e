//! Checks on the running server: the build of the library, its disks, WAL replay, and limits of a group.

use crate::group::recovery_settings;
use crate::node::prerequisites::Check;
use crate::pg::compat::abi;
use crate::pg::slot::logical;
use crate::pg::{disk, server, thread};
use crate::shmem::layout::MAX_SLOTS;

/// The name of the check for paused replay.
pub(super) const REPLAY: &str = "WAL replay";

pub(super) fn library() -> Check {
    let release = |number: u32| format!("{}.{}", number / 10_000, number % 10_000);
    let mut found = format!(
        "built for PostgreSQL {}, running on {}",
        release(server::version_number()),
        release(server::running_version())
    );
    let differing = abi::differing_structs();
    if !differing.is_empty() {
        found.push_str(&format!("; structs that differ: {}", differing.join(", ")));
    }
    Check::new(
        "library",
        differing.is_empty(),
        found,
        "a build for a minor release with the same structs",
        "The library can misread or overwrite the server's memory. Build pg_ha against this release, install it and restart \
         the server.",
    )
}

pub(super) fn data_directory() -> Check {
    let directory = server::data_directory();
    let probed = thread::probe_disk(move || disk::probe(&directory));
    Check::new(
        "data directory",
        probed.is_ok(),
        probed.err().unwrap_or_else(|| "writable".to_owned()),
        "room for new files in base and pg_wal",
        "Free some space, or repair the file system. Never remove files from pg_wal; ha.status_slots shows what retains \
         them.",
    )
}

/// The checks of a member with data.
pub(super) fn member() -> Vec<Check> {
    let mut checks = Vec::new();
    if server::in_recovery() {
        let shortfalls: Vec<String> = recovery_settings::shortfalls()
            .iter()
            .map(ToString::to_string)
            .collect();
        checks.push(replay(recovery_settings::is_replay_paused(), &shortfalls));
    } else {
        let slots = logical::logical_slots().len();
        checks.push(Check::new(
            "logical slots: number",
            slots <= MAX_SLOTS,
            slots.to_string(),
            format!("at most {MAX_SLOTS}"),
            "Further slots are not copied to the standbys and do not survive a failover. Drop those that are not used.",
        ));
    }
    if let Some(raised) = recovery_settings::raised() {
        checks.push(Check::new(
            "recovery settings",
            true,
            format!("raised above this member's configuration: {raised}"),
            "at least the primary's values",
            "",
        ));
    }
    checks
}

pub(super) fn replay(paused: bool, shortfalls: &[String]) -> Check {
    let (found, hint) = match (paused, shortfalls) {
        (false, _) => ("running".to_owned(), ""),
        (true, []) => (
            "paused".to_owned(),
            "If pg_wal_replay_pause() paused it, run pg_wal_replay_resume() on that server. If its log reports insufficient \
             parameter settings, raise them and restart it instead.",
        ),
        (true, _) => (
            format!("paused: {}", shortfalls.join("; ")),
            "The member restarts with the primary's values by itself. If it does not, raise them and restart it.",
        ),
    };
    Check::new(REPLAY, !paused, found, "not paused", hint)
}
