//! PostgreSQL parameters that are set for a whole group: which are allowed, which values a member needs, and how they are
//! shown.

use crate::conninfo::MASK;

/// Why a parameter cannot be set for a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Excluded {
    /// pg_ha sets it.
    Owned,
    /// It describes one server or its machine.
    PerMember,
    /// A wrong value would reject every connection, and cannot be detected beforehand.
    Unverifiable,
}

const PER_MEMBER: [&str; 27] = [
    "cluster_name",
    "config_file",
    "data_directory",
    "dynamic_library_path",
    "dynamic_shared_memory_type",
    "external_pid_file",
    "ha.http_listen_addresses",
    "ha.http_port",
    "ha.node_name",
    "ha.restart_command",
    "ha.restart_method",
    "ha.router_port",
    "ha.router_read_port",
    "ha.state_directory",
    "hba_file",
    "huge_page_size",
    "huge_pages",
    "ident_file",
    "io_method",
    "listen_addresses",
    "log_directory",
    "port",
    "recovery_min_apply_delay",
    "shared_memory_type",
    "unix_socket_directories",
    "unix_socket_group",
    "unix_socket_permissions",
];

/// Whether a parameter, named in lower case, is excluded.
pub fn excluded(name: &str) -> Option<Excluded> {
    match name {
        "primary_conninfo" | "primary_slot_name" | "synchronous_standby_names" | "promote_trigger_file" => {
            Some(Excluded::Owned)
        }
        "session_preload_libraries" | "local_preload_libraries" => Some(Excluded::Unverifiable),
        _ if name.starts_with("recovery_target") || name.starts_with("pg_ha.") => Some(Excluded::Owned),
        _ => PER_MEMBER.contains(&name).then_some(Excluded::PerMember),
    }
}

/// What a member needs of a parameter in order to start and to take part in its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Requirement {
    /// It may not change from this value.
    Keep(&'static str),
    /// It may not be lowered below this number.
    AtLeast(usize),
    /// The list must name pg_ha.
    NamesLibrary,
}

impl Requirement {
    /// The requirement of a parameter in a group of `members`, whose server has `slots` replication slots and
    /// `prepared` prepared transactions.
    pub fn of(name: &str, members: usize, slots: usize, prepared: usize) -> Option<Requirement> {
        Some(match name {
            "output_plugin_libraries" | "shared_preload_libraries" => Requirement::NamesLibrary,
            "wal_level" => Requirement::Keep("logical"),
            "full_page_writes" | "hot_standby" | "track_commit_timestamp" | "wal_log_hints" => {
                Requirement::Keep("on")
            }
            // Each other member has a session, and a rewind or a base backup takes more.
            "max_connections" => Requirement::AtLeast(members + 8),
            "max_wal_senders" => Requirement::AtLeast(slots.max(members) + 1),
            "max_replication_slots" => Requirement::AtLeast(slots.max(members)),
            // A server that cannot restore them does not start.
            "max_prepared_transactions" => Requirement::AtLeast(prepared),
            // The controller, the supervisor, PostgreSQL's launcher, and one more.
            "max_worker_processes" => Requirement::AtLeast(4),
            "wal_receiver_status_interval" => Requirement::AtLeast(1),
            _ => return None,
        })
    }

    /// Checks a change between two values as `postgres -C` prints them. The error completes "The parameter must".
    pub fn check(self, current: &str, next: &str) -> Result<(), String> {
        let number = |text: &str| text.parse::<usize>().unwrap_or(0);
        let is_pg_ha = |library: &str| {
            let file = library.trim().trim_matches('"').rsplit('/').next();
            matches!(file, Some("pg_ha" | "pg_ha.so"))
        };
        match self {
            Requirement::Keep(value) if current == value && next != value => Err(format!("stay \"{value}\"")),
            Requirement::AtLeast(least) if number(next) < least.min(number(current)) => {
                Err(format!("be at least {least}"))
            }
            Requirement::NamesLibrary if !next.split(',').any(is_pg_ha) => Err("include pg_ha".to_owned()),
            _ => Ok(()),
        }
    }
}

fn names_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let words = ["password", "passphrase", "secret", "token", "key"];
    !["password_encryption", "ssl_key_file"].contains(&name.as_str())
        && words.iter().any(|word| name.contains(word))
}

/// A parameter's value as monitoring users may see it. Shell commands have too many ways to quote a secret, so all that
/// follows the first sign of one is hidden.
pub fn masked(name: &str, value: &str) -> String {
    if names_secret(name) {
        return MASK.to_owned();
    }
    let mut shown = String::new();
    for word in value.split_inclusive([' ', '\t', '=']) {
        let login = word.split_once("://").filter(|(_, rest)| rest.contains('@'));
        if let Some((scheme, _)) = login {
            return format!("{shown}{scheme}://{MASK}");
        }
        shown.push_str(word);
        if names_secret(word) && shown.len() < value.len() {
            return shown + MASK;
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn owned_and_local_parameters_are_excluded() {
        assert_eq!(excluded("recovery_target_time"), Some(Excluded::Owned));
        assert_eq!(excluded("port"), Some(Excluded::PerMember));
        assert_eq!(excluded("restore_command"), None);
    }

    #[test]
    fn a_change_may_not_take_away_what_a_member_needs() {
        let check = |name, current, next| Requirement::of(name, 3, 5, 2).unwrap().check(current, next);
        assert_eq!(
            check("wal_level", "logical", "replica"),
            Err("stay \"logical\"".to_owned())
        );
        assert_eq!(check("wal_level", "replica", "logical"), Ok(()));
        assert_eq!(
            check("max_replication_slots", "10", "4"),
            Err("be at least 5".to_owned())
        );
        assert_eq!(check("max_replication_slots", "10", "5"), Ok(()));
        assert_eq!(
            check("max_prepared_transactions", "10", "0"),
            Err("be at least 2".to_owned())
        );
        assert_eq!(check("max_wal_senders", "2", "3"), Ok(()), "it gets better");
        assert!(check("shared_preload_libraries", "pg_ha", "pg_hash").is_err());
        assert!(check("shared_preload_libraries", "pg_ha", "a, \"$libdir/pg_ha\"").is_ok());
    }

    #[test]
    fn secrets_are_masked() {
        for (name, value, shown) in [
            ("work_mem", "4MB", "4MB"),
            ("password_encryption", "md5", "md5"),
            ("app.jwt_secret", "abc", "********"),
            ("archive_command", "cp %p /a/%f", "cp %p /a/%f"),
            (
                "archive_command",
                "PGPASSWORD='a b' push %p",
                "PGPASSWORD=********",
            ),
            ("archive_command", "push --token abc %p", "push --token ********"),
            (
                "archive_command",
                "curl -T %p ftp://u:p@h/%f",
                "curl -T %p ftp://********",
            ),
        ] {
            assert_eq!(masked(name, value), shown);
        }
    }
}
