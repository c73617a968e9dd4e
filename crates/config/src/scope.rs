//! Scopes: where in a document a parameter may be, and which values the set-up has chosen. Names are in lower case.

use pg_ha_failover::profile;
use pg_ha_model::parameter::{self, Excluded};
use pg_ha_model::preload::START_FENCE_SETTING;

/// A standby must have these at least as high as its primary. The profile has the other three.
const LIMITS: [&str; 2] = ["max_wal_senders", "max_worker_processes"];
pub(crate) const OF_ARCHIVE: [&str; 3] = ["archive_command", "archive_library", "archive_mode"];
const DELAY: &str = "recovery_min_apply_delay";

/// They depend on the machine, and no member needs them to reach another.
const OF_MACHINE: [&str; 10] = [
    "dynamic_shared_memory_type",
    "ha.http_listen_addresses",
    "ha.http_port",
    "ha.router_port",
    "ha.router_read_port",
    "huge_page_size",
    "huge_pages",
    "io_method",
    DELAY,
    "shared_memory_type",
];

/// They say which server this is, or pg_ha writes them.
const OF_SERVER: [&str; 10] = [
    "cluster_name",
    "ha.database",
    parameter::LOCAL_LIST,
    "ha.node_name",
    "ha.restart_command",
    "ha.restart_method",
    "listen_addresses",
    "output_plugin_libraries",
    "port",
    START_FENCE_SETTING,
];

/// What the set-up gives a member, unless its owner chooses otherwise.
const USUAL: [(&str, &str); 18] = [
    ("dynamic_shared_memory_type", "posix"),
    ("ha.http", "on"),
    ("ha.min_free_space", "4GB"),
    ("ha.router", "transaction"),
    ("ha.router_retry", "on"),
    ("hot_standby", "on"),
    ("hot_standby_feedback", "on"),
    ("max_active_replication_origins", "32"),
    ("max_replication_slots", "32"),
    ("max_wal_senders", "32"),
    ("max_worker_processes", "64"),
    ("shared_preload_libraries", "pg_ha"),
    ("ssl", "on"),
    ("track_commit_timestamp", "on"),
    ("wal_level", "logical"),
    ("wal_level", "replica"),
    ("wal_log_hints", "on"),
    ("wal_receiver_status_interval", "1s"),
];

/// Whether the set-up of a server with this major version gives it this value.
pub fn is_usual(name: &str, value: &str, major: u32) -> bool {
    let locks = (
        "max_locks_per_transaction",
        if major < 19 { "256" } else { "512" },
    );
    USUAL.contains(&(name, value)) || (name, value) == locks
}

fn is_path(name: &str) -> bool {
    let endings = ["_file", "_keyfile", "_dir", "_directory", "_directories", "_path"];
    let is_custom = name.contains('.') && !name.starts_with("ha.");
    !is_custom && name != "search_path" && endings.iter().any(|ending| name.ends_with(ending))
}

/// Whether it belongs to one server in such a way that no document has it.
pub(crate) fn is_of_server(name: &str) -> bool {
    is_path(name) || OF_SERVER.contains(&name) || parameter::excluded(name) == Some(Excluded::Owned)
}

/// Whether `--prune` leaves a member's own value alone.
pub fn is_never_pruned(name: &str) -> bool {
    is_of_server(name) || name.starts_with("ssl") || makes_delayed(name)
}

pub(crate) fn makes_delayed(name: &str) -> bool {
    name == DELAY
}

/// Why one member cannot have its own value, as a clause.
pub fn objection_for_member(name: &str) -> Option<&'static str> {
    if OF_MACHINE.contains(&name) {
        None
    } else if OF_SERVER.contains(&name) || parameter::excluded(name).is_some() {
        Some("only ALTER SYSTEM on that member can set it")
    } else if profile::SETTINGS.contains(&name) || LIMITS.contains(&name) || OF_ARCHIVE.contains(&name) {
        Some("all members need the same value; put it below [parameters]")
    } else {
        None
    }
}

/// Whether `ALTER SYSTEM` on the primary changes the group's value, because results depend on it.
pub fn follows_alter_system(name: &str) -> bool {
    profile::SETTINGS.contains(&name) && !name.starts_with("ssl") && !name.ends_with("_preload_libraries")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_do_not_depend_on_the_member() {
        for (name, may_differ, is_shared) in [
            ("timezone", false, true),
            ("max_connections", false, true),
            ("max_wal_senders", false, false),
            ("ssl", false, false),
            ("shared_preload_libraries", false, false),
            ("port", false, false),
            ("shared_buffers", true, false),
            ("huge_pages", true, false),
        ] {
            assert_eq!(objection_for_member(name).is_none(), may_differ, "{name}");
            assert_eq!(follows_alter_system(name), is_shared, "{name}");
        }
    }

    #[test]
    fn pruning_spares_what_a_server_is() {
        for name in [
            "port",
            "log_directory",
            "ssl_ciphers",
            DELAY,
            "ha.local_parameters",
        ] {
            assert!(is_never_pruned(name), "{name}");
        }
        for name in ["search_path", "autovacuum", "app.log_file"] {
            assert!(!is_never_pruned(name), "{name}");
        }
    }
}
