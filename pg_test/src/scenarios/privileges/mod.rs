//! No ordinary role gains a right through pg_ha.

mod copies;
mod oracle;
mod probes;
mod second_role;
mod shadows;
mod sightings;
mod two_owners;

use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[
    oracle::SCENARIOS,
    shadows::SCENARIOS,
    second_role::SCENARIOS,
    two_owners::SCENARIOS,
    copies::SCENARIOS,
];
