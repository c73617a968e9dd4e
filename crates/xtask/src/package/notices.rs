//! The licence notices of the crates that are linked into the library and the programs. Their licences require them
//! to accompany a binary.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use devkit::extension::{features, plain_cargo};
use devkit::server::Major;
use devkit::{layout, process, programs};
use serde_json::Value;

/// The file's name in the archive and in the packages' documentation directories.
pub(super) const FILE: &str = "THIRD-PARTY-NOTICES";

/// A crate's licence files begin with one of these, in any case.
const FILE_PREFIXES: [&str; 5] = ["LICENSE", "LICENCE", "COPYING", "COPYRIGHT", "NOTICE"];

struct LinkedCrate {
    name_and_version: String,
    licence: String,
    authors: Vec<String>,
    texts: Vec<String>,
}

/// For the build for a version of the server and a processor, such as `x86_64`.
pub(super) fn text(major: Major, machine: &str) -> Result<String> {
    render(&linked_crates(major, machine)?)
}

fn linked_crates(major: Major, machine: &str) -> Result<Vec<LinkedCrate>> {
    let target = format!("{machine}-unknown-linux-gnu");
    let mut tree = plain_cargo(&[
        "tree",
        "--locked",
        "--edges=normal,no-proc-macro",
        "--prefix=none",
    ]);
    tree.args(["--target", &target, "--package", "pg_ha"])
        .args(features(major));
    for program in programs::list(&layout::repository())? {
        tree.args(["--package", &program.package]);
    }
    let tree = process::trimmed_output(&mut tree)?;
    let linked: BTreeSet<(&str, &str)> = tree
        .lines()
        .filter_map(|line| {
            let mut words = line.split(' ');
            Some((words.next()?, words.next()?.strip_prefix('v')?))
        })
        .collect();
    let mut metadata = plain_cargo(&[
        "metadata",
        "--format-version=1",
        "--locked",
        "--filter-platform",
        &target,
    ]);
    metadata.args(features(major));
    let metadata: Value = serde_json::from_str(&process::trimmed_output(&mut metadata)?)?;
    let packages = metadata["packages"]
        .as_array()
        .context("cargo metadata names no packages")?;
    let mut crates = Vec::new();
    for package in packages {
        let field = |name: &str| package[name].as_str().unwrap_or_default();
        // Without a source it is one of our own.
        if field("source").is_empty() || !linked.contains(&(field("name"), field("version"))) {
            continue;
        }
        let authors = package["authors"].as_array().into_iter().flatten();
        let directory = Path::new(field("manifest_path")).parent();
        crates.push(LinkedCrate {
            name_and_version: format!("{} {}", field("name"), field("version")),
            licence: field("license").to_owned(),
            authors: authors.filter_map(Value::as_str).map(str::to_owned).collect(),
            texts: licence_texts(directory.context("a manifest is in a directory")?)?,
        });
    }
    Ok(crates)
}

fn licence_texts(directory: &Path) -> Result<Vec<String>> {
    let mut texts = BTreeMap::new();
    for entry in fs::read_dir(directory).with_context(|| format!("cannot read {}", directory.display()))? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().to_uppercase();
        if entry.file_type()?.is_file() && FILE_PREFIXES.iter().any(|prefix| name.starts_with(prefix)) {
            let text = String::from_utf8_lossy(&fs::read(entry.path())?).replace("\r\n", "\n");
            texts.insert(name, text.trim_end().to_owned());
        }
    }
    Ok(texts.into_values().collect())
}

/// The list of crates, then each distinct text once.
fn render(crates: &[LinkedCrate]) -> Result<String> {
    let mut out = "pg_ha's library and programs contain Rust's standard library (MIT OR Apache-2.0; \
                   The Rust Project Developers)\nand these crates.\n\n"
        .to_owned();
    let mut users: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for linked in crates {
        let authors = linked.authors.iter().map(|author| format!("; {author}"));
        let authors: String = authors.collect();
        writeln!(out, "{} ({}{authors})", linked.name_and_version, linked.licence)?;
        for text in &linked.texts {
            users.entry(text).or_default().push(&linked.name_and_version);
        }
    }
    for (text, names) in users {
        writeln!(out, "\n{}\nFrom {}:\n\n{text}", "=".repeat(79), names.join(", "))?;
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notices_cover_what_is_linked_and_not_the_tools() {
        let text = text(Major::OLDEST, std::env::consts::ARCH).unwrap();
        let lists = |name: &str| text.lines().any(|line| line.starts_with(&format!("{name} ")));
        assert!(lists("pgrx") && lists("mio") && lists("clap"));
        assert!(!lists("proptest") && !lists("bindgen") && !lists("pg_ha_model"));
        assert!(text.contains("Permission is hereby granted, free of charge"));
    }
}
