//! Backup: the WAL archive of a group, its backups, and restores from them.

pub(crate) mod archive;
mod defaults;
mod failover;
mod fixture;
mod incremental;
mod last_wal;
mod recovery;
mod remedies;
mod repository;
mod restore;
mod room;
mod several;
mod sites;
mod tools;
mod trust;
mod worst_night;

use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[
    failover::SCENARIOS,
    several::SCENARIOS,
    remedies::SCENARIOS,
    worst_night::SCENARIOS,
    room::SCENARIOS,
    trust::SCENARIOS,
    sites::SCENARIOS,
    restore::SCENARIOS,
    incremental::SCENARIOS,
    repository::SCENARIOS,
    recovery::SCENARIOS,
    tools::SCENARIOS,
    last_wal::SCENARIOS,
    defaults::SCENARIOS,
    archive::SCENARIOS,
];
