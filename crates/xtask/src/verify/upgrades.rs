//! Checks of the SQL scripts: one upgrade path leads from every released version to the current one, and released files
//! never change.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use devkit::process;

/// `sha256sum` of every released file. A release adds its upgrade script here.
const RELEASED: &str = include_str!("released.sha256");

/// Released directories, which may not gain files either.
const RELEASED_DIRECTORIES: &[&str] = &["crates/replication/tests/golden/v1"];

/// The module that embeds the scripts for cargo-pgrx.
const EMBEDDED: &str = "src/migration/install_script.rs";

pub(crate) fn check(repository: &Path) -> Result<Vec<String>> {
    let control =
        fs::read_to_string(repository.join("pg_ha.control")).context("cannot read pg_ha.control")?;
    let current = default_version(&control).context("pg_ha.control names no default_version")?;
    let scripts: Vec<String> = fs::read_dir(repository.join("sql"))
        .context("cannot read sql/")?
        .filter_map(|entry| {
            entry
                .ok()
                .map(|entry| entry.file_name().to_string_lossy().into_owned())
        })
        .filter(|name| name.ends_with(".sql"))
        .collect();
    let mut found = chain(&scripts, &current);
    let embedded =
        fs::read_to_string(repository.join(EMBEDDED)).with_context(|| format!("cannot read {EMBEDDED}"))?;
    for script in scripts
        .iter()
        .filter(|script| !embedded.contains(&format!("/{script}\"")))
    {
        found.push(format!(
            "{EMBEDDED}: sql/{script} is not listed, so `cargo pgrx install` would leave it out"
        ));
    }
    found.extend(changed(RELEASED, &checksums(repository)?));
    Ok(found)
}

fn default_version(control: &str) -> Option<String> {
    control.lines().find_map(|line| {
        let (name, value) = line.split_once('=')?;
        (name.trim() == "default_version").then(|| value.trim().trim_matches('\'').to_owned())
    })
}

/// The problems in a set of script names.
fn chain(scripts: &[String], current: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut install = BTreeSet::new();
    let mut upgrade: BTreeMap<&str, &str> = BTreeMap::new();
    for script in scripts {
        let Some(versions) = script
            .strip_prefix("pg_ha--")
            .and_then(|rest| rest.strip_suffix(".sql"))
        else {
            found.push(format!(
                "sql/{script}: not named pg_ha--VERSION.sql or pg_ha--FROM--TO.sql"
            ));
            continue;
        };
        match versions.split("--").collect::<Vec<_>>().as_slice() {
            [version] => {
                install.insert(*version);
            }
            [from, to] => {
                if let Some(other) = upgrade.insert(from, to) {
                    found.push(format!(
                        "sql/{script}: {from} already leads to {other}; the chain is one line"
                    ));
                }
            }
            _ => found.push(format!("sql/{script}: too many versions in the name")),
        }
    }
    if install.is_empty() {
        found.push(format!(
            "sql/: no script installs anything (pg_ha--{current}.sql)"
        ));
    }
    let starts: BTreeSet<&str> = install.iter().copied().chain(upgrade.keys().copied()).collect();
    for start in starts {
        let mut at = start;
        let mut steps = 0;
        while let Some(next) = upgrade
            .get(at)
            .filter(|_| at != current && steps <= upgrade.len())
        {
            at = next;
            steps += 1;
        }
        if at != current {
            found.push(format!(
                "sql/: from version {start} no chain of scripts leads to {current} (ends at {at})"
            ));
        }
    }
    let reachable: BTreeSet<&str> = install.iter().copied().chain(upgrade.values().copied()).collect();
    for from in upgrade.keys().filter(|from| !reachable.contains(*from)) {
        found.push(format!(
            "sql/: nothing leads to {from}, from which an upgrade script starts"
        ));
    }
    found
}

/// The lines of `sha256sum`, as a map from path to checksum.
fn parse(sums: &str) -> BTreeMap<&str, &str> {
    let entries = sums.lines().filter_map(|line| line.split_once("  "));
    entries.map(|(sum, path)| (path, sum)).collect()
}

/// `sha256sum` of the released files that exist, and of everything in the released directories.
fn checksums(repository: &Path) -> Result<String> {
    let mut paths: BTreeSet<PathBuf> = parse(RELEASED).into_keys().map(PathBuf::from).collect();
    for directory in RELEASED_DIRECTORIES {
        let entries = fs::read_dir(repository.join(directory))
            .into_iter()
            .flatten()
            .flatten();
        paths.extend(entries.map(|entry| Path::new(directory).join(entry.file_name())));
    }
    paths.retain(|path| repository.join(path).is_file());
    process::trimmed_output(Command::new("sha256sum").args(paths).current_dir(repository))
}

/// The differences between two outputs of `sha256sum`.
fn changed(released: &str, present: &str) -> Vec<String> {
    let (released, present) = (parse(released), parse(present));
    let paths: BTreeSet<&str> = released.keys().chain(present.keys()).copied().collect();
    paths
        .into_iter()
        .filter_map(|path| match (released.get(path), present.get(path)) {
            (Some(was), Some(is)) if was == is => None,
            (Some(_), Some(_)) => Some(format!("{path}: was released and must not change")),
            (Some(_), None) => Some(format!("{path}: was released and is gone")),
            (None, _) => Some(format!("{path}: is new in a released directory")),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(names: &[&str], current: &str) -> usize {
        chain(
            &names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>(),
            current,
        )
        .len()
    }

    #[test]
    fn one_chain_leads_to_the_current_version() {
        assert_eq!(faults(&["pg_ha--0.1.0.sql"], "0.1.0"), 0);
        assert_eq!(
            faults(&["pg_ha--0.1.0.sql", "pg_ha--0.1.0--0.2.0.sql"], "0.2.0"),
            0
        );
        let three = [
            "pg_ha--0.1.0.sql",
            "pg_ha--0.1.0--0.2.0.sql",
            "pg_ha--0.2.0--0.3.0.sql",
        ];
        assert_eq!(faults(&three, "0.3.0"), 0);
    }

    #[test]
    fn breaks_are_found() {
        assert_eq!(faults(&[], "0.1.0"), 1);
        assert_eq!(faults(&["pg_ha--0.1.0.sql"], "0.2.0"), 1);
        assert_eq!(
            faults(&["pg_ha--0.1.0.sql", "pg_ha--0.2.0--0.3.0.sql"], "0.3.0"),
            2
        );
        let forked = [
            "pg_ha--0.1.0.sql",
            "pg_ha--0.1.0--0.2.0.sql",
            "pg_ha--0.1.0--0.3.0.sql",
        ];
        assert!(faults(&forked, "0.3.0") >= 1);
        assert_eq!(faults(&["pg_ha--0.1.0.sql", "tables.sql"], "0.1.0"), 1);
        let loops = [
            "pg_ha--0.1.0.sql",
            "pg_ha--0.1.0--0.2.0.sql",
            "pg_ha--0.2.0--0.1.0.sql",
        ];
        assert!(faults(&loops, "0.3.0") >= 1);
    }

    #[test]
    fn released_files_are_frozen() {
        let released = "aa  same\nbb  edited\ncc  removed\n";
        assert_eq!(changed(released, released), [""; 0]);
        assert_eq!(
            changed(released, "aa  same\nb0  edited\ndd  added\n"),
            [
                "added: is new in a released directory",
                "edited: was released and must not change",
                "removed: was released and is gone"
            ]
        );
    }

    #[test]
    fn reads_the_control_file() {
        assert_eq!(
            default_version("comment = 'x'\ndefault_version = '0.1.0'\n").as_deref(),
            Some("0.1.0")
        );
    }
}
