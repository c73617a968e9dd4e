//! Conflict resolution and convergence.

pub(crate) mod bulk_deletes;
pub(crate) mod clock_ahead;
pub(crate) mod clock_floor;
pub(crate) mod convergence;
pub(crate) mod equal_keys;
pub(crate) mod false_missing;
pub(crate) mod fetches;
pub(crate) mod history;
pub(crate) mod last_write_wins;
pub(crate) mod local_changes;
pub(crate) mod merge_order;
pub(crate) mod merge_rules;
pub(crate) mod merge_settings;
pub(crate) mod merge_tpcb;
pub(crate) mod old_rows;
pub(crate) mod preimage;
pub(crate) mod random;
pub(crate) mod rewrite;
pub(crate) mod special_cases;
pub(crate) mod table_diff;
pub(crate) mod table_diff_scale;
pub(crate) mod table_diff_schedule;
pub(crate) mod table_repair;
pub(crate) mod tombstones;
pub(crate) mod unique;
pub(crate) mod wraparound;
pub(crate) mod wrong_clock;

use crate::runner::scenario::Scenario;

/// In starting order: list long families first.
pub(super) const FAMILIES: &[&[Scenario]] = &[
    random::SCENARIOS,
    convergence::SCENARIOS,
    special_cases::SCENARIOS,
    wraparound::SCENARIOS,
    rewrite::SCENARIOS,
    equal_keys::SCENARIOS,
    local_changes::SCENARIOS,
    tombstones::SCENARIOS,
    table_diff_scale::SCENARIOS,
    table_diff_schedule::SCENARIOS,
    table_repair::SCENARIOS,
    bulk_deletes::SCENARIOS,
    table_diff::SCENARIOS,
    preimage::SCENARIOS,
    unique::SCENARIOS,
    last_write_wins::SCENARIOS,
    old_rows::SCENARIOS,
    history::SCENARIOS,
    merge_rules::SCENARIOS,
    merge_order::SCENARIOS,
    merge_settings::SCENARIOS,
    merge_tpcb::SCENARIOS,
    false_missing::SCENARIOS,
    wrong_clock::SCENARIOS,
    clock_ahead::SCENARIOS,
    clock_floor::SCENARIOS,
    fetches::SCENARIOS,
];
