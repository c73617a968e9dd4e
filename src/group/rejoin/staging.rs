//! Staging directories, in which `pg_rewind` and `pg_basebackup` work.
//!
//! Both programs copy every file of the source's data directory, and `pg_rewind` also deletes what the source lacks. So
//! neither runs on the data directory itself. Each gets a subdirectory of it, and of each tablespace location, and only
//! PostgreSQL's files are moved out of there. The member's own files are never read, written or moved.
//!
//! Files are moved by renaming, and every step can be repeated after a crash. `PG_VERSION` and `global/pg_control` stay in
//! the data directory throughout: without them the postmaster would exit before it loads pg_ha.

use std::io;
use std::path::{Path, PathBuf};

use fs_err as fs;
use fs_err::os::unix::fs::symlink;
use pg_ha_backup_policy::group_restore;

use super::pgdata::{self, BACKUP_FILES, CONTROL_FILE, DIRECTORIES, TABLESPACES, Tablespace, WAL};
use crate::pg::server;

/// A staging directory, by its name in the data directory and in tablespace locations.
#[derive(Clone, Copy)]
pub(super) struct Staging(&'static str);

/// Holds this member's data while it is rewound.
pub(super) const REWIND: Staging = Staging("pg_ha_rewind");
/// Receives a new base backup.
pub(super) const CLONE: Staging = Staging("pg_ha_clone");
/// Holds the copy of `pg_ha restore --group`.
pub(super) const RESTORED: Staging = Staging(group_restore::COPY);

impl Staging {
    pub(super) fn path(self) -> PathBuf {
        server::data_directory().join(self.0)
    }

    pub(super) fn path_for(self, tablespace: &Tablespace) -> PathBuf {
        tablespace.location.join(self.0)
    }

    /// Moves PostgreSQL's files in. The WAL is linked instead, since it is often on another file system.
    pub(super) fn move_data_in(self) -> io::Result<()> {
        let (data, staged) = (server::data_directory(), self.path());
        fs::create_dir_all(staged.join(TABLESPACES))?;
        // pg_rewind derives the mode of new files from this.
        fs::set_permissions(&staged, fs::metadata(&data)?.permissions())?;
        link_if_missing(&data.join(WAL), &staged.join(WAL))?;
        for tablespace in pgdata::tablespaces(&data)? {
            let target = self.path_for(&tablespace);
            let version = pgdata::version_directory();
            if !target.join(version).exists() {
                // Fails for a location that is not mounted, before anything is created there.
                fs::metadata(tablespace.location.join(version))?;
                fs::create_dir_all(&target)?;
                fs::rename(tablespace.location.join(version), target.join(version))?;
            }
            link_if_missing(&target, &staged.join(TABLESPACES).join(&tablespace.oid))?;
        }
        // Their contents, not the directories: those may be symbolic links or mount points.
        for directory in DIRECTORIES.into_iter().filter(|directory| *directory != WAL) {
            fs::create_dir_all(staged.join(directory))?;
            for path in pgdata::data_entries(&data.join(directory))? {
                let stays =
                    path == data.join(CONTROL_FILE) || (directory == TABLESPACES && path.is_symlink());
                if let (false, Some(name)) = (stays, path.file_name()) {
                    fs::rename(&path, staged.join(directory).join(name))?;
                }
            }
        }
        for file in ["PG_VERSION", CONTROL_FILE] {
            pgdata::copy_durably(&data.join(file), &staged.join(file))?;
        }
        Ok(())
    }

    /// Moves PostgreSQL's files out into their places, and removes the staging directory with whatever else it received.
    pub(super) fn install(self) -> io::Result<()> {
        let (data, staged) = (server::data_directory(), self.path());
        if !staged.exists() {
            return Ok(());
        }
        self.install_tablespaces()?;
        for directory in DIRECTORIES {
            let from = staged.join(directory);
            if from.is_symlink() || !from.exists() {
                continue;
            }
            fs::create_dir_all(data.join(directory))?;
            for path in pgdata::data_entries(&from)? {
                if let Some(name) = path.file_name().filter(|_| path != staged.join(CONTROL_FILE)) {
                    merge(&path, &data.join(directory).join(name))?;
                }
            }
            pgdata::sync(&data.join(directory))?;
        }
        for file in BACKUP_FILES.into_iter().chain([CONTROL_FILE]) {
            if staged.join(file).exists() {
                merge(&staged.join(file), &data.join(file))?;
            }
        }
        pgdata::sync(&data.join("global"))?;
        pgdata::sync(&data)?;
        fs::remove_dir_all(&staged)?;
        pgdata::sync(&data)
    }

    /// Tablespaces keep this member's locations. The link of one that is new to it moves with the rest of `pg_tblspc`.
    fn install_tablespaces(self) -> io::Result<()> {
        let data = server::data_directory();
        for tablespace in pgdata::tablespaces(&self.path())? {
            if let Some(home) = (tablespace.location.ancestors())
                .nth(Path::new(self.0).components().count())
                .filter(|_| tablespace.location.ends_with(self.0))
            {
                fs::create_dir_all(data.join(TABLESPACES))?;
                link_if_missing(home, &data.join(TABLESPACES).join(&tablespace.oid))?;
                pgdata::sync(&data.join(TABLESPACES))?;
                fs::remove_file(self.path().join(TABLESPACES).join(&tablespace.oid))?;
            }
        }
        let version = pgdata::version_directory();
        for tablespace in pgdata::tablespaces(&data)? {
            let staged = self.path_for(&tablespace);
            if !staged.exists() {
                continue;
            }
            if staged.join(version).exists() {
                merge(&staged.join(version), &tablespace.location.join(version))?;
                pgdata::sync(&tablespace.location)?;
            }
            if !tablespace.location.join(version).exists() {
                // The source does not have this tablespace.
                fs::remove_file(data.join(TABLESPACES).join(&tablespace.oid))?;
            }
            fs::remove_dir_all(&staged)?;
        }
        Ok(())
    }

    /// Removes the staging directory with everything in it.
    pub(super) fn discard(self) -> io::Result<()> {
        for tablespace in pgdata::tablespaces(&server::data_directory())? {
            pgdata::remove(&self.path_for(&tablespace))?;
        }
        pgdata::remove(&self.path())
    }
}

pub(super) fn link_if_missing(target: &Path, link: &Path) -> io::Result<()> {
    if link.is_symlink() {
        Ok(())
    } else {
        symlink(target, link)
    }
}

/// Moves a file or directory. What is at the destination already is replaced file by file.
pub(super) fn merge(from: &Path, to: &Path) -> io::Result<()> {
    let is_directory = fs::symlink_metadata(from)?.is_dir();
    if !(is_directory && to.exists()) {
        match fs::rename(from, to) {
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {}
            moved => return moved,
        }
    }
    if !is_directory {
        pgdata::copy_durably(from, to)?;
        return fs::remove_file(from);
    }
    fs::create_dir_all(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        merge(&entry.path(), &to.join(entry.file_name()))?;
    }
    pgdata::sync(to)?;
    fs::remove_dir(from)
}
