//! A version that no current Debian release has comes from conda-forge. For tests only, never for releases.

use std::path::PathBuf;

use anyhow::Result;

use super::{Major, Server};
use crate::prerequisites;

pub(super) fn prepare(major: Major) -> Result<Server> {
    let root = prerequisites::from_conda_forge(&format!("postgresql={major}"))?;
    // The programs find their libraries and shared files relative to themselves.
    let trees = ["bin", "lib", "share"].map(|tree| {
        (
            root.join(tree),
            PathBuf::from(format!("lib/postgresql/{major}/{tree}")),
        )
    });
    Server::new(major, "conda-forge", root.join("bin/pg_config"), trees.into())
}
