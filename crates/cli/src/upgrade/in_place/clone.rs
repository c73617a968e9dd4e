//! A base backup of another member, for one of this host's two servers.
//!
//! Unlike that of `pg_ha standby`, it brings only the data, and shares each tablespace's location with the other server.

use std::path::{Path, PathBuf};
use std::time::Duration;

use pg_ha_model::conninfo;
use pg_ha_tls::Files;

use super::description::Member;
use super::files;
use super::journal::Journal;
use super::layout::{STAGING, Side};
use crate::cluster::connection::{self, Connection};
use crate::host::programs;
use crate::terminal::error::{Error, Result};
use crate::terminal::output::Progress;

/// How long `pg_basebackup` may report nothing. It is silent during the checkpoint and its own last fsync.
const COPY_TIMEOUT: Duration = Duration::from_secs(1800);

/// Replaces the data of a stopped server by those of `member`, to which `source` is connected.
pub(super) fn run(journal: &Journal, side: Side, member: &Member, source: &Connection) -> Result<()> {
    let (layout, place) = (&journal.layout, journal.layout.place(side));
    let mut command = place.programs().command("pg_basebackup");
    programs::in_english(&mut command);
    command.args([
        "--checkpoint=fast",
        "--progress",
        "--no-password",
        "--no-manifest",
    ]);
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
        let [from, to] = [theirs, &staging.to_string_lossy()].map(|path| path.replace('=', r"\="));
        command.arg(format!("--tablespace-mapping={from}={to}"));
        tablespaces.push((oid.to_owned(), own));
    }
    layout.fill(side, |staging| {
        let mut progress = Progress::new("copying");
        let copied =
            programs::run_unless_silent(command.arg("--pgdata").arg(staging), COPY_TIMEOUT, |line| {
                let is_progress = line.contains(" kB (");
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
    command.envs(link.remove("password").map(|password| ("PGPASSWORD", password)));
    if link.iter().any(|(keyword, _)| conninfo::is_secret(keyword)) {
        return Err(
            Error::new("cannot pass the member's connection string to pg_basebackup").detail(
                "It has a secret other than \"password\", which would show in the list of processes.",
            ),
        );
    }
    command.current_dir(data).arg("--dbname").arg(link.to_conninfo());
    Ok(())
}
