//! Replication under crashes, network partitions and exhausted resources.

mod all_features;
pub(crate) mod backlog;
pub(crate) mod crash_anything;
pub(crate) mod crash_apply;
mod decoding;
pub(crate) mod partition_heals;
pub(crate) mod pg_upgrade;
pub(crate) mod provider_gone;
pub(crate) mod slots;
pub(crate) mod slots_readable;
pub(crate) mod slow_and_full;
mod too_old;
pub(crate) mod upgrade;

use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[
    all_features::SCENARIOS,
    upgrade::SCENARIOS,
    too_old::SCENARIOS,
    pg_upgrade::SCENARIOS,
    crash_anything::SCENARIOS,
    backlog::SCENARIOS,
    crash_apply::SCENARIOS,
    partition_heals::SCENARIOS,
    decoding::SCENARIOS,
    provider_gone::SCENARIOS,
    slots::SCENARIOS,
    slots_readable::SCENARIOS,
    slow_and_full::SCENARIOS,
];
