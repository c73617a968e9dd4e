//! Access to the extension's tables: only their owner and superusers may change them or read connection strings. Values
//! of users' rows are kept from roles that row security may hide them from. During an import, the connection strings in
//! `pg_subscription` are closed too.
//!
//! No grant can say so, because `pg_read_all_data` and `pg_write_all_data` override grants. Row security would not hold
//! for roles with BYPASSRLS, which backup roles have.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use pgrx::pg_sys::Oid;

use super::redaction;
use crate::pg::error::SqlResult;
use crate::pg::permissions::{self, Access};
use crate::pg::{inval, server, session};

/// The role that exists while `pg_ha import` is under way. The command creates it under this name.
pub(crate) const IMPORT_ROLE: &str = "ha_import";

/// `pg_subscription` and its TOAST table.
const SUBSCRIPTIONS: Oid = Oid::from_u32(6100);
const SUBSCRIPTIONS_TOAST: Oid = Oid::from_u32(4183);

/// The upgrade script turns statistics off for the same columns.
fn holds_passwords(table: &str, column: &str) -> bool {
    column.ends_with("dsn") || (table, column) == ("join_state", "nodes")
}

/// Tables without a grant whose texts and bytes come from no row that row security can hide. A new table is closed until it
/// is listed here or granted.
const WITHOUT_ROW_VALUES: [&str; 10] = [
    "comparison_results",
    "dropped_private_tables",
    "joins",
    // `pg_read_all_data` reads `pg_largeobject` too.
    "large_object_chunks",
    "node_catalog",
    "restore_point_catalog",
    "shard_cluster",
    "shard_groups",
    "subscription_catalog",
    "woken_sequences",
];

/// Whether an access to a table reads what may be a value of a user's row, or its digest, by no more than
/// `pg_read_all_data`.
fn reads_hidden_rows(access: &Access, table: &str) -> bool {
    // An outdated catalog grants this one to `pg_monitor`.
    let is_granted = || table != "row_versions" && access.is_granted();
    !WITHOUT_ROW_VALUES.contains(&table)
        && access.reads_varying_values()
        && !redaction::reads_all_rows(access.role())
        && !is_granted()
}

/// Recently used relations outside schema `ha`. Each entry has the low half of an invalidation generation above the OID.
static UNRELATED: [AtomicU64; 64] = [const { AtomicU64::new(0) }; 64];

/// The place of a relation in [`UNRELATED`], and its entry as of now.
fn cache_entry(relation: Oid) -> (&'static AtomicU64, u64) {
    let oid = relation.to_u32();
    (
        &UNRELATED[oid as usize % UNRELATED.len()],
        inval::generation() << 32 | u64::from(oid),
    )
}

/// Whether [`check`] is known to allow any access to this relation. Every query asks, so this reads no catalog.
#[inline]
pub(crate) fn is_unrelated(relation: Oid) -> bool {
    let (place, entry) = cache_entry(relation);
    place.load(Relaxed) == entry
}

/// Refuses an access that the server's own check has allowed.
pub(crate) fn check(access: &Access) -> SqlResult<()> {
    if [SUBSCRIPTIONS, SUBSCRIPTIONS_TOAST].contains(&access.relation) {
        return check_subscriptions(access);
    }
    inval::register();
    let (place, entry) = cache_entry(access.relation);
    let Some(relation) = permissions::relation_in(c"ha", access.relation) else {
        place.store(entry, Relaxed);
        return Ok(());
    };
    if access.is_by_owner() {
        return Ok(());
    }
    let name = server::relation_name(relation).unwrap_or_default().1;
    let reads_passwords = || {
        let is_toast = relation != access.relation;
        is_toast
            || permissions::is_table(relation)
                && access
                    .columns()
                    .iter()
                    .any(|column| holds_passwords(&name, column))
    };
    let (detail, hint) = if access.writes() {
        (
            "Only superusers can change the relations of extension \"pg_ha\".",
            "Use the functions in schema ha.",
        )
    } else if reads_passwords() {
        (
            "Only superusers can read values that may hold a connection string.",
            "The views ha.nodes and ha.subscriptions show connection strings without their passwords.",
        )
    } else if permissions::is_table(relation) && reads_hidden_rows(access, &name) {
        (
            "Its columns may hold values of rows that row-level security hides from this role.",
            "Use the views, such as ha.conflicts and ha.exceptions, or a role with pg_read_all_data and BYPASSRLS.",
        )
    } else {
        return Ok(());
    };
    // A database without the extension may have a schema of that name.
    if !permissions::belongs_to(c"pg_ha", relation) {
        return Ok(());
    }
    let message = format!("permission denied for relation ha.{name}");
    Err(report!(ERRCODE_INSUFFICIENT_PRIVILEGE, message)
        .detail(detail)
        .hint(hint))
}

/// An import's subscription has the password of the source's administrator.
fn check_subscriptions(access: &Access) -> SqlResult<()> {
    let reads_passwords = access.relation == SUBSCRIPTIONS_TOAST
        || access.columns().iter().any(|column| column == "subconninfo");
    if !reads_passwords || session::is_superuser(access.role()) || session::find_role(IMPORT_ROLE).is_none() {
        return Ok(());
    }
    Err(report!(
        ERRCODE_INSUFFICIENT_PRIVILEGE,
        "permission denied for table pg_subscription"
    )
    .detail("During an import, only superusers can read column \"subconninfo\".")
    .hint("Select the other columns."))
}

/// Refuses a change by the current user that is no query, such as `setval`.
pub(crate) fn check_write(relation: Oid) -> SqlResult<()> {
    check(&Access::update(relation))
}
