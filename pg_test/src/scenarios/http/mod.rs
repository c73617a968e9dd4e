//! HTTP: health checks, metrics and the status page, and the life cycle of the program that serves them.

mod endpoints;
mod idle;
mod page;
mod report;
mod tools;

use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[
    report::SCENARIOS,
    idle::SCENARIOS,
    page::SCENARIOS,
    endpoints::SCENARIOS,
    tools::SCENARIOS,
];
