//! Whether an administrator lets the calling node change this one. Membership in `ha_replication` does not say so: updating
//! the extension must not give the role of an existing cluster's links the power of a superuser.

use pgrx::pg_sys::errcodes::PgSqlErrorCode as Code;

use crate::pg::error::{Report, SqlResult};
use crate::pg::spi;

/// The SQL condition for the session's role. Only `ha.node_join` sets the groups of `ha.join_state`.
pub(crate) const IS_TRUSTED: &str = "(ha.schema_mode() = 'automatic' \
     OR EXISTS (SELECT FROM ha.join_state WHERE groups <> '{}') \
     OR has_function_privilege(session_user, 'ha.node_join(text, name, text, text)', 'EXECUTE'))";

/// Fails unless [`IS_TRUSTED`] holds. In a `SECURITY DEFINER` function.
pub(crate) fn require_trusted(action: &str) -> SqlResult<()> {
    let query = format!("SELECT quote_ident(session_user) WHERE NOT {IS_TRUSTED}");
    let Some(role) = spi::read_one(&query, &[], |row| row.get::<String>(1))? else {
        return Ok(());
    };
    Err(Report::new(
        Code::ERRCODE_INSUFFICIENT_PRIVILEGE,
        format!("permission denied to {action}"),
    )
    .detail(format!(
        "The node is in schema mode manual, and role {role} has not been allowed to manage it."
    ))
    .hint(format!(
        "If that role may have the power of a superuser, run on the primary of each group: \
         GRANT EXECUTE ON FUNCTION ha.node_join TO {role};"
    )))
}
