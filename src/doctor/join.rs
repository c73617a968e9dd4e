//! Checks for joins and parts that have not ended.

use crate::logical::catalog::join_state;
use crate::node::prerequisites::Check;
use crate::node::release::catalog_has;
use crate::pg::error::SqlResult;
use crate::pg::spi::read;
use pg_ha_model::Release;

/// One failed check for each node that is between two states, or has parted.
pub(super) fn checks() -> SqlResult<Vec<Check>> {
    if !catalog_has(Release::V0_2) {
        return Ok(Vec::new());
    }
    // The view's text lacks the SQLSTATE, by which a finding is redacted.
    let own_error = join_state::read()?.and_then(|join| join.error);
    let check = |name: String, state: String, has_error: bool| {
        let error = own_error.as_ref().filter(|_| has_error);
        let hint = match state.as_str() {
            "parting" => "If ha.node_part() is no longer running, call it again.",
            "parted" => "This node refuses writes. To use it on its own, call ha.node_accept_writes().",
            _ => {
                "See ha.status_join on that node. To give its join up, call ha.node_join_cancel() there; if it is gone \
                 for good, ha.node_part() with force => true here."
            }
        };
        let found = error.map_or(state.clone(), |error| format!("{state}: {error}"));
        Check::new(
            format!("node \"{name}\": membership"),
            false,
            found,
            "a full member",
            hint,
        )
    };
    Ok(read(
        "SELECT node_name::text, state, last_error IS NOT NULL FROM ha.status_join \
          WHERE step IS DISTINCT FROM 'done' \
          UNION ALL \
         SELECT p.node_name::text, 'parting', false FROM ha.parted_nodes p JOIN ha.node_catalog USING (node_uid)",
        &[],
        |row| Ok(check(row.get(1)?, row.get(2)?, row.get(3)?)),
    )?)
}
