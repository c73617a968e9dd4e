//! Data residency: what a group keeps to itself stays there, and is not lost.

mod derived;
mod dump_options;
mod dumps;
mod rules;
mod seeded;
mod sets;
pub(super) mod support;
mod trials;

use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[
    seeded::SCENARIOS,
    dump_options::SCENARIOS,
    rules::SCENARIOS,
    trials::SCENARIOS,
    derived::SCENARIOS,
    sets::SCENARIOS,
    dumps::SCENARIOS,
];
