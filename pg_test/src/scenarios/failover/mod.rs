//! Failover: groups of a primary and its physical standbys.

pub(crate) mod away;
pub(crate) mod consumers;
pub(crate) mod copies;
pub(crate) mod damage;
mod delayed_standby;
pub(crate) mod drain;
pub(crate) mod edited_settings;
pub(crate) mod failing_primary;
pub(crate) mod feedback;
pub(crate) mod fence;
pub(crate) mod forced_fetch;
pub(crate) mod frozen_store;
pub(crate) mod health;
pub(crate) mod incomplete_rewind;
pub(crate) mod interrupted;
pub(crate) mod least_privilege;
pub(crate) mod lone_commits;
pub(crate) mod membership;
pub(crate) mod no_false_failover;
pub(crate) mod operator_actions;
pub(crate) mod other_region;
pub(crate) mod own_files;
pub(crate) mod pair;
pub(crate) mod parameters;
pub(crate) mod partial;
pub(crate) mod planned_stop;
pub(crate) mod policy;
pub(crate) mod primary_loss;
pub(crate) mod rebuild;
pub(crate) mod region_preference;
pub(crate) mod regions;
pub(crate) mod reports;
pub(crate) mod requests;
pub(crate) mod restart;
pub(crate) mod rewind_size;
pub(crate) mod rolling_restart;
pub(crate) mod sequences;
pub(crate) mod silent_member;
pub(crate) mod single_member;
pub(crate) mod sites;
mod slot_registry;
pub(crate) mod slot_sync;
pub(crate) mod sql_consumers;
pub(crate) mod stale_data;
pub(crate) mod stalls;
pub(crate) mod torn_record;
pub(crate) mod unlike_members;
mod warming;

use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[
    primary_loss::SCENARIOS,
    sites::takeover::SCENARIOS,
    interrupted::SCENARIOS,
    partial::SCENARIOS,
    partial::list_append::SCENARIOS,
    least_privilege::SCENARIOS,
    no_false_failover::SCENARIOS,
    single_member::SCENARIOS,
    away::SCENARIOS,
    slot_sync::SCENARIOS,
    slot_registry::SCENARIOS,
    consumers::SCENARIOS,
    sql_consumers::SCENARIOS,
    reports::SCENARIOS,
    regions::SCENARIOS,
    sites::relays::SCENARIOS,
    sites::switch::SCENARIOS,
    sites::votes::SCENARIOS,
    other_region::SCENARIOS,
    failing_primary::SCENARIOS,
    damage::SCENARIOS,
    warming::SCENARIOS,
    frozen_store::SCENARIOS,
    fence::SCENARIOS,
    feedback::SCENARIOS,
    sequences::SCENARIOS,
    copies::SCENARIOS,
    edited_settings::SCENARIOS,
    drain::SCENARIOS,
    membership::SCENARIOS,
    stale_data::SCENARIOS,
    stalls::SCENARIOS,
    lone_commits::SCENARIOS,
    region_preference::SCENARIOS,
    restart::SCENARIOS,
    rolling_restart::SCENARIOS,
    planned_stop::SCENARIOS,
    delayed_standby::SCENARIOS,
    requests::SCENARIOS,
    forced_fetch::SCENARIOS,
    incomplete_rewind::SCENARIOS,
    torn_record::SCENARIOS,
    rebuild::SCENARIOS,
    rewind_size::SCENARIOS,
    health::SCENARIOS,
    unlike_members::SCENARIOS,
    own_files::SCENARIOS,
    parameters::SCENARIOS,
    policy::SCENARIOS,
    pair::SCENARIOS,
    silent_member::SCENARIOS,
    operator_actions::SCENARIOS,
];
