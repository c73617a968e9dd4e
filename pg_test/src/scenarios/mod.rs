//! The scenarios, one family per file. Each opens with the failure it guards against.

mod apply_as_owner;
mod apply_held;
mod apply_stops;
mod backlog;
mod bad_input_drop_database;
mod bad_input_dsn;
mod bad_input_names;
mod bad_input_settings;
mod clock_floor;
mod conflict_history;
mod conflict_lww;
mod conflict_old_rows;
mod converges;
mod converges_memory;
mod converges_others;
mod converges_random;
mod converges_told;
mod converges_unique;
mod copies;
mod copies_cut_off;
mod copies_joining;
mod copies_local_rows;
mod copies_many;
mod copies_meanwhile;
mod copies_structure_cut;
mod copies_versions;
mod crash_anything;
mod crash_apply;
mod every_type;
mod false_missing;
mod forged_messages;
mod forwarding;
mod forwarding_conflicts;
mod forwarding_others;
mod forwarding_ways;
mod group_calm;
mod group_copies;
mod group_failover;
mod group_fence;
mod group_half_rewound;
mod group_interrupted;
mod group_least_privilege;
mod group_members;
mod group_one;
mod group_pair;
mod group_people;
mod group_policy;
mod group_regions;
mod group_requests;
mod group_restart;
mod group_silent;
mod group_slots;
mod least_privilege_tls;
mod many_tables;
mod merge_order;
mod merge_rules;
mod merge_settings;
mod merge_tpcb;
mod mixed_sets;
mod mixed_versions;
mod one_way;
mod one_way_schema;
mod partition_heals;
mod provider_gone;
mod provider_settings;
mod quarantine;
mod quarantine_copies;
mod quarantine_faults;
mod quarantine_frames;
mod quarantine_ways;
mod random_changes;
mod regions;
mod replica_semantics;
mod self_check;
mod sequences;
mod shapes;
mod slots;
mod slots_readable;
mod slow_and_full;
mod stream_and_ddl;
mod streamed;
mod support;
mod toast;
mod two_phase;
mod types;
mod walkthrough;
mod wrong_clock;

use crate::scenario::Scenario;

/// In the order in which they start: what takes long comes early, so that the end is not one of them alone.
pub(crate) fn all() -> Vec<Scenario> {
    FAMILIES.concat()
}

/// One of each family, but for those that are about mere volume.
pub(crate) fn first_of_each() -> Vec<Scenario> {
    FAMILIES
        .iter()
        .filter_map(|family| family.first())
        .filter(|scenario| !["many_tables", "backlog"].contains(&scenario.name))
        .copied()
        .collect()
}

const FAMILIES: &[&[Scenario]] = &[
    self_check::SCENARIOS,
    walkthrough::SCENARIOS,
    random_changes::SCENARIOS,
    mixed_versions::SCENARIOS,
    many_tables::SCENARIOS,
    copies::SCENARIOS,
    copies_many::SCENARIOS,
    copies_versions::SCENARIOS,
    copies_meanwhile::SCENARIOS,
    crash_anything::SCENARIOS,
    copies_cut_off::SCENARIOS,
    copies_joining::SCENARIOS,
    copies_local_rows::SCENARIOS,
    copies_structure_cut::SCENARIOS,
    backlog::SCENARIOS,
    crash_apply::SCENARIOS,
    forwarding::SCENARIOS,
    forwarding_conflicts::SCENARIOS,
    forwarding_others::SCENARIOS,
    forwarding_ways::SCENARIOS,
    partition_heals::SCENARIOS,
    provider_gone::SCENARIOS,
    provider_settings::SCENARIOS,
    quarantine::SCENARIOS,
    quarantine_copies::SCENARIOS,
    quarantine_faults::SCENARIOS,
    quarantine_frames::SCENARIOS,
    quarantine_ways::SCENARIOS,
    apply_as_owner::SCENARIOS,
    apply_held::SCENARIOS,
    apply_stops::SCENARIOS,
    one_way::SCENARIOS,
    conflict_lww::SCENARIOS,
    conflict_old_rows::SCENARIOS,
    converges::SCENARIOS,
    converges_others::SCENARIOS,
    converges_memory::SCENARIOS,
    converges_random::SCENARIOS,
    converges_told::SCENARIOS,
    converges_unique::SCENARIOS,
    conflict_history::SCENARIOS,
    merge_rules::SCENARIOS,
    merge_order::SCENARIOS,
    merge_settings::SCENARIOS,
    merge_tpcb::SCENARIOS,
    false_missing::SCENARIOS,
    group_failover::SCENARIOS,
    group_interrupted::SCENARIOS,
    group_least_privilege::SCENARIOS,
    group_calm::SCENARIOS,
    group_one::SCENARIOS,
    group_slots::SCENARIOS,
    regions::SCENARIOS,
    group_fence::SCENARIOS,
    group_members::SCENARIOS,
    group_copies::SCENARIOS,
    group_regions::SCENARIOS,
    group_restart::SCENARIOS,
    group_requests::SCENARIOS,
    group_half_rewound::SCENARIOS,
    group_policy::SCENARIOS,
    group_pair::SCENARIOS,
    group_silent::SCENARIOS,
    group_people::SCENARIOS,
    wrong_clock::SCENARIOS,
    clock_floor::SCENARIOS,
    mixed_sets::SCENARIOS,
    forged_messages::SCENARIOS,
    sequences::SCENARIOS,
    shapes::SCENARIOS,
    stream_and_ddl::SCENARIOS,
    types::SCENARIOS,
    replica_semantics::SCENARIOS,
    toast::SCENARIOS,
    slots::SCENARIOS,
    slots_readable::SCENARIOS,
    slow_and_full::SCENARIOS,
    streamed::SCENARIOS,
    two_phase::SCENARIOS,
    least_privilege_tls::SCENARIOS,
    bad_input_settings::SCENARIOS,
    bad_input_dsn::SCENARIOS,
    bad_input_names::SCENARIOS,
    bad_input_drop_database::SCENARIOS,
];
