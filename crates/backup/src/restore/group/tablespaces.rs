//! The copy's tablespaces. Each waits inside the location that it will have, so that the member installs it by renaming.

use std::path::{Path, PathBuf};

use fs_err as fs;
use pg_ha_backup_policy::group_restore::COPY;

use crate::error::Result;
use crate::{files, process, room};

/// Where the backup's tablespaces are unpacked.
pub(super) fn unpacked(copy: &Path) -> PathBuf {
    files::with_suffix(copy, "_tablespaces")
}

/// The OIDs and locations of a data directory's tablespaces.
fn links(data: &Path) -> Result<Vec<(String, PathBuf)>> {
    let directory = data.join("pg_tblspc");
    let link = |oid: String| {
        Some((
            oid.clone(),
            directory.join(fs::read_link(directory.join(oid)).ok()?),
        ))
    };
    Ok(files::names(&directory)?.into_iter().filter_map(link).collect())
}

/// Moves each tablespace of the copy into the member's location. One that the member no longer has gets a location beside
/// the data directory.
pub(super) fn move_home(copy: &Path, data: &Path) -> Result<()> {
    let own = links(data)?;
    for (oid, location) in links(copy)? {
        let home = match own.iter().find(|(own, _)| *own == oid) {
            Some((_, home)) => home.clone(),
            None => files::with_suffix(data, ".tablespaces").join(&oid),
        };
        let staged = home.join(COPY);
        files::remove(&staged)?;
        fs::create_dir_all(&staged)?;
        let link = copy.join("pg_tblspc").join(&oid);
        fs::remove_file(&link)?;
        fs::os::unix::fs::symlink(&staged, &link)?;
        if room::device(&staged) != room::device(&location) {
            room::claim(&staged, files::size(&location))?;
        }
        for name in files::names(&location)?
            .iter()
            .filter(|name| name.starts_with("PG_"))
        {
            // The location is usually on another file system.
            process::run(
                process::command("mv")
                    .arg("--")
                    .arg(location.join(name))
                    .arg(&staged),
            )?;
        }
    }
    files::remove(&unpacked(copy))
}

/// Removes the copy's tablespaces.
pub(super) fn discard(copy: &Path) -> Result<()> {
    for (_, location) in links(copy)?
        .iter()
        .filter(|(_, location)| location.ends_with(COPY))
    {
        files::remove(location)?;
        let _has_former_data = location.parent().map(fs::remove_dir);
    }
    files::remove(&unpacked(copy))
}
