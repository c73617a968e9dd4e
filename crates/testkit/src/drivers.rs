//! Programs that use real drivers as an application would. Their sources are in `applications/drivers/`.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::command::succeeds;

/// The Debian packages that [`has_php`] needs.
pub const PHP_PACKAGES: &[&str] = &["php-cli", "php-pgsql"];

/// Whether PHP is installed, with PDO's driver for PostgreSQL.
pub fn has_php() -> bool {
    succeeds(Command::new("php").args(["--ri", "pdo_pgsql"]))
}

/// The path of a file of these programs.
pub fn source(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("applications/drivers")
        .join(name)
}
