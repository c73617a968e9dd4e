//! Consistency between groups: strict tables, advisory locks, NOTIFY, and commits that wait for other groups.

mod advisory;
mod applications;
mod bank;
mod commits;
mod cut_links;
mod handover;
pub(super) mod history;
mod isolation;
mod membership;
mod postgres_18;
mod postgres_19;
mod promises;
mod serializable;
mod silence;
mod stale_reads;
mod strict;
mod support;
mod synchronous;
mod waits;

use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[
    isolation::SCENARIOS,
    cut_links::SCENARIOS,
    bank::SCENARIOS,
    applications::SCENARIOS,
    synchronous::SCENARIOS,
    silence::SCENARIOS,
    stale_reads::SCENARIOS,
    promises::SCENARIOS,
    handover::SCENARIOS,
    membership::SCENARIOS,
    waits::SCENARIOS,
    advisory::SCENARIOS,
    commits::SCENARIOS,
    serializable::SCENARIOS,
    strict::SCENARIOS,
    postgres_18::SCENARIOS,
    postgres_19::SCENARIOS,
];
