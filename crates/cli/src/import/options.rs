//! The options of `pg_ha import`.

use std::path::PathBuf;

use super::group::Group;
use super::record::Choices;
use crate::host::programs::Programs;
use crate::terminal::error::Result;

/// The detail of a refusal for obstacles.
pub(crate) const STAYS_OPEN: &str = "The source stays open to its clients.";

#[derive(Debug, clap::Args)]
pub(crate) struct ImportOptions {
    /// Host name, connection string or URI of the source, as a role that may replicate and owns the data
    #[arg(long, value_name = "DSN")]
    pub(crate) from: Option<String>,
    #[command(flatten)]
    pub(crate) choices: Choices,
    /// A file with a line ROLE:PASSWORD for each role that logs in [default: ask on a terminal]
    #[arg(long, value_name = "FILE", conflicts_with = "cancel")]
    pub(crate) passwords: Option<PathBuf>,
    /// Rehearse, name what is in the way and what will differ, but change nothing
    #[arg(long, requires = "from", conflicts_with_all = ["finish", "cancel"])]
    pub(crate) dry_run: bool,
    /// Show the progress, the lag and what is in the way, but change nothing
    #[arg(long, conflicts_with_all = ["dry_run", "finish", "cancel", "passwords"])]
    pub(crate) status: bool,
    /// Cut over: keep the writers out of the source, copy the rest, compare, and open the databases here
    #[arg(long, group = "ending")]
    pub(crate) finish: bool,
    /// With --finish: do not compare the contents, which reads every table while nobody can write
    #[arg(long, requires = "finish")]
    pub(crate) no_compare: bool,
    /// With --finish: let superusers and the import's role connect to the source afterwards, where they can write
    #[arg(long, requires = "finish")]
    pub(crate) keep_source_open: bool,
    /// Give up: leave the source as it was found, and remove the copy
    #[arg(long, group = "ending")]
    pub(crate) cancel: bool,
    /// With --cancel, or with --finish after the decision: go on although the source cannot be reached
    #[arg(long, requires = "ending")]
    pub(crate) force: bool,
    /// Directory of PostgreSQL's programs, of the group's major version
    #[arg(long, value_name = "DIR")]
    pub(crate) bindir: Option<PathBuf>,
}

impl ImportOptions {
    pub(crate) fn programs(&self, group: &Group<'_>) -> Result<Programs> {
        Programs::find(self.bindir.as_deref(), Some(group.first.major()))
    }
}
