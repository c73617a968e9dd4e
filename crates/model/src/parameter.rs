//! PostgreSQL parameters that are set for a whole group: which are allowed, which values a member needs, and how they are
//! shown.

pub mod needs;

use crate::conninfo::MASK;

/// What the keys of the parameters' entries begin with.
pub const ENTRY_PREFIX: &str = "parameter.";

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

const PER_MEMBER: [&str; 29] = [
    "cluster_name",
    "config_file",
    "data_directory",
    "dynamic_library_path",
    "dynamic_shared_memory_type",
    "external_pid_file",
    "ha.http_listen_addresses",
    "ha.http_port",
    LOCAL_LIST,
    "ha.node_name",
    "ha.restart_command",
    "ha.restart_method",
    "ha.router_port",
    "ha.router_read_port",
    "ha.state_directory",
    "hba_file",
    "hosts_file",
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

/// The same for one value. A listen address that every machine has may be the group's.
pub fn excluded_value(name: &str, value: &str) -> Option<Excluded> {
    let is_anywhere =
        |address: &str| ["*", "0.0.0.0", "::", "localhost", "127.0.0.1", "::1"].contains(&address.trim());
    excluded(name).filter(|_| name != "ha.http_listen_addresses" || !value.split(',').all(is_anywhere))
}

/// The setting that lists the parameters which one member does not take from its group.
pub const LOCAL_LIST: &str = "ha.local_parameters";

/// The names in a value of [`LOCAL_LIST`], in lower case.
pub fn listed_names(list: &str) -> impl Iterator<Item = String> {
    list.split(',')
        .map(|name| name.trim().trim_matches('"').to_ascii_lowercase())
        .filter(|name| !name.is_empty())
}

/// Their values are names of things, whatever words they have.
const NEVER_SECRET: [&str; 24] = [
    "application_name",
    "cluster_name",
    "createrole_self_grant",
    "default_table_access_method",
    "default_tablespace",
    "default_text_search_config",
    "event_source",
    "ha.database",
    LOCAL_LIST,
    "ha.node_name",
    "ha.tls_names",
    "krb_server_keyfile",
    "log_filename",
    "log_line_prefix",
    "log_timezone",
    "md5_password_warnings",
    "password_encryption",
    "password_expiration_warning_threshold",
    "search_path",
    "ssl_passphrase_command_supports_reload",
    "synchronized_standby_slots",
    "syslog_ident",
    "temp_tablespaces",
    "timezone",
];

fn is_never_secret(name: &str) -> bool {
    let endings = [
        "_libraries",
        "_library",
        "_file",
        "_directory",
        "_directories",
        "_path",
    ];
    let is_builtin = !name.contains('.');
    NEVER_SECRET.contains(&name)
        || is_builtin && (name.starts_with("lc_") || endings.iter().any(|ending| name.ends_with(ending)))
}

fn names_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let words = ["password", "passphrase", "secret", "token", "key"];
    !["password_encryption", "ssl_key_file"].contains(&name.as_str())
        && words.iter().any(|word| name.contains(word))
}

/// A parameter's value as monitoring users may see it.
pub fn masked(name: &str, value: &str) -> String {
    if is_never_secret(&name.to_ascii_lowercase()) {
        return value.to_owned();
    }
    masked_by_words(name, value)
}

/// The same for a parameter of which nothing is known. Shell commands have too many ways to quote a secret, so all that
/// follows the first sign of one is hidden.
pub fn masked_by_words(name: &str, value: &str) -> String {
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
        assert_eq!(excluded_value("ha.http_listen_addresses", "*"), None);
        assert!(excluded_value("ha.http_listen_addresses", "10.1.0.1").is_some());
    }

    #[test]
    fn secrets_are_masked() {
        for (name, value, shown) in [
            ("work_mem", "4MB", "4MB"),
            ("password_encryption", "md5", "md5"),
            ("search_path", "keycloak, public", "keycloak, public"),
            (
                "shared_preload_libraries",
                "passwordcheck, pg_ha",
                "passwordcheck, pg_ha",
            ),
            ("log_line_prefix", "%m key=%u ", "%m key=%u "),
            ("app.key_file", "abc", "********"),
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
