//! The programs that are installed with the extension: every crate under `crates/` with a `src/main.rs`, except the tools.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// The crates that run programs and servers for developers. They know the extension only from outside.
pub const TOOLS: [&str; 4] = ["benchmarks", "devkit", "testkit", "xtask"];

/// A program's package, and the file that it builds.
pub struct Program {
    pub package: String,
    pub binary: String,
    pub manifest: PathBuf,
}

/// Whether the folder `crates/<name>` holds a program.
pub fn is_program(repository: &Path, name: &str) -> bool {
    !TOOLS.contains(&name) && repository.join("crates").join(name).join("src/main.rs").is_file()
}

/// All programs, sorted by package name.
pub fn list(repository: &Path) -> Result<Vec<Program>> {
    let mut programs = Vec::new();
    for entry in fs::read_dir(repository.join("crates"))? {
        let entry = entry?;
        if !is_program(repository, &entry.file_name().to_string_lossy()) {
            continue;
        }
        let path = entry.path().join("Cargo.toml");
        let program = from_manifest(&path, &fs::read_to_string(&path)?);
        programs.push(program.with_context(|| format!("cannot read {}", path.display()))?);
    }
    programs.sort_by(|left, right| left.package.cmp(&right.package));
    Ok(programs)
}

fn from_manifest(path: &Path, text: &str) -> Result<Program> {
    let manifest: toml::Table = text.parse()?;
    let name = |table: Option<&toml::Value>| Some(table?.get("name")?.as_str()?.to_owned());
    let package = name(manifest.get("package")).context("the package has no name")?;
    let binary = name(manifest.get("bin").and_then(|binaries| binaries.get(0)));
    Ok(Program {
        binary: binary.unwrap_or_else(|| package.clone()),
        package,
        manifest: path.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_binary_is_named_after_its_package_unless_the_manifest_names_it() {
        let binary = |text: &str| from_manifest(Path::new(""), text).unwrap().binary;
        assert_eq!(binary("[package]\nname = 'pg_ha_router'"), "pg_ha_router");
        assert_eq!(
            binary("[package]\nname = 'pg_ha_cli'\n[[bin]]\nname = 'pg_ha'"),
            "pg_ha"
        );
    }
}
