//! Replicated DDL: statements of every kind, under load, and with nodes that fail.

mod committed;
mod distant;
mod faults;
mod freeze;
mod keyless;
mod load;
mod results;
mod size;
mod stale_caches;
mod statements;
mod support;

use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[
    faults::SCENARIOS,
    freeze::SCENARIOS,
    distant::SCENARIOS,
    load::SCENARIOS,
    size::SCENARIOS,
    keyless::SCENARIOS,
    committed::SCENARIOS,
    results::SCENARIOS,
    statements::SCENARIOS,
    stale_caches::SCENARIOS,
];
