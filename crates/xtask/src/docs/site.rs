//! The manual as a web site, built with MkDocs. Its navigation is the table of contents in `docs/index.md`.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use devkit::{apt, layout, process};
use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};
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
];

/// A subject, with the title and the path of each of its pages.
type Section = (String, Vec<(String, String)>);

pub(crate) const PACKAGES: &[&str] = &["mkdocs", "mkdocs-material"];

/// The pages that the table of contents lacks, each as a sentence.
pub(crate) fn unlisted_pages(repository: &Path) -> Result<Vec<String>> {
    let sections = sections(&fs::read_to_string(repository.join(CONTENTS))?);
    let is_listed = |page: &str| {
        let mut listed = sections.iter().flat_map(|(_, pages)| pages);
        page == "README.md" || page == CONTENTS || listed.any(|(_, path)| path == page)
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
    let sections = sections(&fs::read_to_string(repository.join(CONTENTS))?);
    let site = layout::target(Some("site"));
    // JSON is YAML too.
    let configuration = work.join("mkdocs.yml");
    fs::write(&configuration, settings(&sections, &site).to_string())?;
    // Debian's program, which finds Debian's theme whatever other Python is on the path.
    let mut mkdocs = Command::new("/usr/bin/mkdocs");
    process::trimmed_output(
        mkdocs
            .args(["build", "--strict", "--config-file"])
            .arg(configuration),
    )?;
    Ok(site.join("index.html"))
}

fn settings(sections: &[Section], site: &Path) -> Value {
    let section = |(subject, pages): &Section| {
        let pages: Vec<Value> = pages.iter().map(|(title, path)| json!({ title: path })).collect();
        json!({ subject: pages })
    };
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
        "nav": first.into_iter().chain(sections.iter().map(section)).collect::<Vec<_>>(),
        // Without `font`, the pages load nothing from other hosts.
        "theme": { "name": "material", "font": false, "features": ["search.highlight"] },
        "markdown_extensions": ["tables", "pymdownx.superfences", "pymdownx.highlight", { "toc": { "permalink": true } }],
    })
}

/// Reads the links in the tables of the contents. A row's subject is its first cell, or the heading above if that cell is
/// a link itself.
fn sections(contents: &str) -> Vec<Section> {
    let mut sections: Vec<Section> = Vec::new();
    let (mut text, mut heading, mut target) = (String::new(), String::new(), String::new());
    // None outside a row; empty in its first cell.
    let mut subject: Option<String> = None;
    for event in Parser::new_ext(contents, Options::ENABLE_TABLES) {
        match event {
            Event::Start(Tag::TableRow) => subject = Some(String::new()),
            Event::End(TagEnd::TableRow) => subject = None,
            Event::Start(Tag::Heading { .. } | Tag::TableCell) => text.clear(),
            Event::Start(Tag::Link { dest_url, .. }) => {
                (text, target) = (String::new(), dest_url.into_string())
            }
            Event::Text(words) | Event::Code(words) => text.push_str(&words),
            Event::End(TagEnd::Heading(_)) => heading.clone_from(&text),
            Event::End(TagEnd::TableCell) if subject.as_deref() == Some("") => subject = Some(text.clone()),
            Event::End(TagEnd::Link) => {
                let Some(subject) = &subject else { continue };
                let subject = if subject.is_empty() { &heading } else { subject };
                let path = target
                    .strip_prefix("../")
                    .map_or_else(|| format!("docs/{target}"), str::to_owned);
                match sections.last_mut().filter(|(last, _)| last == subject) {
                    Some((_, pages)) => pages.push((text.clone(), path)),
                    None => sections.push((subject.clone(), vec![(text.clone(), path)])),
                }
            }
            _ => {}
        }
    }
    sections
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_and_headings_become_sections() {
        let contents = "# Contents\n\n| subject | pages |\n|---|---|\n| Start | [The `a` page](a.md), [B](../B.md) |\n\n\
                        ## Internals\n\n[Not a page](x.md)\n\n| page | subject |\n|---|---|\n| [C](i/c.md) | c |\n| [D](i/d.md) | d |\n";
        let page = |title: &str, path: &str| (title.to_owned(), path.to_owned());
        assert_eq!(
            sections(contents),
            [
                (
                    "Start".to_owned(),
                    vec![page("The a page", "docs/a.md"), page("B", "B.md")]
                ),
                (
                    "Internals".to_owned(),
                    vec![page("C", "docs/i/c.md"), page("D", "docs/i/d.md")]
                ),
            ]
        );
    }
}
