//! Checks of logical replication: subscriptions, the quarantine and replication origins.

use pgrx::spi::quote_literal;

use super::server::Check;
use crate::pg::error::SqlResult;
use crate::pg::spi;

/// The checks of a primary. A standby runs no subscriptions, and its catalogs are the primary's.
pub(super) fn checks() -> SqlResult<Vec<Check>> {
    let mut checks = subscriptions()?;
    checks.extend(dropped_origins()?);
    Ok(checks)
}

fn subscriptions() -> SqlResult<Vec<Check>> {
    let rows = spi::read(
        "SELECT subscription_name::text, status, last_error, exceptions FROM ha.status_subscriptions ORDER BY 1",
        &[],
        |row| {
            let name: String = row.get(1)?;
            Ok([
                status(&name, &row.get::<String>(2)?, row.maybe(3)?),
                exceptions(&name, row.get(4)?),
            ])
        },
    )?;
    Ok(rows.into_iter().flatten().collect())
}

fn status(name: &str, status: &str, error: Option<String>) -> Check {
    let ok = match status {
        "replicating" | "copying" => true,
        "initializing" => error.is_none(),
        _ => false,
    };
    Check::new(
        format!("subscription {name}: status"),
        ok,
        error.filter(|_| !ok).map_or_else(|| status.to_owned(), |error| format!("{status}: {error}")),
        "replicating",
        match status {
            "disabled" => format!(
                "The provider retains WAL for it meanwhile. Enable it: SELECT ha.sub_enable({})",
                quote_literal(name)
            ),
            _ => "Fix the cause of the error; the subscription retries by itself. See ha.status_subscriptions and the \
                  server log."
                .to_owned(),
        },
    )
}

fn exceptions(name: &str, pending: i64) -> Check {
    Check::new(
        format!("subscription {name}: exceptions"),
        pending == 0,
        format!("{pending} pending in quarantine"),
        "no pending exceptions",
        "This node lacks these changes. Find the cause in ha.exceptions and fix it, then run \
         ha.exception_retry(), or discard them with ha.exception_discard().",
    )
}

/// PostgreSQL reuses the number of a dropped origin, so the name has to match as well.
fn dropped_origins() -> SqlResult<Vec<Check>> {
    Ok(spi::read(
        "SELECT i.roident::int, coalesce(n.node_name::text, i.node_id::text) \
           FROM ha.origin_ids i LEFT JOIN ha.node_catalog n USING (node_id) \
          WHERE NOT EXISTS (SELECT FROM pg_catalog.pg_replication_origin o \
                             WHERE o.roident = i.roident AND o.roname ~ ('^pg_ha_' || i.node_id || '(_|$)')) \
          ORDER BY 1",
        &[],
        |row| {
            let (number, node): (i32, String) = (row.get(1)?, row.get(2)?);
            Ok(Check::new(
                format!("replication origin {number}"),
                false,
                format!("dropped; it tracked the changes of node \"{node}\""),
                "every origin that pg_ha has created",
                format!(
                    "Re-create the subscription that delivers this node's changes and resynchronize its tables with \
                     ha.sub_resync_table(). If there is none any more: DELETE FROM ha.origin_ids WHERE roident = {number}"
                ),
            ))
        },
    )?)
}
