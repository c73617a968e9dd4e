//! Native subscriptions on a node. Their rows have a replication origin, so they are sent only to subscribers that ask for
//! all origins. Their workers fire no trigger and take no token.

use pg_ha_join::checks::some_of;
use pgrx::PgSqlErrorCode;

use crate::logical::catalog::membership;
use crate::node::catalog;
use crate::pg::error::{Report, SqlResult, or_raise};
use crate::pg::utility::{AfterStep, Statement, as_extension_owner};
use crate::pg::{bgworker, server, session, spi};

/// What to do about such tables.
pub(crate) const ADVICE: &str = "Take the tables out of their replication sets, and subscribe on each group. Or subscribe \
    to staging tables, and move their rows with INSERT or MERGE.";

/// A feature of the utility hook: warns of a subscription whose rows will stay on this group.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    let name = statement.subscription().filter(|_| server::has_extension())?;
    Some(AfterStep::new(move || {
        session::next_command();
        or_raise(bgworker::with_latest_snapshot(|| {
            as_extension_owner(|| warn(&name))
        }));
    }))
}

fn warn(name: &str) -> SqlResult<()> {
    let own = replicated_tables()?
        .into_iter()
        .filter(|(subscription, _)| subscription == name);
    let tables: Vec<String> = own.map(|(_, table)| table).collect();
    if !tables.is_empty() && !catalog::provider_slots()?.is_empty() {
        Report::new(
            PgSqlErrorCode::ERRCODE_WARNING,
            format!("rows of subscription \"{name}\" will not be replicated to other groups"),
        )
        .detail(format!(
            "It writes to {}. Its changes take no token, and reach only subscribers whose \"forward_origins\" is \"all\".",
            some_of(&tables)
        ))
        .hint(ADVICE)
        .warn();
    }
    Ok(())
}

/// Each native subscription of this database with each replicated table that it writes to.
pub(crate) fn replicated_tables() -> SqlResult<Vec<(String, String)>> {
    let found = spi::read(
        "SELECT srrelid, subname::text, srrelid::regclass::text \
           FROM pg_subscription_rel JOIN pg_subscription s ON s.oid = srsubid ORDER BY 2, 3",
        &[],
        |row| Ok((row.get(1)?, row.get(2)?, row.get(3)?)),
    )?;
    let replicated = found
        .into_iter()
        .filter(|(table, ..)| membership::of(*table).is_some());
    Ok(replicated
        .map(|(_, subscription, table)| (subscription, table))
        .collect())
}
