//! Checks for the last comparisons with other groups.

use crate::logical::compare::results;
use crate::node::prerequisites::Check;
use crate::pg::error::SqlResult;

/// One check for each group that this node has compared tables with.
pub(super) fn checks() -> SqlResult<Vec<Check>> {
    let check = |summary: results::Summary| {
        Check::new(
            format!("node {}: rows", summary.node_name),
            summary.is_ok,
            summary.text,
            "no differences at the last comparison",
            results::ADVICE,
        )
    };
    Ok(results::summaries()?.into_iter().map(check).collect())
}
