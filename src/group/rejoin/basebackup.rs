//! A member's data anew, by a base backup of another member, into the data directory of a server that does not run.
//!
//! The backup goes into a directory of its own within the data directory, so that taking its place is renaming. The old
//! data go only once it is complete. Until the last step the files stay there by which a server sees that a directory
//! is a data directory at all: it could not be started to go on otherwise.
//!
//! Tablespaces stay where this server has them, and so does the WAL, whose directory may be a link or another disk.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::pgdata::{copy_all, is_servers_own};
use super::{journal, subprocess};
use crate::pg::server;

/// Where the backup is taken to, in the data directory and in each tablespace. The name makes it PostgreSQL's own to
/// [`is_servers_own`].
const DIRECTORY: &str = "pg_ha_clone";
/// What a server needs to start at all, besides its configuration, and its log.
const ESSENTIAL: [&str; 4] = ["PG_VERSION", "postmaster.pid", "log", DIRECTORY];
const WAL: &str = "pg_wal";
const TABLESPACES: &str = "pg_tblspc";

/// The base backup, complete or not.
pub(super) fn backup() -> PathBuf {
    server::data_directory().join(DIRECTORY)
}

/// Takes the backup; what the program printed, or why there is none.
pub(super) fn take_backup(dsn: &str) -> Result<String, String> {
    let target = backup();
    let own = links(&server::data_directory().join(TABLESPACES)).map_err(|error| error.to_string())?;
    let left = own.iter().map(|(_, place)| place.join(DIRECTORY));
    for directory in left.chain([target.clone()]) {
        if directory.exists() {
            fs::remove_dir_all(&directory).map_err(|error| error.to_string())?;
        }
    }
    let mut command = Command::new(server::program("pg_basebackup"));
    if !own.is_empty() {
        for (oid, place) in sources_tablespaces(dsn)? {
            // One that this server has not had goes where the source has it.
            if let Some((_, here)) = own.iter().find(|(name, _)| *name == oid) {
                let escaped = |path: &str| path.replace('=', "\\=");
                command.arg(format!(
                    "--tablespace-mapping={}={}",
                    escaped(&place),
                    escaped(&here.join(DIRECTORY).to_string_lossy())
                ));
            }
        }
    }
    let source = subprocess::without_secrets(dsn, &mut command)?;
    command
        .arg("-D")
        .arg(&target)
        .args(["--wal-method=stream", "--checkpoint=fast", "--dbname"])
        .arg(source);
    subprocess::run("pg_basebackup", dsn, &mut command, || !server::asked_to_end())
}

/// Numbers of the source's tablespaces, and where it has them.
fn sources_tablespaces(dsn: &str) -> Result<Vec<(String, String)>, String> {
    const QUERY: &str = "SELECT oid, pg_catalog.pg_tablespace_location(oid) FROM pg_catalog.pg_tablespace \
                         WHERE pg_catalog.pg_tablespace_location(oid) LIKE '/%'";
    let mut command = Command::new(server::program("psql"));
    let source = subprocess::without_secrets(dsn, &mut command)?;
    command
        .args(["--no-psqlrc", "--no-password", "--tuples-only", "--no-align"])
        .args(["--field-separator=|", "--command", QUERY, "--dbname"])
        .arg(source);
    subprocess::run("psql", dsn, &mut command, || !server::asked_to_end())?;
    Ok(journal::output()
        .unwrap_or_default()
        .lines()
        .filter_map(|row| row.split_once('|'))
        .map(|(oid, place)| (oid.to_owned(), place.to_owned()))
        .collect())
}

/// The links in a directory of tablespaces, and where they lead.
fn links(directory: &Path) -> io::Result<Vec<(String, PathBuf)>> {
    let mut found = Vec::new();
    let listing = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(found),
        listing => listing?,
    };
    for entry in listing {
        let entry = entry?;
        if entry.file_type()?.is_symlink() {
            let name = entry.file_name().to_string_lossy().into_owned();
            found.push((name, fs::read_link(entry.path())?));
        }
    }
    Ok(found)
}

/// Removes the old data. Can be done again.
pub(super) fn remove_old() -> io::Result<()> {
    remove_all(remove)
}

/// Removes what takes room before there is anything in its place; the tablespaces stay where they are, with what others have
/// there: servers of other versions may share the place.
pub(super) fn make_room() -> io::Result<()> {
    let own = format!("PG_{}_", server::version_number() / 10_000);
    remove_all(|tablespaces| {
        for (_, place) in links(tablespaces)? {
            for entry in fs::read_dir(&place)? {
                let entry = entry?;
                let name = entry.file_name();
                if name == DIRECTORY || name.to_string_lossy().starts_with(&own) {
                    remove(&entry.path())?;
                }
            }
        }
        Ok(())
    })
}

/// Removes all data but for the directory of tablespaces, which `clear` sees to.
fn remove_all(clear: impl Fn(&Path) -> io::Result<()>) -> io::Result<()> {
    let data = server::data_directory();
    for entry in fs::read_dir(&data)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if ESSENTIAL.contains(&name.as_str()) || !is_servers_own(&name) {
            continue;
        }
        match name.as_str() {
            "global" => remove_but(&entry.path(), "pg_control")?,
            WAL => remove_but(&entry.path(), "")?,
            TABLESPACES => clear(&entry.path())?,
            _ => remove(&entry.path())?,
        }
    }
    fs::File::open(&data)?.sync_all()
}

/// Puts the backup in place of the old data. Can be done again, where it was interrupted.
pub(super) fn move_new() -> io::Result<()> {
    let (data, new) = (server::data_directory(), backup());
    if !new.exists() {
        return Ok(());
    }
    for (name, place) in links(&new.join(TABLESPACES))? {
        move_tablespace(&new.join(TABLESPACES).join(name), &place)?;
    }
    for entry in fs::read_dir(&new)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        // The source's configuration is not ours.
        if is_servers_own(&name) && !["global", "log", WAL].contains(&name.as_str()) {
            replace(&entry.path(), &data.join(entry.file_name()))?;
        }
    }
    move_entries(&new.join(WAL), &data.join(WAL), "")?;
    // The control file comes last: with it the directory is the new one.
    let (from, to) = (new.join("global"), data.join("global"));
    if from.exists() {
        move_entries(&from, &to, "pg_control")?;
        let control = from.join("pg_control");
        if control.exists() {
            fs::rename(control, to.join("pg_control"))?;
        }
        fs::File::open(&to)?.sync_all()?;
    }
    fs::File::open(&data)?.sync_all()?;
    fs::remove_dir_all(&new)
}

/// What came for a tablespace lies within the old one, on the same disk.
fn move_tablespace(link: &Path, place: &Path) -> io::Result<()> {
    let Some(home) = place.parent().filter(|_| place.ends_with(DIRECTORY)) else {
        return Ok(());
    };
    move_entries(place, home, "")?;
    if place.exists() {
        fs::remove_dir(place)?;
    }
    // The link is there at any moment: it is what an interrupted move goes on by.
    let new = link.with_extension("new");
    if fs::symlink_metadata(&new).is_ok() {
        fs::remove_file(&new)?;
    }
    std::os::unix::fs::symlink(home, &new)?;
    fs::rename(new, link)
}

/// Moves what is in one directory, but for `kept`, into another one that stays.
fn move_entries(from: &Path, to: &Path, kept: &str) -> io::Result<()> {
    if !from.exists() {
        return Ok(());
    }
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        if entry.file_name() != kept {
            replace(&entry.path(), &to.join(entry.file_name()))?;
        }
    }
    fs::File::open(to)?.sync_all()
}

fn replace(from: &Path, to: &Path) -> io::Result<()> {
    // A file takes the place of another one at once.
    let is_directory = |path: &Path| fs::symlink_metadata(path).map(|found| found.is_dir());
    if is_directory(to).is_ok_and(|old| old || is_directory(from).unwrap_or(true)) {
        remove(to)?;
    }
    match fs::rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
            copy_all(from, to)?;
            remove(from)
        }
        done => done,
    }
}

fn remove(path: &Path) -> io::Result<()> {
    if fs::symlink_metadata(path)?.is_dir() {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    }
}

fn remove_but(directory: &Path, kept: &str) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_name() != kept {
            remove(&entry.path())?;
        }
    }
    Ok(())
}
