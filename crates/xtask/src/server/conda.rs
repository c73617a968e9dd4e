//! A version that no current Debian release has comes from conda-forge. For tests only, never for releases.

use std::path::Path;

use anyhow::Result;

use super::{Major, Server};
use crate::prerequisites;

pub(super) const ORIGIN: &str = "conda-forge";

pub(super) fn prepare(major: Major) -> Result<Server> {
    let root = prerequisites::from_conda_forge(&format!("postgresql={major}"))?;
    Server::new(major, ORIGIN, root.join("bin/pg_config"), Vec::new())
}

/// Its programs have their prefix built in, so a copy would use the original's files. This installs it again instead.
pub(super) fn install_below(server: &Server, root: &Path) -> Result<()> {
    let prefix = root.join(format!("lib/postgresql/{}", server.major));
    prerequisites::conda_environment(&format!("postgresql={}", server.version), &prefix)
}
