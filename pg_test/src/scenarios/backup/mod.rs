//! Backup: the WAL archive of a group, its backups, and restores from them.

pub(crate) mod archive;
mod changed_pages;
mod defaults;
mod encrypted;
mod failover;
mod fixture;
mod format_1;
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
    changed_pages::SCENARIOS,
    several::SCENARIOS,
    remedies::SCENARIOS,
    worst_night::SCENARIOS,
    room::SCENARIOS,
    trust::SCENARIOS,
    sites::SCENARIOS,
    restore::SCENARIOS,
    encrypted::SCENARIOS,
    format_1::SCENARIOS,
    repository::SCENARIOS,
    recovery::SCENARIOS,
    tools::SCENARIOS,
    last_wal::SCENARIOS,
    defaults::SCENARIOS,
    archive::SCENARIOS,
];
