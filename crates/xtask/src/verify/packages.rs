//! Dependency rules for the workspace's packages: pure crates use almost nothing, and the black-box tools use none of
//! the extension's crates.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use devkit::process;
use devkit::programs::{self, TOOLS};
use serde_json::Value;

/// The allowed dependencies of a pure crate: data structures, error enums, codecs. None of them does I/O.
const PURE_MAY_USE: &[&str] = &[
    "pg_ha_model",
    "thiserror",
    "serde",
    "serde_json",
    "bytes",
    "crc32fast",
    "raft",
    "slog",
    "postgres-protocol",
    "smallvec",
    "rustc-hash",
    "pg_ha_router_api",
    "pg_ha_failover",
    "base64",
    "hmac",
    "md-5",
    "sha2",
    "stringprep",
    "tar",
    "twox-hash",
    "jiff",
    "ipnet",
    "data-encoding",
    "zstd",
];

struct Package {
    name: String,
    directory: PathBuf,
    /// Without those for tests only.
    dependencies: Vec<String>,
    published: bool,
    /// A program does I/O, so the rule for pure crates does not apply.
    program: bool,
}

fn packages(repository: &Path) -> Result<Vec<Package>> {
    let text = process::trimmed_output(
        Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
            .args([
                "metadata",
                "--format-version=1",
                "--no-deps",
                "--locked",
                "--offline",
            ])
            .current_dir(repository),
    )?;
    let metadata: Value = serde_json::from_str(&text)?;
    let list = metadata["packages"]
        .as_array()
        .context("cargo metadata names no packages")?;
    Ok(list
        .iter()
        .map(|package| Package {
            name: package["name"].as_str().unwrap_or_default().to_owned(),
            directory: Path::new(package["manifest_path"].as_str().unwrap_or_default())
                .parent()
                .and_then(|path| path.strip_prefix(repository).ok())
                .unwrap_or(Path::new(""))
                .to_owned(),
            dependencies: package["dependencies"]
                .as_array()
                .into_iter()
                .flatten()
                .filter(|dependency| dependency["kind"].as_str() != Some("dev"))
                .filter_map(|dependency| dependency["name"].as_str().map(str::to_owned))
                .collect(),
            published: !package["publish"].as_array().is_some_and(Vec::is_empty),
            program: package["name"]
                .as_str()
                .and_then(|name| name.strip_prefix("pg_ha_"))
                .is_some_and(|name| programs::is_program(repository, name)),
        })
        .collect())
}

/// Every breach, as `manifest: sentence`.
pub(crate) fn check(repository: &Path) -> Result<Vec<String>> {
    Ok(packages(repository)?.iter().flat_map(check_package).collect())
}

fn check_package(package: &Package) -> Vec<String> {
    let Package {
        name,
        directory,
        dependencies,
        published,
        program,
    } = package;
    let manifest = directory.join("Cargo.toml").display().to_string();
    let mut found = Vec::new();
    if *published {
        found.push(format!("{manifest}: publish = false is missing"));
    }
    let short = directory
        .file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned();
    if directory.starts_with("crates") && !TOOLS.contains(&short.as_str()) {
        if *name != format!("pg_ha_{short}") {
            found.push(format!("{manifest}: the package is named pg_ha_{short}"));
        }
        let simulation = short == "simulation";
        for dependency in dependencies {
            // Two crates are not pure: one makes random keys and writes them, and one runs programs.
            let allowed = *program
                || ["tls", "host"].contains(&short.as_str())
                || PURE_MAY_USE.contains(&dependency.as_str())
                // The member loop drives the Raft core.
                || (short == "failover" && dependency == "pg_ha_consensus")
                || (simulation && dependency.starts_with("pg_ha_"));
            if !allowed {
                found.push(format!(
                    "{manifest}: a pure crate does not depend on {dependency}"
                ));
            }
        }
    }
    if name == "pg_ha_test" || TOOLS.contains(&name.as_str()) {
        for dependency in dependencies
            .iter()
            .filter(|dependency| dependency.starts_with("pg_ha"))
        {
            found.push(format!(
                "{manifest}: {name} knows the extension only from outside, not {dependency}"
            ));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use devkit::extension::plain_cargo;

    use super::*;

    /// The crates of a build, each with its features.
    fn crates_of(selection: &str) -> BTreeSet<String> {
        let mut tree = plain_cargo(&["tree", "--locked", "--edges=no-dev", "--prefix=none"]);
        let text = process::trimmed_output(tree.args(["--format={p} {f}", selection])).unwrap();
        text.lines()
            .map(|line| line.trim_end_matches(" (*)").to_owned())
            .collect()
    }

    #[test]
    fn the_workspace_reuses_what_was_compiled_for_xtask() {
        let own = crates_of("--package=xtask");
        let all = crates_of("--workspace");
        let twice: Vec<&String> = own.difference(&all).collect();
        assert!(
            twice.is_empty(),
            "the workspace has more features of {twice:?}; add them to xtask's manifest"
        );
    }

    #[test]
    fn crates_depend_on_what_they_may() {
        let package = |name: &str, directory: &str, dependencies: &[&str]| Package {
            name: name.to_owned(),
            directory: PathBuf::from(directory),
            dependencies: dependencies.iter().map(|name| (*name).to_owned()).collect(),
            published: false,
            program: false,
        };
        let faults = |dependencies: &[&str]| {
            check_package(&package("pg_ha_routing", "crates/routing", dependencies)).len()
        };
        assert_eq!(faults(&["pg_ha_model", "thiserror"]), 0);
        assert_eq!(faults(&["pg_ha_replication"]), 1);
        assert_eq!(faults(&["libc", "pgrx"]), 2);
        assert_eq!(check_package(&package("routing", "crates/routing", &[])).len(), 1);
        assert_eq!(
            check_package(&package("pg_ha_test", "pg_test", &["pg_ha_model"])).len(),
            1
        );
        assert_eq!(check_package(&package("pg_ha", "", &["pgrx", "libc"])).len(), 0);
    }
}
