//! The settings of one start. They are in `pg_ha_run.conf`, which is rewritten each time and overrides `pg_ha.conf`.
//! No other member inherits them, so one that the user takes out is gone everywhere.

use std::path::Path;

use super::options::{Member, Role};
use crate::directory;
use crate::error::Result;
use crate::server::Server;
use crate::settings::{self, Settings};
use crate::shard::citus;

pub(crate) const FILE: &str = "pg_ha_run.conf";
const HEADING: &str = "# Written by \"pg_ha run\" at every start.\n";
/// Carries the file's text to a set-up command, which then starts its server with it, and without a log file.
pub(crate) const VARIABLE: &str = "PG_HA_RUN_CONFIGURATION";

/// Why the user cannot have this setting.
pub(super) fn objection(name: &str, value: &str) -> Option<String> {
    let needed: &[&str] = match name {
        "wal_level" => &["logical"],
        "track_commit_timestamp" | "wal_log_hints" | "hot_standby" => &["on", "true", "yes", "1"],
        "ha.state_directory" | "ha.restart_method" | "ha.restart_command" | "hba_file" | "ident_file" => {
            return Some("\"pg_ha run\" relies on its default".to_owned());
        }
        _ => return None,
    };
    let is_kept = needed.contains(&value.to_ascii_lowercase().as_str());
    (!is_kept).then(|| format!("pg_ha needs {}", needed[0]))
}

pub(super) fn settings(member: &Member, sockets: &Path) -> Settings {
    let mut all = Settings::default();
    all.set("listen_addresses", member.listen_address());
    all.set("ha.http_listen_addresses", member.listen_address());
    all.set("unix_socket_directories", &sockets.display().to_string());
    // Logins through the socket need no password.
    all.set("unix_socket_permissions", "0700");
    if member.backups.is_some() && member.role == Role::Data {
        all.set("archive_mode", "on");
    }
    for name in member.settings.names() {
        let value = member.settings.get(name).unwrap_or_default();
        match name {
            "shared_preload_libraries" if member.loads_citus() => {
                all.set(name, &citus::first_in(&settings::list_with(value, "pg_ha")));
            }
            "output_plugin_libraries" if member.loads_citus() => {
                all.set(
                    name,
                    &settings::list_with(&settings::list_with(value, "pg_ha"), "citus"),
                );
            }
            "shared_preload_libraries" | "output_plugin_libraries" => {
                all.set(name, &settings::list_with(value, "pg_ha"));
            }
            _ => all.set(name, value),
        }
    }
    all
}

/// Writes the file, includes it last, and fails if the server rejects it.
pub(crate) fn write(server: &Server, text: &str) -> Result<()> {
    let main = server.configuration_file();
    directory::edit_file(&main.with_file_name(FILE), |_| format!("{HEADING}{text}"))?;
    let include = format!("include_if_exists = '{FILE}'");
    directory::edit_file(&main, |text| {
        let others = text.lines().filter(|line| line.trim() != include);
        others.chain([&*include]).flat_map(|line| [line, "\n"]).collect()
    })?;
    server
        .check_configuration()
        .map_err(|error| error.hint("Check PG_HA_SETTINGS and the values of --set."))
}

#[cfg(test)]
mod tests {
    use super::super::options::tests::member;
    use super::*;

    #[test]
    fn a_sharded_member_loads_citus_first() {
        let given = ("PG_HA_SETTINGS", "shared_preload_libraries=auto_explain");
        let all = settings(
            &member(&[given, ("PG_HA_SHARDED", "on")]).unwrap(),
            Path::new("/run"),
        );
        assert_eq!(
            all.get("shared_preload_libraries"),
            Some("citus, auto_explain, pg_ha")
        );
    }

    #[test]
    fn the_users_settings_win_but_keep_pg_ha_loaded() {
        let given = "shared_preload_libraries = auto_explain\n\n# why\nha.http_listen_addresses=it's\n";
        let member = member(&[("PG_HA_SETTINGS", given), ("PG_HA_BACKUP_TO", "/backups")]).unwrap();
        let text = settings(&member, Path::new("/run")).text();
        for line in [
            "shared_preload_libraries = 'auto_explain, pg_ha'",
            "ha.http_listen_addresses = 'it''s'",
            "archive_mode = 'on'",
        ] {
            assert!(text.lines().any(|written| written == line), "{line} in {text}");
        }
    }
}
