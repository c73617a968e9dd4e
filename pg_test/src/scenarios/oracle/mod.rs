//! A plain PostgreSQL server as the oracle: a cluster gives the same results, or refuses the statement.

mod decoding;
mod maintenance;
pub(super) mod migrations;
mod pair;
mod refusals;
pub(super) mod suite;

use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] =
    &[suite::SCENARIOS, migrations::SCENARIOS, maintenance::SCENARIOS];
