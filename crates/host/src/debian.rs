//! Where Debian keeps PostgreSQL.

use std::path::{Path, PathBuf};

/// Has a directory for each version, with one for each of its clusters.
pub const CONFIGURATION: &str = "/etc/postgresql";
/// The same for their data.
pub const DATA: &str = "/var/lib/postgresql";
/// Registers a cluster.
pub const CREATE_CLUSTER: &str = "/usr/bin/pg_createcluster";
/// Starts and stops one.
pub const CONTROL_CLUSTER: &str = "/usr/bin/pg_ctlcluster";

/// The programs of a major version.
pub fn bindir(major: u32) -> PathBuf {
    format!("/usr/lib/postgresql/{major}/bin").into()
}

/// The configuration files of a cluster, as in `15/main`.
pub fn configuration_directory(version: &str, name: &str) -> PathBuf {
    Path::new(CONFIGURATION).join(version).join(name)
}
