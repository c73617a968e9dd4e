//! Sharded clusters: the fence under another extension's callbacks, and groups as the nodes of Citus.

mod bank;
mod callbacks;
mod coordinator;
mod faults;
mod library;
mod moves;
mod restore;
mod setup;
mod site;

use crate::runner::scenario::{Need, Scenario};

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[
    faults::SCENARIOS,
    moves::SCENARIOS,
    restore::SCENARIOS,
    coordinator::SCENARIOS,
    setup::SCENARIOS,
    callbacks::SCENARIOS,
];

/// What a [`site::Site`] needs.
const REAL_CITUS: &[Need] = &[Need::Citus, Need::Root];
