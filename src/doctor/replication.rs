//! Checks of logical replication: subscriptions, the quarantine, parked rows and replication origins.

use pgrx::spi::quote_literal;

use crate::node::prerequisites::{Cause, Check};
use crate::pg::error::SqlResult;
use crate::pg::spi;
use crate::shmem::subscription::Status;

/// The checks of a primary. A standby runs no subscriptions, and its catalogs are the primary's.
pub(super) fn checks() -> SqlResult<Vec<Check>> {
    let mut checks = subscriptions()?;
    checks.push(parked_rows()?);
    checks.extend(dropped_origins()?);
    Ok(checks)
}

pub(super) fn check_name(subscription: &str, what: &str) -> String {
    format!("subscription {subscription}: {what}")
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
    let has_hint = error.as_ref().is_some_and(|error| error.contains(" HINT: "));
    let check = Check::new(
        check_name(name, "status"),
        ok,
        error.filter(|_| !ok).map_or_else(|| status.to_owned(), |error| format!("{status}: {error}")),
        "replicating",
        match status {
            "disabled" => format!(
                "The provider retains WAL for it meanwhile. Enable it: SELECT ha.sub_enable({})",
                quote_literal(name)
            ),
            // No retry cures a lost slot or a wrong clock.
            "failed" | "waiting" if has_hint => {
                "Follow the HINT in the error. See ha.status_subscriptions and the server log.".to_owned()
            }
            _ => "Fix the cause of the error; the subscription retries by itself. See ha.status_subscriptions and the \
                  server log."
                .to_owned(),
        },
    );
    if Status::of_view(status) == Status::Down {
        check.because(Cause::Down)
    } else {
        check
    }
}

fn exceptions(name: &str, pending: i64) -> Check {
    Check::new(
        check_name(name, "exceptions"),
        pending == 0,
        format!("{pending} pending in quarantine"),
        "no pending exceptions",
        "This node lacks these changes. Find the cause in ha.exceptions and fix it, then run \
         ha.exception_retry(), or discard them with ha.exception_discard().",
    )
}

fn parked_rows() -> SqlResult<Check> {
    let tables = spi::read(
        "SELECT pg_catalog.format('%s in %s', count(*), relation) FROM ha.waiting_rows \
          GROUP BY relation ORDER BY count(*) DESC, relation::text",
        &[],
        |row| row.get(1),
    )?;
    Ok(super::schema::none_of(
        "tables: parked rows",
        &tables,
        "no row that is parked outside its table",
        "Queries do not see these rows, because newer rows hold one of their unique values. Find them in ha.waiting_rows. \
         A row returns when the newer one is changed or deleted. If it no longer fits the table, the server log says why.",
    ))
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

/// Whether a check has found a subscription down.
pub(super) fn is_down(check: &Check) -> bool {
    check.cause == Some(Cause::Down)
}
