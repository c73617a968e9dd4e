//! Checks of all Markdown files: relative links, their anchors, the source files that they name, and page sizes.
//! External links are not followed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result};
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

const README_LIMIT: usize = 7_000;
const PAGE_LIMIT: usize = 28_000;

/// Inline code that begins with one of these is a path in the repository.
const SOURCE_DIRECTORIES: &[&str] = &[
    ".github/",
    "build/",
    "crates/",
    "docs/",
    "monitoring/",
    "packaging/",
    "pg_test/",
    "sql/",
    "src/",
];

#[derive(Debug, Default)]
struct Page {
    size: usize,
    anchors: BTreeSet<String>,
    /// Line number and destination.
    links: Vec<(usize, String)>,
    /// Line number and text of each piece of inline code.
    code: Vec<(usize, String)>,
}

/// Returns one line per problem, as `path:line: message`.
pub(crate) fn check(repository: &Path) -> Result<Vec<String>> {
    let mut paths = BTreeSet::new();
    list(repository, Path::new(""), &mut paths)?;
    let mut pages = BTreeMap::new();
    for path in &paths {
        if path.extension().is_some_and(|extension| extension == "md") {
            let text = fs::read_to_string(repository.join(path))
                .with_context(|| format!("could not read {}", path.display()))?;
            pages.insert(path.clone(), parse(&text));
        }
    }
    Ok(problems(&pages, &paths))
}

/// Collects the files and directories below `directory`, without build products.
fn list(repository: &Path, directory: &Path, paths: &mut BTreeSet<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(repository.join(directory))? {
        let entry = entry?;
        let name = entry.file_name();
        let path = directory.join(&name);
        // Cargo marks a target directory of any name with CACHEDIR.TAG.
        if name == ".git" || name == "target" || entry.path().join("CACHEDIR.TAG").exists() {
            continue;
        }
        if entry.file_type()?.is_dir() {
            list(repository, &path, paths)?;
        }
        paths.insert(path);
    }
    Ok(())
}

fn parse(text: &str) -> Page {
    let mut page = Page {
        size: text.len(),
        ..Page::default()
    };
    let mut heading = String::new();
    let line_of = |offset: usize| text[..offset].matches('\n').count() + 1;
    for (event, range) in Parser::new_ext(text, Options::ENABLE_TABLES).into_offset_iter() {
        match event {
            Event::Start(Tag::Heading { .. }) => heading.clear(),
            Event::Text(words) => heading.push_str(&words),
            Event::Code(words) => {
                heading.push_str(&words);
                page.code.push((line_of(range.start), words.into_string()));
            }
            Event::End(TagEnd::Heading(_)) => {
                // GitHub numbers the anchors of repeated headings.
                let base = slug(&heading);
                let mut anchor = base.clone();
                let mut repeats = 0;
                while !page.anchors.insert(anchor) {
                    repeats += 1;
                    anchor = format!("{base}-{repeats}");
                }
            }
            Event::Start(
                Tag::Link {
                    dest_url, link_type, ..
                }
                | Tag::Image {
                    dest_url, link_type, ..
                },
            ) if link_type != pulldown_cmark::LinkType::Email => {
                page.links.push((line_of(range.start), dest_url.into_string()));
            }
            _ => {}
        }
    }
    page
}

/// The anchor that GitHub gives a heading.
fn slug(heading: &str) -> String {
    let kept = |character: &char| character.is_alphanumeric() || ['-', '_'].contains(character);
    heading
        .to_lowercase()
        .replace(' ', "-")
        .chars()
        .filter(kept)
        .collect()
}

fn problems(pages: &BTreeMap<PathBuf, Page>, paths: &BTreeSet<PathBuf>) -> Vec<String> {
    let mut problems = Vec::new();
    for (path, page) in pages {
        if let Some(limit) = size_limit(path).filter(|limit| page.size >= *limit) {
            problems.push(format!(
                "{}:1: has {} bytes, and must have fewer than {limit}; shorten it, or split it by task",
                path.display(),
                page.size
            ));
        }
        for (line, link) in &page.links {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            if file.contains(':') {
                continue;
            }
            let problem = match resolve(path, file).filter(|target| paths.contains(target)) {
                None => "a file that does not exist",
                Some(target) => match pages.get(&target) {
                    Some(linked) if !anchor.is_empty() && !linked.anchors.contains(anchor) => {
                        "a heading that does not exist"
                    }
                    _ => continue,
                },
            };
            problems.push(format!(
                "{}:{line}: \"{link}\" links to {problem}",
                path.display()
            ));
        }
        for (line, code) in page
            .code
            .iter()
            .filter(|(_, code)| names_missing_source(code, paths))
        {
            problems.push(format!(
                "{}:{line}: \"{code}\" names a file that does not exist",
                path.display()
            ));
        }
    }
    problems
}

/// A path from the repository's root must exist. Any other name of a Rust file must be the end of some file's path.
fn names_missing_source(code: &str, paths: &BTreeSet<PathBuf>) -> bool {
    let is_command_or_pattern = code.contains([' ', '<', '*']);
    let path = Path::new(code);
    if is_command_or_pattern {
        false
    } else if SOURCE_DIRECTORIES.iter().any(|start| code.starts_with(start)) {
        !paths.contains(path)
    } else {
        path.extension().is_some_and(|extension| extension == "rs")
            && !paths.iter().any(|known| known.ends_with(path))
    }
}

fn size_limit(path: &Path) -> Option<usize> {
    if path == Path::new("README.md") {
        Some(README_LIMIT)
    } else {
        // These are searched rather than read from top to bottom.
        let is_exempt = path.starts_with("docs/reference/sql") || path == Path::new("CHANGELOG.md");
        (!is_exempt).then_some(PAGE_LIMIT)
    }
}

/// The path in the repository that a link on `page` names; None if it leads outside.
fn resolve(page: &Path, link: &str) -> Option<PathBuf> {
    let mut target = page.to_owned();
    if !link.is_empty() {
        target.pop();
    }
    for component in Path::new(link).components() {
        match component {
            Component::Normal(name) => target.push(name),
            Component::ParentDir => target.pop().then_some(())?,
            Component::RootDir => target.clear(),
            Component::CurDir | Component::Prefix(_) => {}
        }
    }
    Some(target)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(files: &[(&str, &str)]) -> BTreeMap<PathBuf, Page> {
        files
            .iter()
            .map(|(path, text)| (PathBuf::from(path), parse(text)))
            .collect()
    }

    fn checked(files: &[(&str, &str)]) -> Vec<String> {
        let pages = parsed(files);
        problems(&pages, &pages.keys().cloned().collect())
    }

    #[test]
    fn valid_links_and_examples_in_code_pass() {
        let readme = "# Top\n[a](docs/a.md#the-hasub_create-call) [b](docs/a.md#again-1) [c](https://example.org/#x)\n\
                      `[d](none.md)`\n```\n[e](none.md)\n```";
        let page = "# The `ha.sub_create()` call\n## Again\n## Again\n[up](../README.md#top) [here](#again)";
        assert_eq!(checked(&[("README.md", readme), ("docs/a.md", page)]), [""; 0]);
    }

    #[test]
    fn broken_links_are_reported_with_their_line() {
        assert_eq!(
            checked(&[("a.md", "# A\n[x](b.md)\n[y](#b)\n[z](../a.md)")]),
            [
                "a.md:2: \"b.md\" links to a file that does not exist",
                "a.md:3: \"#b\" links to a heading that does not exist",
                "a.md:4: \"../a.md\" links to a file that does not exist"
            ]
        );
    }

    #[test]
    fn source_files_that_are_gone_are_reported() {
        let page = "`src/ddl/replay.rs` `ddl/replay.rs` `replay.rs` `src/<subject>/` `pg_wal/status`\n\
                    `src/replay.rs`\n`play.rs`\n`crates/gone/`\n```\nsrc/example.rs\n```";
        assert_eq!(
            checked(&[("a.md", page), ("src/ddl/replay.rs", "")]),
            [
                "a.md:2: \"src/replay.rs\" names a file that does not exist",
                "a.md:3: \"play.rs\" names a file that does not exist",
                "a.md:4: \"crates/gone/\" names a file that does not exist"
            ]
        );
    }

    #[test]
    fn only_the_sql_reference_and_the_changelog_may_be_long() {
        let problems = |path, size| checked(&[(path, &"x".repeat(size))]).len();
        assert_eq!(problems("README.md", README_LIMIT - 1), 0);
        assert_eq!(problems("README.md", README_LIMIT), 1);
        assert_eq!(problems("docs/a.md", PAGE_LIMIT - 1), 0);
        assert_eq!(problems("docs/a.md", PAGE_LIMIT), 1);
        assert_eq!(problems("docs/reference/a.md", PAGE_LIMIT), 1);
        assert_eq!(problems("docs/reference/sql/a.md", PAGE_LIMIT), 0);
        assert_eq!(problems("CHANGELOG.md", PAGE_LIMIT), 0);
    }
}
