//! The record of a verification that is stored with the backup, so that it outlives the group.

use pg_ha_backup_policy::plan::Verdict;
use serde::{Deserialize, Serialize};

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Evidence {
    #[serde(flatten)]
    pub(crate) verdict: Verdict,
    /// The point to which the WAL was replayed, if it came to that.
    pub(crate) timeline: Option<u32>,
    pub(crate) lsn: Option<String>,
    /// The checks that have passed.
    pub(crate) checks: Vec<String>,
    /// Stored apart, since it may be encrypted. None if it cannot be read.
    #[serde(skip)]
    pub(crate) names: Option<Names>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Names {
    pub(crate) member: String,
    pub(crate) databases: Vec<String>,
    pub(crate) error: Option<String>,
}
