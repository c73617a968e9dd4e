//! Directory layout: the checkout, its build output, the cache, and the temporary directories of one run.
//!
//! Servers run as user `postgres` when we are root, and that user may not be able to read the checkout. What
//! servers read is therefore kept in the cache or in a run directory, never in the checkout.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use testkit::cleanup::{self, Guard, Resource};

use crate::process::ServerUser;

pub fn repository() -> PathBuf {
    let manifest = std::env::var_os("CARGO_MANIFEST_DIR")
        .map_or_else(|| PathBuf::from(env!("CARGO_MANIFEST_DIR")), PathBuf::from);
    manifest
        .ancestors()
        .nth(2)
        .map_or_else(|| manifest.clone(), Path::to_path_buf)
}

/// Cargo's target directory, or a directory in it.
pub fn target(subdirectory: Option<&str>) -> PathBuf {
    let root =
        std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| repository().join("target"), PathBuf::from);
    let root = if root.is_absolute() {
        root
    } else {
        repository().join(root)
    };
    match subdirectory {
        Some(name) => root.join(name),
        None => root,
    }
}

/// The directory for large downloads that all checkouts share.
pub fn cache() -> Result<PathBuf> {
    let path = testkit::cache_directory();
    make_readable(&path)?;
    Ok(path)
}

/// `cargo xtask clean`.
pub fn remove_cache() -> Result<()> {
    let path = testkit::cache_directory();
    // PG_HA_CACHE may name a directory that has other files too.
    anyhow::ensure!(
        std::env::var_os("PG_HA_CACHE").is_none(),
        "PG_HA_CACHE is set; remove {} yourself",
        path.display()
    );
    crate::process::trimmed_output(Command::new("rm").args(["-rf", "--one-file-system"]).arg(&path))?;
    say!("Removed {}. `cargo clean` removes the builds.", path.display());
    Ok(())
}

/// A name for this checkout, so that two checkouts on one machine do not share staged copies.
pub fn checkout_name() -> String {
    // FNV-1a: stable between runs and toolchains, which std's hasher does not promise.
    let hash = repository()
        .to_string_lossy()
        .bytes()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
            (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
        });
    format!("{hash:016x}")
}

/// Creates a directory that user `postgres` can enter and read.
pub fn make_readable(path: &Path) -> Result<()> {
    if !path.is_dir() {
        fs::create_dir_all(path).with_context(|| format!("cannot create {}", path.display()))?;
        fs::set_permissions(path, fs::Permissions::from_mode(0o755))?;
    }
    Ok(())
}

/// A directory of one run, owned by the user that runs the servers, removed when the run ends.
pub struct RunDirectory {
    pub path: PathBuf,
    guard: Guard,
}

impl RunDirectory {
    pub fn create(purpose: &str, user: &ServerUser) -> Result<Self> {
        cleanup::remove_abandoned(&std::env::temp_dir(), &format!("pg_ha-{purpose}-"));
        // Keep the path short: a Unix socket's path is limited to about a hundred bytes.
        let path = std::env::temp_dir().join(format!("pg_ha-{purpose}-{}", std::process::id()));
        if path.exists() {
            fs::remove_dir_all(&path)?;
        }
        fs::create_dir_all(&path).with_context(|| format!("cannot create {}", path.display()))?;
        let guard = cleanup::guard(Resource::Directory(path.clone()));
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
        user.chown(&path)?;
        Ok(Self { path, guard })
    }

    /// Leaves the directory behind on purpose.
    pub fn keep(self) -> Result<PathBuf> {
        fs::write(self.path.join(cleanup::KEEP), "")?;
        self.guard.disarm();
        Ok(self.path)
    }
}
