//! The journal of an upgrade in place, in the directory `DIR.upgrade`.
//!
//! Other commands find their next step by looking. This one cannot: for a while no server runs, and the files do not show
//! whether the new one has ever had a client.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::description::Description;
use super::files;
use super::layout::{self, Layout, Side};
use super::plan::Position;
use crate::host::directory::{self, with_suffix};
use crate::host::programs::SUPPORTED;
use crate::terminal::error::{Context, Error, Result};

/// The version of the file's content.
pub(super) const FORMAT: u32 = 1;
const FILE: &str = "journal";

/// This host's member in the old group.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Identity {
    pub(super) name: String,
    /// The first replicated database.
    pub(super) database: String,
    /// The role as which the command logs in.
    pub(super) superuser: String,
    /// The identifier of the old group's data, as `pg_control_system()` shows it. It tells an old member from a new one.
    pub(super) system_identifier: String,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Journal {
    pub(super) format: u32,
    pub(super) position: Position,
    pub(super) layout: Layout,
    pub(super) identity: Identity,
    pub(super) description: Description,
    /// The replicated databases, beginning with the first.
    pub(super) databases: Vec<String>,
    /// The role that `initdb` has made, and the options with which it makes a matching cluster.
    pub(super) owner: String,
    pub(super) initdb: Vec<String>,
    /// Parameters in which the new group differs from the old one.
    pub(super) parameters: BTreeMap<String, String>,
    pub(super) backup_to: Option<String>,
    /// The old server runs with `fsync = off`.
    pub(super) skips_sync: bool,
    /// libpq's `options` against the settings of databases and of the superuser. An older journal lacks it.
    #[serde(default)]
    pub(super) session_options: String,
    /// The WAL files that the old primary had not archived when it stopped. An older journal lacks it.
    #[serde(default)]
    pub(super) unarchived: Vec<String>,
}

/// The directory `DIR.upgrade`, locked. It goes when it is dropped without a journal.
pub(super) struct Workspace {
    pub(super) path: PathBuf,
    _lock: File,
}

impl Workspace {
    /// `data` is the data directory of the old server, or that of the new one. Also returns the former.
    pub(super) fn open(data: &Path) -> Result<(Workspace, PathBuf)> {
        let of = |data: &Path| with_suffix(data, ".upgrade");
        let versions = Vec::from_iter(SUPPORTED.map(|major| layout::with_major(data, major)));
        let is_earlier = |other: &&PathBuf| {
            let journal = read(&of(other)).ok().flatten();
            journal.is_some_and(|journal| journal.layout.new.data == data)
        };
        let is_data = |path: &Path| path.join("PG_VERSION").exists();
        let own = (of(data).exists() || is_data(data)).then(|| data.to_owned());
        let found = versions.iter().find(is_earlier).cloned().or(own);
        let Some(data) = found else {
            let error = Error::new(format!("\"{}\" is not a data directory", data.display()));
            return Err(match versions.iter().rfind(|path| is_data(path)) {
                Some(other) => error.hint(format!(
                    "If its upgrade is finished, it is \"{}\" now.",
                    other.display()
                )),
                None => error,
            });
        };
        let path = of(&data);
        files::create_directory(&path, 0o700).map_err(|error| {
            error.hint(
                "The upgrade keeps its files beside the data directory, so this user must own its parent.",
            )
        })?;
        let lock = File::open(&path).context(|| format!("could not open \"{}\"", path.display()))?;
        if lock.try_lock().is_err() {
            return Err(Error::new(format!(
                "another command is upgrading \"{}\"",
                data.display()
            )));
        }
        Ok((Workspace { path, _lock: lock }, data))
    }

    /// The `pg_hba.conf` of a server that runs for the upgrade alone.
    pub(super) fn rules_file(&self) -> PathBuf {
        self.path.join("pg_hba.conf")
    }

    pub(super) fn journal(&self) -> Result<Option<Journal>> {
        read(&self.path)
    }

    pub(super) fn save(&self, journal: &Journal) -> Result<()> {
        let text = serde_json::to_vec_pretty(journal).context(|| "could not write the journal".to_owned())?;
        directory::write_file(&self.path.join(FILE), text)
    }

    /// Removes one of the two servers, and with it the journal.
    pub(super) fn end(&self, journal: &Journal, removed: Side) -> Result<()> {
        journal.layout.remove(removed)?;
        let (journal, others): (Vec<_>, Vec<_>) = files::list(&self.path)?
            .into_iter()
            .partition(|file| file.ends_with(FILE));
        others
            .iter()
            .chain(&journal)
            .try_for_each(|file| files::remove(file))
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        let _has_entries = fs::remove_dir(&self.path);
    }
}

fn read(workspace: &Path) -> Result<Option<Journal>> {
    let path = workspace.join(FILE);
    if !path.exists() {
        return Ok(None);
    }
    let failed = || format!("could not read \"{}\"", path.display());
    let journal: Journal = serde_json::from_slice(&fs::read(&path).context(failed)?).context(failed)?;
    match journal.format {
        FORMAT => Ok(Some(journal)),
        _ => Err(Error::new(failed()).hint("Use the release of pg_ha with which the upgrade began.")),
    }
}
