//! Table synchronization: the initial copy and its catch-up.

pub(crate) mod concurrent_writes;
pub(crate) mod initial_copy;
pub(crate) mod joining;
pub(crate) mod local_rows;
pub(crate) mod network_loss;
pub(crate) mod parallel;
pub(crate) mod row_versions;
pub(crate) mod schema_crash;

use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[
    initial_copy::SCENARIOS,
    parallel::SCENARIOS,
    row_versions::SCENARIOS,
    concurrent_writes::SCENARIOS,
    network_loss::SCENARIOS,
    joining::SCENARIOS,
    local_rows::SCENARIOS,
    schema_crash::SCENARIOS,
];
