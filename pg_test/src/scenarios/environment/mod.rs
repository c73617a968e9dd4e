//! pg_ha's environment: the settings of databases and roles, environment variables, encodings, and users' code that
//! ends a worker.

mod awkward_values;
mod encodings;
mod fatal_errors;
mod settings;

use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] =
    &[settings::SCENARIOS, encodings::SCENARIOS, fatal_errors::SCENARIOS];
