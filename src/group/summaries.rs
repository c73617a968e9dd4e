//! WAL summaries, for the incremental backups of the driver `directory`.
//!
//! While the file `summarize` is in the state directory, `summarize_wal` is on by default. It is no parameter of the
//! group, since each member's own minor release decides, and the administrator's value outranks it.

use std::path::PathBuf;

use pg_ha_backup_policy::config::{self, Config, Driver};
use pg_ha_backup_policy::incremental::{self, Progress};
use pg_ha_model::{Lsn, Millis};
use serde_json::json;

use super::restart;
use crate::node::events::{self, Severity};
use crate::node::{entries, state_dir};
use crate::pg::{self, compat, injection, server};

fn path() -> PathBuf {
    state_dir::directory().join("summarize")
}

/// Whether this server's incremental backups restore the right rows.
pub(crate) fn are_sound() -> bool {
    incremental::is_sound(server::running_version()) || injection::is_held!("sound_summaries")
}

pub(super) fn are_written() -> bool {
    server::setting("summarize_wal").is_some_and(|value| value == "on")
}

/// Applies the file to this process.
pub(super) fn apply() {
    if compat::wal::HAS_SUMMARIES {
        pg::config::set_default_on(c"summarize_wal", path().exists());
    }
}

/// The controller's task that keeps the file.
#[derive(Debug, Default)]
pub(super) struct SummaryTask {
    progress: Progress,
    /// The default stays off until the next start.
    has_given_up: bool,
}

impl SummaryTask {
    /// `end` is how far this server has flushed its own WAL, or replayed its primary's.
    pub(super) fn step(&mut self, now: Millis, end: Lsn) -> Result<(), state_dir::Error> {
        if !compat::wal::HAS_SUMMARIES {
            return Ok(());
        }
        let is_default = path().exists();
        if !is_default || !are_written() {
            self.progress = Progress::default();
        } else if self
            .progress
            .is_stuck(now, compat::wal::summarizer_position(), end)
            && !self.has_given_up
        {
            self.has_given_up = true;
            let message = "the WAL summarizer makes no progress, so \"summarize_wal\" is off by default, and this member \
                           takes full backups, until it restarts";
            pgrx::log!("pg_ha controller: {message}");
            events::record("summarizer_stuck", Severity::Warning, message, json!({}));
        }
        let is_wanted = !self.has_given_up && are_sound() && backs_up_to_directory();
        if is_wanted == is_default {
            return Ok(());
        }
        if is_wanted {
            state_dir::write(&path(), b"")?;
        } else {
            state_dir::remove(&path())?;
        }
        restart::reload();
        Ok(())
    }
}

fn backs_up_to_directory() -> bool {
    let config = entries::get(config::ENTRY).and_then(|text| serde_json::from_str::<Config>(&text).ok());
    config.is_some_and(|config| config.repository.driver == Driver::Directory)
}
