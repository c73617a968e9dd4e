//! The remains of an earlier database, beside which no new one is founded: on the volume, and in the backup location.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::member::Backups;
use super::volume::{self, Volume};
use crate::host::programs;
use crate::terminal::error::{Error, Result};

/// Where other images have their volume: Docker's, Bitnami's, Zalando's, Crunchy's and Red Hat's.
const USUAL_MOUNTS: [&str; 7] = [
    "/var/lib/postgresql",
    "/var/lib/postgresql/data",
    "/bitnami/postgresql",
    "/home/postgres/pgdata",
    "/pgdata",
    "/var/lib/pgsql",
    "/var/lib/pgsql/data",
];
/// Enough for `pgdata/pgroot/data`.
const DEPTH: u32 = 3;

/// Whether a directory has a name that images put between the root of their volume and their data.
fn has_usual_name(directory: &Path) -> bool {
    let name = directory.file_name().and_then(|name| name.to_str());
    name.is_some_and(|name| {
        ["data", "pgdata", "pgroot"].contains(&name) || name.parse::<u8>().is_ok_and(|major| major >= 10)
    })
}

/// The root of the volume, as far as the path of its data directory tells.
fn root(data: &Path) -> &Path {
    let is_root = |path: &&Path| {
        !has_usual_name(path) || volume::is_mount_point(path) || path.parent() == Some(Path::new("/"))
    };
    data.ancestors().skip(1).find(is_root).unwrap_or(data)
}

/// A data directory on the volume, other than the member's own.
pub(super) fn on_volume(data: &Path) -> Option<PathBuf> {
    let mounts = USUAL_MOUNTS.into_iter().map(Path::new);
    let mut roots = std::iter::once(root(data)).chain(mounts.filter(|path| volume::is_mount_point(path)));
    roots.find_map(|root| search(root, data, DEPTH))
}

fn search(directory: &Path, own: &Path, depth: u32) -> Option<PathBuf> {
    if directory == own {
        return None;
    }
    match directory.join("PG_VERSION").metadata() {
        // Members that run as plain processes may have their directories side by side.
        Ok(_) => return (!volume::is_taken(directory)).then(|| directory.to_owned()),
        // Another image's user owns it.
        Err(error) if error.kind() == ErrorKind::PermissionDenied && has_usual_name(directory) => {
            return Some(directory.to_owned());
        }
        Err(_) => {}
    }
    let below = depth.checked_sub(1)?;
    let entries = std::fs::read_dir(directory).ok()?.flatten();
    let mut directories = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    directories.find_map(|entry| search(&entry.path(), own, below))
}

/// Whether some cluster has written to the backup location.
pub(super) fn in_backups(volume: &Volume, backups: &Backups) -> Result<bool> {
    let mut command = volume.backup_program();
    command.args(["is-used", "--", &backups.driver, &backups.location]);
    Ok(programs::run(&mut command)? != "false")
}

pub(super) fn used_location(backups: &Backups) -> Error {
    Error::new("cannot found a cluster, because the backup location holds another")
        .detail(format!("All members are empty, and \"{}\" is not.", backups.location))
        .hint(
            "To get that cluster back, set PG_HA_RESTORE_FROM to this location; in the Helm chart, set restore.enabled. \
             The new group needs a new PG_HA_BACKUP_TO, or backup.name, in any case.",
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn data_is_found_in_the_layouts_of_other_images() {
        let temporary = tempfile::tempdir().unwrap();
        let volume = temporary.path().join("volume");
        for (own, old) in [
            ("data", "pgdata"),
            ("data", "18/docker"),
            ("data", "15/main"),
            ("data", "pgdata/pgroot/data"),
            ("data", "pg15"),
            ("18/docker", "17/docker"),
            ("18/docker", "data"),
            ("data/pgdata", "pgdata"),
        ] {
            let (own, old) = (volume.join(own), volume.join(old));
            let staging = own.join("pg_ha_incomplete");
            for directory in [&staging, &old] {
                std::fs::create_dir_all(directory).unwrap();
            }
            std::fs::write(staging.join("PG_VERSION"), "15").unwrap();
            assert_eq!(search(root(&own), &own, DEPTH), None);
            std::fs::write(old.join("PG_VERSION"), "15").unwrap();
            assert_eq!(search(root(&own), &own, DEPTH), Some(old));
            std::fs::remove_dir_all(&volume).unwrap();
        }
    }
}
