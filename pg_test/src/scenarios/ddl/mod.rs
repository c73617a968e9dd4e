//! Replicated DDL: statements of every kind, under load, and with nodes that fail.

mod busy;
mod committed;
mod differing;
mod distant;
mod dropped_tables;
mod failed_indexes;
mod faults;
mod freeze;
mod freeze_steps;
mod indexes;
mod keyless;
mod load;
mod migration;
mod pending_jobs;
mod queries;
mod results;
mod size;
mod stale_caches;
mod statements;
mod support;

use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[
    migration::SCENARIOS,
    faults::SCENARIOS,
    freeze::SCENARIOS,
    distant::SCENARIOS,
    load::SCENARIOS,
    indexes::SCENARIOS,
    failed_indexes::SCENARIOS,
    pending_jobs::SCENARIOS,
    freeze_steps::SCENARIOS,
    queries::SCENARIOS,
    busy::SCENARIOS,
    differing::SCENARIOS,
    size::SCENARIOS,
    dropped_tables::SCENARIOS,
    keyless::SCENARIOS,
    committed::SCENARIOS,
    results::SCENARIOS,
    statements::SCENARIOS,
    stale_caches::SCENARIOS,
];
