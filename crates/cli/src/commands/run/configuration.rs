//! The settings of one start. They are in `pg_ha_run.conf`, which is rewritten each time and overrides `pg_ha.conf`.
//! No other member inherits them, so one that the user takes out is gone everywhere.

use std::path::Path;

use super::options::{Member, Role};
use crate::cluster::citus;
use crate::host::settings::{self, Settings};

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
