//! Quarantine of transactions that cannot be applied.

pub(crate) mod basic;
pub(crate) mod faults;
pub(crate) mod frames;
pub(crate) mod paths;
pub(crate) mod tablesync;
pub(crate) mod unappliable;

use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[
    basic::SCENARIOS,
    tablesync::SCENARIOS,
    unappliable::SCENARIOS,
    faults::SCENARIOS,
    frames::SCENARIOS,
    paths::SCENARIOS,
];
