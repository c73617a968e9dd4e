//! The signs by which a directory is one driver's repository. Each driver refuses the other's.

use std::path::Path;

/// The file that marks a directory as a repository.
pub(super) const MARKER: &str = "pg_ha_backup.json";

/// Whether a directory has pgBackRest's layout.
pub(super) fn is_pgbackrest(path: &Path) -> bool {
    path.join("archive").is_dir() && path.join("backup").is_dir()
}
