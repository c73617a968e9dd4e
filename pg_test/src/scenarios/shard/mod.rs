//! Sharded clusters: the fence under another extension's callbacks, and groups as the nodes of Citus.

mod bad_input;
mod bank;
mod callbacks;
mod commands;
mod coordinator;
mod faults;
mod following;
mod moves;
mod points;
mod restore;
mod results;
mod setup;
mod site;
mod stand_in;

use crate::runner::scenario::{Need, Scenario};

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[
    faults::SCENARIOS,
    moves::SCENARIOS,
    restore::SCENARIOS,
    coordinator::SCENARIOS,
    setup::SCENARIOS,
    results::SCENARIOS,
    following::SCENARIOS,
    points::SCENARIOS,
    callbacks::SCENARIOS,
    bad_input::SCENARIOS,
    commands::SCENARIOS,
];

/// What a [`site::Site`] needs.
const REAL_CITUS: &[Need] = &[Need::Citus, Need::Root];
