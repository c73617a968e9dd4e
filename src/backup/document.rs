//! The group's document, on its way into the repositories. The primary's worker keeps it in the state directory, from where
//! each survey of a repository stores it.

use std::time::{Duration, Instant};

use pg_ha_backup_policy::config::DOCUMENT_FILE;

use crate::group::document;
use crate::node::state_dir;
use crate::pg::bgworker;
use crate::pg::error::SqlResult;

const INTERVAL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct DocumentWatch {
    checked: Option<Instant>,
}

impl DocumentWatch {
    /// Returns whether the document has changed.
    pub(super) fn step(&mut self) -> SqlResult<bool> {
        if self.checked.is_some_and(|at| at.elapsed() < INTERVAL) {
            return Ok(false);
        }
        self.checked = Some(Instant::now());
        let text = bgworker::read(document::text)?;
        let path = state_dir::directory().join(DOCUMENT_FILE);
        if std::fs::read(&path).is_ok_and(|stored| stored == text.as_bytes()) {
            return Ok(false);
        }
        state_dir::write(&path, text.as_bytes())?;
        Ok(true)
    }
}
