//! The directory of a restore. The recovery runs in a subdirectory, so no server can start on a part of the data, and
//! the next restore can tell what a killed one has left from anything else.

use std::fs::TryLockError;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use fs_err as fs;
use pg_ha_host::server::LockLine;

use crate::error::{Error, Result};
use crate::store::Destination;
use crate::{files, process};

/// Has one subdirectory for each attempt, since the programs of a killed one may still write.
const STAGING: &str = "pg_ha_restoring";
/// A copy of the control file, until the restored server has started. While both are equal, it has never run.
const UNSTARTED: &str = "pg_ha_unstarted";
const CONTROL: &str = "global/pg_control";

/// A directory that this process may fill. Unless it is committed, dropping it removes what was restored.
pub(super) struct NewDirectory {
    path: PathBuf,
    pub(super) staging: Destination,
    was_created: bool,
    is_committed: bool,
    _lock: std::fs::File,
}

fn require_empty(directory: &Path, hint: &str) -> Result<()> {
    if files::names(directory)?.iter().all(|name| name == "lost+found") {
        Ok(())
    } else {
        Err(Error::new(format!("directory \"{}\" is not empty", directory.display())).hint(hint))
    }
}

/// Whether the directory has nothing but what a restore that failed has left.
fn is_left_over(path: &Path) -> Result<bool> {
    let names = files::names(path)?;
    let read = |name| fs::read(path.join(name)).ok();
    let is_unstarted = read(UNSTARTED).is_some_and(|saved| Some(saved) == read(CONTROL));
    let is_staging =
        path.join(STAGING).exists() && names.iter().all(|name| name == STAGING || name == "lost+found");
    Ok(is_staging || is_unstarted && read("postmaster.pid").is_none())
}

/// Ends the server of a restore that was killed.
fn stop_orphan(data: &Path) -> Result<()> {
    let id = LockLine::Process.read(data).unwrap_or_else(|| "0".to_owned());
    // After a reboot the number may be another process's.
    let directory = fs::read_link(format!("/proc/{id}/cwd"));
    if directory.is_ok_and(|directory| fs::canonicalize(data).is_ok_and(|data| data == directory)) {
        let mut command = process::postgres("pg_ctl");
        process::output(
            command.args(["stop", "--mode=immediate", "--pgdata"]).arg(data),
            || (),
        )?;
    }
    Ok(())
}

impl NewDirectory {
    pub(super) fn claim(path: &Path) -> Result<NewDirectory> {
        let state = files::with_suffix(path, ".ha");
        if ["identity", "member", "shard"]
            .iter()
            .any(|name| state.join(name).exists())
        {
            let hint = "It is the state directory of a former member, which the restored server is not. Move it away.";
            require_empty(&state, hint)?;
        }
        let was_created = !path.exists();
        fs::create_dir_all(path)?;
        // Another restore into the same directory would remove this one's files.
        let lock = fs::File::open(path)?.into_parts().0;
        if matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
            return Err(Error::new(format!(
                "another restore is writing to \"{}\"",
                path.display()
            )));
        }
        let tablespaces = files::with_suffix(path, ".tablespaces");
        if is_left_over(path)? {
            for name in files::names(&path.join(STAGING))? {
                stop_orphan(&path.join(STAGING).join(name))?;
            }
            files::empty(&tablespaces)?;
            files::empty(path)?;
        }
        require_empty(path, "Restore into a new directory, or move the old data away.")?;
        let hint = "The tablespaces are restored there. Move its contents away.";
        require_empty(&tablespaces, hint).inspect_err(|_| {
            let _best_effort = was_created.then(|| fs::remove_dir(path));
        })?;
        let directory = NewDirectory {
            path: path.to_owned(),
            staging: Destination {
                data: path.join(STAGING).join(process::now().to_string()),
                tablespaces,
            },
            was_created,
            is_committed: false,
            _lock: lock,
        };
        fs::set_permissions(path, std::fs::Permissions::from_mode(0o700))?;
        files::ensure_directory(&path.join(STAGING))?;
        files::create_private(&directory.staging.data)?;
        Ok(directory)
    }

    /// Moves the files into place. The next restore still replaces them, until [`NewDirectory::release`].
    pub(super) fn commit(&mut self) -> Result<()> {
        let staged = &self.staging.data;
        files::write_durably(&staged.join(UNSTARTED), &fs::read(staged.join(CONTROL))?)?;
        let mut names = files::names(staged)?;
        // No server starts without the last one.
        names.sort_by_key(|name| (name != UNSTARTED, name != "global", name == "PG_VERSION"));
        for name in names.iter().filter(|name| *name != "lost+found") {
            fs::rename(staged.join(name), self.path.join(name))?;
        }
        files::remove(&self.path.join(STAGING))?;
        files::sync_parent(&self.path.join(STAGING))?;
        self.is_committed = true;
        Ok(())
    }

    /// Called once the server runs.
    pub(super) fn release(self) -> Result<()> {
        files::remove(&self.path.join(UNSTARTED))
    }
}

impl Drop for NewDirectory {
    fn drop(&mut self) {
        if !self.is_committed {
            let tablespaces = &self.staging.tablespaces;
            let _best_effort = (
                files::empty(tablespaces).map(|()| fs::remove_dir(tablespaces)),
                files::empty(&self.path),
                self.was_created.then(|| fs::remove_dir(&self.path)),
            );
        }
    }
}
