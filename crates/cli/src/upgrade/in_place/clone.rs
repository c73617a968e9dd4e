//! A base backup of another member, for one of this host's two servers.
//!
//! Unlike that of `pg_ha standby`, it brings only the data, and shares each tablespace's location with the other server.

use std::path::{Path, PathBuf};

use pg_ha_host::base_backup::{self, SILENCE_TIMEOUT};
use pg_ha_tls::Files;

use super::description::Member;
use super::files;
use super::journal::Journal;
use super::layout::{STAGING, Side};
use crate::cluster::connection::{self, Connection};
use crate::host::programs;
use crate::terminal::error::{Error, Result};
use crate::terminal::output::Progress;

/// Replaces the data of a stopped server by those of `member`, to which `source` is connected.
pub(super) fn run(journal: &Journal, side: Side, member: &Member, source: &Connection) -> Result<()> {
    let (layout, place) = (&journal.layout, journal.layout.place(side));
    let mut command = place.programs().command("pg_basebackup");
    programs::in_english(&mut command);
    command.args(journal.skips_sync.then_some("--no-sync"));
    command.args(place.wal.iter().map(|wal| format!("--waldir={}", wal.display())));
    log_in(&mut command, member, &layout.data(side))?;
    let sql = "SELECT oid, location FROM pg_tablespace, pg_tablespace_location(oid) location WHERE location LIKE '/%'";
    let mut tablespaces = Vec::new();
    for row in source.query(sql, &[])?.iter() {
        let (oid, theirs) = (row.text("oid"), row.text("location"));
        let own = layout.tablespaces.get(oid).cloned();
        let own = own.unwrap_or_else(|| PathBuf::from(theirs));
        let staging = own.join(STAGING);
        files::remove(&staging)?;
        command.arg(base_backup::tablespace_mapping(theirs, &staging));
        tablespaces.push((oid.to_owned(), own));
    }
    layout.fill(side, |staging| {
        let mut progress = Progress::new("copying");
        let copied =
            programs::run_unless_silent(command.arg("--pgdata").arg(staging), SILENCE_TIMEOUT, |line| {
                let is_progress = base_backup::parse_progress(line).is_some();
                is_progress.then(|| progress.update(None, line.trim())).is_some()
            })?;
        copied
            .ok_or_else(|| Error::new(format!("the base backup of \"{}\" does not advance", member.name)))?;
        for (oid, location) in &tablespaces {
            files::link(location, &staging.join("pg_tblspc").join(oid))?;
            for entry in files::list(&location.join(STAGING))? {
                files::rename(&entry, &location.join(files::name(&entry)))?;
            }
            files::remove(&location.join(STAGING))?;
        }
        Ok(())
    })
}

/// Lets `pg_basebackup` log in as a member with this data directory would.
fn log_in(command: &mut std::process::Command, member: &Member, data: &Path) -> Result<()> {
    let mut link = connection::parse(&member.dsn)?;
    let files = Files::find(data.to_owned(), PathBuf::new());
    let verifies = link.get("sslmode").is_some_and(|mode| mode.starts_with("verify"));
    if verifies && link.get("sslrootcert").is_none() && files.root_file().exists() {
        link = connection::with(&link, &[("sslrootcert", &files.root_file().to_string_lossy())])?;
    }
    base_backup::copy_from(command.current_dir(data), link)
}
