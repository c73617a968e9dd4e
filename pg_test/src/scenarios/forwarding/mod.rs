//! Forwarding of changes through intermediate nodes.

pub(crate) mod basic;
pub(crate) mod conflicts;
pub(crate) mod foreign_origins;
pub(crate) mod paths;

use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[
    basic::SCENARIOS,
    conflicts::SCENARIOS,
    foreign_origins::SCENARIOS,
    paths::SCENARIOS,
];
