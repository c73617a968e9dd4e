//! Checks for joins and parts that have not ended.

use crate::logical::catalog::dormancy::{State, state};
use crate::logical::catalog::{join_state, joins};
use crate::logical::dormancy;
use crate::node::prerequisites::Check;
use crate::pg::error::SqlResult;
use crate::pg::spi::read;

/// One failed check for each node that is between two states, or has parted, and for what a join has left.
pub(super) fn checks() -> SqlResult<Vec<Check>> {
    // The view's text lacks the SQLSTATE, by which a finding is redacted.
    let own_error = join_state::read()?.and_then(|join| join.error);
    let check = |name: String, state: String, has_error: bool| {
        let error = own_error.as_ref().filter(|_| has_error);
        let hint = match state.as_str() {
            "parting" => "If ha.node_part() is no longer running, call it again.",
            "parted" => "This node refuses writes. To use it on its own, call ha.node_accept_writes().",
            _ => {
                "A join suspends DDL and retains WAL. See ha.status_join on that node. To give its join up, call \
                 ha.node_join_cancel() there; if it is gone for good, ha.node_part() with force => true here."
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
    let mut checks = read(
        "SELECT node_name::text, state, last_error IS NOT NULL FROM ha.status_join \
          WHERE step IS DISTINCT FROM 'done' \
          UNION ALL \
         SELECT p.node_name::text, 'parting', false FROM ha.parted_nodes p JOIN ha.node_catalog USING (node_uid)",
        &[],
        |row| Ok(check(row.get(1)?, row.get(2)?, row.get(3)?)),
    )?;
    checks.extend(stray_suspension()?);
    checks.extend(half_awake()?);
    Ok(checks)
}

fn stray_suspension() -> SqlResult<Option<Check>> {
    Ok(joins::stray_suspension()?.map(|name| {
        Check::new(
            "DDL: suspension",
            false,
            format!("suspended for node \"{name}\", which is not joining"),
            "none",
            format!(
                "It ends by itself within a minute. To end it now, run: SELECT ha.node_part({}, force => true)",
                pgrx::spi::quote_literal(&name)
            ),
        )
    }))
}

fn half_awake() -> SqlResult<Option<Check>> {
    let (found, hint) = if dormancy::is_reverting()? {
        (
            "returning to dormant after a join that did not finish",
            "That waits for long transactions. ha.cluster_dissolve() names the one that is in the way.",
        )
    } else if state() != State::Waking {
        return Ok(None);
    } else if joins::all()?.is_empty() {
        (
            "waking",
            "Unless a call is still at work, finish with ha.cluster_create(), or go back with ha.cluster_dissolve().",
        )
    } else {
        (
            "waking for a join",
            "That waits for long transactions that have written to a table or run DDL.",
        )
    };
    let oldest: Vec<i32> = read(
        "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND backend_xid IS NOT NULL \
            AND xact_start < now() - interval '1 s' ORDER BY xact_start LIMIT 1",
        &[],
        |row| row.get(1),
    )?;
    let found = match oldest.first() {
        Some(process) => {
            format!("{found}; the oldest transaction that has written is that of process {process}")
        }
        None => found.to_owned(),
    };
    Ok(Some(Check::new(
        "multi-master: state",
        false,
        found,
        "dormant or awake",
        hint,
    )))
}
