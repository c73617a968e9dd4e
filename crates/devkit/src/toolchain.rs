//! A second Rust compiler, for cross builds. It is Debian's, unpacked into the cache, and the
//! host's cargo drives it.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::other_release::{self, Selection};
use crate::{layout, process};

/// The Debian release that has the compiler, with a standard library for each of its architectures.
const CODENAME: &str = "forky";

/// A compiler other than the host's.
#[derive(Debug, Clone)]
pub struct Toolchain {
    rustc: PathBuf,
    /// The minor version: 100 for Rust 1.100.
    minor: u32,
}

impl Toolchain {
    /// Debian's compiler, with the standard library for an architecture such as `arm64`.
    pub fn debian(architecture: &str) -> Result<Self> {
        // A directory for each, because the libraries must be of exactly the compiler's version, and the release moves.
        let root = layout::cache()?.join(format!("rust-{CODENAME}-{architecture}"));
        let rustc = root.join("usr/bin/rustc");
        if let Ok(toolchain) = Self::of(&rustc) {
            return Ok(toolchain);
        }
        let mut step = other_release::begin(&format!("fetching Rust (Debian {CODENAME} packages)"))?;
        let library = format!("libstd-rust-dev:{architecture}");
        // The compiler's package also depends on a C compiler and a linker; ours are on the host.
        let alone = ["rustc", &library];
        let selection = Selection {
            codename: CODENAME,
            architecture: Some(architecture),
            with_dependencies: &["libstd-rust-dev"],
            without_dependencies: &alone,
            programs: "usr/bin",
            ..Selection::default()
        };
        other_release::unpack(&selection, &root, &mut step)?;
        let toolchain = Self::of(&rustc)?;
        step.done(&format!("1.{}", toolchain.minor));
        Ok(toolchain)
    }

    fn of(rustc: &Path) -> Result<Self> {
        let answer = process::trimmed_output(Command::new(rustc).arg("--version"))?;
        Ok(Self {
            rustc: rustc.to_owned(),
            minor: minor_version(&answer).with_context(|| format!("{answer:?} names no version of Rust"))?,
        })
    }

    /// Its own target directory. In a shared one, each compiler would undo the other's builds.
    pub fn target(&self) -> PathBuf {
        layout::target(Some(&format!("rust-1.{}", self.minor)))
    }

    /// Makes a cargo command use this compiler and its target directory.
    pub fn select(&self, cargo: &mut Command) {
        cargo
            .env("RUSTC", &self.rustc)
            .env("CARGO_TARGET_DIR", self.target());
    }
}

/// The minor version in the output of `rustc --version`.
fn minor_version(answer: &str) -> Option<u32> {
    answer.strip_prefix("rustc 1.")?.split('.').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_is_read_from_any_channel() {
        assert_eq!(minor_version("rustc 1.95.0 (59807616e 2026-04-14)"), Some(95));
        assert_eq!(minor_version("rustc 1.100.0-nightly"), Some(100));
        assert_eq!(minor_version("cargo 1.95.0"), None);
    }
}
