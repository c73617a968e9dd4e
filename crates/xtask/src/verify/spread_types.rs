//! The rule against a type whose methods are spread over many files, each of which can then change all of its fields.
//! Free functions that get a type with open fields can do the same, so they are counted too.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use anyhow::Result;

use super::house_rules::files_with;
use super::source_text::mask;

const MAX_FILES: usize = 4;

/// The file that defines the type, its name, and its number of files. The list and its numbers may only shrink.
const EXCEPTIONS: &[(&str, &str, usize)] = &[
    ("crates/simulation/src/failover/mod.rs", "World", 11),
    ("crates/simulation/src/failover/node.rs", "Node", 5),
    ("crates/xtask/src/verify/run.rs", "Run", 9),
    ("src/group/controller.rs", "Controller", 13),
    ("src/logical/apply/dispatch.rs", "Dispatcher", 12),
    ("src/logical/apply/exec/applying.rs", "Applying", 13),
];

/// The most free functions in other files that may take a type with open fields as `&mut`.
const MAX_FUNCTIONS: usize = 30;

/// Like [`EXCEPTIONS`], with the number of such functions.
const FUNCTION_EXCEPTIONS: &[(&str, &str, usize)] = &[
    ("crates/router/src/proxy/client/connected.rs", "Client", 44),
    ("crates/router/src/proxy/context.rs", "Context", 40),
    (
        "pg_test/src/scenarios/command/journey/deployment.rs",
        "Deployment",
        42,
    ),
];

/// A file's name and text.
type Source = (String, String);
/// The file that defines a type, and the type's name.
type Definition = (String, String);

/// Every violation, as `path: sentence`.
pub(super) fn check(repository: &Path) -> Result<Vec<String>> {
    let mut sources = Vec::new();
    for directory in ["src", "crates", "pg_test"] {
        for path in files_with(&repository.join(directory), &["rs"])? {
            let name = path.strip_prefix(repository)?.to_string_lossy().into_owned();
            sources.push((name, fs::read_to_string(&path)?));
        }
    }
    let by_blocks = violations(&count_files(&sources), &BLOCKS, EXCEPTIONS);
    Ok([
        by_blocks,
        violations(&count_functions(&sources), &FUNCTIONS, FUNCTION_EXCEPTIONS),
    ]
    .concat())
}

/// What is counted, and its limit.
struct Measure(&'static str, usize);

const BLOCKS: Measure = Measure("files with its impl blocks", MAX_FILES);
const FUNCTIONS: Measure = Measure("functions that can change its open fields", MAX_FUNCTIONS);

fn violations(
    counts: &BTreeMap<Definition, usize>,
    Measure(what, most): &Measure,
    exceptions: &[(&str, &str, usize)],
) -> Vec<String> {
    let mut found = Vec::new();
    for ((file, name), &count) in counts {
        let exception = exceptions.iter().find(|row| row.0 == file && row.1 == name);
        let limit = exception.map_or(*most, |row| row.2);
        if count > limit {
            found.push(format!(
                "{file}: {name} has {count} {what}, and may have {limit}; give a part of its state a type of its own"
            ));
        }
    }
    for &(file, name, limit) in exceptions {
        let count = counts
            .get(&(file.to_owned(), name.to_owned()))
            .copied()
            .unwrap_or(0);
        if count < limit {
            found.push(format!(
                "{file}: {name} has only {count} {what}; lower or remove its exception in spread_types.rs"
            ));
        }
    }
    found
}

/// For each type, the number of files with an `impl` block that is not of a trait.
fn count_files(sources: &[Source]) -> BTreeMap<Definition, usize> {
    let mut definitions: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    let mut blocks = BTreeSet::new();
    for (file, text) in sources {
        for line in mask(text).code {
            if let Some(name) = defined_type(&line) {
                definitions.entry(name.to_owned()).or_default().push(file);
            }
            if let Some(name) = implemented_type(&line) {
                blocks.insert((name.to_owned(), file));
            }
        }
    }
    let mut counts = BTreeMap::new();
    for (name, file) in blocks {
        // Of several types with one name, a block belongs to the nearest.
        let candidates = definitions.get(&name).into_iter().flatten();
        if let Some(owner) = candidates.max_by_key(|owner| nearness(owner, file)) {
            *counts.entry(((*owner).to_owned(), name)).or_default() += 1;
        }
    }
    counts
}

/// For each struct with a field that is open to its parent module, the free functions of other files that take it as `&mut`.
fn count_functions(sources: &[Source]) -> BTreeMap<Definition, usize> {
    let mut definitions: BTreeMap<String, Vec<(&str, bool)>> = BTreeMap::new();
    let mut uses = Vec::new();
    for (file, text) in sources {
        let code = mask(text).code;
        for (index, line) in code.iter().enumerate() {
            let rest = &code[index..];
            if let Some(name) = defined_type(line) {
                let mut fields = rest[1..]
                    .iter()
                    .take_while(|field| field.starts_with(' ') || field.is_empty());
                let is_open = fields.any(|field| {
                    ["pub(super)", "pub(in "]
                        .iter()
                        .any(|it| field.trim().starts_with(it))
                });
                definitions
                    .entry(name.to_owned())
                    .or_default()
                    .push((file, is_open));
            } else if line.starts_with("fn ") || line.starts_with("pub") && line.contains(" fn ") {
                let length = rest.iter().position(|line| line.ends_with('{')).unwrap_or(0);
                let signature = rest[..=length].concat();
                uses.extend(
                    signature
                        .split(": &mut ")
                        .skip(1)
                        .map(|it| (first_name(it).to_owned(), file)),
                );
            }
        }
    }
    let mut counts = BTreeMap::new();
    for (name, file) in uses {
        let candidates = definitions.get(&name).into_iter().flatten();
        if let Some(&(owner, true)) = candidates.max_by_key(|(owner, _)| nearness(owner, file))
            && owner != file
        {
            *counts.entry((owner.to_owned(), name)).or_default() += 1;
        }
    }
    counts
}

/// The number of modules that the paths of two files have in common, and then how few others `owner` has.
fn nearness(owner: &str, file: &str) -> (usize, isize) {
    let owner = modules(owner);
    let common = owner
        .iter()
        .zip(modules(file))
        .take_while(|(one, other)| *one == other)
        .count();
    (common, -owner.len().cast_signed())
}

fn modules(file: &str) -> Vec<&str> {
    let path = file.trim_end_matches(".rs").split('/');
    path.filter(|part| !["mod", "lib", "main"].contains(part))
        .collect()
}

fn defined_type(line: &str) -> Option<&str> {
    let is_visibility = |word: &&str| word.starts_with("pub") || word.ends_with(')');
    let mut words = line.split(' ').skip_while(is_visibility);
    matches!(words.next()?, "struct" | "enum").then_some(first_name(words.next()?))
}

fn implemented_type(line: &str) -> Option<&str> {
    let rest = line.strip_prefix("impl").filter(|rest| !rest.contains(" for "))?;
    let path = match rest.strip_prefix(' ') {
        Some(path) => path,
        None => rest.split_once("> ")?.1,
    };
    path.split(['<', ' ']).next()?.rsplit("::").next()
}

fn first_name(text: &str) -> &str {
    let end = text.find(|character: char| !character.is_alphanumeric() && character != '_');
    text.split_at(end.unwrap_or(text.len())).0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spread(files: usize) -> BTreeMap<Definition, usize> {
        let mut sources = vec![
            ("src/a.rs".to_owned(), "pub(crate) struct Big<'a> {".to_owned()),
            ("src/b.rs".to_owned(), "enum Big {\n}\nimpl Big {".to_owned()),
            ("src/a/traits.rs".to_owned(), "impl Drop for Big<'_> {".to_owned()),
        ];
        for number in 0..files {
            let blocks = "impl<'a> super::Big<'a> {\n}\nimpl Big<'_> {";
            sources.push((format!("src/a/part{number}.rs"), blocks.to_owned()));
        }
        count_files(&sources)
    }

    #[test]
    fn a_fifth_file_is_refused() {
        assert_eq!(violations(&spread(4), &BLOCKS, &[]), Vec::<String>::new());
        assert_eq!(violations(&spread(5), &BLOCKS, &[]).len(), 1);
    }

    #[test]
    fn functions_count_only_for_open_fields_and_in_other_files() {
        let count = |field: &str| {
            let functions = "fn a(big: &mut Big) {\n}\npub(super) fn b(\n    big: &mut Big<'_>,\n) {\n}\nfn c(big: &Big) {\n}";
            let definition = format!("struct Big {{\n    {field}: u8,\n}}\n{functions}");
            let sources = [
                ("src/a.rs".to_owned(), definition),
                ("src/a/b.rs".to_owned(), functions.to_owned()),
            ];
            count_functions(&sources).into_values().sum::<usize>()
        };
        assert_eq!([count("pub(super) open"), count("closed")], [2, 0]);
    }

    #[test]
    fn an_exception_has_the_exact_number() {
        let exceptions = [("src/a.rs", "Big", 6)];
        assert_eq!(violations(&spread(6), &BLOCKS, &exceptions), Vec::<String>::new());
        assert_eq!(violations(&spread(7), &BLOCKS, &exceptions).len(), 1);
        assert_eq!(violations(&spread(5), &BLOCKS, &exceptions).len(), 1);
    }
}
