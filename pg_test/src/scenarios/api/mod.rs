//! The SQL interface: first steps, privileges and bad input; also checks of the harness itself.

pub(crate) mod bad_input_drop_database;
pub(crate) mod bad_input_dsn;
pub(crate) mod bad_input_names;
pub(crate) mod bad_input_settings;
pub(crate) mod forged_messages;
pub(crate) mod injection;
pub(crate) mod least_privilege_tls;
pub(crate) mod list_rules;
pub(crate) mod redaction;
pub(crate) mod self_check;
pub(crate) mod tutorials;
pub(crate) mod walkthrough;

use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[
    self_check::SCENARIOS,
    tutorials::SCENARIOS,
    walkthrough::SCENARIOS,
    redaction::SCENARIOS,
    forged_messages::SCENARIOS,
    least_privilege_tls::SCENARIOS,
    bad_input_settings::SCENARIOS,
    bad_input_dsn::SCENARIOS,
    bad_input_names::SCENARIOS,
    bad_input_drop_database::SCENARIOS,
    injection::SCENARIOS,
    list_rules::SCENARIOS,
];
