//! The refusal of `REPACK (CONCURRENTLY)` where replication depends on a table's rows.
//!
//! It gives every row a new `xmin` while others change the table, so the versions of the old rows cannot be read first.
//! It is also not MVCC-safe: an initial copy with an earlier snapshot would find the table empty.

use super::has_subscriptions;
use crate::logical::catalog::membership;
use crate::pg::compat::repack::Repack;
use crate::pg::utility::{AfterStep, Statement};
use crate::pg::{relation, server};

/// The feature of the utility hook.
pub(crate) fn before_utility(statement: &mut Statement) -> Option<AfterStep> {
    let table = statement
        .node::<Repack>()
        .filter(|repack| repack.is_concurrent() && server::has_extension())?
        .find_table()?;
    let detail = if server::relation_name(table).is_some_and(|(schema, _)| schema == "ha") {
        "It belongs to pg_ha, which depends on the transaction IDs of its rows."
    } else if has_subscriptions() {
        "Its rows would lose their commit timestamps and origins, which resolve conflicts with other nodes."
    } else if membership::of(table).is_some() {
        "It is in a replication set, and a subscriber that is copying it could find it empty."
    } else {
        return None;
    };
    report!(
        ERRCODE_FEATURE_NOT_SUPPORTED,
        "cannot repack table \"{}\" concurrently",
        relation::label(table)
    )
    .detail(detail)
    .hint("Use REPACK without CONCURRENTLY.")
    .raise()
}
