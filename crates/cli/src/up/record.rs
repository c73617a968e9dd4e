//! What a host remembers between runs, in `DIR.up`. Each file there is one JSON value.

use std::fs::{self, DirBuilder, File};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::host::directory;
use crate::terminal::error::{Context, Error, Result};
use crate::terminal::poll::Poll;

/// The set-up that has begun.
pub(super) const UNFINISHED: &str = "unfinished";
/// The founder to which the host has said that it is empty.
pub(super) const PROMISE: &str = "promise";
/// The host's own token as a founder.
pub(super) const TOKEN: &str = "token";
/// The digest of the group's file at the end of the host's last run.
pub(super) const SEEN: &str = "seen";

#[derive(Clone)]
pub(super) struct Record(PathBuf);

impl Record {
    pub(super) fn of(data_directory: &Path) -> Record {
        Record(directory::with_suffix(data_directory, ".up"))
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    /// Creates the directory, and keeps other runs out until the result is dropped.
    pub(super) fn lock(&self, timeout: Duration) -> Result<File> {
        let failed = || format!("could not create directory \"{}\"", self.0.display());
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&self.0);
        created.context(failed)?;
        self.0
            .parent()
            .map(pg_ha_durable::sync)
            .transpose()
            .context(failed)?;
        let lock = File::open(&self.0).context(failed)?;
        let mut poll = Poll::within(timeout).showing("another \"pg_ha up\" on this host");
        while lock.try_lock().is_err() {
            if !poll.goes_on() {
                return Err(Error::new("another \"pg_ha up\" is running on this host"));
            }
        }
        Ok(lock)
    }

    /// A damaged file is an error, since a promise must not be forgotten.
    pub(super) fn get<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>> {
        let path = self.path(name);
        let failed = || format!("could not read \"{}\"", path.display());
        match fs::read(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            read => serde_json::from_slice(&read.context(failed)?).context(failed),
        }
    }

    pub(super) fn set(&self, name: &str, value: &impl Serialize) -> Result<()> {
        directory::write_file(&self.path(name), format!("{}\n", serde_json::json!(value)))
    }

    /// Called when the host is a member.
    pub(super) fn end_set_up(&self) -> Result<()> {
        let paths = [TOKEN, PROMISE, UNFINISHED].map(|name| self.path(name));
        for path in paths.iter().filter(|path| path.exists()) {
            fs::remove_file(path)
                .and_then(|()| File::open(&self.0)?.sync_all())
                .context(|| format!("could not remove \"{}\"", path.display()))?;
        }
        Ok(())
    }
}
