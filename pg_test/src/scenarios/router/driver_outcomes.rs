//! Failure story: the primary is lost, and an application's code gets a false answer from its driver. A call returns and has
//! stored nothing, or raises 40001 and has stored its rows.

mod php_load;
mod program;

use crate::runner::scenario::{Need, Scenario};

pub(super) const SCENARIOS: &[Scenario] = &[Scenario::new(
    "router_outcome_php",
    "the primary is lost under busy PHP workers, and PDO's commit() returns true although nothing is stored",
    php_load::scenario,
)
.needs(&[Need::Php])
.full_only()];
