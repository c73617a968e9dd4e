//! Backup: the WAL archive of a group, and restores from it.

pub(crate) mod archive;

use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[archive::SCENARIOS];
