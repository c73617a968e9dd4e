//! What pg_ha finds around it: the settings of databases and roles, environment variables, and encodings.

mod awkward_values;
mod settings;

use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[settings::SCENARIOS];
