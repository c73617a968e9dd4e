//! A configuration file of this host, read as the server reads it: with the files that it includes.

use std::fs;
use std::path::Path;

use pg_ha_model::include::{self, Directive, Include};
use pg_ha_model::{auto_conf, raw_text};

use crate::terminal::error::{Context, Error, Result};

/// The names and values in their order. An error stands in the place of each file that could not be read.
pub(crate) fn assignments(path: &Path) -> Vec<Result<(String, String)>> {
    let mut found = Vec::new();
    append(path, 0, &mut found);
    found
}

fn append(path: &Path, depth: usize, found: &mut Vec<Result<(String, String)>>) {
    let text = match read(path, depth) {
        Ok(text) => text,
        Err(error) => return found.push(Err(error)),
    };
    for (name, value) in text.lines().map(auto_conf::assignment) {
        let Some(include) = Include::new(&name, &value) else {
            if !name.is_empty() {
                found.push(Ok((name, value)));
            }
            continue;
        };
        if include.directive == Directive::FileIfExists && !include.path(path).exists() {
            continue;
        }
        match include.files(path, file_names) {
            Ok(files) => files.iter().for_each(|file| append(file, depth + 1, found)),
            Err(error) => found.push(Err(error)),
        }
    }
}

fn read(path: &Path, depth: usize) -> Result<String> {
    let failed = format!("could not read configuration file \"{}\"", path.display());
    if depth > include::MAX_DEPTH {
        return Err(Error::new(format!("{failed}: includes are nested too deeply")));
    }
    Ok(raw_text::decode(&fs::read(path).context(|| failed)?))
}

fn file_names(directory: &Path) -> Result<Vec<String>> {
    let entries = fs::read_dir(directory)
        .context(|| format!("could not read directory \"{}\"", directory.display()))?;
    let files = entries.flatten().filter(|entry| !entry.path().is_dir());
    Ok(files.flat_map(|entry| entry.file_name().into_string()).collect())
}
