//! Access to the extension's tables: only their owner and superusers may change them or read connection strings.
//!
//! No grant can say so, because `pg_read_all_data` and `pg_write_all_data` override grants. Row security would not hold
//! for roles with BYPASSRLS, which backup roles have.

use pgrx::PgSqlErrorCode as Code;
use pgrx::pg_sys::Oid;

use crate::pg::error::{Report, SqlResult};
use crate::pg::permissions::{self, Access};
use crate::pg::server;

/// The upgrade script turns statistics off for the same columns.
fn holds_passwords(table: &str, column: &str) -> bool {
    column.ends_with("dsn") || (table, column) == ("join_state", "nodes")
}

/// Refuses an access that the server's own check has allowed.
pub(crate) fn check(access: &Access) -> SqlResult<()> {
    let Some(relation) = permissions::relation_in(c"ha", access.relation) else {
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
    } else {
        return Ok(());
    };
    // A database without the extension may have a schema of that name.
    if !permissions::belongs_to(c"pg_ha", relation) {
        return Ok(());
    }
    let message = format!("permission denied for relation ha.{name}");
    Err(Report::new(Code::ERRCODE_INSUFFICIENT_PRIVILEGE, message)
        .detail(detail)
        .hint(hint))
}

/// Refuses a change by the current user that is no query, such as `setval`.
pub(crate) fn check_write(relation: Oid) -> SqlResult<()> {
    check(&Access::update(relation))
}
