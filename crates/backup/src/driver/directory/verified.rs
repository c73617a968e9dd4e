//! The records of verifications. They are outside a backup's directory, whose size shows whether it is whole. Retention
//! needs no key to read the verdict, and the names of members and databases are a file of their own.

use std::collections::BTreeMap;
use std::path::PathBuf;

use fs_err as fs;

use super::{Directory, base, encryption};
use crate::error::{Context, Result};
use crate::evidence::Evidence;
use crate::files;

const VERDICT: &str = ".json";
const NAMES: &str = ".names.json";

fn root(directory: &Directory) -> PathBuf {
    directory.root.join("verified")
}

pub(super) fn store(directory: &Directory, label: &str, evidence: &Evidence) -> Result<()> {
    let (path, key) = (root(directory).join(label), directory.public_key()?);
    files::ensure_directory(&root(directory))?;
    let names = serde_json::to_vec_pretty(&evidence.names)?;
    encryption::store(&files::with_suffix(&path, NAMES), &names, key.as_deref(), None)?;
    files::write_durably(
        &files::with_suffix(&path, VERDICT),
        &serde_json::to_vec_pretty(evidence)?,
    )
}

/// By label. Names that cannot be read are left out.
pub(super) fn load(directory: &Directory) -> Result<BTreeMap<String, Evidence>> {
    let (root, mut found) = (root(directory), BTreeMap::new());
    for name in files::names(&root)? {
        let Some(label) = name.strip_suffix(VERDICT).filter(|label| base::is_label(label)) else {
            continue;
        };
        let path = root.join(&name);
        let Some(content) = files::if_exists(fs::read(&path))? else {
            continue;
        };
        let mut evidence: Evidence = serde_json::from_slice(&content)
            .context(|| format!("file \"{}\" is damaged", path.display()))
            .map_err(|error| error.hint("Remove it, and verify the backup again."))?;
        let names = directory
            .load(&root.join(format!("{label}{NAMES}")))
            .ok()
            .flatten();
        evidence.names = names.and_then(|names| serde_json::from_slice(&names).ok());
        found.insert(label.to_owned(), evidence);
    }
    Ok(found)
}

/// Removes the records of backups that are gone.
pub(super) fn remove_orphans(directory: &Directory) -> Result<()> {
    for name in files::names(&root(directory))? {
        let label = name.split('.').next().unwrap_or_default();
        if files::if_exists(fs::metadata(base::path_of(directory, label)))?.is_none() {
            files::remove(&root(directory).join(name))?;
        }
    }
    Ok(())
}
