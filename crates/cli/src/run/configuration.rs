//! The settings of one start. They are in `pg_ha_run.conf`, which is rewritten each time and overrides `pg_ha.conf`.
//! No other member inherits them, so one that the user takes out is gone everywhere.

use std::path::Path;

use pg_ha_model::preload;

use super::member::{Member, Role};
use crate::cluster::citus;
use crate::host::configuration_file;
use crate::host::settings::{self, Settings};
use crate::terminal::error::{Error, Result};

/// The user's settings, from assignments `NAME=VALUE`. A `config_file` among them supplies further ones, which the others
/// override.
pub(super) fn parse(given: &[String], port: u16) -> Result<Settings> {
    let (mut from_files, mut others) = (Vec::new(), Vec::new());
    for line in given {
        match line.split_once('=') {
            Some((name, file)) if name.trim().eq_ignore_ascii_case("config_file") => {
                for assignment in configuration_file::assignments(Path::new(file.trim())) {
                    let (name, value) = assignment?;
                    from_files.push(format!("{name}={value}"));
                }
            }
            _ => others.push(line.clone()),
        }
    }
    let mut all = Settings::default();
    for line in from_files
        .iter()
        .chain(&others)
        .filter(|line| **line != format!("port={port}"))
    {
        // The value may be a secret.
        let shown = line.split(['=', ' ']).next().unwrap_or_default();
        let failed = |why: &str| Error::new(format!("invalid setting \"{shown}\": {why}"));
        let (name, value) = settings::parse_assignment(line).map_err(|why| failed(&why))?;
        // Unlike in a variable, a space at the end is in quotes there, as in log_line_prefix.
        let value = if from_files.contains(line) {
            &value
        } else {
            value.trim()
        };
        match objection(&name, value) {
            Some(why) if name == "hba_file" => {
                return Err(failed(&why).hint("Put your rules into PG_HA_HBA."));
            }
            Some(why) => return Err(failed(&why)),
            None => all.set(&name, value),
        }
    }
    Ok(all)
}

/// Why the user cannot have this setting.
fn objection(name: &str, value: &str) -> Option<String> {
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
                all.set(name, &citus::first_in(&preload::with_pg_ha(value)));
            }
            "output_plugin_libraries" if member.loads_citus() => {
                all.set(
                    name,
                    &settings::list_with(&settings::list_with(value, "pg_ha"), "citus"),
                );
            }
            "shared_preload_libraries" => all.set(name, &preload::with_pg_ha(value)),
            "output_plugin_libraries" => all.set(name, &settings::list_with(value, "pg_ha")),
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
    fn a_configuration_file_supplies_settings_that_others_override() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = temporary.path().to_owned();
        std::fs::create_dir_all(directory.join("conf.d")).unwrap();
        std::fs::write(directory.join("conf.d/1.conf"), "jit off\r\n").unwrap();
        let parsed = |text: &str| {
            let file = directory.join("main.conf");
            std::fs::write(&file, text).unwrap();
            parse(
                &[
                    "work_mem=2MB".to_owned(),
                    format!("config_file={}", file.display()),
                ],
                5432,
            )
        };
        let text = "# why\nwork_mem = 1MB # how\n\n port = 5432\nlog_line_prefix='it''s #%m '\n\
                    include_dir 'conf.d'\ninclude_if_exists = 'none'\n";
        assert_eq!(
            parsed(text).unwrap().text(),
            "work_mem = '2MB'\nlog_line_prefix = 'it''s #%m '\njit = 'off'\n"
        );
        for (text, expected) in [
            ("wal_level = replica", "needs logical"),
            ("port = 5433", "other options"),
            ("hba_file = '/etc/hba'", "PG_HA_HBA"),
            ("include 'none'", "could not read"),
            ("include 'main.conf'", "too deeply"),
        ] {
            assert!(parsed(text).unwrap_err().to_string().contains(expected), "{text}");
        }
    }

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
