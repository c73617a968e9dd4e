//! The record of a volume: what the member's variables were when they last took effect. It tells a change from a value
//! that has always been there. The file is a JSON object of strings, and an old volume has none.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::host::directory;
use crate::terminal::error::Result;

/// The member's own address.
pub(super) const ADDRESS: &str = "address";
/// With `PG_HA_DETACH`: [`DETACHED`], or [`SEEN`] if there was nothing to detach.
pub(super) const DETACH: &str = "detach";
pub(super) const DETACHED: &str = "done";
pub(super) const SEEN: &str = "seen";

/// The file with a volume's record. Only one thread changes it at a time: the main one before the server runs, and then
/// the reconciler.
#[derive(Clone)]
pub(super) struct Record(PathBuf);

impl Record {
    pub(super) fn of(run_directory: &Path) -> Record {
        Record(run_directory.join("record"))
    }

    fn read(&self) -> BTreeMap<String, String> {
        serde_json::from_slice(&std::fs::read(&self.0).unwrap_or_default()).unwrap_or_default()
    }

    pub(super) fn get(&self, key: &str) -> Option<String> {
        self.read().remove(key)
    }

    pub(super) fn set(&self, key: &str, value: Option<&str>) -> Result<()> {
        let mut all = self.read();
        let former = match value {
            Some(value) => all.insert(key.to_owned(), value.to_owned()),
            None => all.remove(key),
        };
        if former.as_deref() == value {
            Ok(())
        } else {
            directory::write_file(&self.0, serde_json::json!(all).to_string())
        }
    }

    pub(super) fn clear(&self) -> Result<()> {
        self.read().keys().try_for_each(|key| self.set(key, None))
    }

    pub(super) fn is_detached(&self) -> bool {
        self.get(DETACH).as_deref() == Some(DETACHED)
    }
}
