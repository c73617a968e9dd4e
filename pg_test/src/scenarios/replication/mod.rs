//! Logical replication: types, table shapes, transactions and apply options.

pub(crate) mod applications;
pub(crate) mod apply_as_owner;
pub(crate) mod apply_errors;
pub(crate) mod compression;
pub(crate) mod delay_and_skip;
pub(crate) mod early;
pub(crate) mod insert_batches;
pub(crate) mod interleaved;
pub(crate) mod lag_control;
pub(crate) mod large_objects;
pub(crate) mod many_tables;
pub(crate) mod mesh;
pub(crate) mod mixed_sets;
pub(crate) mod mixed_versions;
pub(crate) mod native;
pub(crate) mod one_way;
pub(crate) mod other_tools;
pub(crate) mod parallel;
pub(crate) mod prefetch;
pub(crate) mod provider_settings;
pub(crate) mod random_changes;
pub(crate) mod replica_semantics;
pub(crate) mod search_path;
pub(crate) mod sequence_order;
pub(crate) mod sequences;
pub(crate) mod shapes;
pub(crate) mod stream_and_ddl;
pub(crate) mod streamed;
pub(crate) mod toast;
pub(crate) mod two_phase;
pub(crate) mod types;
pub(crate) mod web_applications;

use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[
    web_applications::SCENARIOS,
    applications::SCENARIOS,
    random_changes::SCENARIOS,
    mixed_versions::SCENARIOS,
    many_tables::SCENARIOS,
    large_objects::SCENARIOS,
    provider_settings::SCENARIOS,
    apply_as_owner::SCENARIOS,
    other_tools::SCENARIOS,
    native::SCENARIOS,
    search_path::SCENARIOS,
    parallel::SCENARIOS,
    lag_control::SCENARIOS,
    prefetch::SCENARIOS,
    compression::SCENARIOS,
    delay_and_skip::SCENARIOS,
    apply_errors::SCENARIOS,
    insert_batches::SCENARIOS,
    one_way::SCENARIOS,
    mixed_sets::SCENARIOS,
    interleaved::SCENARIOS,
    sequence_order::SCENARIOS,
    sequences::SCENARIOS,
    shapes::SCENARIOS,
    stream_and_ddl::SCENARIOS,
    types::SCENARIOS,
    replica_semantics::SCENARIOS,
    toast::SCENARIOS,
    streamed::SCENARIOS,
    early::SCENARIOS,
    two_phase::SCENARIOS,
];
