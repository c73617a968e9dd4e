//! The outcome of the last automatic update of a database's catalog, which is a file of the state directory.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::node::state_dir::{self, Error};
use crate::pg::error::Report;

/// An error or a warning of the update.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Problem {
    /// The message with its detail.
    pub(crate) text: String,
    pub(crate) hint: String,
}

impl Problem {
    pub(super) fn of(report: &Report) -> Problem {
        let text = match report.detail_text() {
            Some(detail) => format!("{}: {detail}", report.message()),
            None => report.message().to_owned(),
        };
        let hint = report.hint_text().unwrap_or_default().to_owned();
        Problem { text, hint }
    }
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    Failed(Problem),
    /// With the warnings of the scripts.
    Updated(Vec<Problem>),
}

fn path() -> PathBuf {
    state_dir::own_directory().join("catalog_update")
}

impl Outcome {
    /// None if this server has not tried an update.
    pub(crate) fn load() -> Result<Option<Outcome>, Error> {
        state_dir::read_json(&path())
    }

    pub(super) fn store(&self) -> Result<(), Error> {
        state_dir::ensure_own_directory()?;
        state_dir::write_json(&path(), self)
    }
}
