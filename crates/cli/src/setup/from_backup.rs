//! The data of `pg_ha standby --from-backup`: the group's newest backup, and its archive until the standby streams.

use std::path::Path;

use super::local::Local;
use super::source::{self, Source};
use crate::cluster::local_login::LocalLogin;
use crate::host::directory::NewDirectory;
use crate::host::programs;
use crate::host::server::Server;
use crate::terminal::error::{Error, Result};
use crate::terminal::output;

/// Ends the `restore_command`, as a comment of the shell, and tells it from the administrator's.
const MARK: &str = " # until this standby streams";

/// Where a group keeps its backups.
pub(crate) struct Repository {
    driver: String,
    pub(crate) location: String,
    key_file: Option<String>,
}

impl Repository {
    pub(crate) fn of(source: &Source) -> Result<Repository> {
        let sql = "SELECT driver, location, last_backup_at FROM ha.status_archive WHERE driver IS NOT NULL";
        let (rows, group) = (source.connection().query(sql, &[])?, &source.session.group);
        match rows.iter().next() {
            None => Err(Error::new(format!("group \"{group}\" takes no backups"))
                .hint("Configure them with ha.backup_configure(), or leave --from-backup out.")),
            Some(row) if row.get("last_backup_at").is_none() => {
                Err(Error::new(format!("group \"{group}\" has no completed backup"))
                    .hint("Take one with \"pg_ha backup\", or leave --from-backup out."))
            }
            Some(row) => Ok(Repository {
                driver: row.text("driver").to_owned(),
                location: row.text("location").to_owned(),
                key_file: crate::cluster::configuration::key_file(source.connection())?,
            }),
        }
    }

    pub(crate) fn unpack(&self, local: &Local<'_>, source: &Source, directory: &NewDirectory) -> Result<()> {
        let staging = &directory.staging();
        let mut command = local.programs.command("pg_ha_backup");
        command.env_remove("PG_HA_BINDIR");
        command.args([
            "unpack",
            "--driver",
            &self.driver,
            &format!("--from={}", self.location),
        ]);
        command.args(self.key_file.iter().map(|path| format!("--key-file={path}")));
        command.arg("--pgdata").arg(staging);
        command
            .arg("--tablespaces")
            .arg(directory.claim_tablespaces_beside()?);
        let restore_command = programs::run_with_progress(&mut command, |line| {
            let is_progress = !line.starts_with("pg_ha: error") && !line.starts_with("pg_ha: hint");
            if is_progress {
                output::step(&format!("  {}", line.trim_start_matches("pg_ha: ")));
            }
            is_progress
        })?;
        if !source::is_copy_of(staging, source)? {
            return Err(Error::new(format!(
                "the backups in \"{}\" are those of another cluster",
                self.location
            ))
            .hint("This host must see the same repository there as the group's members."));
        }
        require_free_locations(staging, source)?;
        // The backup has the settings of its time.
        let restore_command = format!("{restore_command}{MARK}");
        source.copy_auto_conf(staging, &[("restore_command", Some(&restore_command))])
    }
}

/// The standby replays a `CREATE TABLESPACE` from after the backup at the primary's path, also over a running server's files.
fn require_free_locations(staging: &Path, source: &Source) -> Result<()> {
    let sql = "SELECT oid, spcname, pg_tablespace_location(oid) AS location FROM pg_tablespace \
                WHERE pg_tablespace_location(oid) LIKE '/%'";
    for row in source.connection().query(sql, &[])?.iter() {
        let location = row.text("location");
        let is_free = std::fs::read_dir(location).is_ok_and(|entries| {
            (entries.flatten()).all(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"PG_"))
        });
        if !is_free && !staging.join("pg_tblspc").join(row.text("oid")).exists() {
            return Err(Error::new(format!(
                "tablespace \"{}\" is newer than the backup, and its directory \"{location}\" is missing or in use on this host",
                row.text("spcname")
            ))
            .hint("Take a new backup with \"pg_ha backup\", and run this command again."));
        }
    }
    Ok(())
}

/// Ends the use of the archive: a standby stops if its `restore_command` fails, as on a repository that has moved.
/// Returns false if the standby may still need it.
pub(super) fn finish(server: &Server) -> Result<bool> {
    if !server
        .setting("restore_command")
        .is_some_and(|command| command.ends_with(MARK))
    {
        return Ok(true);
    }
    let connection = server.connect("postgres")?;
    // A standby counts as streaming while it connects, even if the primary has removed the WAL that it will ask for.
    let sql = "SELECT WHERE NOT pg_is_in_recovery() \
                   OR EXISTS (SELECT FROM pg_stat_wal_receiver WHERE latest_end_lsn IS NOT NULL)";
    if !connection.exists(sql, &[])? {
        return Ok(false);
    }
    connection.execute("ALTER SYSTEM RESET restore_command", &[])?;
    connection.reload().map(|()| true)
}
