//! No ordinary role gains a right through pg_ha.

mod copies;
mod oracle;
mod probes;

use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[oracle::SCENARIOS, copies::SCENARIOS];
