//! The member's directories with their volumes, for a restore of the group that has to know whether its data fit.

use std::path::Path;

use pg_ha_backup_policy::room::{DATA, Place, STATE};

use super::pgdata::{self, DIRECTORIES, TABLESPACES};
use crate::node::state_dir;
use crate::pg::{disk, server};

/// The bytes below a directory. Links are not followed, and files that vanish count as empty.
fn size(directory: &Path) -> u64 {
    let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
    let size_of = |entry: std::fs::DirEntry| match entry.metadata() {
        Ok(found) if found.is_dir() => size(&entry.path()),
        found => found.map_or(0, |found| found.len()),
    };
    entries.map(size_of).sum()
}

fn place(name: &str, path: &Path, bytes: u64) -> Option<Place> {
    let space = disk::space(path).ok()?;
    Some(Place {
        name: name.to_owned(),
        path: path.to_string_lossy().into_owned(),
        device: disk::device(path)?,
        free: space.free,
        total: space.total,
        bytes,
    })
}

/// Those that exist.
pub(crate) fn all() -> Vec<Place> {
    let data = server::data_directory();
    let mut places = vec![place(DATA, &data, 0), place(STATE, &state_dir::directory(), 0)];
    for name in DIRECTORIES {
        let path = data.join(name);
        places.push(place(name, &path, size(&path)));
    }
    for tablespace in pgdata::tablespaces(&data).unwrap_or_default() {
        let name = format!("{TABLESPACES}/{}", tablespace.oid.display());
        let bytes = size(&tablespace.location.join(pgdata::version_directory()));
        places.push(place(&name, &tablespace.location, bytes));
    }
    places.into_iter().flatten().collect()
}
