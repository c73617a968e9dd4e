//! Checks of all Markdown files: relative links, their anchors, and page sizes. External links are not followed.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Component, Path, PathBuf};

use anyhow::{Context, Result};
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

const README_LIMIT: usize = 6 * 1024;
const PAGE_LIMIT: usize = 12 * 1024;

#[derive(Debug, Default)]
struct Page {
    size: usize,
    anchors: BTreeSet<String>,
    /// Line number and destination.
    links: Vec<(usize, String)>,
}

/// Returns one line per problem, as `path:line: message`.
pub(crate) fn check(repository: &Path) -> Result<Vec<String>> {
    let mut pages = BTreeMap::new();
    read_pages(repository, Path::new(""), &mut pages)?;
    Ok(problems(&pages, &|path| repository.join(path).exists()))
}

fn read_pages(repository: &Path, directory: &Path, pages: &mut BTreeMap<PathBuf, Page>) -> Result<()> {
    for entry in fs::read_dir(repository.join(directory))? {
        let entry = entry?;
        let name = entry.file_name();
        let path = directory.join(&name);
        if entry.file_type()?.is_dir() {
            // Cargo marks a target directory of any name with CACHEDIR.TAG.
            if name != ".git" && name != "target" && !entry.path().join("CACHEDIR.TAG").exists() {
                read_pages(repository, &path, pages)?;
            }
        } else if path.extension().is_some_and(|extension| extension == "md") {
            let text = fs::read_to_string(entry.path())
                .with_context(|| format!("could not read {}", path.display()))?;
            pages.insert(path, parse(&text));
        }
    }
    Ok(())
}

fn parse(text: &str) -> Page {
    let mut page = Page {
        size: text.len(),
        ..Page::default()
    };
    let mut heading = String::new();
    for (event, range) in Parser::new_ext(text, Options::ENABLE_TABLES).into_offset_iter() {
        match event {
            Event::Start(Tag::Heading { .. }) => heading.clear(),
            Event::Text(words) | Event::Code(words) => heading.push_str(&words),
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
                let line = text[..range.start].matches('\n').count() + 1;
                page.links.push((line, dest_url.into_string()));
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

fn problems(pages: &BTreeMap<PathBuf, Page>, exists: &dyn Fn(&Path) -> bool) -> Vec<String> {
    let mut problems = Vec::new();
    for (path, page) in pages {
        if let Some(limit) = size_limit(path).filter(|limit| page.size > *limit) {
            problems.push(format!(
                "{}:1: has {} bytes, more than the limit of {limit}; split it by topic",
                path.display(),
                page.size
            ));
        }
        for (line, link) in &page.links {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            if file.contains(':') {
                continue;
            }
            let problem = match resolve(path, file).filter(|target| exists(target)) {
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
    }
    problems
}

fn size_limit(path: &Path) -> Option<usize> {
    if path == Path::new("README.md") {
        Some(README_LIMIT)
    } else {
        // These are searched rather than read from top to bottom.
        let is_exempt = path.starts_with("docs/reference") || path == Path::new("CHANGELOG.md");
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

    fn checked(files: &[(&str, &str)]) -> Vec<String> {
        let pages: BTreeMap<PathBuf, Page> = files
            .iter()
            .map(|(path, text)| (PathBuf::from(path), parse(text)))
            .collect();
        problems(&pages, &|path| pages.contains_key(path))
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
    fn only_reference_pages_may_be_long() {
        let problems = |path, size| checked(&[(path, &"x".repeat(size))]).len();
        assert_eq!(problems("README.md", README_LIMIT), 0);
        assert_eq!(problems("README.md", README_LIMIT + 1), 1);
        assert_eq!(problems("docs/a.md", PAGE_LIMIT), 0);
        assert_eq!(problems("docs/a.md", PAGE_LIMIT + 1), 1);
        assert_eq!(problems("docs/reference/a.md", PAGE_LIMIT + 1), 0);
        assert_eq!(problems("CHANGELOG.md", PAGE_LIMIT + 1), 0);
    }
}
