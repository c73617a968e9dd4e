//! The subjects: which tests belong to which source files. `subjects.txt` has the table.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, bail};
use devkit::{layout, process};

use super::house_rules::files_with;

const TABLE: &str = include_str!("subjects.txt");

/// The subject whose scenarios are those of the default tier.
pub(super) const CORE: &str = "core";

const ABBREVIATIONS: [(&str, &str); 3] = [
    ("S/", "pg_test/src/scenarios/"),
    ("L/", "src/logical/"),
    ("C/", "crates/cli/src/"),
];

fn expand(word: &str) -> String {
    let expanded = ABBREVIATIONS
        .iter()
        .find_map(|(short, long)| Some(format!("{long}{}", word.strip_prefix(short)?)));
    expanded.unwrap_or_else(|| word.to_owned())
}

/// Each start of a path, with its subject.
fn starts() -> impl Iterator<Item = (&'static str, String)> {
    let lines = TABLE.lines().filter(|line| !line.starts_with('#'));
    lines
        .filter_map(|line| line.split_once(' '))
        .flat_map(|(subject, words)| words.split_whitespace().map(move |word| (subject, expand(word))))
}

/// The subjects of a file, which is named from the repository's root.
pub(super) fn of_file(path: &str) -> BTreeSet<&'static str> {
    let mut matching = Vec::from_iter(starts().filter(|(_, start)| path.starts_with(start)));
    let longest = matching.iter().map(|(_, start)| start.len()).max();
    matching.retain(|(_, start)| Some(start.len()) == longest);
    matching.into_iter().map(|(subject, _)| subject).collect()
}

/// Whether one of these subjects has a path below this directory.
pub(super) fn reach(subjects: &[String], directory: &str) -> bool {
    starts()
        .any(|(subject, start)| start.starts_with(directory) && subjects.iter().any(|name| name == subject))
}

/// Reads a value of `--subject`.
pub(crate) fn parse(name: &str) -> Result<String> {
    let all = BTreeSet::from_iter(starts().map(|(subject, _)| subject));
    if !all.contains(name) {
        bail!("the subjects are {}", Vec::from_iter(all).join(", "));
    }
    Ok(name.to_owned())
}

fn git(words: &[&str]) -> Result<String> {
    process::trimmed_output(Command::new("git").args(words).current_dir(layout::repository()))
}

/// The subjects of the files that differ from the commit at which the checkout has left main, committed or not.
pub(super) fn changed() -> Result<Vec<String>> {
    // The checkout of a pull request has only the remote's branch.
    let base = git(&["merge-base", "HEAD", "main"])
        .or_else(|_| git(&["merge-base", "HEAD", "origin/main"]))
        .context("--changed needs the branch main")?;
    let tracked = git(&["diff", "--name-only", "--no-renames", &base])?;
    let untracked = git(&["ls-files", "--others", "--exclude-standard"])?;
    let subjects = BTreeSet::from_iter(tracked.lines().chain(untracked.lines()).flat_map(of_file));
    Ok(subjects.into_iter().map(str::to_owned).collect())
}

/// The rule that each source file has a subject, and that the table names only what exists.
pub(super) fn check(repository: &Path) -> Result<Vec<String>> {
    let mut found = BTreeSet::new();
    for directory in ["src", "crates", "pg_test/src"] {
        for path in files_with(&repository.join(directory), &["rs"])? {
            let name = path.strip_prefix(repository)?.to_string_lossy().into_owned();
            if of_file(&name).is_empty() {
                found.insert(format!("{name}: has no subject; add its folder to subjects.txt"));
            }
        }
    }
    for (_, start) in starts() {
        let (directory, name) = start.rsplit_once('/').unwrap_or(("", &start));
        let mut entries = repository
            .join(directory)
            .read_dir()
            .into_iter()
            .flatten()
            .flatten();
        if !entries.any(|entry| entry.file_name().to_string_lossy().starts_with(name)) {
            found.insert(format!("subjects.txt: no path starts with {start}"));
        }
    }
    Ok(found.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subjects(path: &str) -> String {
        Vec::from_iter(of_file(path)).join(" ")
    }

    #[test]
    fn the_longest_start_of_a_path_decides() {
        assert_eq!(subjects("crates/cli/src/commands/allow.rs"), "command");
        assert_eq!(subjects("crates/cli/src/commands/restore/mod.rs"), "backup");
        assert_eq!(subjects("crates/simulation/src/lib.rs"), "conflict failover");
        assert_eq!(subjects("src/logical/new_feature/mod.rs"), "");
    }

    #[test]
    fn a_folder_without_a_subject_breaks_the_rule() {
        let repository = tempfile::tempdir().unwrap();
        for folder in ["src/group", "src/new_feature"] {
            std::fs::create_dir_all(repository.path().join(folder)).unwrap();
            std::fs::write(repository.path().join(folder).join("mod.rs"), "").unwrap();
        }
        let mut found = check(repository.path()).unwrap();
        assert!(found.contains(&"subjects.txt: no path starts with src/shard/".to_owned()));
        found.retain(|line| !line.starts_with("subjects.txt"));
        assert_eq!(
            found,
            ["src/new_feature/mod.rs: has no subject; add its folder to subjects.txt"]
        );
    }

    #[test]
    fn an_unknown_subject_gets_the_list() {
        assert!(
            parse("backups")
                .unwrap_err()
                .to_string()
                .contains("backup, command")
        );
    }
}
