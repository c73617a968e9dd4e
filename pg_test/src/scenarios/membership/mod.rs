//! Joining and parting: adding a group to a cluster in one call, and removing one.

pub(crate) mod abandoned;
pub(crate) mod automatic;
pub(crate) mod compare;
pub(crate) mod contents;
pub(crate) mod databases;
pub(crate) mod dump;
pub(crate) mod interrupted;
pub(crate) mod large_objects;
pub(crate) mod load;
pub(crate) mod old_snapshot;
pub(crate) mod part;
mod same_results;
pub(crate) mod support;
mod terms;
pub(crate) mod waking;

use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[
    interrupted::SCENARIOS,
    abandoned::SCENARIOS,
    waking::SCENARIOS,
    load::SCENARIOS,
    automatic::SCENARIOS,
    large_objects::SCENARIOS,
    part::SCENARIOS,
    compare::SCENARIOS,
    contents::SCENARIOS,
    old_snapshot::SCENARIOS,
    dump::SCENARIOS,
    databases::SCENARIOS,
    terms::SCENARIOS,
    same_results::SCENARIOS,
];
