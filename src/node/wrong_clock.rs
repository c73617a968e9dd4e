//! What to tell the operator after a clock was ahead.

use pg_ha_model::PgTimestamp;
use pg_ha_replication::conflict::clock_floor::lead;

use crate::pg::error::Report;
use crate::pg::{now, time_text};

/// The advice for a node that cannot wait for the clock.
pub(crate) const WAY_OUT: &str = "To go on at once, run \"SELECT ha.parameter_set('ha.clock_skew_action', 'advance')\" in \
                                  every group. But if a clock was ahead by months, stop that group and remove it. See \
                                  \"Clocks\" in the manual's guide to conflicts.";

/// Why a change with this commit time waits, and what to do.
pub(crate) fn explain_wait(version: PgTimestamp) -> Report {
    report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, "the provider has changes from the future")
    .detail(format!(
        "Their timestamp is {}, {} ms ahead of this server's clock. They wait until then, because local commits would \
         fail meanwhile.",
        time_text(version.0),
        lead(version, PgTimestamp(now())).as_millis()
    ))
    .hint(format!(
        "Correct the wrong clock; clock_skew in ha.status compares the clocks. {WAY_OUT}"
    ))
}
