//! The rule that keeps code for old programs from growing back: only migrations and the readers of stored formats name a
//! release, and a search for [`MARK`] finds all other such code.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

use super::house_rules::{files_with, is_product};
use super::release::RELEASES;

const MIGRATIONS: &str = "src/migration/";

/// The files that read what a release has stored, so that one more is a change that a reviewer sees.
const READERS: &str = include_str!("stored_formats.txt");

/// The most lines that may name a release, in all of those files.
const LIMIT: usize = 60;

const MARK: &str = "Release::PREVIOUS";

/// What a comment on such code would say.
const PHRASES: &[&str] = &[
    "previous release",
    "previous catalog",
    "previous chart",
    "previous library",
    "older catalog",
    "earlier chart",
];

/// The start of a query that asks whether the catalog has one of our objects.
const PROBES: &[&str] = &["to_regclass('ha.", "to_regproc('ha.", "to_regprocedure('ha."];

/// The files of the command that probe: for a stored catalog of any release, or for a database without the extension.
const PROBING_FILES: &[&str] = &[
    "crates/cli/src/cluster/release.rs",
    "crates/cli/src/import/record.rs",
    "crates/cli/src/setup/destination.rs",
    "crates/cli/src/upgrade/in_place/catalog.sql",
];

const EXTENSIONS: &[&str] = &[
    "rs", "sql", "c", "js", "html", "sh", "yaml", "tpl", "service", "socket",
];

pub(crate) fn check(repository: &Path) -> Result<Vec<String>> {
    let mut files = Vec::new();
    for directory in ["src", "crates", "packaging"] {
        for path in files_with(&repository.join(directory), EXTENSIONS)? {
            let name = path.strip_prefix(repository)?.to_string_lossy().into_owned();
            let is_test = name.contains("/tests/") || name.ends_with("tests.rs");
            if (is_product(&name) || directory == "packaging") && !is_test {
                let text = fs::read_to_string(&path).with_context(|| format!("cannot read {name}"))?;
                files.push((name, text));
            }
        }
    }
    Ok(violations(&files, READERS))
}

fn violations(files: &[(String, String)], readers: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut allowed = 0;
    let mut unused: Vec<&str> = readers.lines().collect();
    for (name, text) in files {
        // By custom the tests are the last thing in a file.
        let code = text.lines().take_while(|line| *line != "#[cfg(test)]");
        let unmarked = (1..)
            .zip(code.clone())
            .filter(|(_, line)| is_unmarked(name, line));
        found.extend(unmarked.map(|(number, _)| {
            format!(
                "{name}:{number}: code for the previous release must name {MARK}, here or in its condition"
            )
        }));
        for (number, _) in (1..).zip(code).filter(|(_, line)| names_release(line)) {
            if name.starts_with(MIGRATIONS) || readers.lines().any(|reader| reader == name) {
                allowed += 1;
                unused.retain(|reader| reader != name);
            } else {
                found.push(format!(
                    "{name}:{number}: names a release; ask for Release::PREVIOUS, or list a reader in stored_formats.txt"
                ));
            }
        }
    }
    found.extend(
        unused
            .iter()
            .map(|name| format!("stored_formats.txt: {name} names no release")),
    );
    if allowed > LIMIT {
        found.push(format!("{allowed} lines name a release, and {LIMIT} may"));
    }
    found
}

/// Whether the line is about the previous release, and a search for [`MARK`] would miss it.
fn is_unmarked(name: &str, line: &str) -> bool {
    let comment = ["//", "--", "/*", "# "]
        .iter()
        .find_map(|start| line.split_once(start));
    let is_said = comment.is_some_and(|(_, text)| PHRASES.iter().any(|phrase| text.contains(phrase)));
    let is_probe = name.starts_with("crates/")
        && !PROBING_FILES.contains(&name)
        && PROBES.iter().any(|probe| line.contains(probe));
    (is_said || is_probe) && !line.contains(MARK) && !name.starts_with(MIGRATIONS)
}

/// A part of a longer number, such as an address, does not count.
fn names_release(line: &str) -> bool {
    let mut numbers = line.split(|character: char| !character.is_ascii_digit() && character != '.');
    numbers.any(|number| {
        RELEASES
            .iter()
            .any(|(release, _)| number.trim_end_matches('.') == *release)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn count(name: &str, text: &str, readers: &str) -> usize {
        violations(&[(name.to_owned(), text.to_owned())], readers).len()
    }

    #[test]
    fn only_migrations_and_readers_name_a_release() {
        let comment = "// As in 0.3.0.\n";
        assert_eq!(count("src/node/local.rs", comment, ""), 1);
        assert_eq!(count("src/node/local.rs", comment, "src/node/local.rs"), 0);
        assert_eq!(count("src/migration/auto_conf.rs", comment, ""), 0);
        assert_eq!(
            count("src/migration/auto_conf.rs", &comment.repeat(LIMIT + 1), ""),
            1
        );
        assert_eq!(count("src/node/local.rs", "", "src/node/local.rs"), 1);
    }

    #[test]
    fn one_search_finds_the_code_for_the_previous_release() {
        let file = "crates/cli/src/commands/allow.rs";
        assert_eq!(count(file, "// The previous release sends none.", ""), 1);
        assert_eq!(count(file, "// `Release::PREVIOUS` sends none.", ""), 0);
        let probe = "\"SELECT to_regclass('ha.access')\"";
        assert_eq!(count(file, probe, ""), 1);
        assert_eq!(count(PROBING_FILES[0], probe, ""), 0);
    }

    #[test]
    fn other_numbers_and_tests_do_not_count() {
        for text in ["10.0.3.0/24", "0.3.01", "#[cfg(test)]\n\"0.3.0\""] {
            assert_eq!(count("src/node/local.rs", text, ""), 0, "{text}");
        }
    }
}
