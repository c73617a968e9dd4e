//! The manual as a web site, built with MkDocs. Its navigation is the table of contents in `docs/index.md`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use devkit::{apt, layout, process};
use pulldown_cmark::{Event, HeadingLevel, Parser, Tag, TagEnd};
use serde_json::{Value, json};

const CONTENTS: &str = "docs/index.md";

/// What the site has besides `docs/`, at the same paths, so that relative links work in both.
const OTHER_FILES: &[&str] = &[
    "README.md",
    "ARCHITECTURE.md",
    "CHANGELOG.md",
    "SECURITY.md",
    "CONTRIBUTING.md",
    "LICENSE",
    "monitoring",
    "packaging/container/sidecar.yaml",
];

/// A page in the table of contents.
#[derive(Debug)]
struct Entry {
    part: String,
    /// Empty if the page stands directly under its part.
    subject: String,
    title: String,
    path: String,
}

pub(crate) const PACKAGES: &[&str] = &["mkdocs", "mkdocs-material"];

/// The pages that the table of contents lacks, each as a sentence.
pub(crate) fn unlisted_pages(repository: &Path) -> Result<Vec<String>> {
    let entries = entries(&fs::read_to_string(repository.join(CONTENTS))?);
    let is_listed = |page: &str| {
        page == "README.md" || page == CONTENTS || entries.iter().any(|entry| entry.path == page)
    };
    let mut files = files(repository)?;
    files.retain(|file| file.ends_with(".md") && !is_listed(file));
    Ok(files
        .iter()
        .map(|file| format!("{CONTENTS}: does not list {file}"))
        .collect())
}

/// The files of the site, relative to the repository.
fn files(repository: &Path) -> Result<Vec<String>> {
    let mut find = Command::new("find");
    find.args(OTHER_FILES)
        .args(["docs", "-type", "f"])
        .current_dir(repository);
    Ok(process::trimmed_output(&mut find)?
        .lines()
        .map(str::to_owned)
        .collect())
}

/// Builds the site, and returns its first page.
pub(crate) fn build() -> Result<PathBuf> {
    apt::install(PACKAGES)?;
    let (repository, work) = (layout::repository(), layout::target(Some("site-source")));
    if work.exists() {
        fs::remove_dir_all(&work)?;
    }
    for file in files(&repository)? {
        let to = work.join("pages").join(&file);
        fs::create_dir_all(to.parent().context("a file needs a directory")?)?;
        fs::copy(repository.join(&file), to).with_context(|| format!("could not copy {file}"))?;
    }
    let entries = entries(&fs::read_to_string(repository.join(CONTENTS))?);
    let site = layout::target(Some("site"));
    // JSON is YAML too.
    let configuration = work.join("mkdocs.yml");
    fs::write(&configuration, settings(&entries, &site).to_string())?;
    // Debian's program, which finds Debian's theme whatever other Python is on the path.
    let mut mkdocs = Command::new("/usr/bin/mkdocs");
    process::trimmed_output(
        mkdocs
            .args(["build", "--strict", "--config-file"])
            .arg(configuration),
    )?;
    Ok(site.join("index.html"))
}

fn settings(entries: &[Entry], site: &Path) -> Value {
    let first = [
        json!({ "Overview": "README.md" }),
        json!({ "Contents": CONTENTS }),
    ];
    json!({
        "site_name": "pg_ha",
        "docs_dir": "pages",
        "site_dir": site,
        // Links must also work without a web server.
        "use_directory_urls": false,
        "nav": first.into_iter().chain(navigation(entries)).collect::<Vec<_>>(),
        // Without `font`, the pages load nothing from other hosts.
        "theme": { "name": "material", "font": false, "features": ["search.highlight"] },
        "markdown_extensions": ["tables", "pymdownx.superfences", "pymdownx.highlight", { "toc": { "permalink": true } }],
    })
}

/// The parts, each with its own pages and its subjects.
fn navigation(entries: &[Entry]) -> Vec<Value> {
    let page = |entry: &Entry| json!({ &entry.title: entry.path });
    let subject = |pages: &[Entry]| -> Vec<Value> {
        let links: Vec<Value> = pages.iter().map(page).collect();
        match pages.first() {
            Some(first) if !first.subject.is_empty() => vec![json!({ &first.subject: links })],
            _ => links,
        }
    };
    let part = |pages: &[Entry]| {
        let subjects = pages.chunk_by(|one, next| one.subject == next.subject);
        Some(json!({ &pages.first()?.part: subjects.flat_map(subject).collect::<Vec<_>>() }))
    };
    entries
        .chunk_by(|one, next| one.part == next.part)
        .filter_map(part)
        .collect()
}

/// Reads the first link of each list item. Headings of the second level name parts, and those of the third subjects.
fn entries(contents: &str) -> Vec<Entry> {
    let mut entries = Vec::new();
    let [mut text, mut part, mut subject, mut target] = [const { String::new() }; 4];
    let mut item_needs_link = false;
    for event in Parser::new(contents) {
        match event {
            Event::Start(Tag::Item) => item_needs_link = true,
            Event::End(TagEnd::Item) => item_needs_link = false,
            Event::Start(Tag::Heading { .. }) => text.clear(),
            Event::Start(Tag::Link { dest_url, .. }) => {
                (text, target) = (String::new(), dest_url.into_string())
            }
            Event::Text(words) | Event::Code(words) => text.push_str(&words),
            Event::End(TagEnd::Heading(HeadingLevel::H2)) => (part, subject) = (text.clone(), String::new()),
            Event::End(TagEnd::Heading(HeadingLevel::H3)) => subject.clone_from(&text),
            Event::End(TagEnd::Link) if item_needs_link => {
                item_needs_link = false;
                entries.push(Entry {
                    part: part.clone(),
                    subject: subject.clone(),
                    title: text.clone(),
                    path: target
                        .strip_prefix("../")
                        .map_or_else(|| format!("docs/{target}"), str::to_owned),
                });
            }
            _ => {}
        }
    }
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headings_and_list_items_become_the_navigation() {
        let contents = "# Contents\n\n[Not a page](x.md)\n\n## One\n\n### Start\n\n\
                        1. [The `a` page](a.md): see [another](x.md).\n2. [B](../B.md)\n\n\
                        ## Two\n\n- [C](i/c.md)\n\n### Start\n\n- [D](i/d.md)\n";
        assert_eq!(
            navigation(&entries(contents)),
            [
                json!({ "One": [{ "Start": [{ "The a page": "docs/a.md" }, { "B": "B.md" }] }] }),
                json!({ "Two": [{ "C": "docs/i/c.md" }, { "Start": [{ "D": "docs/i/d.md" }] }] }),
            ]
        );
    }
}
