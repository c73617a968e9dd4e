//! A second Rust compiler, for the builds that the host's cannot do. It is Debian's, unpacked into the cache, and the
//! host's cargo drives it.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::other_release::{self, Selection};
use crate::{apt, layout, prerequisites, process};

/// The Debian release that has the compiler, with a standard library for each of its architectures.
const CODENAME: &str = "forky";

/// A compiler other than the host's.
#[derive(Debug, Clone)]
pub struct Toolchain {
    rustc: PathBuf,
    /// The minor version: 96 for Rust 1.96.
    minor: u32,
}

impl Toolchain {
    /// A compiler of at least Rust 1.`minor`, or None if the host's is new enough. Where there is no apt, it comes from
    /// conda-forge.
    pub fn at_least(minor: u32) -> Result<Option<Self>> {
        let host = std::env::var_os("RUSTC").unwrap_or_else(|| OsString::from("rustc"));
        if Self::of(Path::new(&host))?.minor >= minor {
            return Ok(None);
        }
        let from_conda_forge =
            || Self::of(&prerequisites::from_conda_forge(&format!("rust=1.{minor}"))?.join("bin/rustc"));
        let toolchain = if apt::is_available() {
            Self::debian(None).or_else(|error| {
                say!("{error:#}");
                from_conda_forge()
            })
        } else {
            from_conda_forge()
        }
        .with_context(|| format!("this build needs Rust 1.{minor} or later, which could not be fetched"))?;
        ensure!(
            toolchain.minor >= minor,
            "{} is older than Rust 1.{minor}; cargo xtask clean removes it",
            toolchain.rustc.display()
        );
        Ok(Some(toolchain))
    }

    /// Debian's compiler. With an architecture, such as `arm64`, it also has the standard library for that one.
    pub fn debian(architecture: Option<&str>) -> Result<Self> {
        // A directory for each, because the libraries must be of exactly the compiler's version, and the release moves.
        let suffix = architecture.map(|name| format!("-{name}")).unwrap_or_default();
        let root = layout::cache()?.join(format!("rust-{CODENAME}{suffix}"));
        let rustc = root.join("usr/bin/rustc");
        if let Ok(toolchain) = Self::of(&rustc) {
            return Ok(toolchain);
        }
        let mut step = other_release::begin(&format!("fetching Rust (Debian {CODENAME} packages)"))?;
        let library = architecture.map(|name| format!("libstd-rust-dev:{name}"));
        // The compiler's package also depends on a C compiler and a linker; ours are on the host.
        let alone: Vec<&str> = ["rustc"].into_iter().chain(library.as_deref()).collect();
        let selection = Selection {
            codename: CODENAME,
            architecture,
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
