//! The lines of a running server's configuration files that need pg_ha.

use std::collections::BTreeMap;

use crate::cluster::access;
use crate::cluster::connection::Connection;
use crate::host::settings;
use crate::terminal::error::Result;

/// The comment of the new role's lines, by which a repeated run replaces them.
pub(super) const MARK: &str = "# pg_ha uninstall";

/// An awk program that drops the link role's lines of `pg_hba.conf`, and leaves the others without their marks.
const WITHOUT_LINK_ROLE: &str =
    r#"/[ \t]ha_link[ \t].*# pg_ha( repair)? *$/ { next } { sub(/ *# pg_ha( uninstall)? *$/, ""); print }"#;

/// Removes pg_ha from the settings and from `pg_hba.conf`, and reloads. Only on a server where the link role is gone: without
/// its own lines, it would be admitted like a client.
pub(super) fn clean(server: &Connection) -> Result<()> {
    remove_settings(server)?;
    access::edit(server, &Default::default(), WITHOUT_LINK_ROLE)
}

/// Removes pg_ha from the settings, in whichever files they are. Does not reload.
pub(super) fn remove_settings(server: &Connection) -> Result<()> {
    let sql = "SELECT sourcefile, sourceline, lower(name) AS name, setting FROM pg_file_settings WHERE name IS NOT NULL";
    let mut programs = BTreeMap::<String, String>::new();
    for row in server.query(sql, &[])?.iter() {
        if let Some(line) = replacement(row.text("name"), row.text("setting")) {
            let (number, line) = (row.text("sourceline"), access::awk_string(&line));
            let rule = format!("NR == {number} {{ printf \"%s\", {line}; next }} ");
            programs
                .entry(row.text("sourcefile").to_owned())
                .or_default()
                .push_str(&rule);
        }
    }
    programs.iter().try_for_each(|(file, rules)| {
        access::edit_file(
            server,
            file,
            &Default::default(),
            &format!("{rules}{}", access::KEEP_ALL),
        )
    })
}

/// What takes the place of a setting's line; None if it stays.
fn replacement(name: &str, value: &str) -> Option<String> {
    let runs_backup_program = value.contains("pg_ha_backup");
    match name {
        "shared_preload_libraries" | "output_plugin_libraries" if settings::list_has(value, "pg_ha") => {
            let others = value.split(',').filter(|item| !settings::list_has(item, "pg_ha"));
            Some(settings::line(
                name,
                &others.map(str::trim).collect::<Vec<_>>().join(", "),
            ))
        }
        pg_ha_model::preload::START_FENCE_SETTING => Some(String::new()),
        // An empty command would keep all WAL.
        "archive_command" if runs_backup_program => Some(settings::line(name, "true")),
        "restore_command" if runs_backup_program => Some(String::new()),
        _ => name.starts_with("ha.").then(String::new),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_needs_pg_ha_goes() {
        let libraries = replacement("shared_preload_libraries", "citus, \"$libdir/pg_ha\",pg_hat");
        assert_eq!(
            libraries.as_deref(),
            Some("shared_preload_libraries = 'citus, pg_hat'\n")
        );
        assert_eq!(replacement("ha.router", "off").as_deref(), Some(""));
        let archive = replacement("archive_command", "/bin/pg_ha_backup archive %p");
        assert_eq!(archive.as_deref(), Some("archive_command = 'true'\n"));
        for (name, value) in [
            ("archive_command", "cp %p /archive"),
            ("shared_preload_libraries", "auto_explain"),
            ("ssl_cert_file", "pg_ha_tls/server.pem"),
        ] {
            assert_eq!(replacement(name, value), None);
        }
    }
}
