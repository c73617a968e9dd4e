//! The configuration of pgBackRest, as far as pg_ha reads it: the names of its stanzas and options. pgBackRest
//! itself lists the repositories only after it has contacted each.

use std::collections::BTreeSet;
use std::path::PathBuf;

use fs_err as fs;
use pg_ha_backup_policy::config::first_repo;

use super::{DEFAULT_STANZA, QUEUE_LIMIT};
use crate::error::{Error, Result};
use crate::files;

fn section(line: &str) -> Option<&str> {
    line.trim().strip_prefix('[')?.strip_suffix(']')
}

/// The stanza of a configuration file that has at most one.
pub(super) fn only_stanza(file: &str) -> Result<String> {
    let text = fs::read_to_string(file)?;
    let sections = text.lines().filter_map(section);
    let stanzas: Vec<&str> = sections
        .filter(|name| *name != "global" && !name.contains(':'))
        .collect();
    match stanzas[..] {
        [] => Ok(DEFAULT_STANZA.to_owned()),
        [stanza] => Ok(stanza.to_owned()),
        _ => Err(Error::new(format!("file \"{file}\" has several stanzas"))
            .hint(format!("Name one in the location: \"{file}:STANZA\"."))),
    }
}

/// The repository that an option such as `repo2-path` belongs to. Names from before there were several have no number.
fn repo_of(option: &str) -> Option<u32> {
    match option.strip_prefix("repo")?.split_once('-')? {
        ("", "target-time") => None,
        ("", _) => Some(first_repo()),
        (number, _) => number.parse().ok(),
    }
}

/// The names of the options that apply to a stanza.
fn options_in<'a>(text: &'a str, stanza: &str) -> Vec<&'a str> {
    let mut applies = false;
    let mut found = Vec::new();
    for line in text.lines() {
        if let Some(name) = section(line) {
            let owner = name.split_once(':').map_or(name, |(owner, _command)| owner);
            applies = owner == "global" || owner == stanza;
        } else if let Some((option, _)) = line.split_once('=').filter(|_| applies) {
            found.push(option.trim());
        }
    }
    found
}

/// The texts that pgBackRest reads, with `--config=file` or without that option.
fn texts(file: Option<&str>) -> Result<Vec<Vec<u8>>> {
    let variable = |name: &str| std::env::var_os(format!("PGBACKREST_CONFIG{name}")).map(PathBuf::from);
    let (file, root) = (
        file.map(PathBuf::from).or_else(|| variable("")),
        variable("_PATH"),
    );
    let below_root = |name| root.as_deref().unwrap_or("/etc/pgbackrest".as_ref()).join(name);
    let mut texts = Vec::from_iter(match &file {
        Some(file) => Some(fs::read(file)?),
        None => match files::if_exists(fs::read(below_root("pgbackrest.conf")))? {
            None if root.is_none() => files::if_exists(fs::read("/etc/pgbackrest.conf"))?,
            text => text,
        },
    });
    let default = (file.is_none() || root.is_some()).then(|| below_root("conf.d"));
    if let Some(directory) = variable("_INCLUDE_PATH").or(default) {
        for name in files::names(&directory)?
            .iter()
            .filter(|name| name.ends_with(".conf"))
        {
            texts.push(fs::read(directory.join(name))?);
        }
    }
    Ok(texts)
}

/// The names of a stanza's options, in the files and in the environment.
fn options(file: Option<&str>, stanza: &str) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for text in texts(file)? {
        found.extend(
            options_in(&String::from_utf8_lossy(&text), stanza)
                .into_iter()
                .map(str::to_owned),
        );
    }
    for (name, _) in std::env::vars_os() {
        let name = name.to_string_lossy().to_lowercase().replace('_', "-");
        found.extend(name.strip_prefix("pgbackrest-").map(str::to_owned));
    }
    Ok(found)
}

/// Whether a stanza has [`QUEUE_LIMIT`], also by its former name.
pub(super) fn has_queue_limit(file: Option<&str>, stanza: &str) -> Result<bool> {
    let is_limit = |option: &String| option == QUEUE_LIMIT || option == "archive-queue-max";
    Ok(options(file, stanza)?.iter().any(is_limit))
}

/// The numbers of a stanza's repositories, in ascending order. There is at least one.
pub(super) fn repos(file: Option<&str>, stanza: &str) -> Result<Vec<u32>> {
    let mut found = BTreeSet::from_iter(options(file, stanza)?.iter().filter_map(|option| repo_of(option)));
    if found.is_empty() {
        found.insert(first_repo());
    }
    Ok(found.into_iter().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "[global]\nrepo-path=/a\n# repo5-path=/b\nlog-path=/repo6-x\n\n[other]\nrepo3-path=/c\n\
                        [shop:backup]\r\n repo12-bundle = y\r\n[shop]\nrepo2-s3-key=a=b\nrepo=7\n";

    fn repos_in(text: &str, stanza: &str) -> BTreeSet<u32> {
        options_in(text, stanza).into_iter().filter_map(repo_of).collect()
    }

    #[test]
    fn a_stanza_has_the_global_repositories_and_its_own() {
        assert_eq!(repos_in(TEXT, "shop"), [1, 2, 12].into());
        assert_eq!(repos_in(TEXT, "other"), [1, 3].into());
    }

    #[test]
    fn a_comment_anywhere_adds_no_repository() {
        for (at, _) in TEXT.match_indices('\n') {
            let text = format!("{}\n#repo9-path=/d [shop]{}", &TEXT[..at], &TEXT[at..]);
            assert_eq!(repos_in(&text, "shop"), repos_in(TEXT, "shop"), "{text}");
        }
        for end in 0..TEXT.len() {
            assert!(repos_in(&TEXT[..end], "shop").is_subset(&repos_in(TEXT, "shop")));
        }
    }
}
