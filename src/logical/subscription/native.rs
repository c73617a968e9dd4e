//! Native subscriptions on a node. Their rows have a replication origin, so they are sent only to subscribers that ask for
//! all origins. Their workers fire no trigger and take no token.

use pg_ha_join::checks::some_of;
use pg_ha_model::sql::quote_identifier;

use crate::logical::catalog::{membership, residency};
use crate::node::catalog;
use crate::node::peer::groups;
use crate::pg::error::{Report, SqlResult, or_raise};
use crate::pg::utility::{self, AfterStep, Statement, as_extension_owner};
use crate::pg::{bgworker, server, session, spi};

/// Asks a subscriber for the slots through which it gets the rows of all origins.
pub(crate) const FORWARDING: &str =
    "SELECT slot_name::text FROM ha.subscriptions WHERE 'all' = ANY (forward_origins)";

/// What to do about such tables.
pub(crate) const ADVICE: &str = "Declare the tables local with ha.table_set_residency(), and subscribe on each group. Or subscribe \
    to staging tables, and move their rows with INSERT or MERGE.";

/// A feature of the utility hook: refuses a subscription to tables whose rows would stay on this group.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    let name = statement.subscription().filter(|_| server::has_extension())?;
    let before = or_raise(tables_of(&name));
    let creates_slot = statement.creates_slot();
    Some(AfterStep::new(move || {
        // Only the publisher knows the tables, so they cannot be checked beforehand.
        session::next_command();
        let mut added = or_raise(tables_of(&name));
        added.retain(|table| !before.contains(table));
        if added.is_empty() || as_extension_owner(reaches_all_subscribers).unwrap_or(false) {
            return;
        }
        if creates_slot {
            // A rollback would leave the slot on the publisher.
            utility::run_at_top_level(&format!("DROP SUBSCRIPTION {}", quote_identifier(&name)));
        }
        refusal("cannot subscribe to a replicated table", &name, &added).raise();
    }))
}

/// Refuses a change of residency after which there are more [`replicated_tables`] than `before`.
pub(crate) fn require_no_more(before: &[(String, String)]) -> SqlResult<()> {
    match replicated_tables()?
        .into_iter()
        .find(|found| !before.contains(found))
    {
        Some((name, table)) if !reaches_all_subscribers().unwrap_or(false) => Err(refusal(
            "cannot share a table of a native subscription",
            &name,
            &[table],
        )),
        _ => Ok(()),
    }
}

fn refusal(message: &str, subscription: &str, tables: &[String]) -> Report {
    report!(ERRCODE_OBJECT_NOT_IN_PREREQUISITE_STATE, message)
        .detail(format!(
            "The rows that subscription \"{subscription}\" writes to {} would stay on this group.",
            some_of(tables)
        ))
        .hint(ADVICE)
}

fn tables_of(name: &str) -> SqlResult<Vec<String>> {
    let all = bgworker::with_latest_snapshot(|| as_extension_owner(replicated_tables))?;
    let own = all.into_iter().filter(|(subscription, _)| subscription == name);
    Ok(own.map(|(_, table)| table).collect())
}

/// Whether every subscriber of this node asks for all origins.
fn reaches_all_subscribers() -> SqlResult<bool> {
    let mut slots = catalog::provider_slots()?;
    if !slots.is_empty() {
        for mut group in groups::connect_to_others()? {
            let forwarding = group.peer.simple(FORWARDING)?.concat();
            slots.retain(|(slot, _)| !forwarding.iter().flatten().any(|other| other == slot));
        }
    }
    Ok(slots.is_empty())
}

/// Each native subscription of this database with each replicated table that it writes to.
pub(crate) fn replicated_tables() -> SqlResult<Vec<(String, String)>> {
    let found = spi::read(
        "SELECT srrelid, subname::text, srrelid::regclass::text \
           FROM pg_subscription_rel JOIN pg_subscription s ON s.oid = srsubid ORDER BY 2, 3",
        &[],
        columns!(_, _, _),
    )?;
    let replicated = found
        .into_iter()
        .filter(|(table, ..)| membership::of(*table).is_some() && !residency::by_rule(*table).is_local);
    Ok(replicated
        .map(|(_, subscription, table)| (subscription, table))
        .collect())
}
